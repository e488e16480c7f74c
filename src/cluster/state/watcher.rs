//! Keeps a view of the cluster up to date. Persistent watches report which nodes have changed, and only those are read
//! again. After a session is lost, the next one reads everything.
//!
//! Each session sets its watches itself. The client does not restore persistent watches after a reconnection, and
//! lockstep's sessions do not outlive their connections anyway.
//!
//! The rate of changes and the cost of a view both grow with the number of VMs, and so does the number of replicas that
//! follow their neighbours. So changes are gathered for a time that grows with it too.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use lockstep_arbiter::ensemble::{ELECTION, PATIENCE, Server};
use lockstep_arbiter::zookeeper::{ServerSession, Session, Sessions};
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_os::task;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use zookeeper_client as zk;

use super::View;
use super::error::ClusterError;
use super::raw_nodes::Tree;
use crate::records::paths::{Paths, is_spec_or_placement};

/// How often everything is read again, even if the watches report no change.
const READ_EVERY: Duration = Duration::from_secs(10);

/// How often everything is read again from a server without persistent watches.
const READ_EVERY_WITHOUT: Duration = Duration::from_secs(1);

/// The longest time for which changes are gathered, however many VMs there are.
const MAX_SPACING: Duration = Duration::from_secs(1);

/// Pause after a server has failed.
const PAUSE: Duration = Duration::from_millis(50);

/// How closely a process follows the cluster.
#[derive(Clone, Copy)]
struct Policy {
    pace: Pace,
    read_every: Duration,
    /// The timeout of a read.
    timeout: Duration,
    /// The least time between two views, for each VM.
    spacing_per_vm: Duration,
    /// The pause doubles up to this while one server fails after the other.
    max_pause: Duration,
    /// Whether a change is read. Otherwise the view has it only after the next full read.
    matters: fn(zk::EventType, &str) -> bool,
}

impl Policy {
    const EVERYTHING: Policy = Policy {
        pace: Pace::Prompt,
        read_every: READ_EVERY,
        timeout: PATIENCE,
        spacing_per_vm: Duration::from_millis(2),
        max_pause: PAUSE,
        matters: |_, _| true,
    };

    /// Every replica has this one. If they all gave a slow read up and repeated it, the arbiters would never catch up.
    const MEMBERS: Policy = Policy {
        pace: Pace::Prompt,
        read_every: Duration::from_secs(600),
        timeout: Duration::from_secs(10),
        spacing_per_vm: Duration::from_millis(10),
        max_pause: Duration::from_secs(2),
        matters: |event, path| event != zk::EventType::NodeDataChanged || is_spec_or_placement(path),
    };
}

/// The view, and how new it is.
#[derive(Clone, Debug)]
pub struct Seen {
    /// The view.
    pub view: Arc<View>,
    /// Everything that was written before this time, on [`boot_clock_ns`], is included. Later changes are included as
    /// far as the watches reported them.
    pub read_at_ns: u64,
}

/// The current view, or why there is none.
pub type ViewResult = Result<Seen, Arc<ClusterError>>;

/// The last view of a session that was lost, and when that happened.
type Lapsed = Arc<Mutex<Option<(Arc<View>, Instant)>>>;

/// Follows a cluster until it is dropped.
pub struct Following {
    views: watch::Receiver<ViewResult>,
    lapsed: Lapsed,
    renew: Arc<Notify>,
    task: JoinHandle<()>,
}

impl Following {
    /// Starts to follow. Until the first view is read, the result is the error for "no answer".
    pub fn start(sessions: Arc<Sessions>) -> Self {
        Self::with(sessions, Policy::EVERYTHING)
    }

    /// Starts to follow the cluster for a replica that must find its neighbours. Specifications and placements are
    /// current, and so
    /// is which replicas and agents there are, at which addresses. Their states and the registers are not.
    pub fn members(sessions: Arc<Sessions>) -> Self {
        Self::with(sessions, Policy::MEMBERS)
    }

