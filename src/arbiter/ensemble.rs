//! Sends requests to an ensemble of servers, some of which may be dead, silent or without a majority when the answer is
//! needed.
//!
//! Tasks on a thread of their own keep connections to all servers open. A request goes first to the server that
//! answered last. After `HEDGE` it also goes to the next one, and so on; a server that fails is asked again after a
//! pause. The first answer counts. So a request must be safe to repeat. An arbiter's requests are: a register that
//! already holds the claim counts as won. If a server dies together with the primary, this costs no time where the
//! server's kernel closes the connection, and `HEDGE` where it does not.
//!
//! ```text
//!  the arbiter's thread             I/O thread (tokio)
//!    ask() ────────────────► first_answer ──┬── at once ───► server 1   (silent)
//!    waits, at most PATIENCE                ├── + 30 ms ───► server 2 ── answer ─┐
//!      ▲                                    └── + 60 ms ───► server 3            │
//!      └─────────────────────────────────────────────────────────────────────────┘
//! ```

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use lockstep_os::confinement::{ThreadKind, confine_thread};
use lockstep_os::priority::set_realtime_priority;
use lockstep_os::task::{self, Runtime};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::ArbiterError;

/// How long a request may take. It is a little less than the protocol waits for an arbiter, so that the caller still
/// gets the reason for a failure.
pub const PATIENCE: Duration = Duration::from_millis(1800);

/// For how long a command repeats a request while the servers may be electing a leader. A cluster's own arbiters begin
/// up to 1.5 s after their leader fell silent, and may need a second round.
pub const ELECTION: Duration = Duration::from_secs(5);

/// Delay before the next server is asked as well.
const HEDGE: Duration = Duration::from_millis(30);

/// The same after a server on this host. Such a server does not die with another host, so if it is late, the ensemble is
/// overloaded, and a copy of each request for each other server would triple the load.
const NEAR_HEDGE: Duration = Duration::from_millis(600);

/// Delay before a server that failed is asked again.
const PAUSE: Duration = Duration::from_millis(50);

/// How long all servers must be unreachable before a warning.
const REPORT_AFTER: Duration = Duration::from_secs(3);

/// Why a server has given no answer.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Silence {
    /// The connection is being opened.
    #[error("no connection yet")]
    Connecting,
    /// The connection cannot be opened.
    #[error("{0}")]
    Connect(Arc<io::Error>),
    /// The server accepts connections but does not serve requests.
    #[error("it does not serve clients now; perhaps it has no majority")]
    NotServing,
    /// The connection broke.
    #[error("the connection was lost")]
    Lost,
    /// The server does not answer.
    #[error("it does not answer")]
    Silent,
    /// The server's answer does not fit the request.
    #[error("its answer cannot be read")]
    Unreadable,
    /// The server answered with this error.
    #[error("{0}")]
    Reported(String),
}

impl From<io::Error> for Silence {
    fn from(error: io::Error) -> Self {
        Silence::Connect(Arc::new(error))
    }
}

/// The last error of each server of an ensemble, when none answered.
#[derive(Clone, Debug)]
pub struct Unanswered(Vec<(String, Silence)>);

impl Unanswered {
    /// Whether any server may be running.
    pub(crate) fn may_be_electing(&self) -> bool {
        self.0.iter().any(|(_, silence)| !matches!(silence, Silence::Connect(_)))
    }
}

/// Repeats a request for up to [`ELECTION`], while an election may be why it gets no answer.
pub fn despite_election<T>(request: impl Fn() -> Result<T, ArbiterError>) -> Result<T, ArbiterError> {
    let until = Instant::now() + ELECTION;
    loop {
        match request() {
            Err(error) if error.may_be_election() && Instant::now() < until => {}
            answer => return answer,
        }
    }
}

impl fmt::Display for Unanswered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (server, silence)) in self.0.iter().enumerate() {
            write!(f, "{}{server}: {silence}", if index > 0 { "; " } else { "" })?;
        }
        Ok(())
    }
}

/// Why a server gives no verdict.
#[derive(Debug)]
pub enum Trouble {
    /// Another server may answer, or this one later.
    NoAnswer(Silence),
    /// Every server would give the same error.
    Final(ArbiterError),
}

impl From<Silence> for Trouble {
    fn from(silence: Silence) -> Self {
        Trouble::NoAnswer(silence)
    }
}

