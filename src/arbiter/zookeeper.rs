//! Registers as nodes of a ZooKeeper ensemble: `ROOT/vms/VM/generation`, with the same text as a register file.
//!
//! A claim is one conditional write, on the version of the node that the claimant has read. The leader puts all writes
//! in one order, so if two hosts saw the same version, one wins. When it gets the answer, its write is on the disks of
//! a majority.
//!
//! Reads are weaker: a server answers them from its own state, which may be old. But a host that gets the verdict
//! "lost" stops for good. So a verdict comes either from the conditional write itself, or from a read after a
//! *barrier*. The barrier is a transaction that checks a condition which is always true (`multi` with one `check` of
//! any version). Like a write, it passes the leader and a majority, and the server that answers it has applied
//! everything before it. Later reads on the same session are at least as new. (`sync` is weaker: it asks only the
//! leader, which may have been deposed without knowing it yet.)
//!
//! The first read of a claim needs no barrier: if it is old, the conditional write fails.
//!
//! A node that is deleted and created again repeats its versions. So the write also depends on the version of the record
//! of [removed VMs](crate::removed), which is read before the register.

mod long_packets;
mod lookout;
mod own_cluster;
mod pings;
mod server_session;
mod tunnel;
pub mod value;

use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak, mpsc};
use std::time::Duration;

use lockstep_os::task;
use tokio::runtime::Handle;
use tokio::sync::watch;
use zookeeper_client as zk;

pub use self::server_session::ServerSession;
use self::server_session::{CONNECT_PATIENCE, News, Pace, REPLICA_SESSION_TIMEOUT, SESSION_TIMEOUT};
use super::ensemble::{Ensemble, Io, Server, Silence, Trouble};
use super::register::{Flaw, from_text, to_text};
use super::removed::RemovedVms;
use super::standing::{Standing, check_claim, check_vm, gone};
use super::uri::{ArbiterUri, EnsembleUri};
use super::{Arbiter, ArbiterError, Claim, Expected, SharedValue, Verdict, names};

/// An open session.
#[derive(Clone)]
pub struct Session {
    /// The client, for requests.
    pub client: zk::Client,
    /// The access control list for nodes that are created through this session.
    pub acls: zk::Acls<'static>,
}

impl Session {
    /// Waits until the session is lost.
    pub async fn gone(&self) {
        let mut state = self.client.state_watcher();
        let mut now = self.client.state();
        while now == zk::SessionState::SyncConnected {
            now = state.changed().await;
        }
    }

