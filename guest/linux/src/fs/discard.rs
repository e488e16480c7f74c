//! Gives the free space of volumes back to their storage: that of named volumes in the background, and any at `FITRIM`.
//!
//! No commit issues a discard, and the file system is not locked while discards are in flight. But writes cannot complete
//! early during that time, so the batches are spaced out while programs commit.

use alloc::collections::VecDeque;
use alloc::rc::Rc;

use lockstep_ext4::Result;

use super::disk;
use super::volume::{self, System, Volume, errno};
use crate::clock;
use crate::errno::{Answer, EINTR, EIO, EOPNOTSUPP};
use crate::sched::{self, WaitQueue};

/// A backlog of this size starts a pass at once.
const LARGE_BYTES: u64 = 16 << 20;
/// A smaller one waits up to this long. The blocks of temporary files are soon used again.
const SMALL_DELAY_NS: u64 = 30_000_000_000;
/// While programs commit, the pause after a batch is so many times as long as the batch.
const PAUSE_FACTOR: u64 = 50;
/// They count as committing for this long after a flush. A short pause may fall between two commits.
const BUSY_NS: u64 = 1_000_000_000;
/// A batch may have lasted through a failover, or a pause of the VM.
const MAX_PAUSE_NS: u64 = 10_000_000_000;
/// A commit may have to wait for a whole batch, so batches grow only while they take less than this.
const SHORT_BATCH_NS: u64 = 50_000_000;
/// At the machine's end, no batch begins after this time.
const FINISH_NS: u64 = 1_000_000_000;

/// Takes several steps, and waits for their discards. It ends with the first discard that passes `max_bytes`. Returns
/// whether there is more to do.
fn batch(volume: &Volume, max_bytes: u64, mut step: impl FnMut(&mut System) -> Result<bool>) -> Answer<bool> {
    let (failures, mut system) = (disk::await_discards(), volume.lock());
    let before = disk::discarded_bytes();
    let steps = (0..disk::MAX_DISCARDS).take_while(|_| disk::discarded_bytes() - before <= max_bytes);
    let more = steps.map(|_| step(&mut system)).find(|more| *more != Ok(true)).unwrap_or(Ok(true));
    drop(system);
    if disk::await_discards() == failures { more.map_err(errno) } else { Err(EIO) }
}

/// The named volumes whose backlog has at least so many bytes.
fn with_backlog(bytes: u64) -> VecDeque<Rc<Volume>> {
    let has_backlog = |volume: &Rc<Volume>| {
        let mut system = volume.lock();
        system.device().is_named() && system.backlog_bytes() >= bytes
    };
    volume::volumes().into_iter().filter(has_backlog).collect()
}

/// Discards what the named volumes have freed.
#[derive(Default)]
pub(super) struct Discarder {
    /// The volumes whose pass has not ended. They take turns.
    passes: VecDeque<Rc<Volume>>,
    next_batch_ns: u64,
    /// The size of the next batch. One discard may have 4 KiB or 128 MiB, so their number would say little.
    max_bytes: u64,
    /// When small backlogs were last included.
    small_at_ns: u64,
    /// [`disk::flushes`] after the last batch.
    flushes: u64,
    busy_until_ns: u64,
}

impl Discarder {
    /// Whether there is nothing to discard.
    pub(super) fn is_done(&self) -> bool {
        self.passes.is_empty() && with_backlog(1).is_empty()
    }

    /// Works until this time, and sleeps while it has nothing to do.
    pub(super) fn run_until(&mut self, end_ns: u64) {
        if self.passes.is_empty() {
            self.max_bytes = 0;
        }
        if self.passes.is_empty() && end_ns >= self.small_at_ns + SMALL_DELAY_NS {
            (self.passes, self.small_at_ns) = (with_backlog(1), end_ns);
        } else if self.passes.is_empty() {
            self.passes = with_backlog(LARGE_BYTES);
        }
        let nobody = WaitQueue::new();
        while self.next_batch_ns < end_ns
            && let Some(volume) = self.passes.pop_front()
        {
            sched::sleep(&nobody, Some(self.next_batch_ns));
            let (begun_ns, before) = (clock::now_ns(), disk::discarded_bytes());
            // A failure has been reported, and costs only space.
            if batch(&volume, self.max_bytes, System::discard_freed) == Ok(true) {
                self.passes.push_back(volume);
            }
            let (now_ns, bytes) = (clock::now_ns(), disk::discarded_bytes() - before);
            if self.flushes != disk::flushes() {
                (self.flushes, self.busy_until_ns) = (disk::flushes(), now_ns + BUSY_NS);
            }
            let is_busy = now_ns < self.busy_until_ns;
            let may_grow = !is_busy || now_ns - begun_ns < SHORT_BATCH_NS;
            self.max_bytes = if may_grow { 2 * bytes } else { bytes / 2 };
            let pause_ns = (now_ns - begun_ns).saturating_mul(PAUSE_FACTOR).min(MAX_PAUSE_NS);
            self.next_batch_ns = now_ns + if is_busy { pause_ns } else { 0 };
        }
        sched::sleep(&nobody, Some(end_ns));
    }
}

/// Discards the backlog of the unmounted volumes, which the next mount would not know of.
pub(super) fn finish() {
    let mut volumes = with_backlog(1);
    if volumes.is_empty() {
        return;
    }
    let end_ns = clock::now_ns() + FINISH_NS;
    // Programs that are left must not run, and find their volumes read-only.
    sched::alone(disk::poll, disk::sleep, || {
        while clock::now_ns() < end_ns
            && let Some(volume) = volumes.pop_front()
        {
            if batch(&volume, u64::MAX, System::discard_freed).is_ok() && volume.lock().backlog_bytes() > 0 {
                volumes.push_back(volume);
            }
        }
    });
}

/// `FITRIM`, with the fields of its `fstrim_range`. Returns the bytes that it has discarded.
pub fn trim(volume: &Volume, [start, length, min_bytes]: [u64; 3], is_interrupted: impl Fn() -> bool) -> Answer {
    let mut system = volume.lock_to_commit();
    let mut trim = system.begin_trim(start, length, min_bytes).map_err(errno)?;
    if !system.device().can_discard() {
        return Err(EOPNOTSUPP);
    }
    // This adds the files that were just deleted. Full storage is a reason to go on without them.
    if let Err(error) = system.commit()
        && !system.waits_for_space()
    {
        return Err(errno(error));
    }
    drop(system);
    while batch(volume, u64::MAX, |system| system.trim(&mut trim))? {
        if is_interrupted() {
            return Err(EINTR);
        }
        sched::yield_now();
    }
    Ok(trim.discarded_bytes)
}
