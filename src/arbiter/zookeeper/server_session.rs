//! Keeps a session open through one server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use lockstep_os::task;
use lockstep_transport::Service;
use tokio::net::lookup_host;
use tokio::runtime::Handle;
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, sleep, timeout};
use zookeeper_client as zk;

use super::{Session, own_cluster, tunnel};
use crate::ensemble::{Health, Server, Silence, Trouble};
use crate::uri::{Credentials, EnsembleUri};

/// The session time-out that lockstep asks for. Its own arbiters grant it; ZooKeeper grants no less than twice its tick
/// (4 s by default). The ephemeral nodes of a process disappear this long after its last message, so this is also the
/// time to detect a dead host.
pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(1);

/// The same for a replica in a cluster. Each VM has two, and no failover waits for their nodes to disappear.
pub(super) const REPLICA_SESSION_TIMEOUT: Duration = Duration::from_secs(2);

/// The time-out of a session that only carries requests, which have time limits of their own. A server is pinged five
/// times in each time-out, and at [`SESSION_TIMEOUT`] that would be most of an idle cluster's work.
const RELAXED_SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// The client gives a server 2/5 of the session's time-out for each answer. So while a server is too slow for that, the
/// time-out is doubled, up to this.
const LONGEST_SESSION_TIMEOUT: Duration = Duration::from_secs(4);

/// How long opening a session may take, for each second of its time-out up to [`LONGEST_SESSION_TIMEOUT`].
pub(super) const CONNECT_PATIENCE: Duration = Duration::from_millis(1500);

/// Pause between two attempts to open a session: the first and the longest.
const RECONNECT: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(500)];

/// A session that is lost sooner than this counts as a failed attempt.
const SHORT_LIVED: Duration = Duration::from_secs(2);

/// How soon the two ends of a session notice each other's death.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    /// With this time-out, unless the server is too slow for it.
    Prompt(Duration),
    Relaxed,
}

/// What the sessions of one ensemble report.
#[derive(Clone)]
pub(super) struct News {
    /// Is told when a session is opened or lost.
    pub changes: watch::Sender<()>,
    /// The address of each server with which a prompt session was lost. A relaxed one would notice that seconds later,
    /// and requests would wait for that server meanwhile.
    losses: broadcast::Sender<String>,
}

impl News {
    pub fn new() -> Self {
        News { changes: watch::Sender::new(()), losses: broadcast::Sender::new(16) }
    }

    /// Waits until a prompt session with this server is lost.
    async fn loss_of(&self, server: &str) {
        let mut losses = self.losses.subscribe();
        while losses.recv().await.as_deref() != Ok(server) {}
    }
}

/// A server, and the session that is kept open through it.
pub struct ServerSession {
    address: String,
    session: watch::Receiver<Option<Session>>,
    health: watch::Receiver<Health>,
    is_near: Arc<AtomicBool>,
}

/// The side of a [`ServerSession`] that its task has.
struct Keeper {
    address: String,
    uri: EnsembleUri,
    pace: Pace,
    session: watch::Sender<Option<Session>>,
    health: watch::Sender<Health>,
    is_near: Arc<AtomicBool>,
    news: News,
}

impl ServerSession {
    /// Keeps a session through the server at `address` open, with a task on `io`, until the link is dropped.
    pub(super) fn keep(io: &Handle, address: String, (uri, pace): (&EnsembleUri, Pace), news: News) -> Arc<Self> {
        let (session, health) = (watch::Sender::new(None), watch::Sender::new(Err(Silence::Connecting)));
        let keeper = Keeper { address, uri: uri.clone(), pace, session, health, is_near: Arc::default(), news };
        let link = Arc::new(ServerSession {
            address: keeper.address.clone(),
            session: keeper.session.subscribe(),
            health: keeper.health.subscribe(),
            is_near: keeper.is_near.clone(),
        });
        io.spawn(task::any(keeper.run()));
        link
    }

    /// The session, if one is open.
    pub(super) fn open_session(&self) -> Option<Session> {
        self.session.borrow().clone()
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

    fn is_near(&self) -> bool {
        self.is_near.load(Relaxed)
    }
}

impl Keeper {
    async fn run(self) {
        tokio::select! {
            () = self.open_again_and_again() => {}
            () = self.session.closed() => {}
        }
    }

