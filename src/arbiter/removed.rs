//! The generations that removed VMs have used up, so that a later VM of the same name repeats none of them.
//!
//! A host that was away during a removal still has a replica. Every fence, also in earlier releases, compares
//! generations: the register, the volumes, the machine log and the published ports. So that replica loses everywhere
//! if the new VM begins above it.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::Claim;

/// The record of a cluster's removed VMs. Each has a *floor*: a generation that it never won, above all that it did.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RemovedVms {
    /// The names and floors of the latest removals, oldest first.
    latest: VecDeque<(String, u64)>,
    /// The highest floor of all earlier removals.
    earlier: u64,
}

impl RemovedVms {
    /// How many removals are remembered by name.
    pub const NAMES: usize = 128;

    /// Decodes the record. A node without data is an empty one.
    pub fn from_bytes(bytes: &[u8]) -> serde_json::Result<Self> {
        if bytes.is_empty() { Ok(Self::default()) } else { serde_json::from_slice(bytes) }
    }

    /// Encodes the record.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("strings and numbers can be written")
    }

    /// The floor of a VM that is known to have been removed.
    pub fn floor_of(&self, vm: &str) -> Option<u64> {
        self.latest.iter().find(|(name, _)| name == vm).map(|(_, floor)| *floor)
    }

    /// The generation after which a new VM of this name begins. 0: no VM can have had the name.
    pub fn start_of(&self, vm: &str) -> u64 {
        self.floor_of(vm).unwrap_or(self.earlier)
    }

    /// Records the removal of a VM whose newest generation was `newest`.
    pub fn add(&mut self, vm: &str, newest: u64) {
        // A primary that has not claimed anything yet would claim the generation after the start.
        let floor = newest.max(self.start_of(vm)).saturating_add(1);
        self.latest.retain(|(name, _)| name != vm);
        self.latest.push_back((vm.into(), floor));
        let excess = self.latest.len().saturating_sub(Self::NAMES);
        self.earlier = self.latest.drain(..excess).fold(self.earlier, |highest, (_, floor)| highest.max(floor));
    }

    /// What beats a claim on `generation` while the VM has no register. `None`: the claim is not that of a removed VM,
    /// as far as is known. Only a name counts, because a VM whose register was lost must not be stopped.
    pub fn beats(&self, vm: &str, generation: u64) -> Option<Claim> {
        self.floor_of(vm).filter(|floor| generation <= *floor).map(Claim::placeholder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_generation_is_repeated_however_many_vms_are_removed() {
        let mut removed = RemovedVms::from_bytes(b"").unwrap();
        removed.add("db", 7);
        assert_eq!([removed.start_of("db"), removed.start_of("web")], [8, 0]);
        assert_eq!([8, 9].map(|generation| removed.beats("db", generation)), [Some(Claim::placeholder(8)), None]);
        removed.add("db", 0);
        assert_eq!(removed.start_of("db"), 9, "its first primary may be waiting");

        (0..RemovedVms::NAMES).for_each(|number| removed.add(&format!("run-{number}"), 1));
        let removed = RemovedVms::from_bytes(&removed.to_bytes()).unwrap();
        assert_eq!((removed.latest.len(), removed.start_of("db")), (RemovedVms::NAMES, 9));
        assert_eq!(removed.beats("web", 2), None, "its register may only be lost");
    }
}
