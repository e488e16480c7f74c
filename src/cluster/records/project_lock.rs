//! The lock that lets one command at a time change a Compose project, in the whole cluster.
//!
//! A persistent node names the holder, and has an ephemeral child while that lives. A holder whose arbiter dies gets the
//! child back through another one. The persistent node tells it whether somebody else has had the lock meanwhile.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow, bail};
use lockstep_arbiter::ensemble::{ELECTION, PATIENCE, Server};
use lockstep_arbiter::names::escape;
use lockstep_arbiter::zookeeper::{Session, Sessions};
use lockstep_os::task;
use nix::unistd::{User, geteuid, gethostname};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use zookeeper_client as zk;

/// How long a holder may be without its session before it counts as dead. That is enough to reach another arbiter.
const GRACE: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The command that has a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Holder {
    /// Such as `up`.
    command: String,
    user: String,
    host: String,
    pid: u32,
    /// When it has asked for the lock, in nanoseconds since 1970. It tells two locks of one process apart.
    since_ns: u64,
}

impl Holder {
    fn this_process(command: &str) -> anyhow::Result<Self> {
        let user = User::from_uid(geteuid()).ok().flatten().map_or_else(|| geteuid().to_string(), |user| user.name);
        Ok(Holder {
            command: command.into(),
            user: std::env::var("SUDO_USER").unwrap_or(user),
            host: gethostname()?.to_string_lossy().into(),
            pid: std::process::id(),
            since_ns: SystemTime::UNIX_EPOCH.elapsed()?.as_nanos().try_into()?,
        })
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [command, user, host] = [&self.command, &self.user, &self.host].map(|text| text.escape_debug());
        let since = SystemTime::UNIX_EPOCH + Duration::from_nanos(self.since_ns);
        let age_s = since.elapsed().unwrap_or_default().as_secs();
        write!(f, "`{command}` of {user} on {host} (process {}, begun {age_s} s ago)", self.pid)
    }
}

/// A lock's persistent node, as a server has it.
struct Found {
    holder: Holder,
    version: i32,
    /// Whether the holder's session lives.
    is_held: bool,
}

/// One process's claim to the lock of one project.
struct Claim {
    sessions: Arc<Sessions>,
    path: String,
    holder: Holder,
}

impl Claim {
    fn child(&self) -> String {
        format!("{}/held", self.path)
    }

    async fn read(&self, session: &Session) -> Result<Option<Found>, zk::Error> {
        match session.client.get_data(&self.path).await {
            Err(zk::Error::NoNode) => Ok(None),
            Err(error) => Err(error),
            // A holder that cannot be decoded keeps its lock all the same.
            Ok((bytes, stat)) => Ok(Some(Found {
                holder: serde_json::from_slice(&bytes).unwrap_or_default(),
                version: stat.version,
                is_held: stat.num_children > 0,
            })),
        }
    }

    /// The node, if it names this claim after all changes before the call.
    async fn read_own(&self, session: &Session) -> Result<Option<Found>, zk::Error> {
        session.barrier(self.sessions.root()).await?;
        Ok(self.read(session).await?.filter(|found| found.holder == self.holder))
    }

    /// Takes the lock for this session. Fails if its nodes are no longer as they were `found`.
    async fn write(&self, session: &Session, found: Option<&Found>) -> Result<(), zk::Error> {
        let (bytes, client) = (serde_json::to_vec(&self.holder).expect("a holder is plain data"), &session.client);
        let mut transaction = client.new_multi_writer();
        match found {
            Some(found) => transaction.add_set_data(&self.path, &bytes, Some(found.version))?,
            None => transaction.add_create(&self.path, &bytes, &session.persistent())?,
        }
        if found.is_some_and(|found| found.is_held) {
            transaction.add_delete(&self.child(), None)?;
        }
        transaction.add_create(&self.child(), &[], &session.ephemeral())?;
        match transaction.commit().await.map_err(zk::Error::from) {
            Err(zk::Error::NoNode) if found.is_none() => {
                client.mkdir(&parent(&self.sessions), &session.persistent()).await?;
                Box::pin(self.write(session, None)).await
            }
            result => result.map(drop),
        }
    }

    /// Repeats a request until a server answers it, for as long as an election takes.
    async fn ask<T, F: Future<Output = Result<T, zk::Error>>>(
        &self,
        request: impl Fn(Session) -> F,
    ) -> anyhow::Result<T> {
        let (began, mut but) = (Instant::now(), None);
        loop {
            let attempt = async {
                let (link, session) = self.sessions.prompt(but.as_deref()).await;
                but = Some(link.address().to_owned());
                request(session).await
            };
            match timeout(PATIENCE, attempt).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error @ (zk::Error::NoAuth | zk::Error::InvalidAcl))) => bail!("{}: {error}", self.path),
                Ok(Err(_)) | Err(_) if began.elapsed() >= 2 * ELECTION => return Err(self.sessions.no_answer().into()),
                Ok(Err(_)) | Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Takes the lock unless another command has it. The lock of the `dead` one counts as free.
    async fn attempt(&self, dead: Option<&Holder>) -> anyhow::Result<Result<Session, Found>> {
        let attempt = async |session: Session| match self.read(&session).await? {
            // The lock is this claim's own if the answer to an earlier attempt was lost.
            Some(other) if other.holder != self.holder && (other.is_held || dead != Some(&other.holder)) => {
                Ok(Err(other))
            }
            found => self.write(&session, found.as_ref()).await.map(|()| Ok(session)),
        };
        self.ask(attempt).await
    }

