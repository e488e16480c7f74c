//! Starts, runs and stops a member.

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::{AnyError, SnapshotPolicy, StorageIOError};
use redb::Database;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::client;
use crate::client::memory::Memory;
use crate::client::statistics::Statistics;
use crate::core::Core;
use crate::log::database::{self, InFile, Medium};
use crate::log::proposal::Proposal;
use crate::log::store::{LogStore, StoreError};
use crate::looks::{IDLE_LOOK, Looks};
use crate::member::Address;
use crate::net::{Net, Tcp};
use crate::peer;
use crate::peer::frame::Kind;
use crate::peer::link::Links;
use crate::raft::contact::Contact;
use crate::raft::divergence::{Diverged, Divergence};
use crate::raft::group::{self, Beginning};
use crate::raft::machine::{self, Machine, SnapshotFileError, SnapshotStore};
use crate::raft::network::Factory;
use crate::raft::{Raft, election, progress, propose};
use crate::replica::mailbox::CloseReason;
use crate::replica::pending::Waiter;
use crate::replica::{Replica, State};
use crate::sessions::Sessions;
use crate::settings::{Environment, Settings};
use lockstep_transport::Service;

/// The storage of a member.
pub struct Storage {
    log: Database,
    medium: Option<Arc<dyn Medium>>,
    snapshots: SnapshotStore,
    threaded: bool,
}

/// The name of the log's file in a member's directory.
pub const LOG_FILE: &str = "log.redb";

impl Storage {
    /// Opens the storage in a directory, and creates the directory if necessary.
    pub fn open(directory: &Path) -> Result<Self, StartError> {
        let failed = |source| StartError::Directory { path: directory.into(), source };
        std::fs::create_dir_all(directory).and_then(|()| crate::stored::create_log(directory)).map_err(failed)?;
        let path = directory.join(LOG_FILE);
        database::drop_cache(&path).map_err(failed)?;
        let log = Database::builder().set_cache_size(database::CACHE_BYTES).create(&path);
        let medium: Option<Arc<dyn Medium>> = Some(Arc::new(InFile(path.clone())));
        let log = log.map_err(|source| StartError::Database { path, source: source.into() })?;
        Ok(Storage { log, medium, snapshots: SnapshotStore::Directory(directory.into()), threaded: true })
    }

    /// Creates storage from the given parts, without threads, for simulations.
    pub fn simulated(log: Database, snapshots: SnapshotStore) -> Self {
        Storage { log, medium: None, snapshots, threaded: false }
    }

    /// Lets simulated storage hang, and outlast errors.
    pub fn on(self, medium: Arc<dyn Medium>) -> Self {
        Storage { medium: Some(medium), ..self }
    }
}