/// `Ok` if a server can be used, otherwise the reason.
pub type Health = Result<(), Silence>;

/// One server.
pub trait Server: Send + Sync + 'static {
    /// `HOST:PORT`.
    fn address(&self) -> &str;
    /// Whether the server can be used; the receiver sees later changes too.
    fn health(&self) -> watch::Receiver<Health>;
    /// Whether it is known to run on this host. Such a server is not lost with another host.
    fn is_near(&self) -> bool {
        false
    }
}

/// The thread that runs an ensemble's connections. Dropping this ends them.
pub struct Io {
    handle: Handle,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Io {
    /// Starts the thread.
    pub fn start() -> io::Result<Self> {
        let runtime = Runtime::single_threaded()?;
        let handle = runtime.0.handle().clone();
        let (stop, stopped) = oneshot::channel::<()>();
        let thread = std::thread::Builder::new().name("arbiter-io".into()).spawn(move || {
            // When a host fails, requests must not wait for a busy guest.
            set_realtime_priority();
            confine_thread(ThreadKind::General);
            let _ = runtime.block_on(stopped);
        })?;
        Ok(Io { handle, stop: Some(stop), thread: Some(thread) })
    }

    /// A handle to start tasks on the thread.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for Io {
    fn drop(&mut self) {
        drop(self.stop.take());
        // One of the thread's own tasks may have dropped this. A thread cannot join itself.
        if let Some(thread) = self.thread.take().filter(|thread| thread.thread().id() != std::thread::current().id()) {
            let _ = thread.join();
        }
    }
}

/// The servers of an ensemble.
pub struct Ensemble<S> {
    /// Those with which it was made.
    named: Vec<Arc<S>>,
    servers: watch::Sender<Vec<Arc<S>>>,
    /// Index of the server that answered last.
    preferred: Arc<AtomicUsize>,
    location: String,
    /// The last field: the thread ends after everything else is dropped.
    io: Io,
}

impl<S: Server> Ensemble<S> {
    /// An ensemble of `servers`, whose tasks run on `io`. `location` describes it for people.
    pub fn new(io: Io, servers: Vec<Arc<S>>, location: String) -> Self {
        Ensemble {
            servers: watch::Sender::new(servers.clone()),
            named: servers,
            preferred: Arc::default(),
            location,
            io,
        }
    }

    /// Warns from now on while none of its servers can be reached.
    pub fn warn_of_loss(&self) {
        let (mut servers, location) = (self.servers.subscribe(), self.location.clone());
        self.io.handle().spawn(task::any(async move {
            loop {
                let health = servers.borrow_and_update().iter().map(|server| server.health()).collect();
                tokio::select! {
                    biased;
                    changed = servers.changed() => if changed.is_err() { return },
                    () = report_when_unreachable(location.clone(), health) => return,
                }
            }
        }));
    }

    /// The address of the ensemble, for people.
    pub fn location(&self) -> &str {
        &self.location
    }

    /// The servers with which it was made.
    pub fn servers(&self) -> &[Arc<S>] {
        &self.named
    }

    /// The servers that it asks. They can be replaced.
    pub(crate) fn present(&self) -> &watch::Sender<Vec<Arc<S>>> {
        &self.servers
    }

    /// The thread that runs the connections.
    pub fn io(&self) -> &Io {
        &self.io
    }

