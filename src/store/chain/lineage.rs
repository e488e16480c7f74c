//! Tells whether two copies of a volume have one history. They may not, if a disk was restored from an earlier image.
//!
//! The head writes *notes*: empty records in the names of reserved clients. So they reach every disk in order with the
//! data, cost no flush of their own, and are stored and copied like any other record.
//!
//! | note | says |
//! | --- | --- |
//! | branch | the volume has started from a disk, after this record |
//! | confirmed | a client was told that the records up to this one are flushed |
//! | whole | this member has the whole volume |
//! | log | the next changes depend on this much of a machine log: see [`LogMark`] |

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::clients::Clients;
use super::config::NodeId;
use super::storage::{Change, Record, Version};

/// The upper halves of the reserved clients' numbers. Real clients have random ones.
const BRANCH: u64 = 0x6c73_0001 << 32;
const CONFIRMED: u64 = 0x6c73_0002 << 32;
const WHOLE: u64 = 0x6c73_0003 << 32;
const LOG: u64 = 0x6c73_0004 << 32;
/// A confirmed version is stored as its number, and above these bits its distance from the note's own epoch.
const NUMBER_BITS: u32 = 48;

/// See the module.
#[derive(Clone, Copy, Debug)]
pub(super) enum Note {
    /// With a random number, because epochs repeat if the arbiters have gone back in time too.
    Branch(u32),
    Confirmed(Version),
    /// With [`Member::since`](super::config::Member::since).
    Whole(NodeId, u64),
    Log(LogMark),
}

impl Note {
    /// The note as the record that follows `last` in this epoch.
    pub fn record(self, last: Version, epoch: u64, generation: u64) -> Record {
        let (client, request) = match self {
            Note::Branch(random) => (BRANCH | u64::from(random), last.epoch),
            Note::Confirmed(version) => match u16::try_from(epoch - version.epoch) {
                Ok(distance) => (CONFIRMED, u64::from(distance) << NUMBER_BITS | version.number),
                Err(_) => (CONFIRMED, 0),
            },
            Note::Whole(node, since) => (WHOLE | node, since),
            Note::Log(LogMark { log, entries }) => (LOG | u64::from(log), entries),
        };
        let (version, change) =
            (Version { epoch, number: last.number + 1 }, Change::Clear { at: 0, length: 0, may_free: true });
        Record { version, client, request, generation, change }
    }
}

/// The newest record that the notes confirm.
pub(super) fn confirmed(clients: &Clients) -> Version {
    let found = clients.among(CONFIRMED..=CONFIRMED).find(|(_, request, _)| *request > 0);
    found.map_or(Version::ZERO, |(_, request, note)| Version {
        epoch: note.epoch.saturating_sub(request >> NUMBER_BITS),
        number: request & ((1 << NUMBER_BITS) - 1),
    })
}

/// Whether the notes say that this membership has the whole volume.
pub(super) fn is_whole(clients: &Clients, node: NodeId, since: u64) -> bool {
    since > 0 && clients.newest(WHOLE | node) == since
}

/// The part of a machine log that was durable when its VM changed a volume. The volume stores it before the change, so
/// a restore can tell that a shorter log would give the guest older memory than its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LogMark {
    /// The lower half of the log's random number.
    log: u32,
    /// The number after that of the last durable entry.
    entries: u64,
}

impl LogMark {
    /// A read of no bytes at this offset asks for a volume's newest mark. A node of release 0.8 answers with no bytes.
    pub(crate) const QUESTION: u64 = 2;

    /// The log with this number has so many durable entries.
    pub fn new(log: u64, entries: u64) -> Self {
        LogMark { log: log as u32, entries }
    }

    /// The entries that it needs of the log with this number.
    pub fn entries_of(self, log: u64) -> u64 {
        if self.log == log as u32 { self.entries } else { 0 }
    }

    /// The newest one among the notes.
    pub(super) fn newest(clients: &Clients) -> Option<Self> {
        let (client, entries, _) = clients.among(LOG..=LOG | u64::from(u32::MAX)).max_by_key(|(.., note)| *note)?;
        Some(LogMark::new(client, entries))
    }

    /// Whether the notes need this much of the log already.
    pub(super) fn is_noted(self, clients: &Clients) -> bool {
        clients.newest(LOG | u64::from(self.log)) >= self.entries
    }

    /// Whether this record is the note of a mark. The change that depends on it follows at once.
    pub(super) fn is_in(record: &Record) -> bool {
        record.client >> 32 == LOG >> 32
    }

    /// The answer to [`QUESTION`](Self::QUESTION).
    #[cfg(feature = "node")]
    pub(crate) fn encode(mark: Option<Self>) -> Bytes {
        mark.iter().flat_map(|mark| [mark.log.into(), mark.entries]).flat_map(u64::to_le_bytes).collect()
    }

    /// The mark in such an answer.
    pub(crate) fn decode(answer: &Bytes) -> Option<Self> {
        let [log, entries] = answer.as_chunks().0 else { return None };
        Some(LogMark::new(u64::from_le_bytes(*log), u64::from_le_bytes(*entries)))
    }
}

/// A start of the volume from a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Branch {
    random: u32,
    /// The newest record of that disk.
    from: Version,
    /// The note's own record.
    note: Version,
}

