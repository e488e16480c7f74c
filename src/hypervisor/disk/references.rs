//! Decides which reads of a live guest are logged [by reference](Reference), and how long the snapshots that they name
//! are needed. This is pure data: the caller makes the snapshots, and passes the time.
//!
//! ```text
//!   begin ──► being made ──made──► open ──(old, much changed, or unsafe)──► retired ──(no replay needs it)──► forgotten
//! ```

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockstep_abi::volumes::SLOT_BYTES;
use lockstep_machine::machine::blocks::Reference;
use lockstep_store::chain::snapshots::Snapshot;
use lockstep_store::chain::storage::BLOCK_BYTES;
use lockstep_store::log_snapshots::Name;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use super::queue::SMALL_READ;

/// A volume gets a snapshot after so many bytes of large reads that had to be logged by value.
const MISSED_BYTES: u64 = 16 << 20;
/// The most snapshots of one volume at a time.
const MAX_BASES: usize = 4;
/// Changes are tracked in chunks of this size.
const CHUNK_BYTES: u64 = 64 << 10;
/// How long a snapshot is open. It keeps the space of all that is deleted meanwhile.
const OPEN_TIME: Duration = Duration::from_secs(30);
/// At this age, it asks for the snapshot of the machine that ends the need for it. A busy guest has had one by then.
const LIFETIME: Duration = Duration::from_secs(60);
/// Stands for the entry that is about to be logged.
const NOT_LOGGED: u64 = u64::MAX;

/// The [`Table`] of one run of a primary, which its vCPU thread shares with the task that makes the snapshots.
pub(crate) struct References {
    table: Mutex<Table>,
    /// Notified when a volume [wants a snapshot](Table::wants_snapshot).
    pub wanted: Notify,
}

impl References {
    /// For the volumes with these numbers, in the order of their slots. A snapshot may keep about `max_changed_bytes`
    /// that its volume no longer has.
    pub fn new(volumes: Vec<u64>, max_changed_bytes: u64) -> Self {
        let volume = |number| Volume { number, missed_bytes: 0, bases: Vec::new() };
        let table = Table { is_allowed: false, max_changed_bytes, volumes: volumes.into_iter().map(volume).collect() };
        References { table: Mutex::new(table), wanted: Notify::new() }
    }

    pub fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The reference for what the guest has read at this position of its disk. [`Table::logged`] must follow.
    pub(super) fn refer(&self, at: u64, data: &[u8]) -> Option<Reference> {
        let (mut table, slot) = (self.table(), (at / SLOT_BYTES) as usize);
        if !table.is_allowed || data.len() as u64 <= SMALL_READ {
            return None;
        }
        let reference = table.volumes.get_mut(slot)?.refer(at % SLOT_BYTES, data);
        if table.wants_snapshot(slot) {
            self.wanted.notify_one();
        }
        reference
    }
}

/// See the module.
pub(crate) struct Table {
    /// Whether every host that may replay the next entries can follow references.
    pub is_allowed: bool,
    max_changed_bytes: u64,
    volumes: Vec<Volume>,
}

struct Volume {
    number: u64,
    /// See [`MISSED_BYTES`].
    missed_bytes: u64,
    /// The oldest is first.
    bases: Vec<Base>,
}

/// A snapshot of a volume that entries name, or may name.
struct Base {
    name: Name,
    stage: Stage,
    /// When this host has made or found it.
    since_ns: u64,
    /// The chunks in which the volume may differ from it, until it is retired.
    changed: BTreeSet<u64>,
    changed_bytes: u64,
    /// No entry from this number on names it.
    needed_below: u64,
    /// Whether it has asked for a snapshot of the machine.
    has_asked: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    BeingMade,
    Open(Snapshot),
    Retired,
}

/// How far the replays are that may need an entry again.
#[derive(Clone, Copy)]
pub(crate) struct Covered {
    /// The entry of the newest durable snapshot of the machine, where a restore begins.
    pub restored_from: u64,
    /// The entries that the backup has executed. Without a backup: all.
    pub executed: u64,
}

fn chunks(at: u64, length: u64) -> Range<u64> {
    at / CHUNK_BYTES..(at + length).div_ceil(CHUNK_BYTES)
}

impl Base {
    fn new(name: Name, stage: Stage, since_ns: u64, needed_below: u64) -> Self {
        Base { name, stage, since_ns, changed: BTreeSet::new(), changed_bytes: 0, needed_below, has_asked: false }
    }

    fn retire(&mut self) {
        (self.stage, self.changed) = (Stage::Retired, BTreeSet::new());
    }

    fn note_change(&mut self, at: u64, length: u64, max_changed_bytes: u64) {
        self.changed_bytes = self.changed_bytes.saturating_add(length);
        if self.changed_bytes >= max_changed_bytes {
            self.retire();
        } else if self.stage != Stage::Retired {
            self.changed.extend(chunks(at, length));
        }
    }

