//! Decides when a named volume grows by itself, and by how much.
//!
//! It grows well ahead of its use, because a kernel of release 0.7 only reports that every few seconds. A later one also
//! says what a program waits for. All of it happens within the guest's reads of the status sector, so an idle volume costs
//! nothing.

use std::io;

use lockstep_abi::volumes::{BYTES_PER_INODE, STATUS};
use lockstep_store::growth::INITIAL_BYTES;

use super::medium::Medium;

/// A volume grows by whole block groups.
const STEP_BYTES: u64 = 128 << 20;
/// How old the known room may be while the guest writes, and while it is short of space.
const MAX_AGE_NS: u64 = 60_000_000_000;
const MAX_SHORT_AGE_NS: u64 = 5_000_000_000;

/// A medium that may become larger while it is open.
pub(super) trait Growing: Medium {
    /// Its size in bytes. If that seems to be less than `needed`, the answer is up to date.
    fn size_now(&self, needed: u64) -> io::Result<u64>;

    /// The bytes by which it may grow. If the answer `is_awaited` by a program, it waits for silent servers.
    fn room(&self, _is_awaited: bool) -> io::Result<u64> {
        Ok(0)
    }

    /// Makes it at least this large, and waits likewise.
    fn enlarge(&self, _size: u64, _is_awaited: bool) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Like [`write_at`](Medium::write_at), but fails before it takes the reserve that is kept for deletions.
    fn write_outside_reserve(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        self.write_at(bytes, at)
    }

    /// Like [`write_at`](Medium::write_at), and may take that reserve.
    fn write_to_reserve(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        self.write_at(bytes, at)
    }
}

/// Whether the named volume with this name may grow by itself.
pub(super) type Grows<'a> = &'a dyn Fn(&str) -> bool;

/// What a guest has told of its file system.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Report {
    pub used: u64,
    pub available: u64,
    /// `None`: the kernel has release 0.6.
    pub free_inodes: Option<u64>,
    /// The bytes for which a program waits.
    pub wanted: u64,
}

impl Report {
    /// Its free inodes, as the bytes of growth that bring so many.
    fn inode_bytes(&self) -> u64 {
        self.free_inodes.map_or(u64::MAX, |inodes| inodes.saturating_mul(BYTES_PER_INODE))
    }

    fn capacity(&self) -> u64 {
        self.used.saturating_add(self.available)
    }

    /// The bytes to add, on disks with so much `room`.
    fn increase(&self, room: u64) -> u64 {
        let room = room.min(STATUS);
        if room < STEP_BYTES {
            return 0;
        }
        // Other volumes may be given the same room, so each gets half, unless it waits for more.
        let ahead = INITIAL_BYTES.max(self.used / 8).min(STEP_BYTES.max(room / 2));
        let wanted = if self.wanted <= room { self.wanted } else { 0 };
        let lacking = |free: u64, wanted: u64| match free < wanted.max(ahead / 2) {
            true => (wanted + ahead).min(room) - free,
            false => 0,
        };
        let mut for_blocks = lacking(self.available, wanted).next_multiple_of(STEP_BYTES);
        // A last step that does not quite fit is made only if a program waits for it.
        let then = self.available.saturating_add(for_blocks);
        if then > room && then.saturating_sub(STEP_BYTES) >= wanted {
            for_blocks = for_blocks.saturating_sub(STEP_BYTES);
        }
        let bytes = for_blocks.max(lacking(self.inode_bytes(), 0).next_multiple_of(STEP_BYTES));
        // Inode tables and bitmaps take a part.
        bytes + bytes / 60 / STEP_BYTES * STEP_BYTES
    }
}

/// The room of a volume's disks at one time.
#[derive(Clone, Copy)]
struct Measurement {
    at_ns: u64,
    room: u64,
}

/// The state of a volume that may grow.
#[derive(Default)]
pub(super) struct Growth {
    measured: Option<Measurement>,
    /// The capacity that the guest had reported when the volume last grew.
    outgrown: Option<u64>,
}

