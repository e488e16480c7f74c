//! What the clients of a simulated volume did and saw. Every write has a value of its own, so there is an exact and
//! fast test of whether a cell behaves like one that nobody copies (Gibbons and Korach, Testing Shared Memories, 1997).
//!
//! When all nodes lose their memory at once, changes may be lost that nobody flushed. Such a moment divides the
//! history: each part is tested by itself, and what the second one starts with must have everything that was flushed.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_store::chain::storage::Version;

/// Later than everything.
pub const NEVER: u64 = u64::MAX;

/// A broken promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Broken {
    /// No order of the requests explains what the clients saw.
    NotLinearizable,
    /// A change was flushed, and is lost.
    FlushedAndLost,
    /// A read returned what nobody has written.
    Invented,
    /// A bounded read returned what had been replaced too long ago.
    TooOld,
    /// Nodes that have the whole volume do not have the same blocks or snapshots.
    Diverged,
    /// At no moment of its request was the volume as a snapshot has it.
    NotOneMoment,
    /// An older generation of the virtual machine could use the volume.
    OldGeneration,
    /// After the faults, the chain did not become whole, or a client got no answer.
    NoProgress,
}

/// One write of a cell, or one read.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub is_write: bool,
    pub value: u64,
    pub start: u64,
    /// When it was answered; [`NEVER`]: it was not.
    pub end: u64,
    pub client: u64,
}

/// What was read of a snapshot.
#[derive(Default)]
pub struct Image {
    pub name: String,
    pub cells: BTreeMap<u64, u64>,
}

#[derive(Default)]
pub struct History {
    pub cells: BTreeMap<u64, Vec<Operation>>,
    /// Start, end and client of each flush that was answered.
    pub flushes: Vec<(u64, u64, u64)>,
    /// The bounded reads: the cell, the value, and the time whose state it must have.
    pub bounded: Vec<(u64, u64, u64)>,
    /// When the volume was started from a disk because all nodes had restarted.
    pub restarts: Vec<u64>,
    /// When each snapshot was asked for, and when that was answered; [`NEVER`]: it was not.
    pub snapshots: BTreeMap<String, (u64, u64)>,
    /// The snapshots, by the record that has made them.
    pub images: BTreeMap<Version, Image>,
}

impl History {
    pub fn check(&self) -> Option<Broken> {
        if self.restarts.is_empty() && self.bounded.iter().any(|read| self.is_too_old(read)) {
            return Some(Broken::TooOld);
        }
        if self.images.values().any(|image| !self.is_moment(image)) {
            return Some(Broken::NotOneMoment);
        }
        let bounds: Vec<u64> = [0].into_iter().chain(self.restarts.iter().copied()).chain([NEVER]).collect();
        self.cells.values().find_map(|cell| bounds.windows(2).find_map(|part| self.check_part(cell, part[0], part[1])))
    }

    /// Whether the volume can have been like this at one moment between the beginning and the end of the request.
    fn is_moment(&self, image: &Image) -> bool {
        let (start, end) = self.snapshots[&image.name];
        // What was lost with all nodes is not looked at.
        let restart = self.restarts.iter().copied().filter(|restart| *restart <= end).max().unwrap_or(0);
        let writes = |cell: u64| self.cells.get(&cell).into_iter().flatten().filter(|operation| operation.is_write);
        let held = |(cell, value): (&u64, &u64)| writes(*cell).find(|write| write.value == *value);
        let newest = image.cells.iter().filter_map(held).map(|write| write.start).max().unwrap_or(0);
        let values: BTreeSet<u64> = image.cells.values().copied().collect();
        // Before the moment: what ended before the request, or before something began that the snapshot has.
        let is_before = |write: &Operation| write.end < start.max(newest) || values.contains(&write.value);
        newest <= end
            && image.cells.iter().all(|(cell, value)| {
                let held_end = held((cell, value)).map_or(0, |write| write.end);
                !writes(*cell).any(|write| write.start > held_end.max(restart) && is_before(write))
            })
    }

    fn is_too_old(&self, (cell, value, limit): &(u64, u64, u64)) -> bool {
        let writes = || self.cells.get(cell).into_iter().flatten().filter(|operation| operation.is_write);
        let end = writes().find(|write| write.value == *value).map_or(0, |write| write.end);
        writes().any(|newer| newer.start > end && newer.end < *limit)
    }

