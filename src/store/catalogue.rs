//! The catalogue of a store: its nodes, its volumes with their chains, and the logs of virtual machines with their
//! nodes. The arbiter holds it as one value, which only changes by compare-and-set.

mod choice;
mod known;
mod siblings;
mod withdrawal;
mod writer;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lockstep_arbiter::SharedValueError;
use serde::{Deserialize, Serialize};

use crate::chain::config::{Config, NodeId};
use crate::chain::lineage::Choice;
use crate::chain::slowness::{Opinion, Opinions};
use crate::chain::snapshots::{MAX_NAME, Snapshot, Snapshots, is_name};
use crate::chain::storage::BLOCK_BYTES;
use crate::clock::random;
use crate::machine_log;
use crate::machine_log::configuration::Configuration;
use crate::wire::NodeState;

/// The version of the catalogue's format. Format 1 had no logs: a program that knows only that one would lose them.
const FORMAT: u32 = 2;
/// How often others may be faster with a change before this is an error.
const ATTEMPTS: usize = 100;
/// How many deleted volumes and logs are remembered. A node that was away while more were deleted keeps its part of the
/// others.
const DELETED: usize = 1000;
/// See [`Catalogue::allow_growth`]. It is a key of the owner's metadata, which older programs keep as it is.
const MAY_GROW: &str = "may_grow";

pub use self::known::{Known, Numbered};
pub use self::writer::Writer;

/// A storage node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Where other nodes and clients reach it, `HOST:PORT`.
    pub address: String,
    /// Where it serves volumes by NBD, `HOST:PORT`.
    pub nbd: String,
    /// The random number of its process.
    pub process: u64,
    /// What the logs of virtual machines know it by.
    pub log_node: machine_log::NodeId,
    /// Name of the site where it is. A whole site may fail at once.
    #[serde(default)]
    pub site: String,
    /// The URL of the archive to which it moves old snapshots of virtual machines.
    #[serde(default)]
    pub archive: Option<String>,
}

/// The log of a virtual machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRecord {
    /// Identifies it for good: a later log of the same machine has another number.
    pub number: u64,
    /// The nodes that keep it.
    pub configuration: Configuration,
    /// The machine has ended, and did not crash.
    #[serde(default)]
    pub has_ended: bool,
}

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Identifies it for good: a later volume of the same name has another number.
    pub number: u64,
    /// The size, in bytes.
    pub size: u64,
    /// The nodes that shall keep it.
    pub nodes: Vec<NodeId>,
    /// The nodes that do.
    pub chain: Config,
    /// The host that has it as a guest's disk, or had it last.
    pub owner: Option<Owner>,
    /// Its snapshots, as the head of the chain has them. The chain makes and deletes them.
    #[serde(default)]
    pub snapshots: Snapshots,
    /// The same for the [snapshots for machine logs](crate::log_snapshots), which are not among those.
    #[serde(default, skip_serializing_if = "Snapshots::is_empty")]
    pub log_snapshots: Snapshots,
}

impl VolumeRecord {
    /// Whether these are its snapshots, of both kinds.
    #[cfg(feature = "node")]
    pub(crate) fn lists(&self, snapshots: &Snapshots) -> bool {
        snapshots.of_kind(false).eq(&self.snapshots.0) && snapshots.of_kind(true).eq(&self.log_snapshots.0)
    }

    /// The nodes that the volume waits for: it answers no request until one of them is back. `states` has the nodes that
    /// answer. Empty: the volume works, will do so by itself, or has no copy.
    pub fn awaited_nodes(&self, states: &BTreeMap<NodeId, NodeState>) -> Vec<NodeId> {
        let copies = self.chain.members.iter().filter(|member| member.complete).map(|member| member.node);
        if copies.clone().any(|node| states.contains_key(&node)) { Vec::new() } else { copies.collect() }
    }

    /// What is left to do when the disks of all complete members are lost. A node that has left the chain keeps its
    /// copy, which can be recovered `in_cluster`.
    pub fn last_resort(&self, name: &str, in_cluster: bool) -> String {
        if !in_cluster || self.nodes.iter().all(|node| self.chain.member(*node).is_some()) {
            return format!("run `lockstep volume delete --force {name}`, and import a backup");
        }
        format!(
            "another host may still have an older copy: shut all machines but that one down, and run `lockstep cluster \
             recover --accept-incomplete {name}` there"
        )
    }
}

