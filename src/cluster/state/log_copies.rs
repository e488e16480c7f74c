//! Finds the storage nodes that have left their copy of a machine log after a failed flush. Their new copy counts in no
//! quorum until the log's configuration names it.

use std::collections::BTreeMap;
use std::time::Duration;

use lockstep_store::catalogue::{Catalogue, LogRecord};
use lockstep_store::chain::config::NodeId;
use lockstep_store::machine_log::configuration::Replicas;
use lockstep_store::{link, machine_log};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long a node may take to answer.
const TIMEOUT: Duration = Duration::from_millis(1500);

/// The identities of the new copies, by storage node and the number of the log.
#[derive(Clone, Debug, Default)]
pub struct NewCopies(pub BTreeMap<(NodeId, u64), machine_log::NodeId>);

impl NewCopies {
    /// Asks all nodes, if there is a log.
    pub async fn ask(catalogue: &Catalogue) -> Self {
        let mut asked = JoinSet::new();
        for (node, record) in catalogue.nodes.clone().into_iter().filter(|_| !catalogue.logs.is_empty()) {
            asked.spawn(async move {
                let copies = timeout(TIMEOUT, link::new_copies(record.address)).await.ok().flatten();
                copies.into_iter().flatten().map(move |(log, copy)| ((node, log), copy))
            });
        }
        NewCopies(asked.join_all().await.into_iter().flatten().collect())
    }

    /// The storage nodes of one of a log's sets, each with whether it still has the copy that the set names.
    pub fn keepers(&self, catalogue: &Catalogue, log: &LogRecord, set: &Replicas) -> Vec<(NodeId, bool)> {
        let keepers = catalogue.nodes.iter().filter_map(|(node, record)| {
            let member = set.members().iter().find(|member| member.node.shares_disk(record.log_node))?;
            Some((*node, self.0.get(&(*node, log.number)).is_none_or(|copy| *copy == member.node)))
        });
        keepers.collect()
    }
}