    fn check_part(&self, cell: &[Operation], from: u64, to: u64) -> Option<Broken> {
        let mut operations = Vec::new();
        for operation in cell {
            if operation.is_write && operation.start < to && operation.end >= from {
                // A write that was under way at one of the bounds may have taken effect or not.
                let is_sure = operation.start >= from && operation.end < to;
                let end = if is_sure { operation.end } else { NEVER };
                operations.push(Operation { start: operation.start.max(from), end, ..*operation });
            } else if !operation.is_write && operation.start >= from && operation.end < to {
                operations.push(*operation);
            }
        }
        let written = |value: u64| operations.iter().any(|other| other.is_write && other.value == value);
        let mut initial =
            operations.iter().filter(|read| !read.is_write && !written(read.value)).map(|read| read.value);
        if let Some(value) = initial.next() {
            if initial.any(|other| other != value) {
                return Some(Broken::NotLinearizable);
            }
            let before = cell.iter().find(|other| other.is_write && other.value == value).map(|write| write.end);
            match before {
                None if value != 0 => return Some(Broken::Invented),
                Some(_) if from == 0 => return Some(Broken::NotLinearizable),
                None | Some(_) => {}
            }
            if cell.iter().any(|write| write.start > before.unwrap_or(0) && self.is_safe(write, from)) {
                return Some(Broken::FlushedAndLost);
            }
            operations.push(Operation { is_write: true, value, start: from, end: from, client: 0 });
        }
        if is_linearizable(&operations) { None } else { Some(Broken::NotLinearizable) }
    }

    /// Whether a restart at `at` must not lose this write: it was flushed before, and not lost by an earlier restart.
    /// Its own client's flush is refused if the write was lost before, so any such flush is a proof.
    fn is_safe(&self, write: &Operation, at: u64) -> bool {
        let next_restart = self.restarts.iter().copied().find(|restart| *restart > write.end).unwrap_or(NEVER);
        let proves = |(start, end, client): &(u64, u64, u64)| {
            *start > write.end && (*end < next_restart.min(at) || *client == write.client)
        };
        write.is_write && write.end < at && self.flushes.iter().any(proves)
    }
}

/// Whether there is an order of these reads and writes that explains the reads. All values that are read are written,
/// each by one write.
fn is_linearizable(operations: &[Operation]) -> bool {
    // For each value: the first end and the last start of the operations that have it.
    let mut zones: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
    let mut writes = BTreeMap::new();
    for operation in operations {
        let zone = zones.entry(operation.value).or_insert((NEVER, 0));
        *zone = (zone.0.min(operation.end), zone.1.max(operation.start));
        if operation.is_write {
            writes.insert(operation.value, operation.start);
        }
    }
    if operations.iter().any(|read| read.end < writes[&read.value]) {
        return false;
    }
    let is_forward = |zone: &&(u64, u64)| zone.0 < zone.1;
    let mut forward: Vec<(u64, u64)> = zones.values().filter(is_forward).copied().collect();
    forward.sort_unstable();
    let apart = forward.windows(2).all(|pair| pair[0].1 <= pair[1].0);
    let is_within = |(last_start, first_end): (u64, u64)| {
        let next = forward.partition_point(|zone| zone.0 < last_start);
        next > 0 && forward[next - 1].1 > first_end
    };
    apart && !zones.values().filter(|zone| !is_forward(zone)).any(|zone| is_within((zone.1, zone.0)))
}

#[test]
fn the_checker_knows_stale_reads_from_late_ones() {
    let write = |value, start, end| Operation { is_write: true, value, start, end, client: 0 };
    let read = |value, start, end| Operation { is_write: false, value, start, end, client: 0 };
    assert!(is_linearizable(&[write(1, 0, 5), write(2, 10, 20), read(1, 11, 12), read(2, 13, 30), read(2, 31, 32)]));
    assert!(!is_linearizable(&[write(1, 0, 5), write(2, 10, 20), read(1, 21, 22)]));
    assert!(!is_linearizable(&[write(1, 0, 5), write(2, 10, 20), read(2, 11, 12), read(1, 13, 14)]));
    assert!(!is_linearizable(&[write(1, 10, 20), read(1, 5, 6)]));
}
