//! A JSON object at the arbiters that is changed by compare-and-set. It holds what earlier releases would drop from the
//! records that they rewrite.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;

use anyhow::{Context, anyhow, ensure};
use lockstep_arbiter::SharedValue;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_arbiter::zookeeper::value::Value;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;

/// Just below what an arbiter takes in one request.
pub(crate) const MAX_BYTES: usize = 1_000_000;

/// Rows of the type `V`, by keys of the type `K`.
pub(crate) struct Table<K, V> {
    name: &'static str,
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
        Table { name, value, rows: PhantomData }
    }

    async fn read_numbered(&self) -> anyhow::Result<(u64, BTreeMap<K, V>)> {
        let value = self.value.clone();
        let Some((number, bytes)) = spawn_blocking(move || value.read()).await?.map_err(|error| anyhow!(error))? else {
            return Ok((0, BTreeMap::new()));
        };
        Ok((number, serde_json::from_slice(&bytes).with_context(|| format!("the record `{}` is damaged", self.name))?))
    }

    pub async fn read(&self) -> anyhow::Result<BTreeMap<K, V>> {
        Ok(self.read_numbered().await?.1)
    }

    /// The rows with their version, unless that is the `known` one. Only a change costs the arbiters a flush.
    pub async fn read_if_changed(&self, known: Option<u64>) -> anyhow::Result<Option<(u64, BTreeMap<K, V>)>> {
        let value = self.value.clone();
        let number = spawn_blocking(move || value.peek()).await?.map_err(|error| anyhow!(error))?;
        Ok(if known == Some(number) { None } else { Some(self.read_numbered().await?) })
    }

    /// `change` is called again if another writer was faster.
    pub async fn change(&self, change: impl Fn(&mut BTreeMap<K, V>)) -> anyhow::Result<()> {
        loop {
            let (number, old) = self.read_numbered().await?;
            let mut new = old.clone();
            change(&mut new);
            let (value, bytes) = (self.value.clone(), serde_json::to_vec(&new)?);
            ensure!(bytes.len() <= MAX_BYTES, "the record `{}` would be longer than {MAX_BYTES} bytes", self.name);
            if new == old
                || spawn_blocking(move || value.set(number + 1, &bytes)).await?.map_err(|error| anyhow!(error))?
            {
                return Ok(());
            }
        }
    }
}

/// How long each VM's programs may take to end when its host shuts down, in ms. Others get the default.
pub(crate) fn stop_timeouts(sessions: &Arc<Sessions>) -> Table<String, u64> {
    Table::open(sessions, "stop-timeouts")
}

/// Whose directory each of Compose's volumes keeps, by the volume's number.
pub(crate) fn directories<V: Clone + PartialEq + Serialize + DeserializeOwned>(
    sessions: &Arc<Sessions>,
) -> Table<u64, V> {
    Table::open(sessions, "directories")
}