    /// Options for a persistent node.
    pub fn persistent(&self) -> zk::CreateOptions<'static> {
        zk::CreateMode::Persistent.with_acls(self.acls)
    }

    /// Options for a node that is deleted with the session.
    pub fn ephemeral(&self) -> zk::CreateOptions<'static> {
        zk::CreateMode::Ephemeral.with_acls(self.acls)
    }

    /// After this call, reads on the session return everything that was committed before the call. `root` is any path
    /// that the client may read.
    pub async fn barrier(&self, root: &str) -> Result<(), zk::Error> {
        let mut transaction = self.client.new_multi_writer();
        transaction.add_check_version(if root.is_empty() { "/" } else { root }, -1)?;
        match transaction.commit().await {
            // "No such node" also passed the leader and a majority.
            Ok(_) | Err(zk::MultiWriteError::OperationFailed { source: zk::Error::NoNode, .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Sessions to the servers of an ensemble, and the path of lockstep's data there.
pub struct Sessions {
    ensemble: Ensemble<ServerSession>,
    uri: EnsembleUri,
    news: News,
    /// That of [`prompt`](Self::prompt) sessions.
    timeout: Duration,
    /// The links for [`prompt`](Self::prompt), from its first use on.
    lookout: OnceLock<watch::Receiver<Vec<Arc<ServerSession>>>>,
}

impl Sessions {
    /// Starts to open a session to each server.
    pub fn open(uri: &EnsembleUri) -> Result<Arc<Self>, ArbiterError> {
        Self::with_timeout(uri, SESSION_TIMEOUT)
    }

    fn with_timeout(uri: &EnsembleUri, timeout: Duration) -> Result<Arc<Self>, ArbiterError> {
        let (io, news) = (Io::start().map_err(ArbiterError::Thread)?, News::new());
        let pace = if uri.is_own_cluster() { Pace::Relaxed } else { Pace::Prompt(timeout) };
        let link = linker(io.handle(), uri, pace, &news);
        let named = uri.servers.iter().filter(|_| !uri.is_own_cluster());
        let links = named.map(|server| link(server.to_string())).collect();
        let ensemble = Ensemble::new(io, links, ArbiterUri::ZooKeeper(uri.clone()).to_string());
        if uri.is_own_cluster() {
            own_cluster::follow_arbiters(&ensemble, link)?;
        }
        Ok(Arc::new(Sessions { ensemble, uri: uri.clone(), news, timeout, lookout: OnceLock::new() }))
    }

    /// For replicas and storage nodes. A process's users of the cluster's own arbiters share their sessions, each of
    /// which costs pings.
    pub(crate) fn shared(uri: &EnsembleUri) -> Result<Arc<Self>, ArbiterError> {
        static SHARED: Mutex<Weak<Sessions>> = Mutex::new(Weak::new());
        if !uri.is_own_cluster() {
            return Self::open(uri);
        }
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        match shared.upgrade().filter(|sessions| sessions.uri == *uri) {
            Some(sessions) => Ok(sessions),
            None => {
                Self::with_timeout(uri, REPLICA_SESSION_TIMEOUT).inspect(|sessions| *shared = Arc::downgrade(sessions))
            }
        }
    }

    /// Returns any open session for requests; waits if there is none. Uses the server `but` only if there is no other.
    pub async fn any(&self, but: Option<&str>) -> (Arc<ServerSession>, Session) {
        self.choose(&self.ensemble.present().subscribe(), but).await
    }

    /// The same for watches and ephemeral nodes: each end of this session soon notices the death of the other.
    pub async fn prompt(&self, but: Option<&str>) -> (Arc<ServerSession>, Session) {
        self.choose(self.prompt_links(), but).await
    }

    /// Waits until the users of a [`prompt`](Self::prompt) session through this link should ask for another one. Their
    /// session lasts until they drop it.
    pub async fn superseded(&self, link: &Arc<ServerSession>) {
        let is_dropped = |links: &Vec<_>| !links.iter().any(|other| Arc::ptr_eq(other, link));
        if self.prompt_links().clone().wait_for(is_dropped).await.is_err() {
            std::future::pending().await
        }
    }

    /// The session with the cluster's own arbiter on this host, if it is open.
    fn near(&self) -> Option<Session> {
        let links = self.ensemble.present().borrow();
        links.iter().find(|link| link.is_near() && self.uri.is_own_cluster())?.open_session()
    }

    fn prompt_links(&self) -> &watch::Receiver<Vec<Arc<ServerSession>>> {
        self.lookout.get_or_init(|| {
            let servers = self.ensemble.present().subscribe();
            if !self.uri.is_own_cluster() {
                return servers;
            }
            let link = linker(self.handle(), &self.uri, Pace::Prompt(self.timeout), &self.news);
            lookout::start(self.handle(), servers, self.news.changes.subscribe(), link)
        })
    }

    async fn choose(
        &self,
        links: &watch::Receiver<Vec<Arc<ServerSession>>>,
        but: Option<&str>,
    ) -> (Arc<ServerSession>, Session) {
        let mut changes = self.news.changes.subscribe();
        loop {
            let open = |link: &Arc<ServerSession>| Some((link.clone(), link.open_session()?));
            let rank = |(link, _): &(Arc<ServerSession>, _)| (Some(link.address()) == but, !link.is_near());
            if let Some(found) = links.borrow().iter().filter_map(open).min_by_key(rank) {
                return found;
            }
            // The sender is a field of `self`.
            let _ = changes.changed().await;
        }
    }

    /// The error for "no answer", with the last error of each server.
    pub fn no_answer(&self) -> ArbiterError {
        self.ensemble.no_answer(|_| None)
    }

    /// The path of lockstep's data; empty for the root of the tree.
    pub fn root(&self) -> &str {
        &self.uri.root
    }

    /// The address of the ensemble, for people.
    pub fn location(&self) -> &str {
        self.ensemble.location()
    }

    /// The thread that runs the sessions.
    pub fn handle(&self) -> &Handle {
        self.ensemble.io().handle()
    }

    /// One link for each server that the URI names.
    pub fn links(&self) -> &[Arc<ServerSession>] {
        self.ensemble.servers()
    }
}

/// Returns a function that makes a link to the server at an address.
fn linker(
    io: &Handle,
    uri: &EnsembleUri,
    pace: Pace,
    news: &News,
) -> impl Fn(String) -> Arc<ServerSession> + Send + use<> {
    let (io, uri, news) = (io.clone(), uri.clone(), news.clone());
    move |address| ServerSession::keep(&io, address, (&uri, pace), news.clone())
}

/// Registers in a ZooKeeper ensemble.
pub struct ZooKeeper {
    sessions: Arc<Sessions>,
}

/// A node of the tree that changes by conditional writes.
#[derive(Clone, Debug)]
struct Node {
    root: String,
    path: String,
    location: String,
}

/// A register: its node and its VM.
#[derive(Clone, Debug)]
struct Register {
    node: Node,
    vm: String,
    /// The record of the removed VMs.
    removed: Node,
}

impl ZooKeeper {
    /// Starts to open sessions to the servers of an ensemble.
    pub fn open(uri: &EnsembleUri) -> Result<Self, ArbiterError> {
        Ok(Self::over(Sessions::open(uri)?))
    }

    /// Uses existing sessions.
    pub fn over(sessions: Arc<Sessions>) -> Self {
        sessions.ensemble.warn_of_loss();
        ZooKeeper { sessions }
    }

    fn register(&self, vm: &str) -> Result<Register, ArbiterError> {
        check_vm(vm)?;
        let root = self.sessions.root().to_owned();
        let path = names::register_path(&root, vm);
        let node = Node { root, path, location: self.location() };
        let removed = Node { path: names::removed_path(&node.root), ..node.clone() };
        Ok(Register { node, vm: vm.into(), removed })
    }
}

impl Arbiter for ZooKeeper {
    fn read(&self, vm: &str) -> Result<Option<Claim>, ArbiterError> {
        let register = self.register(vm)?;
        self.sessions.ensemble.ask(move |link| {
            let register = register.clone();
            async move {
                let held = link.during(async |session| {
                    register.node.barrier(session).await?;
                    register.held(session).await
                });
                Ok(held.await?.map(|(claim, _)| claim))
            }
        })
    }

    /// Leaves out the barrier. Only the cluster's own arbiters are known to serve no client without a majority.
    fn peek(&self, vm: &str) -> Option<Claim> {
        let register = self.register(vm).ok().filter(|_| self.sessions.uri.is_own_cluster())?;
        let held = self.sessions.ensemble.ask(move |link| {
            let register = register.clone();
            async move { link.during(async |session| register.held(session).await).await }
        });
        Some(held.ok()??.0)
    }

    /// Writes on a condition that never holds. A server checks the permission first.
    fn check_writable(&self, vm: &str) -> Result<(), ArbiterError> {
        let node = self.register(vm)?.node;
        self.sessions.ensemble.ask(move |link| {
            let node = node.clone();
            async move { link.during(async |session| node.write(session, Some(i32::MAX), &[]).await.map(drop)).await }
        })
    }

    /// Only the cluster's own arbiters are known to share the hosts' links.
    fn defer_if_link_is_sick(&self, vm: &str) {
        let Some(register) = self.register(vm).ok().filter(|_| self.sessions.uri.is_own_cluster()) else { return };
        let links = self.sessions.ensemble.present().borrow().clone();
        let remote = links.iter().filter(|link| !link.is_near()).filter_map(|link| link.open_session()).collect();
        let (running, ended) = mpsc::channel::<()>();
        self.sessions.handle().spawn(task::any(async move {
            long_packets::defer_if_lost(remote, register.node.path).await;
            drop(running);
        }));
        let _ = ended.recv();
    }

    fn replace(&self, vm: &str, expected: Expected, claim: &Claim) -> Result<Verdict, ArbiterError> {
        check_claim(expected, claim)?;
        let (register, claim) = (self.register(vm)?, claim.clone());
        self.sessions.ensemble.ask(move |link| {
            let (register, claim) = (register.clone(), claim.clone());
            async move { link.during(async |session| register.compare_and_set(session, expected, &claim).await).await }
        })
    }

    fn start_of(&self, vm: &str) -> Result<u64, ArbiterError> {
        let register = self.register(vm)?;
        self.sessions.ensemble.ask(move |link| {
            let register = register.clone();
            async move {
                let removed = link.during(async |session| {
                    register.node.barrier(session).await?;
                    register.removed_vms(session).await
                });
                Ok(removed.await?.start_of(&register.vm))
            }
        })
    }

    fn events(&self, vm: &str) -> Result<Arc<dyn SharedValue>, ArbiterError> {
        check_vm(vm)?;
        let path = names::events_path(self.sessions.root(), vm);
        Ok(Arc::new(value::Value::at(path, self.sessions.clone())))
    }

    fn catalogue(&self) -> Result<Option<Arc<dyn SharedValue>>, ArbiterError> {
        Ok(Some(crate::catalogue::over(self.sessions.clone())))
    }

    fn location(&self) -> String {
        self.sessions.location().into()
    }
}

impl Register {
    /// Reads the register, as far as this server knows it, and the version for the conditional write.
    async fn held(&self, session: &Session) -> Result<Option<(Claim, i32)>, Trouble> {
        let Some((bytes, version)) = self.node.read(session).await? else { return Ok(None) };
        match from_text(&self.vm, &bytes) {
            Ok(claim) => Ok(Some((claim, version))),
            Err(flaw) => Err(self.node.corrupt(flaw)),
        }
    }

    async fn removed_vms(&self, session: &Session) -> Result<RemovedVms, Trouble> {
        let (bytes, _) = self.removed.read(session).await?.unwrap_or_default();
        RemovedVms::from_bytes(&bytes).map_err(|_| self.removed.corrupt(Flaw::RemovedVms))
    }

    /// Writes the claim if the register still has `version`, and the record of the removed VMs still has `removals`.
    /// `None`: that node does not exist. Returns false if one of them has changed.
    async fn write(
        &self,
        session: &Session,
        [version, removals]: [Option<i32>; 2],
        claim: &Claim,
    ) -> Result<bool, Trouble> {
        let (path, bytes) = (&self.node.path, to_text(&self.vm, claim).into_bytes());
        let Some(removals) = removals else { return self.node.write(session, version, &bytes).await };
        let write = async {
            let mut transaction = session.client.new_multi_writer();
            transaction.add_check_version(&self.removed.path, removals)?;
            if version.is_some() {
                transaction.add_set_data(path, &bytes, version)?;
            } else {
                session.client.mkdir(&names::vm_path(&self.node.root, &self.vm), &session.persistent()).await?;
                transaction.add_create(path, &bytes, &session.persistent())?;
            }
            transaction.commit().await.map_err(zk::Error::from)
        };
        match write.await {
            Ok(_) => Ok(true),
            Err(zk::Error::BadVersion | zk::Error::NoNode | zk::Error::NodeExists) => Ok(false),
            Err(error) => Err(self.node.trouble(error)),
        }
    }

    async fn compare_and_set(&self, session: &Session, expected: Expected, claim: &Claim) -> Result<Verdict, Trouble> {
        // Whether the next read follows a barrier, and is new enough for a verdict. Only the first one does not.
        let mut fresh = false;
        loop {
            // The request is sent at once, so it shares a round trip with the next one.
            let removals = session.client.check_stat(&self.removed.path);
            let held = match self.held(session).await {
                // The damage may have been repaired since; this server may not know it yet.
                Err(Trouble::Final(_)) if !fresh => {
                    self.node.barrier(session).await?;
                    fresh = true;
                    continue;
                }
                held => held?,
            };
            let (held, version) = held.map_or((None, None), |(claim, version)| (Some(claim), Some(version)));
            let removals = removals.await.map_err(|error| self.removed.trouble(error))?.map(|stat| stat.version);
            let floor = match (&held, removals) {
                (None, Some(_)) => self.removed_vms(session).await?.beats(&self.vm, claim.generation),
                (Some(_), _) | (None, None) => None,
            };
            match Standing::of(held.or(floor).as_ref(), expected, claim) {
                Standing::Next => {
                    if self.write(session, [version, removals], claim).await? {
                        return Ok(Verdict::Won);
                    }
                }
                Standing::Held if fresh => return Ok(Verdict::Won),
                Standing::Beaten(holder) if fresh => return Ok(Verdict::Lost(holder)),
                Standing::Gone(held) if fresh => {
                    return Err(Trouble::Final(gone(&self.vm, self.node.location.clone(), expected, held)));
                }
                Standing::Held | Standing::Beaten(_) | Standing::Gone(_) => {}
            }
            self.node.barrier(session).await?;
            fresh = true;
        }
    }
}

impl Node {
    /// See [`Session::barrier`].
    async fn barrier(&self, session: &Session) -> Result<(), Trouble> {
        session.barrier(&self.root).await.map_err(|error| self.trouble(error))
    }

    /// Reads the node, as far as this server knows it, and its version. `None`: it does not exist.
    async fn read(&self, session: &Session) -> Result<Option<(Vec<u8>, i32)>, Trouble> {
        match session.client.get_data(&self.path).await {
            Ok((bytes, stat)) => Ok(Some((bytes, stat.version))),
            Err(zk::Error::NoNode) => Ok(None),
            Err(error) => Err(self.trouble(error)),
        }
    }

    /// Writes `bytes` if the node still has `version` (`None`: does not exist). Returns false if it has changed.
    async fn write(&self, session: &Session, version: Option<i32>, bytes: &[u8]) -> Result<bool, Trouble> {
        self.try_write(session, version, bytes).await.map_err(|error| self.trouble(error))
    }

    async fn try_write(&self, session: &Session, version: Option<i32>, bytes: &[u8]) -> Result<bool, zk::Error> {
        let (client, options) = (&session.client, session.persistent());
        let Some(version) = version else {
            return match client.create(&self.path, bytes, &options).await {
                Ok(_) => Ok(true),
                Err(zk::Error::NodeExists) => Ok(false),
                Err(zk::Error::NoNode) => {
                    let above = self.path.rsplit_once('/').map_or("", |(above, _)| above);
                    client.mkdir(above, &options).await?;
                    Ok(false)
                }
                Err(error) => Err(error),
            };
        };
        match client.set_data(&self.path, bytes, Some(version)).await {
            Ok(_) => Ok(true),
            Err(zk::Error::BadVersion | zk::Error::NoNode) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn corrupt(&self, flaw: Flaw) -> Trouble {
        Trouble::Final(ArbiterError::Corrupt { path: format!("{} ({})", self.path, self.location).into(), flaw })
    }

    fn trouble(&self, error: zk::Error) -> Trouble {
        match error {
            zk::Error::NoAuth | zk::Error::AuthFailed | zk::Error::InvalidAcl => Trouble::Final(ArbiterError::Denied {
                location: self.location.clone(),
                reason: format!("{}: {error} (USER:PASSWORD in the URI?)", self.path),
            }),
            zk::Error::ConnectionLoss | zk::Error::ClientClosed | zk::Error::SessionExpired => Silence::Lost.into(),
            zk::Error::UnmarshalError { .. } => Silence::Unreadable.into(),
            error => Silence::Reported(error.to_string()).into(),
        }
    }
}