    /// The snapshot, if it is open and has what the volume has in this range.
    fn holding(&self, at: u64, length: u64) -> Option<Snapshot> {
        let Stage::Open(snapshot) = self.stage else { return None };
        let is_unchanged = self.changed.range(chunks(at, length)).next().is_none();
        (is_unchanged && at + length <= snapshot.blocks * BLOCK_BYTES).then_some(snapshot)
    }
}

impl Volume {
    fn refer(&mut self, at: u64, data: &[u8]) -> Option<Reference> {
        let length = data.len() as u64;
        let Some((snapshot, base)) = self.bases.iter_mut().find_map(|base| Some((base.holding(at, length)?, base)))
        else {
            self.missed_bytes += length;
            return None;
        };
        base.needed_below = NOT_LOGGED;
        let snapshot = (snapshot.version.epoch, snapshot.version.number);
        Some(Reference { volume: self.number, snapshot, at, bytes: length as u32, check: xxh3_64(data) })
    }
}

impl Table {
    /// The guest has asked to change this range of its disk.
    pub(super) fn note_change(&mut self, (at, length): (u64, u64)) {
        for base in self.volumes.get_mut((at / SLOT_BYTES) as usize).into_iter().flat_map(|it| &mut it.bases) {
            base.note_change(at % SLOT_BYTES, length, self.max_changed_bytes);
        }
    }

    /// The references that were made last are in this entry.
    pub(super) fn logged(&mut self, entry: u64) {
        let bases = self.volumes.iter_mut().flat_map(|volume| &mut volume.bases);
        bases.filter(|base| base.needed_below == NOT_LOGGED).for_each(|base| base.needed_below = entry + 1);
    }

    /// Whether a new snapshot of the volume in this slot would save much of the log.
    pub fn wants_snapshot(&self, slot: usize) -> bool {
        self.volumes[slot].missed_bytes >= MISSED_BYTES && self.volumes[slot].bases.len() < MAX_BASES
    }

    /// The volume gets none, until it wants one again.
    pub fn decline(&mut self, slot: usize) {
        self.volumes[slot].missed_bytes = 0;
    }

    /// A snapshot is about to be made. The changes of the disk that are `in_flight` may come before it or after it.
    pub(super) fn begin(&mut self, slot: usize, name: Name, in_flight: impl Iterator<Item = (u64, u64)>) {
        let mut base = Base::new(name, Stage::BeingMade, name.made_ns, 0);
        for (at, length) in in_flight.filter(|(at, _)| at / SLOT_BYTES == slot as u64) {
            base.note_change(at % SLOT_BYTES, length, self.max_changed_bytes);
        }
        self.volumes[slot].bases.push(base);
    }

    /// The snapshot that was begun last is made, and takes the place of the others. `None`: that has failed.
    pub fn made(&mut self, slot: usize, snapshot: Option<Snapshot>) {
        self.decline(slot);
        match (self.volumes[slot].bases.split_last_mut(), snapshot) {
            (Some((last, earlier)), Some(snapshot)) if last.stage == Stage::BeingMade => {
                last.stage = Stage::Open(snapshot);
                earlier.iter_mut().for_each(Base::retire);
            }
            (Some((last, _)), _) => last.retire(),
            (None, _) => {}
        }
    }

    /// An earlier primary has made this snapshot. Any entry below `needed_below` may name it.
    pub fn inherit(&mut self, slot: usize, name: Name, now_ns: u64, needed_below: u64) {
        if !self.needs(slot, name) {
            self.volumes[slot].bases.insert(0, Base::new(name, Stage::Retired, now_ns, needed_below));
        }
    }

    /// Retires the snapshots of a volume that are old, or all unless the volume `is_safe`, and forgets those that no replay
    /// needs. Returns whether a new snapshot of the machine is due.
    pub fn review(&mut self, slot: usize, now_ns: u64, covered: Covered, is_safe: bool) -> bool {
        let (bases, mut is_due) = (&mut self.volumes[slot].bases, false);
        for base in bases.iter_mut() {
            let age = Duration::from_nanos(now_ns.saturating_sub(base.since_ns));
            if age >= OPEN_TIME || !is_safe {
                base.retire();
            }
            let must_go = age >= LIFETIME || !is_safe || base.changed_bytes >= self.max_changed_bytes;
            if must_go && base.needed_below > covered.restored_from {
                is_due |= !std::mem::replace(&mut base.has_asked, true);
            }
        }
        let replayed_from = covered.restored_from.min(covered.executed);
        bases.retain(|base| base.stage != Stage::Retired || base.needed_below > replayed_from);
        is_due
    }

    /// Whether this snapshot must stay.
    pub fn needs(&self, slot: usize, name: Name) -> bool {
        self.volumes[slot].bases.iter().any(|base| base.name == name)
    }