    /// Sends `question` to the servers and returns the first answer. Blocks for [`PATIENCE`] at most. May be called
    /// from any thread.
    pub fn ask<T, F>(&self, question: impl Fn(Arc<S>) -> F + Send + Sync + 'static) -> Result<T, ArbiterError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Trouble>> + Send + 'static,
    {
        let (servers, preferred, location) =
            (self.servers.borrow().clone(), self.preferred.clone(), self.location.clone());
        let (sender, receiver) = mpsc::sync_channel(1);
        self.io.handle.spawn(task::any(async move {
            // The caller below waits for this, so the receiver exists.
            let _ = sender.send(first_answer(&servers, &preferred, location, question).await);
        }));
        receiver.recv().unwrap_or_else(|_| Err(self.no_answer(|_| None)))
    }

    /// The error for "no answer", with the last error of each server.
    pub fn no_answer(&self, heard: impl Fn(usize) -> Option<Silence>) -> ArbiterError {
        no_answer(&self.servers.borrow(), self.location.clone(), heard)
    }
}

fn no_answer<S: Server>(
    servers: &[Arc<S>],
    location: String,
    heard: impl Fn(usize) -> Option<Silence>,
) -> ArbiterError {
    let of = |(index, server): (usize, &Arc<S>)| {
        let silence = || server.health().borrow().clone().err().unwrap_or(Silence::Silent);
        (server.address().to_owned(), heard(index).unwrap_or_else(silence))
    };
    ArbiterError::NoAnswer { location, servers: Unanswered(servers.iter().enumerate().map(of).collect()) }
}

/// The order in which the servers are asked: healthy ones first, starting with the near one, then the preferred one.
fn order<S: Server>(servers: &[Arc<S>], preferred: usize) -> VecDeque<usize> {
    let mut order: Vec<usize> = (0..servers.len()).collect();
    let count = servers.len();
    order.sort_by_key(|&index| {
        let server = &servers[index];
        (server.health().borrow().is_err(), !server.is_near(), (index + count - preferred % count) % count)
    });
    order.into()
}

async fn first_answer<S, T, F>(
    servers: &[Arc<S>],
    preferred: &AtomicUsize,
    location: String,
    question: impl Fn(Arc<S>) -> F + Sync,
) -> Result<T, ArbiterError>
where
    S: Server,
    T: Send + 'static,
    F: Future<Output = Result<T, Trouble>> + Send + 'static,
{
    let began = Instant::now();
    let mut heard: Vec<Option<Silence>> = vec![None; servers.len()];
    let mut waiting = order(servers, preferred.load(Relaxed));
    let mut next_at = began;
    let mut attempts = JoinSet::new();
    let attempt = |attempts: &mut JoinSet<_>, index: usize, pause: Duration| {
        let asked = question(servers[index].clone());
        attempts.spawn(task::any(async move {
            sleep(pause).await;
            (index, asked.await)
        }));
    };
    loop {
        tokio::select! {
            biased;
            Some(done) = attempts.join_next() => {
                let (index, answer) = done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
                match answer {
                    Ok(answer) => {
                        preferred.store(index, Relaxed);
                        let (server, took) = (servers[index].address(), began.elapsed());
                        tracing::debug!(server, ?took, "the arbiter has answered");
                        return Ok(answer);
                    }
                    Err(Trouble::Final(error)) => return Err(error),
                    Err(Trouble::NoAnswer(silence)) => {
                        tracing::debug!(server = servers[index].address(), %silence, "no answer yet");
                        heard[index] = Some(silence);
                        next_at = Instant::now();
                        attempt(&mut attempts, index, PAUSE);
                    }
                }
            }
            () = sleep_until(began + PATIENCE) => {
                return Err(no_answer(servers, location, |index| heard[index].clone()));
            }
            () = sleep_until(next_at), if !waiting.is_empty() => {
                if let Some(index) = waiting.pop_front() {
                    attempt(&mut attempts, index, Duration::ZERO);
                    let is_near = servers[index].is_near() && servers[index].health().borrow().is_ok();
                    next_at = Instant::now() + if is_near { NEAR_HEDGE } else { HEDGE };
                }
            }
        }
    }
}

/// Warns while no server can be reached. A healthy pair runs on without the arbiter, but its operator should know
/// before it is needed.
async fn report_when_unreachable(location: String, mut health: Vec<watch::Receiver<Health>>) {
    let (mut alone_since, mut reported) = (None, false);
    loop {
        // Read every receiver: one that is skipped would report its old change again and again.
        let ready = health.iter_mut().filter_map(|health| health.borrow_and_update().is_ok().then_some(())).count();
        if ready > 0 {
            alone_since = None;
            if std::mem::take(&mut reported) {
                tracing::warn!(arbiter = location, "the arbiter can be reached again");
            }
        }
        let since = (ready == 0).then(|| *alone_since.get_or_insert_with(Instant::now));
        let mut changes: JoinSet<_> =
            health.iter().cloned().map(|mut health| async move { health.changed().await.is_ok() }).collect();
        tokio::select! {
            Some(changed) = changes.join_next() => {
                if !matches!(changed, Ok(true)) {
                    // The server was dropped, so the ensemble was too.
                    return;
                }
            }
            () = sleep_until(since.unwrap_or_else(Instant::now) + REPORT_AFTER), if since.is_some() && !reported => {
                reported = true;
                tracing::warn!(
                    arbiter = location,
                    "no server of the arbiter can be reached: until one is, no failover is possible"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests;
