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

mod own_cluster;
mod tunnel;
pub mod value;

use std::sync::Arc;
use std::time::Duration;

use lockstep_machine::os::task;
use lockstep_transport::Service;
use tokio::net::lookup_host;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use zookeeper_client as zk;

use super::ensemble::{Ensemble, Health, Io, Server, Silence, Trouble};
use super::register::{from_text, to_text};
use super::standing::{Standing, check_claim, check_vm, gone};
use super::uri::{ArbiterUri, Credentials, EnsembleUri};
use super::{Arbiter, ArbiterError, Claim, SharedValue, Verdict, names};

/// The session time-out that lockstep asks for. Its own arbiters grant it; ZooKeeper grants no less than twice its tick
/// (4 s by default). The ephemeral nodes of a process disappear this long after its last message, so this is also the
/// time to detect a dead host.
const SESSION_TIMEOUT: Duration = Duration::from_secs(1);

/// The client gives a server 2/5 of the session's time-out for each answer. So while a server is too slow for that, the
/// time-out is doubled, up to this.
const LONGEST_SESSION_TIMEOUT: Duration = Duration::from_secs(4);

/// How long opening a session may take, for each second of its time-out.
const CONNECT_PATIENCE: Duration = Duration::from_millis(1500);

/// Pause between two attempts to open a session: the first and the longest.
const RECONNECT: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(500)];

/// A session that is lost sooner than this counts as a failed attempt.
const SHORT_LIVED: Duration = Duration::from_secs(2);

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

/// A server, and the session that is kept open through it.
pub struct ServerSession {
    address: String,
    session: watch::Receiver<Option<Session>>,
    health: watch::Receiver<Health>,
}

impl ServerSession {
    /// Keeps a session through the server at `address` open, with a task on `io`, until the link is dropped.
    fn keep(io: &Handle, address: String, uri: &EnsembleUri, changes: watch::Sender<()>) -> Arc<Self> {
        let (session_here, session) = watch::channel(None);
        let (health_here, health) = watch::channel(Err(Silence::Connecting));
        io.spawn(task::any(keep(address.clone(), uri.clone(), session_here, health_here, changes)));
        Arc::new(ServerSession { address, session, health })
    }

    /// Returns the session. Waits until there is one.
    pub async fn session(&self) -> Session {
        let mut session = self.session.clone();
        while session.wait_for(Option::is_some).await.is_ok() {
            if let Some(session) = session.borrow().clone() {
                return session;
            }
        }
        // The task that opens sessions has ended, and its thread is about to.
        std::future::pending().await
    }

    /// Runs `work` on the session as soon as there is one, and stops it when the session is lost. Without this, the
    /// client would hold requests back until it is connected again.
    pub async fn during<T>(&self, work: impl AsyncFnOnce(&Session) -> Result<T, Trouble>) -> Result<T, Trouble> {
        let session = self.session().await;
        tokio::select! {
            biased;
            done = work(&session) => done,
            () = session.gone() => Err(Silence::Lost.into()),
        }
    }
}

impl Server for ServerSession {
    fn address(&self) -> &str {
        &self.address
    }

    fn health(&self) -> watch::Receiver<Health> {
        self.health.clone()
    }
}