/// Why a member cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The directory cannot be used.
    #[error("cannot use the directory {}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The error.
        #[source]
        source: std::io::Error,
    },
    /// The database cannot be opened.
    #[error(
        "cannot open the log {}{}",
        path.display(),
        if matches!(**source, redb::DatabaseError::DatabaseAlreadyOpen) {
            ": another member runs in this directory"
        } else {
            ""
        }
    )]
    Database {
        /// The database.
        path: PathBuf,
        /// The error.
        #[source]
        source: Box<redb::DatabaseError>,
    },
    /// The content of the database is invalid.
    #[error("cannot read the log")]
    Store(#[from] StoreError),
    /// The snapshot cannot be read.
    #[error("cannot read the snapshot")]
    Snapshot(#[from] SnapshotFileError),
    /// The member cannot listen on an address.
    #[error("cannot listen on {address} for {whom}")]
    Listen {
        /// The address.
        address: String,
        /// Who connects there.
        whom: Service,
        /// The error.
        #[source]
        source: std::io::Error,
    },
    /// The consensus cannot be started.
    #[error("cannot start the consensus")]
    Raft(#[source] Box<openraft::error::Fatal<crate::member::MemberId>>),
    /// The settings are invalid.
    #[error(transparent)]
    Settings(#[from] crate::settings::SettingsError),
}

impl StartError {
    /// Whether the disk is full or failing, so that a later start may succeed.
    pub fn is_of_sick_disk(&self) -> bool {
        use redb::{DatabaseError::Storage, StorageError};
        match self {
            StartError::Directory { source, .. }
            | StartError::Store(StoreError::Database(redb::Error::Io(source)))
            | StartError::Snapshot(SnapshotFileError::File { source, .. }) => crate::disk::is_sick(source),
            StartError::Database { source, .. } => {
                matches!(&**source, Storage(StorageError::Io(source)) if crate::disk::is_sick(source))
            }
            _ => false,
        }
    }
}

/// An error that has stopped a member.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The consensus has stopped, usually because the stored data is damaged.
    #[error("the consensus has ended: {0}")]
    Raft(openraft::error::Fatal<crate::member::MemberId>),
}

/// Why a member ended without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// `stop` has completed.
    Stopped,
    /// The group has removed this member.
    Removed,
}

/// The configuration of a member.
pub struct Plan {
    /// Its number.
    pub id: u32,
    /// The address on which it listens for other members, and the one that they use.
    pub peer: (String, String),
    /// The address on which it listens for clients, and the one that they use.
    pub client: (String, String),
    /// The group that it is to form or join.
    pub beginning: Beginning,
    /// Its settings.
    pub settings: Settings,
    /// Its clock and random numbers.
    pub environment: Environment,
}

/// A future whose type is hidden, so that it is compiled where it was made and not by each caller.
pub type AnyFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A member that listens but does not serve yet.
pub struct Member<N: Net> {
    core: Arc<Core<N>>,
    groups: propose::Groups,
    peers: N::Listener,
    clients: N::Listener,
    beginning: Beginning,
    divergence: Divergence,
}

impl<N: Net> Member<N> {
    /// Opens the storage, starts the consensus and listens.
    pub async fn start(plan: Plan, net: N, storage: Storage) -> Result<Self, StartError> {
        let Plan { id, peer, client, beginning, settings, environment } = plan;
        let settings = settings.checked()?;
        // The group ignores the proposals of an earlier start, and a count would go back with the disk.
        let numbers = (environment.number() | 1, (environment.wall_ms)().max(0) as u64);
        let (log, me) = LogStore::open(storage.medium, storage.log, id, numbers, storage.threaded)?;
        let (tree, applied, membership) = machine::restore(&storage.snapshots)?;
        log.note_committed(applied);
        let listen = async |address: &str, whom| {
            let bound = net.bind(address, whom).await;
            bound.map_err(|source| StartError::Listen { address: address.into(), whom, source })
        };
        let peers = listen(&peer.0, Service::ArbiterPeers).await?;
        let clients = listen(&client.0, Service::ArbiterClients).await?;

        let replica = Replica::on(log.health(), me, State { tree, applied, membership });
        let links = Arc::new(Links::new(net, me.member));
        let raft = Raft::new(
            me.member,
            raft_config(&settings),
            Factory::new(me.member, links.clone()),
            log.clone(),
            Machine::new(replica.clone(), storage.snapshots),
        )
        .await
        .map_err(|error| StartError::Raft(error.into()))?;
        let (proposals, groups) = propose::intake();
        let core = Arc::new(Core {
            me,
            address: Address { peer: peer.1, client: client.1 },
            settings,
            environment,
            raft,
            log: log.clone(),
            replica,
            links,
            contact: Contact::default(),
            sessions: Sessions::default(),
            proposals,
            serving: watch::Sender::new(false),
            memory: Memory::default(),
            statistics: Statistics::default(),
            removed: watch::Sender::new(false),
            changing: tokio::sync::Mutex::new(()),
        });
        Ok(Member { core, groups, peers, clients, beginning, divergence: Divergence::new(log) })
    }

    /// Whether the member has ended because the others have lost changes that it has. It must not run again then: see
    /// [`note_divergence`](crate::stored::note_divergence).
    pub fn has_diverged(&self) -> watch::Receiver<bool> {
        self.divergence.is_found.subscribe()
    }

    /// The data that the member's tasks share.
    pub fn core(&self) -> Arc<Core<N>> {
        self.core.clone()
    }

    /// The address on which it listens for clients.
    pub fn client_address(&self) -> std::io::Result<std::net::SocketAddr> {
        N::local_address(&self.clients)
    }

    /// The address on which it listens for other members.
    pub fn peer_address(&self) -> std::io::Result<std::net::SocketAddr> {
        N::local_address(&self.peers)
    }

    /// Runs the member until `stop` completes or an error occurs.
    pub async fn run(self, stop: impl Future<Output = ()>) -> Result<End, RunError> {
        let mut has_diverged = self.has_diverged();
        let Member { core, groups, peers, clients, beginning, divergence } = self;
        let raft = core.raft.clone();
        let watched = core.clone();
        let tasks: [AnyFuture<()>; 13] = [
            Box::pin(peer::serve::listen(core.clone(), peers, Some(divergence))),
            Box::pin(client::listen::listen(core.clone(), clients)),
            Box::pin(election::campaign(core.clone())),
            Box::pin(beat(core.clone())),
            Box::pin(propose::forward(core.clone())),
            Box::pin(propose::propose(core.clone(), groups)),
            Box::pin(report_heard(core.clone())),
            Box::pin(maintain(core.clone())),
            Box::pin(progress::announce(core.clone())),
            Box::pin(watch_majority(core.clone())),
            Box::pin(tend_members(core.clone())),
            Box::pin(group::begin(core.clone(), beginning)),
            Box::pin(async move { group::watch_removal(&watched).await }),
        ];
        let mut tasks = tokio::task::JoinSet::from_iter(tasks);
        let fatal = async {
            let mut metrics = raft.metrics();
            loop {
                if let Err(fatal) = metrics.borrow_and_update().running_state.clone() {
                    return fatal;
                }
                if metrics.changed().await.is_err() {
                    return openraft::error::Fatal::Stopped;
                }
            }
        };
        let removed = async {
            let mut removed = core.removed.subscribe();
            if removed.wait_for(|removed| *removed).await.is_err() {
                std::future::pending().await
            }
        };
        let end = tokio::select! {
            biased;
            () = stop => Ok(End::Stopped),
            fatal = fatal => Err(RunError::Raft(fatal)),
            () = removed => Ok(End::Removed),
            Ok(()) = async { has_diverged.wait_for(|has| *has).await.map(drop) } => {
                let error = StorageIOError::write_logs(AnyError::new(&Diverged));
                Err(RunError::Raft(openraft::StorageError::from(error).into()))
            }
        };
        core.replica.close_all(CloseReason::NotServing);
        tasks.shutdown().await;
        // After an error it has stopped already. It cannot stop while it waits for the disk.
        let _ = tokio::time::timeout(crate::disk::HUNG, raft.shutdown()).await;
        end
    }
}

impl Member<Tcp> {
    /// [`start`](Self::start) on the real network, compiled in this crate.
    pub fn start_on_tcp(plan: Plan, storage: Storage) -> AnyFuture<Result<Self, StartError>> {
        Box::pin(Self::start(plan, Tcp, storage))
    }

    /// [`run`](Self::run) on the real network, compiled in this crate.
    pub fn run_on_tcp(self, stop: AnyFuture<()>) -> AnyFuture<Result<End, RunError>> {
        Box::pin(self.run(stop))
    }
}

fn raft_config(settings: &Settings) -> Arc<openraft::Config> {
    // lockstep has its own elections and heartbeats (see `election` and `beat`), so these settings have other meanings:
    // `election_timeout_max` is the lease of a leader, `election_timeout_min` the time limit for a vote, and
    // `heartbeat_interval` the time limit for a message with entries, including the flush of the other member's disk.
    let lease = settings.lease().as_millis() as u64;
    Arc::new(openraft::Config {
        cluster_name: "lockstep".into(),
        heartbeat_interval: settings.append_time().as_millis() as u64,
        election_timeout_min: lease - 1,
        election_timeout_max: lease,
        enable_elect: false,
        enable_heartbeat: false,
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: settings.snapshot_entries / 10,
        replication_lag_threshold: settings.snapshot_entries,
        max_payload_entries: 256,
        ..openraft::Config::default()
    })
}

/// Sends heartbeats while this member leads.
async fn beat<N: Net>(core: Arc<Core<N>>) {
    let mut beats = Looks::on(core.links.net());
    loop {
        beats.tick(core.settings.heartbeat).await;
        if core.leads().is_some() && core.raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}

/// Interval for periodic tasks that are not urgent.
const LOOK: Duration = Duration::from_millis(100);

/// The time between two looks at the sessions. They share the wake-ups of rare heartbeats, unless a session is short.
fn session_look<N>(core: &Core<N>) -> Duration {
    let is_long = |timeout_ms: u32| Duration::from_millis(timeout_ms.into()) >= 4 * IDLE_LOOK;
    let is_rare = core.settings.heartbeat >= IDLE_LOOK
        && core.replica.state().tree.sessions().all(|(_, session)| is_long(session.timeout_ms));
    if is_rare { IDLE_LOOK } else { LOOK.min(core.settings.min_session / 4) }
}

/// Waits until a majority has answered this leader again, or for `patience`.
async fn next_majority<N>(core: &Core<N>, patience: Duration) {
    let began = Instant::now();
    let answers = async {
        while core.majority_answered().is_none_or(|ago| ago > began.elapsed()) {
            core.links.next_answer().await;
        }
    };
    let _ = tokio::time::timeout(patience, answers).await;
}

/// Reports to the leader which sessions have sent something.
async fn report_heard<N: Net>(core: Arc<Core<N>>) {
    let mut looks = Looks::on(core.links.net());
    loop {
        looks.tick(session_look(&core)).await;
        let heard: Vec<i64> = core.replica.heard_sessions().into_iter().collect();
        if heard.is_empty() {
            continue;
        }
        let (leader, address) = {
            let metrics = core.raft.server_metrics();
            let metrics = metrics.borrow();
            let leader = core.contact.leader_after(&metrics.vote).or(metrics.current_leader);
            let address = leader.and_then(|leader| metrics.membership_config.membership().get_node(&leader).cloned());
            (leader, address)
        };
        match (leader, address) {
            (Some(leader), _) if leader == core.me.member => core.sessions.note(heard),
            (Some(leader), Some(address)) => {
                let link = core.links.to(leader, &address);
                for some in heard.chunks(10_000) {
                    if link.send(Kind::Heard, crate::log::entry::to_bincode(&some).into()).is_err() {
                        core.replica.put_back_sessions(some);
                    }
                }
            }
            _ => core.replica.put_back_sessions(&heard),
        }
    }
}

/// Periodic tasks. Every member limits the length of its log and drops links to removed members. The leader also ends
/// expired sessions and deletes empty containers.
async fn maintain<N: Net>(core: Arc<Core<N>>) {
    let mut looks = Looks::on(core.links.net());
    let mut containers_at = Instant::now() + core.settings.container_check;
    loop {
        let period = session_look(&core);
        looks.tick(period).await;
        if period == IDLE_LOOK && core.leads().is_some() {
            // A session's silence counts up to the last answer, and the heartbeat has just left.
            next_majority(&core, period / 2).await;
        }
        let now = Instant::now();
        keep_log_short(&core).await;
        let members: Vec<_> = {
            let metrics = core.raft.server_metrics();
            let metrics = metrics.borrow();
            metrics.membership_config.membership().nodes().map(|(member, _)| *member).collect()
        };
        core.links.keep(|member| members.contains(member));
        let Some(term) = core.leads() else {
            core.sessions.forget();
            containers_at = now + core.settings.container_check;
            continue;
        };
        let answered = core.majority_answered().and_then(|ago| Instant::now().checked_sub(ago));
        let silent = answered.map_or_else(Vec::new, |answered| {
            let state = core.replica.state();
            let sessions = state.tree.sessions();
            let timeouts = sessions.map(|(id, session)| (id, Duration::from_millis(session.timeout_ms.into())));
            core.sessions.silent(term, answered, timeouts)
        });
        for session in silent {
            tracing::info!(session = format_args!("{session:#x}"), "session expired");
            core.replica.propose(&Proposal::Expire { session, term }, Waiter::Nobody);
        }
        if now >= containers_at {
            containers_at = now + core.settings.container_check;
            let spent: Vec<Arc<str>> = core.replica.state().tree.spent_containers().cloned().collect();
            for path in &spent {
                core.replica.propose(&Proposal::RemoveContainer { path }, Waiter::Nobody);
            }
        }
    }
}

/// While this member leads, completes changes of the members that earlier leaders have begun.
async fn tend_members<N: Net>(core: Arc<Core<N>>) {
    let mut looks = Looks::on(core.links.net());
    loop {
        looks.tick(2 * IDLE_LOOK).await;
        if core.leads().is_some() {
            group::finish_change(&core).await;
        }
    }
}

/// Starts a snapshot when the log has become long.
async fn keep_log_short<N: Net>(core: &Core<N>) {
    let (applied, snapshot) = {
        let metrics = core.raft.data_metrics();
        let metrics = metrics.borrow();
        let index = |log_id: &Option<crate::raft::LogId>| log_id.map_or(0, |log_id| log_id.index);
        (index(&metrics.last_applied), index(&metrics.snapshot))
    };
    let long = applied.saturating_sub(snapshot) >= core.settings.snapshot_entries
        || core.log.bytes_since_snapshot() >= core.settings.snapshot_bytes;
    if long && applied > snapshot && core.sickness().is_none() {
        core.log.begin_snapshot();
        // openraft reports errors of the snapshot itself.
        let _ = core.raft.trigger().snapshot().await;
    }
}

/// Disconnects clients while this member cannot serve them.
async fn watch_majority<N: Net>(core: Arc<Core<N>>) {
    let mut looks = Looks::on(core.links.net());
    loop {
        let has_time = core.contact.heard().led.is_some_and(|led| led.elapsed() + IDLE_LOOK < core.settings.patience);
        if has_time && *core.serving.borrow() {
            looks.tick(if core.replica.disk.is_writing() { LOOK } else { IDLE_LOOK }).await;
        } else {
            tokio::time::sleep(LOOK / 5).await;
        }
        let can = core.can_serve();
        if core.serving.send_if_modified(|serving| std::mem::replace(serving, can) != can) {
            tracing::info!(member = core.me.member.id, serving = can, "clients");
            if !can {
                core.replica.close_all(CloseReason::NotServing);
            }
        }
    }
}
