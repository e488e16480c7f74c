//! Compares the copies of a volume. None is overwritten while it has confirmed records that the chain lacks, and the
//! volume does not start from one that is known to lack such records.

use std::collections::BTreeMap;

use crate::chain::config::{Config, NodeId};
use crate::chain::lineage::{Choice, Doubt, Lineage};
use crate::chain::node::{Standing, Status};
use crate::chain::storage::Version;

/// What becomes of the copy of a node outside of the chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No member has told the chain's history yet.
    Unknown,
    /// It may join, and copies the blocks that differ.
    Joins,
    /// It must be deleted before it joins.
    Discard,
    /// It waits for an operator.
    Keep(Doubt),
}

/// A report that has come from a node itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Told {
    epoch: u64,
    standing: Standing,
    /// `None`: the node sees no need.
    lineage: Option<Lineage>,
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Histories {
    told: BTreeMap<NodeId, Told>,
    pub mark: Version,
    pub choice: Choice,
    /// When this manager's node left the chain because its disk had gone back, ns. `None` once it is a member again.
    pub gone_back_at: Option<u64>,
}

impl Histories {
    pub fn on_report(&mut self, node: NodeId, status: &Status, lineage: Option<Lineage>) {
        self.told.insert(node, Told { epoch: status.epoch, standing: status.standing, lineage });
    }

    pub fn of(&self, node: NodeId) -> Option<&Lineage> {
        self.told.get(&node)?.lineage.as_ref()
    }

    /// The newest record that the arbiter or a node knows to be confirmed, and that no operator has given up.
    pub fn required(&self) -> Version {
        let confirmed = self.told.values().filter_map(|told| Some(told.lineage.as_ref()?.confirmed));
        confirmed.chain([self.mark]).filter(|version| version.epoch >= self.choice.epoch).max().unwrap_or_default()
    }

    /// Judges the copy of `node`, which is outside of this chain.
    pub fn judge(&self, config: &Config, node: NodeId, own: &Lineage) -> Verdict {
        let serving = config.members.iter().filter(|member| member.complete).filter_map(|member| {
            let told = self.told.get(&member.node).filter(|told| told.epoch == config.epoch)?;
            (told.standing == Standing::Complete { since: member.since }).then_some(told.lineage.as_ref())
        });
        let chain = match serving.max_by_key(|lineage| lineage.map(|lineage| lineage.last)) {
            None => return Verdict::Unknown,
            Some(None) => return Verdict::Joins,
            Some(Some(chain)) => chain,
        };
        let common = own.common(chain);
        let is_overruled = self.choice.overruled.contains(&node) && own.epoch < self.choice.epoch;
        if common < own.confirmed && !is_overruled {
            let beyond = |lineage: &Lineage| lineage.last.number.saturating_sub(common.number);
            Verdict::Keep(Doubt::Diverged { own: beyond(own), chain: beyond(chain) })
        } else if own.is_ambiguous(chain, config.epoch) {
            Verdict::Discard
        } else {
            Verdict::Joins
        }
    }
}
