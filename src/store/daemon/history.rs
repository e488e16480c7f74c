//! Writes each change of a volume's chain to the log of the node.

use crate::chain::config::Config;
use crate::chain::manager::Proposal;

/// See the module.
pub(super) struct ChainLogger {
    /// The name of the volume.
    name: String,
    /// How many copies it shall have.
    pub wanted: usize,
    /// The newest epoch that is in the log, or that was there before this process.
    epoch: u64,
    /// The last proposal of this node's manager.
    proposed: Option<Proposal>,
}

impl ChainLogger {
    pub fn new(name: &str, wanted: usize, chain: &Config) -> Self {
        ChainLogger { name: name.into(), wanted, epoch: chain.epoch, proposed: None }
    }

    pub fn on_proposal(&mut self, proposal: Proposal) {
        self.proposed = Some(proposal);
    }

    /// The register holds this chain, or has held it. Only a node that has proposed it knows the reason.
    pub fn on_chain(&mut self, chain: &Config) {
        let reason = match self.proposed.take_if(|proposal| proposal.config == *chain) {
            Some(proposal) => proposal.reason.to_string(),
            None if chain.epoch > self.epoch => "another node or a command has changed it".into(),
            None => return,
        };
        self.epoch = self.epoch.max(chain.epoch);
        let (name, epoch, copies, wanted) = (&self.name, chain.epoch, chain.copies(), self.wanted);
        let text = format!("volume `{name}` has {copies} of {wanted} copies, in the chain `{chain}`: {reason}");
        // The chain of a new volume takes one epoch for its first node, and two for each further one.
        if epoch + 1 == (chain.members.len() + copies) as u64 {
            tracing::info!(epoch, "{text}");
        } else {
            tracing::warn!(epoch, "{text}");
        }
    }
}
