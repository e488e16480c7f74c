//! A value as a node of a ZooKeeper ensemble. Its number is one more than the node's version.

use std::pin::Pin;
use std::sync::Arc;

use crate::{SharedValue, SharedValueError};

use super::{Node, Sessions};

/// See the module.
pub struct Value {
    sessions: Arc<Sessions>,
    path: String,
}

impl Value {
    /// The node at `path`, over existing sessions.
    pub fn at(path: String, sessions: Arc<Sessions>) -> Self {
        Value { sessions, path }
    }

    fn node(&self) -> Node {
        let root = self.sessions.root().to_owned();
        Node { path: self.path.clone(), root, location: self.sessions.location().into() }
    }
}

impl SharedValue for Value {
    fn read(&self) -> Result<Option<(u64, Vec<u8>)>, SharedValueError> {
        let node = self.node();
        let held = self.sessions.ensemble.ask(move |link| {
            let node = node.clone();
            async move {
                link.during(async |session| {
                    node.barrier(session).await?;
                    node.read(session).await
                })
                .await
            }
        })?;
        Ok(held.map(|(bytes, version)| (version as u64 + 1, bytes)))
    }

    fn read_recent(&self) -> Result<Option<(u64, Vec<u8>)>, SharedValueError> {
        let node = self.node();
        let held = self.sessions.ensemble.ask(move |link| {
            let node = node.clone();
            async move { link.during(async |session| node.read(session).await).await }
        })?;
        Ok(held.map(|(bytes, version)| (version as u64 + 1, bytes)))
    }

    fn peek(&self) -> Result<u64, SharedValueError> {
        let node = self.node();
        let stat = self.sessions.ensemble.ask(move |link| {
            let node = node.clone();
            async move {
                link.during(async |session| {
                    session.client.check_stat(&node.path).await.map_err(|error| node.trouble(error))
                })
                .await
            }
        })?;
        Ok(stat.map_or(0, |stat| stat.version as u64 + 1))
    }

    /// Only the arbiter on this host is relied on. The death of another host would end the watch seconds later.
    fn wait_while_at(&self, number: u64) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async move {
            let Some(session) = self.sessions.near() else { return };
            let watch = async {
                if let Ok((stat, watcher)) = session.client.check_and_watch_stat(&self.path).await
                    && stat.map_or(0, |stat| stat.version as u64 + 1) == number
                {
                    watcher.changed().await;
                }
            };
            tokio::select! {
                () = watch => {}
                () = session.gone() => {}
            }
        })
    }

    fn sibling(&self, name: &str) -> Option<Arc<dyn SharedValue>> {
        let (parent, _) = self.path.rsplit_once('/')?;
        Some(Arc::new(Value::at(format!("{parent}/{name}"), self.sessions.clone())))
    }

    fn set(&self, number: u64, value: &[u8]) -> Result<bool, SharedValueError> {
        let (node, value) = (self.node(), Arc::<[u8]>::from(value));
        let version = i32::try_from(number)?;
        Ok(self.sessions.ensemble.ask(move |link| {
            let (node, value) = (node.clone(), value.clone());
            async move {
                link.during(async |session| {
                    let old = (version > 1).then_some(version - 2);
                    loop {
                        if node.write(session, old, &value).await? {
                            return Ok(true);
                        }
                        node.barrier(session).await?;
                        match node.read(session).await? {
                            // An earlier attempt may have set it, whose answer was lost.
                            Some((held, found)) => return Ok(found == version - 1 && held == *value),
                            // The node above was missing, and is there now.
                            None if old.is_none() => {}
                            None => return Ok(false),
                        }
                    }
                })
                .await
            }
        })?)
    }
}