    /// Whether any snapshot of this volume must stay.
    pub fn needs_any(&self, slot: usize) -> bool {
        !self.volumes[slot].bases.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use lockstep_store::chain::storage::Version;

    use super::*;

    const MIB: u64 = 1 << 20;
    const SECOND: u64 = 1_000_000_000;
    const NAME: Name = Name { log: 1, generation: 1, made_ns: 0 };
    const SNAPSHOT: Snapshot = Snapshot { version: Version { epoch: 2, number: 3 }, blocks: 100 * MIB / BLOCK_BYTES };

    /// Two volumes. The second has a snapshot being made, which was begun while these changes were in flight.
    fn begun(in_flight: &[(u64, u64)]) -> References {
        let references = References::new(vec![10, 11], 64 * MIB);
        references.table().is_allowed = true;
        references.table().begin(1, NAME, in_flight.iter().copied());
        references
    }

    /// The same when the snapshot is made, and entry 7 names it.
    fn named() -> References {
        let references = begun(&[]);
        references.table().made(1, Some(SNAPSHOT));
        assert!(refers(&references, 0));
        references.table().logged(7);
        references
    }

    fn refers(references: &References, mib: u64) -> bool {
        references.refer(SLOT_BYTES + mib * MIB, &vec![0; 256 << 10]).is_some()
    }

    fn covered(restored_from: u64, executed: u64) -> Covered {
        Covered { restored_from, executed }
    }

    #[test]
    fn only_large_reads_of_what_the_snapshot_surely_has_are_references() {
        let references = begun(&[(SLOT_BYTES + MIB + (255 << 10), 512), (4 * MIB, 512)]);
        assert!(!refers(&references, 0), "it is not made yet");
        references.table().note_change((SLOT_BYTES + 2 * MIB - 512, 1024));
        references.table().made(1, Some(SNAPSHOT));
        references.table().note_change((SLOT_BYTES + 3 * MIB, 512));
        references.table().note_change((4 * MIB, 512));
        let found = [0, 1, 2, 3, 4, 99, 100].map(|mib| refers(&references, mib));
        assert_eq!(found, [true, false, false, false, true, true, false]);

        let data = vec![7; 32 << 10];
        let expected = Reference { volume: 11, snapshot: (2, 3), at: 512, bytes: 32 << 10, check: xxh3_64(&data) };
        assert_eq!(references.refer(SLOT_BYTES + 512, &data), Some(expected));
        assert_eq!(references.refer(SLOT_BYTES, &data[..4096]), None);
        assert_eq!([0, 2 * SLOT_BYTES].map(|at| references.refer(at, &data)), [None; 2]);
        references.table().is_allowed = false;
        assert!(!refers(&references, 0));
    }

    #[test]
    fn a_volume_wants_a_snapshot_after_many_reads_by_value() {
        let references = named();
        let reads = (1..).find(|_| !refers(&references, 100) && references.table().wants_snapshot(1));
        assert_eq!((reads, references.table().wants_snapshot(0)), (Some(64), false));
    }

    #[test]
    fn a_snapshot_stays_until_neither_a_restore_nor_the_backup_needs_it() {
        for (covered, is_needed) in [(covered(7, 8), true), (covered(8, 7), true), (covered(8, 8), false)] {
            let references = named();
            references.table().review(1, 29 * SECOND, covered, true);
            assert!(references.table().needs(1, NAME), "it is open");
            references.table().review(1, 30 * SECOND, covered, true);
            assert_eq!(references.table().needs(1, NAME), is_needed);
            assert!(!refers(&references, 0));
        }
    }

    #[test]
    fn a_reference_on_its_way_into_the_log_keeps_its_snapshot() {
        let references = named();
        assert!(refers(&references, 0));
        references.table().review(1, 0, covered(100, u64::MAX), false);
        assert!(references.table().needs(1, NAME));
        references.table().logged(100);
        references.table().review(1, 0, covered(101, u64::MAX), false);
        assert!(!references.table().needs_any(1));
    }

    #[test]
    fn a_snapshot_that_is_old_or_costly_or_unsafe_asks_once_for_one_of_the_machine() {
        for (seconds, discarded_mib, is_safe, is_due) in
            [(59, 63, true, false), (60, 0, true, true), (0, 1 << 20, true, true), (0, 0, false, true)]
        {
            let references = named();
            references.table().note_change((SLOT_BYTES, discarded_mib * MIB));
            let review = || references.table().review(1, seconds * SECOND, covered(0, 0), is_safe);
            assert_eq!([review(), review()], [is_due, false]);
            assert!(!refers(&references, 99));
        }
    }

    #[test]
    fn an_inherited_snapshot_stays_until_the_machine_has_a_new_one() {
        let references = References::new(vec![10], MIB);
        let mut table = references.table();
        table.inherit(0, NAME, 0, 50);
        assert!(table.review(0, 60 * SECOND, covered(0, u64::MAX), true) && table.needs(0, NAME));
        table.review(0, 61 * SECOND, covered(50, u64::MAX), true);
        assert!(!table.needs_any(0));
    }
}
