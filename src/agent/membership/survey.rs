//! Finds out what a removal has to move, and which machines can take it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_cluster::state::View;
use lockstep_cluster::state::log_copies::NewCopies;
use lockstep_cluster::state::reader::read_current_over;
use lockstep_store::catalogue::{Catalogue, LogRecord};
use lockstep_store::chain::config::NodeId;
use lockstep_store::wire::DiskHealth;
use lockstep_transport::roster::{self, Member, Roster};

use super::record::Arbiters;
use super::{copies, port};

/// What the machines and the arbiters say.
pub struct Survey {
    /// The members.
    pub roster: Arc<Roster>,
    /// The machines whose daemons answer.
    pub daemons: BTreeSet<String>,
    /// Why the rest is empty.
    pub error: Option<anyhow::Error>,
    /// The agents and the VMs.
    pub view: View,
    /// The volumes and the logs.
    pub catalogue: Catalogue,
    /// The storage nodes that answer, and the condition of each one's disk.
    pub nodes: BTreeMap<NodeId, DiskHealth>,
    new_copies: NewCopies,
}

impl Survey {
    /// Asks all of them, as the member with this ID.
    pub async fn take(arbiters: &Arbiters, id: &str) -> anyhow::Result<Survey> {
        let records = async {
            arbiters.read_with_retries().await?;
            let catalogue = arbiters.catalogue().await?.newest().catalogue.clone();
            anyhow::Ok((read_current_over(&arbiters.sessions).await?, catalogue))
        };
        let ((view, catalogue), error) = match records.await {
            Ok(records) => (records, None),
            Err(error) => (Default::default(), Some(error)),
        };
        let roster = roster::known().unwrap_or_default();
        let (answers, nodes, new_copies) =
            tokio::join!(port::ask_all(&roster, id), copies::answering(&catalogue), NewCopies::ask(&catalogue));
        port::heed(&roster, &answers)?;
        Ok(Survey { roster, daemons: answers.into_keys().collect(), error, view, catalogue, nodes, new_copies })
    }

    /// The storage node of a member.
    pub(crate) fn node_of(&self, member: &Member) -> Option<NodeId> {
        copies::node_at(&self.catalogue, member.address?)
    }

    /// Whether a log has its quorums without this storage node.
    pub(crate) fn has_quorums_without(&self, log: &LogRecord, lost: Option<NodeId>) -> bool {
        let is_usable = |node| self.nodes.get(&node) == Some(&DiskHealth::Ok) && Some(node) != lost;
        [&log.configuration.replicas].into_iter().chain(&log.configuration.next).all(|set| {
            let keepers = self.new_copies.keepers(&self.catalogue, log, set).into_iter();
            keepers.filter(|(node, has_copy)| *has_copy && is_usable(*node)).count() >= set.write_quorum()
        })
    }
}