/// See [`VolumeRecord::owner`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// Counts the hosts that have taken the volume. The chain refuses those with a lower number.
    pub number: u64,
    /// Whether a virtual machine uses the volume, or has ended without saying so. NBD clients may only read it then.
    pub is_live: bool,
    /// What the host says about itself and the disk. `vm` is the name of its virtual machine.
    pub metadata: serde_json::Value,
}

/// Who has given a volume its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SizedBy {
    /// A mount with `size`.
    Mount,
    /// The command that has created it.
    #[serde(other)]
    Creation,
}

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalogue {
    format: u32,
    /// The nodes that have ever run and were not removed.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// The volumes, by name.
    pub volumes: BTreeMap<String, VolumeRecord>,
    /// The logs of virtual machines, by the machine's name.
    #[serde(default)]
    pub logs: BTreeMap<String, LogRecord>,
    /// The numbers of the volumes and logs that were deleted last. A node deletes its data only if it finds the number
    /// here: the catalogue could be lost.
    pub deleted: VecDeque<u64>,
    /// By the volume's number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    choices: BTreeMap<u64, Choice>,
    /// The volumes that do not grow by themselves. It is by name, so it also holds for a copy that replaces one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sized: BTreeMap<String, SizedBy>,
    /// Whom the nodes find slow.
    #[serde(default, skip_serializing_if = "Opinions::is_empty")]
    pub opinions: Opinions,
}

impl Default for Catalogue {
    fn default() -> Self {
        let (nodes, volumes, logs, deleted, choices, sized, opinions) = Default::default();
        Catalogue { format: FORMAT, nodes, volumes, logs, deleted, choices, sized, opinions }
    }
}

/// Why the catalogue cannot be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum CatalogueError {
    /// The arbiter has no answer.
    #[error("the arbiter cannot be used")]
    Register(#[source] SharedValueError),
    /// The value cannot be read.
    #[error("the store's catalogue at the arbiter is damaged")]
    Damaged(#[from] serde_json::Error),
    /// A newer program has written it.
    #[error("the store's catalogue has format {0}, and this program knows formats up to {FORMAT}")]
    Newer(u32),
    /// It was there, and is no more.
    #[error(
        "the store's catalogue at the arbiter is gone, or an older one is there: is the arbiter's storage mounted, and \
         was it not emptied?"
    )]
    Gone,
    /// Others change it all the time.
    #[error("others were faster with {ATTEMPTS} changes of the store's catalogue")]
    Busy,
    /// There is no such volume.
    #[error("there is no volume `{0}`")]
    NoVolume(String),
    /// There is one already.
    #[error("there is a volume `{0}` already")]
    VolumeExists(String),
    /// The name cannot be that of a volume.
    #[error(
        "`{0}` cannot be the name of a volume: it must have 1 to {MAX_NAME} visible characters, and no `/`, `,` or `@`"
    )]
    Name(String),
    /// The size is not possible.
    #[error("a volume cannot have {0} bytes: the size must be a multiple of {BLOCK_BYTES}, and not 0")]
    Size(u64),
    /// The size of a volume cannot change like this.
    #[error("a volume of {old} bytes cannot get {size}: it can only grow, to a multiple of {BLOCK_BYTES}")]
    NewSize {
        /// The wanted size, bytes.
        size: u64,
        /// The present one.
        old: u64,
    },
    /// A virtual machine has the volume as a disk of a fixed size.
    #[error(
        "a virtual machine has the volume `{0}` as its --disk, whose size is fixed: stop it first, or use `lockstep \
         volume release {0}`"
    )]
    InUse(String),
    /// There is no such node.
    #[error("there is no storage node {0}")]
    NoNode(NodeId),
    /// A node cannot be removed while it runs.
    #[error("storage node {0} answers at {1}: stop it first")]
    NodeRuns(NodeId, String),
    /// A node is named twice, or none is.
    #[error("a chain needs one node or more, each of them once")]
    Nodes,
    /// The log of a virtual machine is not there, or not any more.
    #[error("the store has no log {0:016x}: it was deleted, or the virtual machine has begun another one")]
    NoLog(u64),
}

