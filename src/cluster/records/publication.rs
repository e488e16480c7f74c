//! Keeps a record in the ensemble while a process runs. The record is an ephemeral node. It is updated with every
//! change, created again when the node or its session is lost, and deleted at the end.
//!
//! All of this runs in a task on the ensemble's I/O thread. The task waits for the ensemble as long as necessary, and
//! no other thread waits for the task.

use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::ensemble::Server;
use lockstep_arbiter::zookeeper::{Session, Sessions};
use lockstep_os::task;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use zookeeper_client as zk;

use super::Record;
use super::paths::{node_of, second_node_of};

/// Time limit for one request, before another server is asked.
const TIMEOUT: Duration = Duration::from_millis(1000);

/// Time limit for deleting the record at the end.
const LAST_TIMEOUT: Duration = Duration::from_millis(1000);

/// Pause after a session or a server has failed.
const PAUSE: Duration = Duration::from_millis(20);

/// Pause after the ensemble has refused the record.
const REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// A published record.
pub struct Publication {
    /// Dropped to stop publishing.
    stop: Option<watch::Sender<()>>,
    task: JoinHandle<()>,
}

impl Publication {
    /// Publishes the value of `record` in the node of `host` below `parent`.
    pub fn start<R: Record>(sessions: Arc<Sessions>, parent: String, host: &str, record: watch::Receiver<R>) -> Self {
        let (stop, stopped) = watch::channel(());
        let publisher = Publisher { parent, host: host.into(), record };
        let task = sessions.handle().clone().spawn(task::any(publisher.run(sessions, stopped)));
        Publication { stop: Some(stop), task }
    }

    /// Deletes the record if that is possible at once. Otherwise it disappears when the session expires.
    pub async fn end(mut self) {
        drop(self.stop.take());
        let _ = timeout(LAST_TIMEOUT, &mut self.task).await;
    }
}

impl Drop for Publication {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Why publishing through a session ended.
enum End {
    /// Publishing was stopped.
    Stopped,
    /// The session failed.
    Session,
    /// The ensemble refuses the record.
    Refused(zk::Error),
}

/// The next step, after the record's node was changed or checked.
enum Next {
    /// The node is correct: wait for the next change.
    Hold,
    /// The node must be created again.
    Put,
    /// The node was deleted, because publishing was stopped.
    Over,
}

/// The node that holds the record.
struct Node {
    path: String,
    /// The version of this task's last write.
    version: i32,
}

/// Closes when publishing is to stop.
type Stop = watch::Receiver<()>;

struct Publisher<R> {
    parent: String,
    host: String,
    record: watch::Receiver<R>,
}

/// Runs a request with a time limit.
async fn in_time<T>(request: impl Future<Output = Result<T, zk::Error>>) -> Result<T, zk::Error> {
    timeout(TIMEOUT, request).await.unwrap_or(Err(zk::Error::Timeout))
}

impl<R: Record> Publisher<R> {
    async fn run(mut self, sessions: Arc<Sessions>, mut stop: Stop) {
        let (mut but, mut said) = (None, false);
        // The record must not vanish with its session before the next session has taken it over.
        let mut superseded = Vec::new();
        loop {
            let (link, session) = tokio::select! {
                _ = stop.changed() => return,
                found = sessions.prompt(but.as_deref()) => found,
            };
            let end = tokio::select! {
                end = self.keep(&session, &mut stop, &mut superseded) => end,
                () = sessions.superseded(&link) => {
                    superseded.push(session);
                    but = None;
                    continue;
                }
            };
            let pause = match end {
                End::Stopped => return,
                End::Session => {
                    tracing::debug!(server = link.address(), "the record is to be put again, by another server");
                    but = Some(link.address().to_owned());
                    PAUSE
                }
                End::Refused(error) => {
                    if !std::mem::replace(&mut said, true) {
                        tracing::warn!(%error, node = self.parent, "cannot register this host in the cluster");
                    }
                    REFUSED_PAUSE
                }
            };
            tokio::select! {
                _ = stop.changed() => return,
                () = sleep(pause) => {}
            }
        }
    }

