//! Records which history of a volume an operator has chosen, after a disk has gone back in time.

use super::{Catalogue, CatalogueError, Writer};
use crate::chain::config::{Member, NodeId};
use crate::chain::lineage::Choice;
use crate::chain::storage::BLOCK_BYTES;

impl Catalogue {
    /// The last choice for the volume with this number.
    pub fn choice(&self, volume: u64) -> Option<&Choice> {
        self.choices.get(&volume)
    }

    /// Lets the volume's present members go on, in the choice's epoch.
    pub fn choose_chain(&mut self, name: &str, choice: Choice) -> Result<(), CatalogueError> {
        let volume = self.volume_mut(name)?;
        volume.chain.epoch = choice.epoch;
        let number = volume.number;
        self.choices.insert(number, choice);
        Ok(())
    }

    /// Lets the volume start from the copy of `node`, which has so many `blocks`, and which a VM has last claimed for
    /// `generation`. The volume's VM loses it and cannot be restored, because its memory belongs to another history.
    /// Returns the number for which the volume has to be claimed.
    pub fn choose_copy(
        &mut self,
        name: &str,
        (node, blocks, generation): (NodeId, u64, u64),
        choice: Choice,
    ) -> Result<u64, CatalogueError> {
        let volume = self.volume_mut(name)?;
        volume.chain.members = vec![Member { node, since: choice.epoch, complete: true }];
        if blocks * BLOCK_BYTES > volume.size {
            (volume.size, volume.chain.blocks) = (blocks * BLOCK_BYTES, blocks);
        }
        volume.owner.iter_mut().for_each(|owner| owner.number = owner.number.max(generation));
        if let Some(Writer::Vm(vm)) = volume.owner.as_ref().and_then(|owner| owner.writer()) {
            self.logs.entry(vm).and_modify(|log| log.has_ended = true);
        }
        self.choose_chain(name, choice)?;
        Ok(self.release(name)?.max(generation))
    }
}
