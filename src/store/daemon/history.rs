//! Writes each change of a volume's chain, and each doubt about the node's copy, to the log of the node.

use crate::chain::config::{Config, Member};
use crate::chain::lineage::Doubt;

/// See the module.
pub(super) struct ChainLogger {
    /// The name of the volume.
    name: String,
    /// How many copies it shall have.
    pub wanted: usize,
    /// The newest epoch that is in the log, or that was there before this process.
    epoch: u64,
    /// The members of that chain, in the order of their numbers.
    members: Vec<Member>,
    /// The last chain that this node's manager has proposed, and why.
    proposed: Option<(Config, String)>,
    has_doubt: bool,
}

fn sorted_members(chain: &Config) -> Vec<Member> {
    let mut members = chain.members.clone();
    members.sort_by_key(|member| member.node);
    members
}

impl ChainLogger {
    pub fn new(name: &str, wanted: usize, chain: &Config) -> Self {
        let members = sorted_members(chain);
        ChainLogger { name: name.into(), wanted, epoch: chain.epoch, members, proposed: None, has_doubt: false }
    }

    pub fn on_proposal(&mut self, chain: Config, reason: String) {
        self.proposed = Some((chain, reason));
    }

    pub fn on_doubt(&mut self, doubt: Option<Doubt>) {
        let (name, is_known) = (&self.name, std::mem::replace(&mut self.has_doubt, doubt.is_some()));
        let text = match doubt.filter(|_| !is_known) {
            Some(Doubt::Diverged { .. }) => "has flushed writes that the chain lacks, and is kept",
            Some(Doubt::Outdated(_)) => "is older than the last known state, so the volume waits",
            None => return,
        };
        tracing::error!("this node's copy of volume `{name}` {text} (lockstep volume status {name})");
    }

    pub fn on_discard(&self) {
        tracing::warn!("this node's copy of volume `{}` belongs to another history, and is made anew", self.name);
    }

    /// The register holds this chain, or has held it. Only a node that has proposed it knows the reason.
    pub fn on_chain(&mut self, chain: &Config) {
        let reason = match self.proposed.take_if(|(proposed, _)| proposed == chain) {
            Some((_, reason)) => reason,
            None if chain.epoch > self.epoch => "another node or a command has changed it".into(),
            None => return,
        };
        self.epoch = self.epoch.max(chain.epoch);
        let (name, epoch, copies, wanted) = (&self.name, chain.epoch, chain.copies(), self.wanted);
        let text = format!("volume `{name}` has {copies} of {wanted} copies, in the chain `{chain}`: {reason}");
        let keeps_members = std::mem::replace(&mut self.members, sorted_members(chain)) == self.members;
        // The chain of a new volume takes one epoch for its first node, and two for each further one.
        if keeps_members || epoch + 1 == (chain.members.len() + copies) as u64 {
            tracing::info!(epoch, "{text}");
        } else {
            tracing::warn!(epoch, "{text}");
        }
    }
}