/// The history of one copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lineage {
    /// Its newest record.
    pub last: Version,
    /// The newest record that it knows a client was told is flushed. Every complete copy has had it.
    pub confirmed: Version,
    /// The newest epoch that its disk knows.
    pub epoch: u64,
    /// Its size, in blocks. The arbiters may have forgotten that the volume has grown.
    pub blocks: u64,
    /// Whether it is known to be a whole copy, and not one that was being made.
    pub is_whole: bool,
    branches: Vec<Branch>,
    /// Branches before this record may be forgotten.
    horizon: Version,
}

impl Lineage {
    /// That of a copy on `node`, which has last entered the chain in the epoch `since`.
    pub(super) fn of(clients: &Clients, last: Version, (node, since): (NodeId, u64), blocks: u64) -> Self {
        let branch = |(client, epoch, note): (u64, u64, Version)| Branch {
            random: client as u32,
            from: Version { epoch, number: note.number.saturating_sub(1) },
            note,
        };
        Lineage {
            last,
            confirmed: confirmed(clients),
            epoch: since.max(last.epoch),
            blocks,
            is_whole: is_whole(clients, node, since),
            branches: clients.among(BRANCH..=BRANCH | u64::from(u32::MAX)).map(branch).collect(),
            horizon: clients.horizon(),
        }
    }

    /// Its branches that the other copy has never had.
    fn own_branches<'a>(&'a self, other: &'a Lineage) -> impl Iterator<Item = &'a Branch> {
        self.branches.iter().filter(|branch| branch.note >= other.horizon && !other.branches.contains(branch))
    }

    /// The newest record that both copies have.
    pub fn common(&self, other: &Lineage) -> Version {
        let forks = self.own_branches(other).chain(other.own_branches(self)).map(|branch| branch.from);
        forks.fold(self.last.min(other.last), Version::min)
    }

    /// Whether it knows epochs that the arbiters have forgotten, so that one version may name different contents here
    /// and in the chain, which is in this `epoch`. A copy that compares versions would keep wrong blocks.
    pub(super) fn is_ambiguous(&self, chain: &Lineage, epoch: u64) -> bool {
        self.epoch > epoch
            || self.blocks > chain.blocks
            || self.own_branches(chain).next().is_some()
            || chain.own_branches(self).any(|branch| branch.note.epoch <= self.last.epoch)
    }

    /// Whether all its records are known to be from before the volume's first confirmed flush. Copies that an earlier
    /// release has written confirm nothing either, but have no first branch.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.confirmed == Version::ZERO && self.branches.iter().any(|branch| branch.from == Version::ZERO)
    }
}

/// An operator has chosen the copy from which a volume goes on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Choice {
    /// The epoch that began with it. What was confirmed before that keeps the volume from starting no more.
    pub epoch: u64,
    /// The nodes whose copies from before that epoch may be overwritten.
    pub overruled: BTreeSet<NodeId>,
}

/// Why a copy waits for an operator. The counts are of records, and include notes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Doubt {
    /// It has confirmed records that the chain lacks. So many records has each side of its own.
    Diverged {
        /// Those of this copy.
        own: u64,
        /// Those of the chain.
        chain: u64,
    },
    /// The volume would start from it, but it lacks at least so many confirmed records. 0: its disk has gone back, and
    /// it may lack some.
    Outdated(u64),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::clients::MAX_CLIENTS;

    #[derive(Clone, Default)]
    struct Copy(Clients, Version);

    impl Copy {
        fn note(mut self, epoch: u64, note: Note) -> Self {
            let record = note.record(self.1, epoch, 0);
            self.0.on_record(&record);
            Copy(self.0, record.version)
        }

        /// So many clients write a record each, and the last one is confirmed.
        fn written(mut self, epoch: u64, clients: u64) -> Self {
            for _ in 0..clients {
                let record = Note::Branch(0).record(self.1, epoch, 0);
                self.1 = record.version;
                self.0.on_record(&Record { client: self.1.number, ..record });
            }
            let last = self.1;
            self.note(epoch + 1, Note::Confirmed(last))
        }

        fn lineage(&self) -> Lineage {
            Lineage::of(&self.0, self.1, (1, 1), 8)
        }
    }

    #[test]
    fn two_copies_part_at_the_first_branch_that_only_one_has() {
        let image = Copy::default().note(1, Note::Branch(1)).written(1, 5);
        let newer = image.clone().written(2, 3).lineage();
        assert_eq!(newer.confirmed, Version { epoch: 2, number: 10 });
        assert_eq!(newer.common(&image.lineage()), image.1);
        let chain = image.clone().note(7, Note::Branch(2)).written(7, 9).note(9, Note::Branch(3)).lineage();
        assert_eq!([newer.common(&chain), chain.common(&newer)], [image.1; 2]);
        assert!(!newer.is_ambiguous(&chain, 9));
        let with_old_arbiters = image.clone().note(2, Note::Branch(2)).written(2, 9).lineage();
        assert!(newer.is_ambiguous(&with_old_arbiters, 9) && with_old_arbiters.is_ambiguous(&newer, 9));
    }

    #[test]
    fn a_branch_that_one_copy_has_forgotten_parts_nothing() {
        let behind = Copy::default().note(1, Note::Branch(1)).written(1, 5).note(3, Note::Branch(2)).written(3, 1);
        let ahead = behind.clone().written(4, MAX_CLIENTS as u64).lineage();
        assert_eq!(ahead.branches, []);
        assert_eq!([ahead.common(&behind.lineage()), behind.lineage().common(&ahead)], [behind.1; 2]);
        assert!(!behind.lineage().is_ambiguous(&ahead, 5));
    }
}