impl Growth {
    fn is_due(&self, report: &Report, is_new: bool, now_ns: u64) -> bool {
        let Some(Measurement { at_ns, room }) = self.measured else { return true };
        // A full file system reports nothing new.
        let is_full = report.available.min(report.inode_bytes()) < STEP_BYTES;
        let is_short = is_full || is_new && report.increase(u64::MAX) > 0;
        let age_ns = now_ns.saturating_sub(at_ns);
        report.wanted > 0
            || report.increase(room) > 0
            || is_short && age_ns >= MAX_SHORT_AGE_NS
            || is_new && age_ns >= MAX_AGE_NS
    }

    /// Enlarges the medium, which has `size` bytes, if the report asks for it. Returns its new
    /// [limit](lockstep_abi::volumes::LIMIT), if it has measured that.
    pub fn review(
        &mut self,
        medium: &dyn Growing,
        size: u64,
        (report, is_new): (Report, bool),
        now_ns: u64,
    ) -> io::Result<Option<u64>> {
        let is_behind = self.outgrown.is_some_and(|old| report.capacity() < old.saturating_add(STEP_BYTES / 2));
        if size < INITIAL_BYTES || is_behind || !self.is_due(&report, is_new, now_ns) {
            return Ok(None);
        }
        let is_awaited = report.wanted > 0;
        let room = medium.room(is_awaited)?;
        self.measured = Some(Measurement { at_ns: now_ns, room });
        let new = size.saturating_add(report.increase(room)).min(STATUS);
        if new > size {
            medium.enlarge(new, is_awaited)?;
            self.outgrown = Some(report.capacity());
        }
        Ok(Some(if room < STEP_BYTES { 0 } else { report.used.saturating_add(room).min(STATUS) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn report(used: u64, available: u64) -> Report {
        Report { used, available, free_inodes: Some(1 << 30), wanted: 0 }
    }

    #[test]
    fn a_volume_grows_ahead_of_its_use_as_far_as_the_room_goes() {
        let few_inodes = Report { free_inodes: Some(1000), ..report(3 * GIB, 7 * GIB) };
        let waiting = |wanted| Report { wanted, ..report(4 * GIB, 6 * GIB) };
        for (report, room, gib) in [
            (report(4 * GIB, 6 * GIB), 100 * GIB, 0),
            (report(6 * GIB, 4 * GIB), 100 * GIB, 6),
            (report(800 * GIB, 40 * GIB), 1000 * GIB, 61),
            (report(6 * GIB, 4 * GIB), 8 * GIB, 0),
            (report(10 * GIB, 0), 8 * GIB, 4),
            (few_inodes, 100 * GIB, 10),
            (waiting(30 * GIB), 100 * GIB, 34),
            (waiting(30 * GIB), 31 * GIB, 25),
            (waiting(30 * GIB), 29 * GIB, 0),
            (waiting(u64::MAX), u64::MAX, 0),
        ] {
            assert_eq!(report.increase(room) / GIB, gib, "{report:?} with {room}");
        }
        assert_eq!(report(10 * GIB, 0).increase(STEP_BYTES - 1), 0);
        assert_eq!(Report { wanted: 1, ..report(10 * GIB, 0) }.increase(STEP_BYTES * 3 / 2), STEP_BYTES);
        assert_eq!(report(10 * GIB, STEP_BYTES / 4).increase(STEP_BYTES), 0);
    }

    #[test]
    fn only_a_full_volume_is_looked_at_while_it_is_idle() {
        let growth = Growth { measured: Some(Measurement { at_ns: 0, room: 0 }), outgrown: None };
        assert!(!growth.is_due(&report(9 * GIB, GIB), false, u64::MAX));
        assert!(growth.is_due(&report(10 * GIB, 0), false, MAX_SHORT_AGE_NS));
    }
}