    /// Publishes the record through one session, and then closes the `superseded` ones.
    async fn keep(&mut self, session: &Session, stop: &mut Stop, superseded: &mut Vec<Session>) -> End {
        let kept = async {
            loop {
                let mut node = self.put(session).await?;
                tracing::debug!(node = node.path, "the record is put");
                superseded.clear();
                loop {
                    match self.hold(session, &mut node, stop).await? {
                        Next::Hold => {}
                        Next::Put => break,
                        Next::Over => return Ok(()),
                    }
                }
            }
        };
        let ended: Result<(), zk::Error> = tokio::select! {
            ended = kept => ended,
            () = session.gone() => return End::Session,
        };
        match ended {
            Ok(()) => End::Stopped,
            Err(
                error @ (zk::Error::NoAuth
                | zk::Error::InvalidAcl
                | zk::Error::QuotaExceeded
                | zk::Error::NoChildrenForEphemerals),
            ) => End::Refused(error),
            Err(error) => {
                tracing::debug!(%error, "the session is given up");
                End::Session
            }
        }
    }

    /// Creates the record's node. Replaces the node of a process that has ended.
    async fn put(&mut self, session: &Session) -> Result<Node, zk::Error> {
        let record = self.record.borrow_and_update().clone();
        let (client, bytes) = (&session.client, record.to_bytes());
        let mut path = format!("{}/{}", self.parent, node_of(&self.host));
        loop {
            match in_time(client.create(&path, &bytes, &session.ephemeral())).await {
                Ok(_) => return Ok(Node { path, version: 0 }),
                Err(zk::Error::NoNode) => {
                    in_time(client.mkdir(&self.parent, &session.persistent())).await?;
                    continue;
                }
                Err(zk::Error::NodeExists) => {}
                Err(error) => return Err(error),
            }
            let (old, stat) = match in_time(client.get_data(&path)).await {
                Ok(found) => found,
                Err(zk::Error::NoNode) => continue,
                Err(error) => return Err(error),
            };
            if stat.ephemeral_owner == client.session_id().0 {
                // The node was created, but the answer was lost.
                let stat = in_time(client.set_data(&path, &bytes, None)).await?;
                return Ok(Node { path, version: stat.version });
            }
            let before = R::from_bytes(&old).ok();
            let gone =
                before.is_some_and(|old| old.process().number == record.process().number || old.process().is_gone());
            if !gone {
                // The other process may still run. Use a second name, so that neither record is lost and no one has to
                // wait.
                path = format!("{}/{}", self.parent, second_node_of(&self.host, &record.process().number));
                continue;
            }
            let mut instead = client.new_multi_writer();
            instead.add_delete(&path, Some(stat.version))?;
            instead.add_create(&path, &bytes, &session.ephemeral())?;
            match timeout(TIMEOUT, instead.commit()).await.map_err(|_| zk::Error::Timeout)? {
                Ok(_) => return Ok(Node { path, version: 0 }),
                Err(zk::MultiWriteError::OperationFailed {
                    source: zk::Error::NoNode | zk::Error::BadVersion | zk::Error::NodeExists,
                    ..
                }) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Writes the record into its node.
    async fn write(&mut self, session: &Session, node: &mut Node) -> Result<Next, zk::Error> {
        let bytes = self.record.borrow_and_update().to_bytes();
        match in_time(session.client.set_data(&node.path, &bytes, Some(node.version))).await {
            Ok(stat) => {
                node.version = stat.version;
                Ok(Next::Hold)
            }
            Err(zk::Error::NoNode | zk::Error::BadVersion) => Ok(Next::Put),
            Err(error) => Err(error),
        }
    }

    /// Waits for the next event and handles it.
    async fn hold(&mut self, session: &Session, node: &mut Node, stop: &mut Stop) -> Result<Next, zk::Error> {
        let client = &session.client;
        let (stat, changed) = in_time(client.check_and_watch_stat(&node.path)).await?;
        match stat {
            // The node has an unexpected version. An earlier request of this process, which timed out, may take effect
            // only now, after the node was created again (versions start at 0 for each node). It may have overwritten
            // the newer record.
            Some(stat) if stat.ephemeral_owner == client.session_id().0 && stat.version != node.version => {
                node.version = stat.version;
                return self.write(session, node).await;
            }
            Some(stat) if stat.ephemeral_owner == client.session_id().0 => {}
            _ => return Ok(Next::Put),
        }
        tokio::select! {
            biased;
            _ = stop.changed() => {}
            told = self.record.changed() => match told {
                Ok(()) => return self.write(session, node).await,
                // The record will not change any more. Wait for the stop.
                Err(_) => drop(stop.changed().await),
            },
            // Another process has changed the node, or deleted it.
            _ = changed.changed() => return Ok(Next::Hold),
        }
        let _ = in_time(client.delete(&node.path, Some(node.version))).await;
        Ok(Next::Over)
    }
}
