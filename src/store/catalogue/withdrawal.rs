//! Asks the storage node of a host that shuts down to stop serving one volume, and to keep serving the others.

use super::Catalogue;
use crate::chain::config::NodeId;

/// A key of the owner's metadata, which older programs ignore. Its value is the node's process, so the request ends
/// with that process.
fn key(node: NodeId) -> String {
    format!("withdrawn_{node}")
}

impl Catalogue {
    /// Asks the present process of `node` to fall silent in a volume of a virtual machine. The other members then remove
    /// it from the chain as if it had died.
    pub fn withdraw(&mut self, node: NodeId, volume: u64) {
        let Some(process) = self.nodes.get(&node).map(|record| record.process) else { return };
        let owner = self.volume_of(volume).ok().and_then(|volume| volume.owner.as_mut());
        if let Some(metadata) = owner.and_then(|owner| owner.metadata.as_object_mut()) {
            metadata.insert(key(node), process.into());
        }
    }

    /// The volumes from which the present process of `node` is asked to [withdraw](Self::withdraw).
    #[cfg(feature = "node")]
    pub(crate) fn withdrawals(&self, node: NodeId) -> impl Iterator<Item = u64> {
        let (key, process) = (key(node), self.nodes.get(&node).map(|record| record.process));
        let asked = self.volumes.values().filter(move |volume| {
            volume.owner.as_ref().zip(process).is_some_and(|(owner, process)| owner.metadata[&key] == process)
        });
        asked.map(|volume| volume.number)
    }
}