impl Catalogue {
    /// Adds a volume.
    pub fn create(&mut self, name: &str, size: u64, nodes: &[NodeId]) -> Result<(), CatalogueError> {
        if !is_name(name) {
            return Err(CatalogueError::Name(name.into()));
        }
        if size == 0 || !size.is_multiple_of(BLOCK_BYTES) {
            return Err(CatalogueError::Size(size));
        }
        if let Some(unknown) = nodes.iter().find(|node| !self.nodes.contains_key(node)) {
            return Err(CatalogueError::NoNode(*unknown));
        }
        if nodes.is_empty() || nodes.iter().collect::<BTreeSet<_>>().len() < nodes.len() {
            return Err(CatalogueError::Nodes);
        }
        if self.volumes.contains_key(name) {
            return Err(CatalogueError::VolumeExists(name.into()));
        }
        // A counter would begin again with a new catalogue, and nodes could take the data of an old volume for this
        // one.
        let (number, (chain, owner, snapshots, log_snapshots)) = (random(), Default::default());
        let volume = VolumeRecord { number, size, nodes: nodes.into(), chain, owner, snapshots, log_snapshots };
        self.volumes.insert(name.into(), volume);
        self.sized.remove(name);
        Ok(())
    }

    /// The volume with this name.
    pub fn volume(&self, name: &str) -> Result<&VolumeRecord, CatalogueError> {
        self.volumes.get(name).ok_or_else(|| CatalogueError::NoVolume(name.into()))
    }

    /// The volume with this number.
    pub fn numbered(&self, number: u64) -> Option<&VolumeRecord> {
        self.volumes.values().find(|volume| volume.number == number)
    }

    /// The volume with this name, to change it.
    pub fn volume_mut(&mut self, name: &str) -> Result<&mut VolumeRecord, CatalogueError> {
        self.volumes.get_mut(name).ok_or_else(|| CatalogueError::NoVolume(name.into()))
    }

    /// Takes a volume away from the virtual machine that has it. Returns the number for which it has to be claimed.
    pub fn release(&mut self, name: &str) -> Result<u64, CatalogueError> {
        Ok(self.volume_mut(name)?.owner.as_mut().map_or(0, |owner| {
            owner.is_live = false;
            owner.number += 1;
            owner.set_writer(owner.writer());
            // No host of that machine may take the volume back.
            if let Some(vm) = owner.metadata.get_mut("vm") {
                *vm = "".into();
            }
            owner.number
        }))
    }

    /// Removes a node that does not come back. The hosts that write logs on it choose other nodes, and chains with other
    /// copies wait for it no more.
    pub fn remove_node(&mut self, node: NodeId) -> Result<(), CatalogueError> {
        self.nodes.remove(&node).ok_or(CatalogueError::NoNode(node))?;
        self.opinions.set(node, Opinion::default());
        self.forget_copies(node, |volume| {
            volume.chain.members.iter().any(|other| other.complete && other.node != node)
        });
        Ok(())
    }

    /// Takes a node out of the chains of the volumes that it has lost. This begins a new epoch, so no change that rests
    /// on a report of the lost disk can follow. Returns the names of the volumes, with their new chains.
    pub(crate) fn forget_copies(
        &mut self,
        node: NodeId,
        is_lost: impl Fn(&VolumeRecord) -> bool,
    ) -> Vec<(String, Config)> {
        let lost = self.volumes.iter_mut().filter(|(_, volume)| is_lost(volume));
        let changed = lost.filter_map(|(name, volume)| {
            volume.chain = volume.chain.without_disk(node)?;
            Some((name.clone(), volume.chain.clone()))
        });
        changed.collect()
    }

    /// Notes that the host which has the volume follows its size. The next host has to say so again.
    pub fn allow_growth(&mut self, name: &str) -> Result<(), CatalogueError> {
        if let Some(metadata) = self.volume_mut(name)?.owner.as_mut().and_then(|owner| owner.metadata.as_object_mut()) {
            metadata.insert(MAY_GROW.into(), true.into());
        }
        Ok(())
    }

    /// Makes a volume larger. Its nodes learn this with the next epoch of their chain, so all of them do so before any
    /// record that needs it.
    pub fn resize(&mut self, name: &str, size: u64) -> Result<(), CatalogueError> {
        let volume = self.volume_mut(name)?;
        if volume.owner.as_ref().is_some_and(|owner| owner.is_live && owner.metadata[MAY_GROW] != true) {
            return Err(CatalogueError::InUse(name.into()));
        }
        if size < volume.size || !size.is_multiple_of(BLOCK_BYTES) {
            return Err(CatalogueError::NewSize { size, old: volume.size });
        }
        volume.size = size;
        (volume.chain.epoch, volume.chain.blocks) = (volume.chain.epoch + 1, size / BLOCK_BYTES);
        Ok(())
    }