    /// Starts to follow the cluster for a daemon beside an arbiter, which can afford to notice seconds late that this
    /// hangs.
    pub fn relaxed(sessions: Arc<Sessions>) -> Self {
        Self::with(sessions, Policy { pace: Pace::Relaxed, ..Policy::EVERYTHING })
    }

    fn with(sessions: Arc<Sessions>, policy: Policy) -> Self {
        let (sender, views) = watch::channel::<ViewResult>(Err(Arc::new(sessions.no_answer().into())));
        let (renew, lapsed, handle) = (Arc::new(Notify::new()), Lapsed::default(), sessions.handle().clone());
        let task = handle.spawn(task::any(follow(sessions, sender, lapsed.clone(), renew.clone(), policy)));
        Following { views, lapsed, renew, task }
    }

    /// The current view; the receiver sees later ones too.
    pub fn views(&self) -> watch::Receiver<ViewResult> {
        self.views.clone()
    }

    /// The current view. After the loss of a server it is the last one, for as long as an election may take.
    pub fn recent(&self) -> Result<Arc<View>, Arc<ClusterError>> {
        let current = self.views.borrow().clone();
        current.map(|seen| seen.view).or_else(|error| {
            let lapsed = self.lapsed.lock().unwrap_or_else(PoisonError::into_inner).clone();
            lapsed.filter(|(_, since)| since.elapsed() < ELECTION).map(|(view, _)| view).ok_or(error)
        })
    }

    /// Requests a full read that includes everything written before this call.
    pub fn renew(&self) {
        self.renew.notify_one();
    }
}

impl Drop for Following {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Which sessions carry the watches. A prompt one costs five pings a second.
#[derive(Clone, Copy)]
enum Pace {
    Prompt,
    Relaxed,
}

impl Pace {
    async fn session(self, sessions: &Sessions, but: Option<&str>) -> (Arc<ServerSession>, Session) {
        match self {
            Pace::Prompt => sessions.prompt(but).await,
            Pace::Relaxed => sessions.any(but).await,
        }
    }

