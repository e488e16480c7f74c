//! What a store knows of a volume besides its map, and the operations that change it.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::error::StoreError;
use super::rows::Entry;
use super::slots::Slot;
use crate::chain::clients::Clients;
use crate::chain::snapshots;
use crate::chain::storage::{Change, Record, Version};

/// Adjacent blocks that a record changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// The number of the first block.
    pub first: u64,
    /// The number of blocks.
    pub count: u64,
    /// Slot and checksum of each block. Empty: the blocks are cleared.
    pub stored: Vec<(Slot, u64)>,
}

impl Piece {
    /// The entry of one of its blocks.
    pub fn entry(&self, block: u64, version: Version) -> Entry {
        match self.stored.get((block - self.first) as usize) {
            Some((slot, checksum)) => Entry { slot: *slot, checksum: *checksum, version },
            None => Entry::cleared(version),
        }
    }

    /// The blocks.
    pub fn blocks(&self) -> Range<u64> {
        self.first..self.first + self.count
    }

    /// Whether the record of this version changes a block that has this entry. A copied block may be newer.
    pub fn changes(&self, old: Option<Entry>, version: Version) -> bool {
        let old = old.map_or(Version::ZERO, |entry| entry.version);
        // A block that was never written stays so when it is cleared. Otherwise the database would have to grow when a
        // large volume is cleared, even on a full disk.
        old < version && (old > Version::ZERO || !self.stored.is_empty())
    }
}

/// What a record does besides changing blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Effect {
    /// Nothing.
    Nothing,
    /// It opens the volume for its generation.
    Claim,
    /// It makes a snapshot with this name and size, in blocks.
    Snapshot(String, u64),
    /// It deletes the snapshot of this name.
    DeleteSnapshot(String),
}

impl Effect {
    /// The effect of a change.
    pub fn of(change: &Change) -> Self {
        match change {
            Change::Write { .. } | Change::Clear { .. } => Effect::Nothing,
            Change::Claim => Effect::Claim,
            Change::Snapshot { name, blocks } => Effect::Snapshot(name.clone(), *blocks),
            Change::DeleteSnapshot { name } => Effect::DeleteSnapshot(name.clone()),
        }
    }
}

/// A record of the chain, with its data in slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    /// Its version.
    pub version: Version,
    /// The client that asked for it.
    pub client: u64,
    /// The client's number for it.
    pub request: u64,
    /// The generation of the client's virtual machine.
    pub generation: u64,
    /// What it does besides.
    pub effect: Effect,
    /// What it changes.
    pub pieces: Vec<Piece>,
}

impl Stored {
    /// Takes note of the record's client.
    pub fn note(&self, clients: &mut Clients) {
        let change = match self.effect {
            Effect::Claim => Change::Claim,
            Effect::Nothing | Effect::Snapshot(..) | Effect::DeleteSnapshot(_) => {
                Change::Clear { at: 0, length: 0, may_free: false }
            }
        };
        let Stored { version, client, request, generation, .. } = *self;
        clients.on_record(&Record { version, client, request, generation, change });
    }

    /// The slots of its data.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.pieces.iter().flat_map(|piece| &piece.stored).map(|(slot, _)| *slot)
    }
}

/// A state of a volume that is kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The generation that it has ended.
    pub generation: u32,
    /// The size of the volume, in blocks.
    pub blocks: u64,
    /// The record that has made it.
    pub version: Version,
}

/// A volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Its name.
    pub name: String,
    /// Its size, in blocks.
    pub blocks: u64,
    /// The current generation of the map.
    pub generation: u32,
    /// Its snapshots, by name.
    pub snapshots: BTreeMap<String, Snapshot>,
    /// The epoch in which the node was added to the chain.
    pub since: u64,
    /// The newest committed record.
    pub committed: Version,
    /// What the committed records say about clients.
    pub clients: Clients,
    /// The newest version of a block that was copied from another node. Newer records need no look at the versions of
    /// their blocks.
    pub copied: Version,
    /// The records that are not committed.
    pub uncommitted: BTreeMap<Version, Stored>,
}

impl Volume {
    /// The newest record.
    pub fn last(&self) -> Version {
        self.uncommitted.last_key_value().map_or(self.committed, |(version, _)| *version)
    }

    /// The snapshot that this record has made.
    pub fn snapshot(&self, version: Version) -> Result<&Snapshot, StoreError> {
        let found = self.snapshots.values().find(|snapshot| snapshot.version == version);
        found.ok_or_else(|| StoreError::NoSnapshot { volume: self.name.clone(), version })
    }

    /// What all records say about clients.
    pub fn all_clients(&self) -> Clients {
        let mut clients = self.clients.clone();
        self.uncommitted.values().for_each(|record| record.note(&mut clients));
        clients
    }
}

/// A change of the store, as the journal has it. The number is the volume's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Makes a volume of this name, size in blocks, and epoch. It gets the next number.
    Create(String, u64, u64),
    /// Deletes a volume.
    Delete(u64),
    /// Changes the size, in blocks.
    Resize(u64, u64),
    /// The node takes its place in the chain of this epoch. Uncommitted records are committed (`true`) or forgotten.
    Enter(u64, u64, bool),
    /// Adds a record.
    Append(u64, Stored),
    /// Commits the records up to this one.
    Commit(u64, Version),
    /// Replaces the newest version and the clients, before a copy.
    Begin(u64, Version, Clients),
    /// Replaces blocks by copied ones.
    Install(u64, Vec<(u64, Entry)>),
    /// Keeps the committed state as this snapshot.
    Snapshot(u64, String, snapshots::Snapshot),
    /// Deletes a snapshot.
    DeleteSnapshot(u64, String),
}

impl Operation {
    /// The slots that it fills, with the checksums of their contents.
    pub fn stored(&self) -> Vec<(Slot, u64)> {
        match self {
            Operation::Append(_, record) => record.pieces.iter().flat_map(|piece| piece.stored.clone()).collect(),
            Operation::Install(_, blocks) => {
                let stored = blocks.iter().map(|(_, entry)| (entry.slot, entry.checksum));
                stored.filter(|(slot, _)| *slot != 0).collect()
            }
            Operation::Create(..)
            | Operation::Delete(_)
            | Operation::Resize(..)
            | Operation::Enter(..)
            | Operation::Commit(..)
            | Operation::Begin(..)
            | Operation::Snapshot(..)
            | Operation::DeleteSnapshot(..) => Vec::new(),
        }
    }
}
