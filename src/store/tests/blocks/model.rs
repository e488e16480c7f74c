//! What a store must contain: the simplest thing that has the same operations.
//!
//! A block is eight sectors, each filled with one number.

use std::collections::BTreeMap;

use bytes::Bytes;
use lockstep_store::blocks::access::StoredVolume;
use lockstep_store::chain::clients::Clients;
use lockstep_store::chain::storage::{BLOCK_BYTES, Change, Contents, Record, Storage, Version, View};

pub type Block = [u32; 8];

/// The bytes of a sector with this number.
pub fn sector(number: u32) -> Vec<u8> {
    number.to_le_bytes().repeat(128)
}

/// The bytes of a block.
pub fn bytes(block: &Block) -> Bytes {
    block.map(sector).concat().into()
}

/// Reads whole blocks. Panics if a sector has more than one number.
fn blocks(data: &[u8]) -> Vec<Block> {
    let number = |sector: &[u8]| {
        assert!(sector[4..] == sector[..508], "a sector was torn");
        u32::from_le_bytes(*sector.first_chunk().unwrap())
    };
    let sectors: Vec<u32> = data.chunks(512).map(number).collect();
    sectors.as_chunks().0.to_vec()
}

#[derive(Clone, Debug, PartialEq)]
struct Uncommitted {
    record: Record,
    /// The blocks after it. `None`: the block has only zeros.
    blocks: BTreeMap<usize, Option<Block>>,
}

impl Uncommitted {
    fn apply(&self, volume: &mut [(Version, Block)]) {
        for (number, new) in &self.blocks {
            let old = &mut volume[*number];
            // A block that was never written stays so when it is cleared.
            if old.0 < self.record.version && (new.is_some() || old.0 > Version::ZERO) {
                *old = (self.record.version, new.unwrap_or_default());
            }
        }
    }
}

/// A volume.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Volume {
    pub since: u64,
    committed: Vec<(Version, Block)>,
    uncommitted: Vec<Uncommitted>,
    base: Version,
    clients: Clients,
    pub snapshots: BTreeMap<String, Vec<Block>>,
}

/// What can be seen of a volume.
#[derive(Clone, Debug, PartialEq)]
pub struct Seen {
    contents: Contents,
    newest: Vec<(Version, Block)>,
    committed: Vec<Block>,
    snapshots: BTreeMap<String, Vec<Block>>,
}

impl Volume {
    pub fn new(size: usize) -> Self {
        Volume { committed: vec![Default::default(); size], ..Volume::default() }
    }

    pub fn size(&self) -> usize {
        self.committed.len()
    }

    pub fn last(&self) -> Version {
        self.uncommitted.last().map_or(self.base, |uncommitted| uncommitted.record.version)
    }

    pub fn uncommitted(&self) -> Vec<Version> {
        self.uncommitted.iter().map(|uncommitted| uncommitted.record.version).collect()
    }

    pub fn newest(&self) -> Vec<(Version, Block)> {
        let mut newest = self.committed.clone();
        self.uncommitted.iter().for_each(|uncommitted| uncommitted.apply(&mut newest));
        newest
    }

    pub fn append(&mut self, record: Record) {
        let newest = self.newest();
        let range = record.change.range();
        let mut blocks = BTreeMap::new();
        for sector in range.start / 512..range.end / 512 {
            let (number, part) = ((sector / 8) as usize, (sector % 8) as usize);
            let value = match &record.change {
                Change::Write { at, data } => {
                    u32::from_le_bytes(*data[(sector * 512 - at) as usize..].first_chunk().unwrap())
                }
                Change::Clear { .. } | Change::Claim | Change::Snapshot { .. } | Change::DeleteSnapshot { .. } => 0,
            };
            blocks.entry(number).or_insert(Some(newest[number].1)).as_mut().unwrap()[part] = value;
        }
        for block in blocks.values_mut() {
            block.take_if(|block| *block == Block::default());
        }
        self.uncommitted.push(Uncommitted { record, blocks });
    }

    pub fn commit(&mut self, upto: Version) {
        while self.uncommitted.first().is_some_and(|first| first.record.version <= upto) {
            let next = self.uncommitted.remove(0);
            next.apply(&mut self.committed);
            self.base = next.record.version;
            self.clients.on_record(&next.record);
            match next.record.change {
                Change::Write { .. } | Change::Clear { .. } | Change::Claim => {}
                Change::Snapshot { name, blocks } => self.keep(name, blocks as usize),
                Change::DeleteSnapshot { name } => drop(self.snapshots.remove(&name)),
            }
        }
    }

    pub fn forget(&mut self) {
        self.uncommitted.clear();
    }

    pub fn begin(&mut self, last: Version, clients: Clients) {
        self.forget();
        (self.base, self.clients) = (last, clients);
    }

    pub fn install(&mut self, number: usize, version: Version, block: Block) {
        self.committed[number] = (version, block);
    }

    pub fn keep(&mut self, name: String, size: usize) {
        self.snapshots.insert(name, self.committed[..size].iter().map(|(_, block)| *block).collect());
    }

    pub fn resize(&mut self, size: usize) {
        self.committed.resize(size, Default::default());
    }

    pub fn seen(&self) -> Seen {
        let mut clients = self.clients.clone();
        self.uncommitted.iter().for_each(|uncommitted| clients.on_record(&uncommitted.record));
        Seen {
            contents: Contents { since: self.since, last: self.last(), clients },
            newest: self.newest(),
            committed: self.committed.iter().map(|(_, block)| *block).collect(),
            snapshots: self.snapshots.clone(),
        }
    }
}

/// Reads everything that can be seen of a volume.
pub fn see(volume: &StoredVolume) -> Seen {
    let size = volume.size().unwrap();
    let versions = volume.versions(0..size / BLOCK_BYTES).unwrap();
    let newest = blocks(&volume.read(0, size as u32, View::Newest).unwrap());
    let snapshots = volume.snapshots().unwrap().0.into_iter().map(|(name, snapshot)| {
        let length = (snapshot.blocks * BLOCK_BYTES) as u32;
        let data = volume.read(0, length, View::Snapshot(snapshot.version)).unwrap();
        (name, blocks(&data))
    });
    Seen {
        contents: volume.contents().unwrap(),
        newest: versions.into_iter().zip(newest).collect(),
        committed: blocks(&volume.read(0, size as u32, View::Committed).unwrap()),
        snapshots: snapshots.collect(),
    }
}
