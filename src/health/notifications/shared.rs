//! What the notifiers share at the arbiters: their queue, the ledger, and the VMs' events.

use std::sync::Arc;

use anyhow::{anyhow, ensure};
use lockstep_arbiter::SharedValue;
use lockstep_arbiter::ensemble::ELECTION;
use lockstep_arbiter::zookeeper::value::Value;
use lockstep_arbiter::zookeeper::{Session, Sessions};
use lockstep_cluster::records::history::RecentEvents;
use lockstep_cluster::records::paths::Paths;
use lockstep_cluster::records::{notifications, table};
use lockstep_cluster::state::{View, reader};
use lockstep_spec::document::Document;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use zookeeper_client as zk;

use super::item::Item;
use super::ledger::Histories;

pub struct Shared(pub Arc<Sessions>);

impl Shared {
    pub(crate) fn ledger_path(&self) -> String {
        notifications::ledger_path(&self.0)
    }

    fn queue_path(&self) -> String {
        notifications::queue_path(&self.0)
    }

    /// A record and its version. A damaged one counts as empty, or it would end all notifications.
    pub async fn load<T: DeserializeOwned + Default>(&self, path: String) -> anyhow::Result<(u64, T)> {
        let value = Value::at(path.clone(), self.0.clone());
        let found = spawn_blocking(move || value.read()).await?.map_err(|error| anyhow!(error))?;
        let Some((version, bytes)) = found else { return Ok((0, T::default())) };
        let record =
            serde_json::from_slice(&bytes).inspect_err(|_| note!("warning: {path} is damaged, and is ignored"));
        Ok((version, record.unwrap_or_default()))
    }

    /// `false`: the record no longer has this version.
    pub async fn replace(&self, path: String, version: u64, record: &impl Serialize) -> anyhow::Result<bool> {
        let bytes = serde_json::to_vec(record)?;
        ensure!(bytes.len() <= table::MAX_BYTES, "{path} would be longer than {} bytes", table::MAX_BYTES);
        let value = Value::at(path, self.0.clone());
        spawn_blocking(move || value.set(version + 1, &bytes)).await?.map_err(|error| anyhow!(error))
    }

    async fn ask<T>(&self, question: impl AsyncFnOnce(&Session) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let session = reader::session(&self.0).await?;
        timeout(ELECTION, question(&session)).await.map_err(|_| self.0.no_answer())?
    }

    /// The member's ID and the path of each node in the queue, in order.
    async fn queue(&self, session: &Session) -> anyhow::Result<Vec<(String, String)>> {
        let parent = self.queue_path();
        let nodes = match session.client.list_children(&parent).await {
            Err(zk::Error::NoNode) => Vec::new(),
            nodes => nodes?,
        };
        let mut nodes = Vec::from_iter(nodes.iter().filter_map(|node| node.rsplit_once('-')));
        nodes.sort_by_key(|(_, sequence)| *sequence);
        Ok(nodes.into_iter().map(|(id, sequence)| (id.into(), format!("{parent}/{id}-{sequence}"))).collect())
    }

    /// The IDs of the members in the queue, in order.
    pub(crate) async fn notifiers(&self) -> anyhow::Result<Vec<String>> {
        self.ask(async |session| Ok(self.queue(session).await?.into_iter().map(|(id, _)| id).collect())).await
    }

    /// Whether this member is the first in the queue. It enters unless its present session has a node there.
    pub async fn is_first(&self, id: &str) -> anyhow::Result<bool> {
        self.ask(async |session| {
            let client = &session.client;
            loop {
                let queue = self.queue(session).await?;
                let Some(place) = queue.iter().position(|(other, _)| other == id) else {
                    client.mkdir(&self.queue_path(), &session.persistent()).await?;
                    let options = zk::CreateMode::EphemeralSequential.with_acls(session.acls);
                    client.create(&format!("{}/{id}-", self.queue_path()), &[], &options).await?;
                    continue;
                };
                match client.check_stat(&queue[place].1).await? {
                    Some(stat) if stat.ephemeral_owner == client.session_id().0 => return Ok(place == 0),
                    // That of an earlier session could expire in the middle of a round.
                    Some(_) => client.delete(&queue[place].1, None).await?,
                    None => {}
                }
            }
        })
        .await
    }

    pub async fn leave(&self, id: &str) -> anyhow::Result<()> {
        self.ask(async |session| {
            for (_, path) in self.queue(session).await?.iter().filter(|(other, _)| other == id) {
                session.client.delete(path, None).await?;
            }
            Ok(())
        })
        .await
    }

    /// The cluster's records, and the VMs' events. They are never older than what an earlier sender has read.
    pub(crate) async fn read_cluster(&self) -> anyhow::Result<(View, Histories)> {
        self.ask(async |session| {
            View::renew(&self.0, session).await?;
            let (view, paths) = (View::read(&self.0, session).await?, Paths::below(self.0.root()));
            let histories = view.vms.keys().map(async |vm| {
                let history = match session.client.get_data(&paths.events(vm)).await {
                    Err(zk::Error::NoNode) => RecentEvents::default(),
                    found => RecentEvents::from_bytes(&found?.0).unwrap_or_default(),
                };
                let items = history.events.iter().filter_map(|event| Item::of_event(vm, event));
                anyhow::Ok((vm.clone(), Vec::from_iter(items)))
            });
            let histories = futures_util::future::try_join_all(histories).await?;
            Ok((view, Histories::from_iter(histories)))
        })
        .await
    }
}