    /// Moves the lock from session to session, until another command has taken it.
    async fn keep(&self, mut session: Session) {
        loop {
            session.gone().await;
            let renew = |session: Session| async move {
                let Some(own) = self.read_own(&session).await? else { return Ok(None) };
                self.write(&session, Some(&own)).await.map(|()| Some(session))
            };
            match self.ask(renew).await {
                Ok(Some(next)) => session = next,
                Ok(None) => return,
                // Without a majority, no other command gets the lock either.
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

fn parent(sessions: &Sessions) -> String {
    format!("{}/project-locks", sessions.root())
}

/// A lock that this process has. Without [`release`](Self::release), the next command waits a few seconds for it.
pub struct ProjectLock {
    claim: Arc<Claim>,
    project: String,
    /// Runs on the sessions' thread, so a command that blocks keeps its lock.
    keeper: JoinHandle<()>,
    /// Its sender goes when the keeper has lost the lock.
    kept: watch::Receiver<()>,
}

impl ProjectLock {
    /// Waits for the lock of a project, and says who has it. `command` is what others are told, such as `up`.
    pub async fn take(sessions: &Arc<Sessions>, project: &str, command: &str) -> anyhow::Result<Self> {
        let mut announced = None;
        let wait = |other: &Holder| {
            if announced.replace(other.clone()).as_ref() != Some(other) {
                note!("waiting for {other}, which is changing `{project}`");
            }
            Ok(())
        };
        Self::take_or(sessions, project, command, wait).await
    }

    /// Like [`take`](Self::take), but fails instead of waiting for a command that lives.
    pub async fn try_take(sessions: &Arc<Sessions>, project: &str, command: &str) -> anyhow::Result<Self> {
        Self::take_or(sessions, project, command, |other| bail!("{other} is changing `{project}`")).await
    }

    async fn take_or(
        sessions: &Arc<Sessions>,
        project: &str,
        command: &str,
        mut if_held: impl FnMut(&Holder) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let path = format!("{}/{}", parent(sessions), escape(project));
        let claim = Arc::new(Claim { sessions: sessions.clone(), path, holder: Holder::this_process(command)? });
        // The holder that has no session, its node's version, and since when that is so.
        let mut silent: Option<(Holder, i32, Instant)> = None;
        let session = loop {
            let dead = silent.as_ref().filter(|(.., since)| since.elapsed() >= GRACE).map(|(holder, ..)| holder);
            match claim.attempt(dead).await.with_context(|| format!("cannot lock the project `{project}`"))? {
                Ok(session) => break session,
                Err(Found { holder, is_held: true, .. }) => {
                    silent = None;
                    if_held(&holder)?;
                }
                Err(found) if silent.as_ref().is_some_and(|it| (&it.0, it.1) == (&found.holder, found.version)) => {}
                Err(found) => silent = Some((found.holder, found.version, Instant::now())),
            }
            sleep(POLL_INTERVAL).await;
        };
        let ((sender, kept), own) = (watch::channel(()), claim.clone());
        let keeper = sessions.handle().spawn(task::any(async move {
            own.keep(session).await;
            drop(sender);
        }));
        Ok(ProjectLock { claim, project: project.into(), keeper, kept })
    }

    fn loss(&self) -> anyhow::Error {
        anyhow!("this command was cut off from the cluster, and another one has changed `{}` since", self.project)
    }

    /// Returns when another command has taken the lock, because this one was cut off or suspended.
    pub async fn lost(&self) -> anyhow::Error {
        _ = self.kept.clone().changed().await;
        self.loss()
    }

    /// Fails if the lock is known to be lost. It asks nobody, so it also works without a majority.
    pub fn check_kept(&self) -> anyhow::Result<()> {
        self.kept.has_changed().map(drop).map_err(|_| self.loss())
    }

    /// Asks a majority whether this command still has the lock. After a suspension, [`lost`](Self::lost) may be late.
    pub async fn confirm(&self) -> anyhow::Result<()> {
        let own = self.claim.ask(|session| async move { self.claim.read_own(&session).await }).await?;
        own.map(drop).ok_or_else(|| self.loss())
    }

    /// Lets the next command go on at once. If no arbiter answers, the lock expires instead.
    pub async fn release(self) {
        self.keeper.abort();
        let claim = &self.claim;
        let delete = claim.ask(|session| async move {
            let Some(own) = claim.read(&session).await?.filter(|found| found.holder == claim.holder) else {
                return Ok(());
            };
            let mut transaction = session.client.new_multi_writer();
            if own.is_held {
                transaction.add_delete(&claim.child(), None)?;
            }
            transaction.add_delete(&claim.path, Some(own.version))?;
            transaction.commit().await.map(drop).map_err(zk::Error::from)
        });
        _ = timeout(PATIENCE, delete).await;
    }
}

impl Drop for ProjectLock {
    fn drop(&mut self) {
        self.keeper.abort();
    }
}
