//! A JSON object at the arbiters that is changed by compare-and-set. It holds what earlier releases would drop from the
//! records that they rewrite.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use lockstep_arbiter::SharedValue;
use lockstep_arbiter::ensemble::Server;
use lockstep_arbiter::zookeeper::value::Value;
use lockstep_arbiter::zookeeper::{Session, Sessions};
use lockstep_os::task;
use lockstep_spec::document::rewrite;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::to_value;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use zookeeper_client as zk;

/// Just below what an arbiter takes in one request.
pub const MAX_BYTES: usize = 1_000_000;

/// Pause after a server has failed.
const PAUSE: Duration = Duration::from_millis(200);

/// The newest rows of a table. `None`: they have not been read yet.
pub type Followed<K, V> = watch::Receiver<Option<Arc<BTreeMap<K, V>>>>;

/// Rows of the type `V`, by keys of the type `K`.
pub struct Table<K, V> {
    name: &'static str,
    sessions: Arc<Sessions>,
    value: Arc<Value>,
    rows: PhantomData<fn() -> (K, V)>,
}

impl<K, V> Table<K, V>
where
    BTreeMap<K, V>: Clone + PartialEq + Serialize + DeserializeOwned,
{
    /// The one with this name below the cluster's root.
    pub fn open(sessions: &Arc<Sessions>, name: &'static str) -> Self {
        let value = Arc::new(Value::at(format!("{}/{name}", sessions.root()), sessions.clone()));
        Table { name, sessions: sessions.clone(), value, rows: PhantomData }
    }

    fn decode(&self, bytes: &[u8]) -> anyhow::Result<BTreeMap<K, V>> {
        serde_json::from_slice(bytes).with_context(|| format!("the record `{}` is damaged", self.name))
    }

    async fn read_bytes(&self) -> anyhow::Result<(u64, Vec<u8>)> {
        let value = self.value.clone();
        let found = spawn_blocking(move || value.read()).await?.map_err(|error| anyhow!(error))?;
        Ok(found.unwrap_or((0, b"{}".into())))
    }

    async fn read_numbered(&self) -> anyhow::Result<(u64, BTreeMap<K, V>)> {
        let (number, bytes) = self.read_bytes().await?;
        Ok((number, self.decode(&bytes)?))
    }

    /// The rows, with every change that was made before the call.
    pub async fn read(&self) -> anyhow::Result<BTreeMap<K, V>> {
        Ok(self.read_numbered().await?.1)
    }

    /// The rows with their version, unless that is the `known` one. Only a change costs the arbiters a flush.
    pub async fn read_if_changed(&self, known: Option<u64>) -> anyhow::Result<Option<(u64, BTreeMap<K, V>)>> {
        let value = self.value.clone();
        let number = spawn_blocking(move || value.peek()).await?.map_err(|error| anyhow!(error))?;
        Ok(if known == Some(number) { None } else { Some(self.read_numbered().await?) })
    }

    fn path(&self) -> String {
        format!("{}/{}", self.sessions.root(), self.name)
    }

    /// The rows as one server has them. An arbiter shows the other users of its host only the status, so they get none.
    async fn get(&self, session: &Session) -> Result<anyhow::Result<BTreeMap<K, V>>, zk::Error> {
        match session.client.get_data(&self.path()).await {
            Err(zk::Error::NoNode | zk::Error::NoAuth) => Ok(Ok(BTreeMap::new())),
            found => Ok(self.decode(&found?.0)),
        }
    }

    /// The rows as any server has them. It costs no flush, and may miss the newest change.
    pub async fn peek(&self) -> anyhow::Result<BTreeMap<K, V>> {
        self.get(&self.sessions.any(None).await.1).await?
    }

    /// Follows the rows until all receivers are gone. While no arbiter answers or the record is damaged, they stay as they are.
    pub fn follow(self) -> Followed<K, V>
    where
        BTreeMap<K, V>: Send + Sync,
        Self: 'static,
    {
        self.spawn_follower(None)
    }

    /// Follows the rows for a reader that removes nothing because of them, and must not wait for ever. It gets none if the
    /// record is damaged from the start.
    pub fn follow_or_empty(self) -> Followed<K, V>
    where
        BTreeMap<K, V>: Send + Sync,
        Self: 'static,
    {
        self.spawn_follower(Some(Arc::default()))
    }

    /// `if_damaged` takes the place of rows that could never be read.
    fn spawn_follower(self, if_damaged: Option<Arc<BTreeMap<K, V>>>) -> Followed<K, V>
    where
        BTreeMap<K, V>: Send + Sync,
        Self: 'static,
    {
        let ((sender, rows), runtime) = (watch::channel(None), self.sessions.handle().clone());
        runtime.spawn(task::any(async move {
            let mut but = None;
            loop {
                let (link, session) = self.sessions.prompt(but.as_deref()).await;
                but = tokio::select! {
                    () = sender.closed() => return,
                    () = self.sessions.superseded(&link) => None,
                    () = session.gone() => Some(link.address().to_owned()),
                    _ = self.follow_through(&session, &sender, &if_damaged) => Some(link.address().to_owned()),
                };
                tokio::time::sleep(PAUSE).await;
            }
        }));
        rows
    }

    async fn follow_through(
        &self,
        session: &Session,
        sender: &watch::Sender<Option<Arc<BTreeMap<K, V>>>>,
        if_damaged: &Option<Arc<BTreeMap<K, V>>>,
    ) -> Result<(), zk::Error> {
        // This server may be behind the last one.
        session.barrier(self.sessions.root()).await?;
        loop {
            let (_, watcher) = session.client.check_and_watch_stat(&self.path()).await?;
            match self.get(session).await? {
                Ok(rows) => _ = sender.send_if_modified(|last| last.replace(Arc::new(rows)) != *last),
                Err(damage) => {
                    note!("warning: {damage:#}");
                    if if_damaged.is_some() && sender.borrow().is_none() {
                        sender.send_replace(if_damaged.clone());
                    }
                }
            }
            if watcher.changed().await.event_type == zk::EventType::Session {
                return Ok(());
            }
        }
    }

    /// `change` is called again if another writer was faster. What a later release has added to the rows stays.
    pub async fn change(&self, change: impl Fn(&mut BTreeMap<K, V>)) -> anyhow::Result<()> {
        loop {
            let (number, stored) = self.read_bytes().await?;
            let old = self.decode(&stored)?;
            let mut new = old.clone();
            change(&mut new);
            if new == old {
                return Ok(());
            }
            let rows = rewrite(&serde_json::from_slice(&stored)?, &to_value(old)?, to_value(new)?);
            let (value, bytes) = (self.value.clone(), serde_json::to_vec(&rows)?);
            ensure!(bytes.len() <= MAX_BYTES, "the record `{}` would be longer than {MAX_BYTES} bytes", self.name);
            if spawn_blocking(move || value.set(number + 1, &bytes)).await?.map_err(|error| anyhow!(error))? {
                return Ok(());
            }
        }
    }
}

/// How long each VM's programs may take to end when its host shuts down, in ms. Others get the default.
pub fn stop_timeouts(sessions: &Arc<Sessions>) -> Table<String, u64> {
    Table::open(sessions, "stop-timeouts")
}

/// Whose directory each of Compose's volumes keeps, by the volume's number.
pub fn directories<V: Clone + PartialEq + Serialize + DeserializeOwned>(sessions: &Arc<Sessions>) -> Table<u64, V> {
    Table::open(sessions, "directories")
}

/// The services that `up` has left to Docker, by project, each with the name of its engine. So a change of their engine
/// is known to be one, and a command without the files finds them.
pub fn in_docker(sessions: &Arc<Sessions>) -> Table<String, BTreeMap<String, String>> {
    Table::open(sessions, "in-docker")
}

/// The host of each service of [`in_docker`], unless its engine is outside the cluster. `None`: the project was restored
/// without that service.
pub fn docker_hosts(sessions: &Arc<Sessions>) -> Table<String, BTreeMap<String, Option<String>>> {
    Table::open(sessions, "docker-hosts")
}