async fn keep(
    address: String,
    uri: EnsembleUri,
    session_here: watch::Sender<Option<Session>>,
    health_here: watch::Sender<Health>,
    changes: watch::Sender<()>,
) {
    let [first, longest] = RECONNECT;
    let (mut pause, mut session_timeout) = (first, SESSION_TIMEOUT);
    let opening = async {
        loop {
            let opened = async {
                let session = connect_adapting(&address, uri.credentials.as_ref(), &mut session_timeout).await?;
                // A command must know the newest members before it hears of their work.
                Ok::<_, Silence>((own_cluster::RosterWatch::set(&session, &uri).await?, session))
            };
            match opened.await {
                Ok((roster, session)) => {
                    tracing::debug!(server = address, session = %session.client.session_id(), "a session is open");
                    let opened_at = Instant::now();
                    let _ = session_here.send(Some(session.clone()));
                    let _ = health_here.send(Ok(()));
                    changes.send_replace(());
                    tokio::select! {
                        () = session.gone() => {}
                        () = roster.follow(&session, &uri) => {}
                    }
                    if opened_at.elapsed() >= SHORT_LIVED {
                        pause = first;
                    }
                    let state = session.client.state();
                    tracing::debug!(server = address, %state, "the session is of no use any more");
                    let _ = session_here.send(None);
                    let _ = health_here.send(Err(Silence::Lost));
                }
                Err(silence) => {
                    tracing::debug!(server = address, %silence, "cannot open a session");
                    let _ = health_here.send(Err(silence));
                }
            }
            sleep(jittered(pause)).await;
            pause = (pause * 2).min(longest);
        }
    };
    tokio::select! {
        () = opening => {}
        () = session_here.closed() => {}
    }
}

/// Varies the pause by up to a quarter, so that the hosts of a cluster do not all connect at once.
fn jittered(pause: Duration) -> Duration {
    #[allow(clippy::disallowed_methods, reason = "nothing of the protocol depends on it")]
    let random = getrandom::u64().unwrap_or(0) % 512;
    pause * (768 + random as u32) / 1024
}

/// Opens a session, and adapts `session_timeout` to the server's speed. An overloaded server thus gets attempts less often,
/// and its work on them is not wasted.
async fn connect_adapting(
    address: &str,
    credentials: Option<&Credentials>,
    session_timeout: &mut Duration,
) -> Result<Session, Silence> {
    loop {
        let (began, answer_time) = (Instant::now(), *session_timeout * 2 / 5);
        let connected = connect(address, credentials, *session_timeout).await;
        match &connected {
            // The server is fast again. With the long time-out, the death of this host would be noticed late.
            Ok(_) if *session_timeout > SESSION_TIMEOUT && began.elapsed() < SESSION_TIMEOUT / 5 => {
                *session_timeout = SESSION_TIMEOUT;
                continue;
            }
            Err(Silence::NotServing) if began.elapsed() >= answer_time => {
                *session_timeout = (*session_timeout * 2).min(LONGEST_SESSION_TIMEOUT);
            }
            Ok(_) | Err(_) => {}
        }
        return connected;
    }
}

async fn connect(
    address: &str,
    credentials: Option<&Credentials>,
    session_timeout: Duration,
) -> Result<Session, Silence> {
    let mut is_remote = false;
    for found in lookup_host(address).await? {
        is_remote |= lockstep_transport::must_encrypt(found)?;
        is_remote |= lockstep_transport::shows_keys_to(found, Service::ArbiterClients);
    }
    let near = match is_remote {
        true => {
            let server = lockstep_transport::connect(address, Service::ArbiterClients, CONNECT_PATIENCE).await?;
            &tunnel::open(server).await?
        }
        false => address,
    };
    let mut connector = zk::Client::connector().with_session_timeout(session_timeout).with_fail_eagerly();
    if let Some(Credentials { user, password }) = credentials {
        connector = connector.with_auth("digest", format!("{user}:{password}").as_bytes());
    }
    let acls = if credentials.is_some() { zk::Acls::creator_all() } else { zk::Acls::anyone_all() };
    match timeout(CONNECT_PATIENCE.mul_f32(session_timeout.as_secs_f32()), connector.connect(near)).await {
        Ok(Ok(client)) => Ok(Session { client, acls }),
        Ok(Err(zk::Error::NoHosts)) if is_remote => Err(Silence::NotServing),
        // The client does not report the reason. Connect once more to see whether anything listens there.
        Ok(Err(zk::Error::NoHosts)) => match tokio::net::TcpStream::connect(address).await {
            Ok(_) => Err(Silence::NotServing),
            Err(error) => Err(error.into()),
        },
        Ok(Err(error)) => Err(Silence::Reported(error.to_string())),
        Err(_) => Err(Silence::Silent),
    }
}