    /// Waits until there is a better session than the one through `link`.
    async fn superseded(self, sessions: &Sessions, link: &Arc<ServerSession>) {
        match self {
            Pace::Prompt => sessions.superseded(link).await,
            Pace::Relaxed => {
                while link.is_near() || !sessions.any(None).await.0.is_near() {
                    sleep(READ_EVERY).await;
                }
            }
        }
    }
}

async fn follow(
    sessions: Arc<Sessions>,
    sender: watch::Sender<ViewResult>,
    lapsed: Lapsed,
    renew: Arc<Notify>,
    policy: Policy,
) {
    let (pace, mut but, mut pause) = (policy.pace, None, PAUSE);
    let fail = |error: ClusterError| {
        if let Ok(seen) = &*sender.borrow() {
            *lapsed.lock().unwrap_or_else(PoisonError::into_inner) = Some((seen.view.clone(), Instant::now()));
        }
        let _ = sender.send(Err(Arc::new(error)));
    };
    loop {
        let (link, session) = match timeout(PATIENCE, pace.session(&sessions, but.as_deref())).await {
            Ok(found) => found,
            Err(_) => {
                fail(sessions.no_answer().into());
                continue;
            }
        };
        let began = Instant::now();
        let ended = tokio::select! {
            Err(error) = follow_through(&sessions, &session, &sender, &renew, policy) => Some(error),
            () = session.gone() => None,
            () = pace.superseded(&sessions, &link) => {
                but = None;
                continue;
            }
        };
        tracing::debug!(server = link.address(), ?ended, "the cluster is followed through another server");
        fail(ended.unwrap_or_else(|| sessions.no_answer().into()));
        but = Some(link.address().to_owned());
        pause = if began.elapsed() > READ_EVERY { PAUSE } else { policy.max_pause.min(2 * pause) };
        sleep(pause).await;
    }
}

/// The watches of one session.
struct Watches(Vec<zk::PersistentWatcher>);

impl Watches {
    async fn set(session: &Session, paths: &Paths) -> Result<Option<Self>, zk::Error> {
        let mut all = Vec::new();
        let mode = zk::AddWatchMode::PersistentRecursive;
        let asked = [paths.vms(), paths.hosts(), paths.reservations(), paths.removed()].map(|path| {
            let client = session.client.clone();
            async move { client.watch(&path, mode).await }
        });
        for asked in asked {
            match asked.await {
                Ok(watcher) => all.push(watcher),
                // ZooKeeper has persistent watches since 3.6.
                Err(zk::Error::Unimplemented) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        Ok(Some(Watches(all)))
    }

    /// Waits for changes that matter, and returns the changed nodes.
    async fn changed(&mut self, policy: Policy) -> BTreeSet<String> {
        let mut changed = BTreeSet::new();
        let [vms, hosts, reservations, removed] = &mut self.0[..] else { return std::future::pending().await };
        loop {
            // Take all events that are already there. If there are none, wait for the next.
            let event = tokio::select! {
                biased;
                event = vms.changed() => event,
                event = hosts.changed() => event,
                event = reservations.changed() => event,
                event = removed.changed() => event,
                () = std::future::ready(()), if !changed.is_empty() => return changed,
            };
            match event.event_type {
                // The session is lost, and no more events follow. The caller waits for the loss itself.
                zk::EventType::Session => std::future::pending::<()>().await,
                kind => changed.extend((policy.matters)(kind, &event.path).then_some(event.path)),
            }
        }
    }
}

/// Follows the cluster through one session until it fails.
async fn follow_through(
    sessions: &Sessions,
    session: &Session,
    sender: &watch::Sender<ViewResult>,
    renew: &Notify,
    policy: Policy,
) -> Result<std::convert::Infallible, ClusterError> {
    let paths = Paths::below(sessions.root());
    let error = |source| ClusterError::Read { location: sessions.location().into(), path: paths.vms(), source };
    let late = || ClusterError::from(sessions.no_answer());
    // Set the watches first, so that changes during the read are reported.
    let watches = timeout(policy.timeout, Watches::set(session, &paths)).await.map_err(|_| late())?;
    let mut watches = watches.map_err(error)?;
    let every = if watches.is_some() { policy.read_every } else { READ_EVERY_WITHOUT };
    let (mut read_at_ns, mut is_routine) = (0, false);
    loop {
        let all = async {
            // A barrier costs each arbiter a flush, and the watches have kept this server's answers in step.
            if !is_routine {
                read_at_ns = boot_clock_ns();
                View::renew(sessions, session).await?;
            }
            Tree::read(sessions, session).await
        };
        let mut tree = timeout(policy.timeout, all).await.map_err(|_| late())??;
        let until = Instant::now() + every;
        is_routine = loop {
            let view = Arc::new(View::of(&tree, &paths));
            let spacing = MAX_SPACING.min(policy.spacing_per_vm * view.vms.len() as u32);
            let _ = sender.send(Ok(Seen { view, read_at_ns }));
            // Whoever asks for a full read waits for it.
            if timeout(spacing, renew.notified()).await.is_ok() {
                break false;
            }
            let changed = tokio::select! {
                biased;
                () = renew.notified() => break false,
                () = tokio::time::sleep_until(until) => break watches.is_some(),
                changed = changed(&mut watches, policy) => changed,
            };
            let reread = tree.reread(sessions, session, changed);
            timeout(policy.timeout, reread).await.map_err(|_| late())??;
        };
    }
}

async fn changed(watches: &mut Option<Watches>, policy: Policy) -> BTreeSet<String> {
    match watches {
        Some(watches) => watches.changed(policy).await,
        None => std::future::pending().await,
    }
}