    async fn open_again_and_again(&self) {
        let [first, longest] = RECONNECT;
        let (server, mut pause, mut session_timeout) = (&self.address, first, Duration::ZERO);
        loop {
            let opened = async {
                let session = match self.pace {
                    Pace::Prompt(least) => self.connect_adapting(least, &mut session_timeout).await?,
                    Pace::Relaxed => self.connect(RELAXED_SESSION_TIMEOUT).await?,
                };
                // A command must know the newest members before it hears of their work.
                Ok::<_, Silence>((own_cluster::RosterWatch::set(&session, &self.uri).await?, session))
            };
            match opened.await {
                Ok((roster, session)) => {
                    tracing::debug!(server, session = %session.client.session_id(), "a session is open");
                    let opened_at = Instant::now();
                    self.announce(Ok(session.clone()));
                    tokio::select! {
                        () = session.gone() => {}
                        () = roster.follow(&session, &self.uri) => {}
                        () = self.news.loss_of(server), if self.pace == Pace::Relaxed => {}
                    }
                    if self.pace != Pace::Relaxed {
                        // There may be no relaxed session.
                        let _ = self.news.losses.send(server.clone());
                    }
                    if opened_at.elapsed() >= SHORT_LIVED {
                        pause = first;
                    }
                    tracing::debug!(server, state = %session.client.state(), "the session is of no use any more");
                    self.announce(Err(Silence::Lost));
                }
                Err(silence) => {
                    tracing::debug!(server, %silence, "cannot open a session");
                    let _ = self.health.send(Err(silence));
                }
            }
            sleep(jittered(pause)).await;
            pause = (pause * 2).min(longest);
        }
    }

    fn announce(&self, session: Result<Session, Silence>) {
        let _ = self.session.send(session.as_ref().ok().cloned());
        let _ = self.health.send(session.map(drop));
        self.news.changes.send_replace(());
    }

    /// Opens a session, and adapts `session_timeout` to the server's speed. An overloaded server thus gets attempts
    /// less often, and its work on them is not wasted.
    async fn connect_adapting(&self, least: Duration, session_timeout: &mut Duration) -> Result<Session, Silence> {
        *session_timeout = least.max(*session_timeout);
        loop {
            let (began, answer_time) = (Instant::now(), *session_timeout * 2 / 5);
            let connected = self.connect(*session_timeout).await;
            match &connected {
                // The server is fast again. With the long time-out, the death of this host would be noticed late.
                Ok(_) if *session_timeout > least && began.elapsed() < least / 5 => {
                    *session_timeout = least;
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

    async fn connect(&self, session_timeout: Duration) -> Result<Session, Silence> {
        let (address, credentials) = (self.address.as_str(), self.uri.credentials.as_ref());
        let mut is_remote = false;
        for found in lookup_host(address).await? {
            is_remote |= lockstep_transport::must_encrypt(found)?;
            is_remote |= lockstep_transport::shows_keys_to(found, Service::ArbiterClients);
        }
        let entrance = match is_remote {
            true => {
                let mut server =
                    lockstep_transport::connect(address, Service::ArbiterClients, CONNECT_PATIENCE).await?;
                self.is_near.store(server.is_within_host(), Relaxed);
                &tunnel::open(server).await?
            }
            false => address,
        };
        let mut connector = zk::Client::connector().with_session_timeout(session_timeout).with_fail_eagerly();
        if let Some(Credentials { user, password }) = credentials {
            connector = connector.with_auth("digest", format!("{user}:{password}").as_bytes());
        }
        let acls = if credentials.is_some() { zk::Acls::creator_all() } else { zk::Acls::anyone_all() };
        let patience = CONNECT_PATIENCE.mul_f32(session_timeout.min(LONGEST_SESSION_TIMEOUT).as_secs_f32());
        match timeout(patience, connector.connect(entrance)).await {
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
}

/// Varies the pause by up to a quarter, so that the hosts of a cluster do not all connect at once.
fn jittered(pause: Duration) -> Duration {
    #[allow(clippy::disallowed_methods, reason = "nothing of the protocol depends on it")]
    let random = getrandom::u64().unwrap_or(0) % 512;
    pause * (768 + random as u32) / 1024
}