    /// Gives a volume that no virtual machine names another name. Its nodes know it by its number.
    pub fn rename(&mut self, old: &str, new: &str) -> Result<(), CatalogueError> {
        if self.volumes.contains_key(new) {
            return Err(CatalogueError::VolumeExists(new.into()));
        }
        let volume = self.volumes.remove(old).ok_or_else(|| CatalogueError::NoVolume(old.into()))?;
        self.volumes.insert(new.into(), volume);
        Ok(())
    }

    /// Deletes a volume.
    pub fn delete(&mut self, name: &str) -> Result<(), CatalogueError> {
        self.note_deleted(self.volume(name)?.number);
        self.volumes.remove(name);
        self.sized.remove(name);
        Ok(())
    }

    fn note_deleted(&mut self, number: u64) {
        self.choices.remove(&number);
        self.deleted.push_back(number);
        let old = self.deleted.len().saturating_sub(DELETED);
        self.deleted.drain(..old);
    }

    /// The configuration of the log with this number.
    pub fn log(&self, number: u64) -> Result<&Configuration, CatalogueError> {
        let found = self.logs.values().find(|log| log.number == number);
        Ok(&found.ok_or(CatalogueError::NoLog(number))?.configuration)
    }

    /// Changes the configuration of a log to `next`, if it has the epoch before. Returns the one that it has now.
    pub fn change_log(&mut self, number: u64, next: &Configuration) -> Result<Configuration, CatalogueError> {
        let found = self.logs.values_mut().find(|log| log.number == number);
        let held = &mut found.ok_or(CatalogueError::NoLog(number))?.configuration;
        if next.epoch == held.epoch + 1 {
            held.clone_from(next);
        }
        Ok(held.clone())
    }

    /// Begins a new log for a virtual machine, and deletes the one that it has. Returns the number.
    pub fn begin_log(&mut self, vm: &str, configuration: Configuration) -> u64 {
        let number = random();
        let earlier = self.logs.insert(vm.into(), LogRecord { number, configuration, has_ended: false });
        earlier.into_iter().for_each(|log| self.note_deleted(log.number));
        number
    }

    /// Deletes the log of a virtual machine. `false`: it has none.
    pub fn delete_log(&mut self, vm: &str) -> bool {
        self.logs.remove(vm).map(|log| self.note_deleted(log.number)).is_some()
    }

    /// Changes the chain of a volume from `old` to `next`, and returns the chain that it has now.
    pub fn change_chain(&mut self, number: u64, old: &Config, next: Config) -> Result<Config, CatalogueError> {
        let volume = self.volume_of(number)?;
        if volume.chain == *old {
            (volume.size, volume.chain) = (volume.size.max(next.blocks * BLOCK_BYTES), next);
        }
        Ok(volume.chain.clone())
    }

    /// Lists the snapshots that the head of this chain has. If the volume has another chain now, its head lists them.
    /// Returns the chain that the volume has.
    pub fn list_snapshots(
        &mut self,
        number: u64,
        chain: &Config,
        snapshots: &Snapshots,
    ) -> Result<Config, CatalogueError> {
        let volume = self.volume_of(number)?;
        if volume.chain == *chain {
            let own = |(name, snapshot): (&String, &Snapshot)| (name.clone(), *snapshot);
            [volume.snapshots, volume.log_snapshots] =
                [false, true].map(|are_for_logs| Snapshots(snapshots.of_kind(are_for_logs).map(own).collect()));
        }
        Ok(volume.chain.clone())
    }

    fn volume_of(&mut self, number: u64) -> Result<&mut VolumeRecord, CatalogueError> {
        let volume = self.volumes.values_mut().find(|volume| volume.number == number);
        volume.ok_or_else(|| CatalogueError::NoVolume(format!("number {number}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_that_were_deleted_last_are_remembered() {
        let mut catalogue = Catalogue::default();
        (0..DELETED as u64 + 5).for_each(|number| catalogue.note_deleted(number));
        assert_eq!((catalogue.deleted.len(), catalogue.deleted.front()), (DELETED, Some(&5)));
    }
}
