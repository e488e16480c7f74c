//! A part of the disk as monitors see it: a block device with a name, a size and statistics. Programs cannot open it.

use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use lockstep_disk::Operation;

use crate::clock;

/// The major number that Linux usually gives to virtio disks.
pub const MAJOR: u64 = 254;
/// Linux keeps so many minor numbers for each disk and its partitions.
const MINORS: u64 = 16;

/// The completed requests of one kind.
#[derive(Clone, Copy, Default)]
pub struct Completed {
    pub requests: u64,
    pub sectors: u64,
    /// The sum of their durations.
    pub ns: u64,
}

/// What a device has done since the boot. The times come from [`clock::coarse_ns`], which costs no exit.
#[derive(Clone, Copy, Default)]
pub struct Statistics {
    pub reads: Completed,
    pub writes: Completed,
    pub discards: Completed,
    pub flushes: Completed,
    pub in_flight: u64,
    /// The time in which a request was in flight, up to `updated_ns`.
    pub busy_ns: u64,
    updated_ns: u64,
}

impl Statistics {
    fn advance(&mut self, now_ns: u64) {
        let since_ns = core::mem::replace(&mut self.updated_ns, now_ns);
        if self.in_flight > 0 {
            self.busy_ns += now_ns - since_ns;
        }
    }
}

/// See the module.
#[derive(Default)]
pub struct BlockDevice {
    /// Its place among the machine's volumes.
    pub index: Cell<u64>,
    pub sectors: Cell<u64>,
    pub is_read_only: Cell<bool>,
    statistics: RefCell<Statistics>,
}

impl BlockDevice {
    /// `vda` to `vdz`, then `vdaa` and so on.
    pub fn name(&self) -> String {
        let rests = core::iter::successors(Some(self.index.get()), |rest| (rest / 26).checked_sub(1));
        let letters = Vec::from_iter(rests.map(|rest| char::from(b'a' + (rest % 26) as u8)));
        "vd".chars().chain(letters.into_iter().rev()).collect()
    }

    pub fn minor(&self) -> u64 {
        self.index.get() * MINORS
    }

    /// Its statistics at this moment.
    pub fn statistics(&self) -> Statistics {
        let mut statistics = self.statistics.borrow_mut();
        statistics.advance(clock::coarse_ns());
        *statistics
    }

    /// Counts a new request, and returns its time for [`complete`](Self::complete).
    pub(super) fn submit(&self) -> u64 {
        let (mut statistics, now_ns) = (self.statistics.borrow_mut(), clock::coarse_ns());
        statistics.advance(now_ns);
        statistics.in_flight += 1;
        now_ns
    }

    pub(super) fn complete(&self, operation: &Operation, submitted_ns: u64) {
        let (statistics, now_ns) = (&mut *self.statistics.borrow_mut(), clock::coarse_ns());
        statistics.advance(now_ns);
        statistics.in_flight -= 1;
        let completed = match operation {
            Operation::Read { .. } => &mut statistics.reads,
            Operation::Write { .. } | Operation::WriteZeroes { .. } => &mut statistics.writes,
            Operation::Discard { .. } => &mut statistics.discards,
            Operation::Flush => &mut statistics.flushes,
        };
        completed.requests += 1;
        completed.sectors += operation.extent().map_or(0, |(_, sectors)| sectors);
        completed.ns += now_ns - submitted_ns;
    }
}