/// Sessions to the servers of an ensemble, and the path of lockstep's data there.
pub struct Sessions {
    ensemble: Ensemble<ServerSession>,
    root: String,
    /// Changes whenever a session was opened.
    opened: watch::Receiver<()>,
}

impl Sessions {
    /// Starts to open a session to each server.
    pub fn open(uri: &EnsembleUri) -> Result<Arc<Self>, ArbiterError> {
        let io = Io::start().map_err(ArbiterError::Thread)?;
        let (changes, opened) = watch::channel(());
        let (handle, linked) = (io.handle().clone(), uri.clone());
        let link = move |server| ServerSession::keep(&handle, server, &linked, changes.clone());
        let named = uri.servers.iter().filter(|_| !uri.is_own_cluster());
        let links = named.map(|server| link(server.to_string())).collect();
        let ensemble = Ensemble::new(io, links, ArbiterUri::ZooKeeper(uri.clone()).to_string());
        if uri.is_own_cluster() {
            own_cluster::follow_arbiters(&ensemble, link)?;
        }
        Ok(Arc::new(Sessions { ensemble, root: uri.root.clone(), opened }))
    }

    /// Returns any open session; waits if there is none. Uses the server `but` only if there is no other.
    pub async fn any(&self, but: Option<&str>) -> (Arc<ServerSession>, Session) {
        let mut opened = self.opened.clone();
        loop {
            opened.borrow_and_update();
            let open = |link: &Arc<ServerSession>| link.session.borrow().clone().map(|session| (link.clone(), session));
            let mut all: Vec<_> = self.ensemble.present().borrow().iter().filter_map(open).collect();
            all.sort_by_key(|(link, _)| Some(link.address()) == but);
            match all.into_iter().next() {
                Some(found) => return found,
                None if opened.changed().await.is_ok() => {}
                None => std::future::pending().await,
            }
        }
    }

    /// The error for "no answer", with the last error of each server.
    pub fn no_answer(&self) -> ArbiterError {
        self.ensemble.no_answer(|_| None)
    }

    /// The path of lockstep's data; empty for the root of the tree.
    pub fn root(&self) -> &str {
        &self.root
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
        Ok(Register { node: Node { root, path, location: self.location() }, vm: vm.into() })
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

    /// Writes on a condition that never holds. A server checks the permission first.
    fn check_writable(&self, vm: &str) -> Result<(), ArbiterError> {
        let node = self.register(vm)?.node;
        self.sessions.ensemble.ask(move |link| {
            let node = node.clone();
            async move { link.during(async |session| node.write(session, Some(i32::MAX), &[]).await.map(drop)).await }
        })
    }

    fn compare_and_set(&self, vm: &str, expected: Option<u64>, claim: &Claim) -> Result<Verdict, ArbiterError> {
        check_claim(expected, claim)?;
        let (register, claim) = (self.register(vm)?, claim.clone());
        self.sessions.ensemble.ask(move |link| {
            let (register, claim) = (register.clone(), claim.clone());
            async move { link.during(async |session| register.compare_and_set(session, expected, &claim).await).await }
        })
    }

    fn events(&self, vm: &str) -> Result<Arc<dyn SharedValue>, ArbiterError> {
        check_vm(vm)?;
        let path = names::events_path(self.sessions.root(), vm);
        Ok(Arc::new(value::Value::at(path, self.sessions.clone())))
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
            Err(flaw) => {
                let path = format!("{} ({})", self.node.path, self.node.location).into();
                Err(Trouble::Final(ArbiterError::Corrupt { path, flaw }))
            }
        }
    }

    async fn compare_and_set(
        &self,
        session: &Session,
        expected: Option<u64>,
        claim: &Claim,
    ) -> Result<Verdict, Trouble> {
        // Whether the next read follows a barrier, and is new enough for a verdict. Only the first one does not.
        let mut fresh = false;
        loop {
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
            match Standing::of(held.as_ref(), expected, claim) {
                Standing::Next => {
                    if self.node.write(session, version, to_text(&self.vm, claim).as_bytes()).await? {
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

#[doc(hidden)]
pub use self::ServerSession as Link;
