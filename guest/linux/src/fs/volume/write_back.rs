//! Writes the page cache to the disk: when a file is synced, when many pages are dirty, and every few seconds.
//!
//! Many programs replace a file without a sync: by a rename, or by a truncation. As with ext4's `auto_da_alloc`, the new
//! contents are then written before the next commit, so that a crash does not leave the file empty.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use lockstep_ext4::Changes;
use lockstep_runtime::report;

use super::cache::Cached;
use super::node::VolumeNode;
use super::{System, Volume, errno, volumes};
use crate::clock;
use crate::errno::{Answer, EIO, ENOSPC, Errno};
use crate::memory::{frames, pages};
use crate::sched::{self, WaitQueue};

/// How long written data stay only in memory, unless a program syncs them.
const WRITE_BACK_NS: u64 = 5_000_000_000;
/// The same after the power button: the power is cut when the programs' time to end is over.
const LAST_WRITE_BACK_NS: u64 = 50_000_000;

static IS_ENDING: AtomicBool = AtomicBool::new(false);

/// Makes all earlier changes durable.
pub fn sync() -> Answer<()> {
    // Sync all volumes, even if one fails.
    volumes().iter().map(|volume| volume.sync()).fold(Ok(()), Answer::and)
}

/// Writes dirty pages back if they use too much memory, also those of layers.
pub fn limit_dirty() {
    crate::fs::hidden::make_room(0);
    if pages::dirty() > frames::usage().1 / 8 {
        write_back();
    }
}

/// Writes all dirty pages back, so that they can be freed.
pub fn write_back() {
    for volume in volumes() {
        volume.write_back();
    }
}

/// From now on, changes are written back almost at once.
pub fn expect_the_end() {
    IS_ENDING.store(true, Relaxed);
    volumes().iter().take(1).for_each(|volume| volume.changes.wake());
}

/// A kernel thread that writes changes back every few seconds.
pub extern "C" fn write_back_regularly() -> ! {
    let volumes = volumes();
    let nobody = WaitQueue::new();
    loop {
        let has_changed = || volumes.iter().any(|volume| volume.changed.get()).then_some(());
        sched::wait_uninterrupted(&volumes[0].changes, has_changed);
        let due_ns = clock::now_ns() + WRITE_BACK_NS;
        sched::sleep(&nobody, Some(clock::now_ns() + LAST_WRITE_BACK_NS));
        while !IS_ENDING.load(Relaxed) && clock::now_ns() < due_ns {
            sched::sleep(&volumes[0].changes, Some(due_ns));
        }
        for volume in volumes.iter().filter(|volume| volume.changed.get()) {
            volume.changed.set(volume.write_back());
            let mut system = volume.lock_to_commit();
            if let Err(error) = system.commit() {
                report!("linux: volume: {error}");
            }
            if system.is_storage_full() {
                volume.changed.set(true);
            }
        }
    }
}

impl Volume {
    /// Writes all files back. Returns whether programs still have mappings through which they can write without a
    /// system call.
    pub(super) fn write_back(&self) -> bool {
        let mut system = self.system.lock();
        if system.is_storage_full() {
            // While this fails, the pages stay dirty.
            let _ = system.ensure_space();
        }
        drop(system);
        let pinned_after = |inode| self.nodes.borrow().after(inode).filter(|it| it.is_pinned()).find_map(Cached::node);
        let (mut last, mut mapped) = (0, false);
        // Files with higher numbers are new, and a program may create them as fast as they are written.
        let highest = self.nodes.borrow().after(0).rev().find_map(Cached::node).map_or(0, |node| node.number);
        while let Some(node) = pinned_after(last).filter(|node| node.number <= highest) {
            last = node.number;
            mapped |= node.pages.as_ref().is_some_and(|pages| pages.look_at_mapped());
            if node.must_be_written() {
                node.write_most_back();
                node.write_back(&mut self.lock(), true);
            }
        }
        mapped
    }

    pub(super) fn sync(&self) -> Answer<()> {
        self.write_back();
        let mut system = self.lock_to_commit();
        let has_dirty_pages = || self.nodes.borrow().after(0).filter_map(Cached::node).any(|node| node.is_dirty());
        let is_incomplete = system.is_storage_full() && has_dirty_pages();
        system.commit().map_err(errno)?;
        if is_incomplete { Err(ENOSPC) } else { Ok(()) }
    }
}

impl VolumeNode {
    /// Writes one run of dirty pages. Returns false if there are none, or if they must wait for space.
    fn write_run(&self, system: &mut System) -> bool {
        let Some(pages) = self.pages.as_ref().filter(|_| !system.is_storage_full()) else { return false };
        let Some((offset, bytes)) = pages.take_dirty(self.attributes.get().size) else { return false };
        if let Err(error) = system.write(self.number, offset, &bytes) {
            report!("linux: volume: cannot write inode {}: {error}", self.number);
            self.error.set(Some(errno(error)));
        }
        true
    }

    /// Writes most dirty pages. Releases the lock after each run, so that other threads can use the file system.
    pub(super) fn write_most_back(&self) {
        for _ in 1..self.pages.as_ref().map_or(0, |pages| pages.dirty_runs()) {
            self.write_run(&mut self.volume.lock());
        }
    }

    /// Writes all dirty pages, and the times if `times`.
    pub(super) fn write_back(&self, system: &mut System, times: bool) {
        let Some(pages) = &self.pages else { return };
        pages.look_at_mapped();
        while self.write_run(system) {}
        if times && !system.waits_for_space() && self.times_changed.replace(false) {
            let [accessed, modified, changed] = self.attributes.get().times_ns.map(|time| Some(time as i64));
            let changes = Changes { accessed, modified, changed, ..Changes::default() };
            if let Err(error) = system.set_attributes(self.number, &changes) {
                self.error.set(Some(errno(error)));
            }
        }
        self.refresh(system);
    }

    /// The error that the next sync will report.
    pub(super) fn write_error(&self) -> Option<Errno> {
        self.error.get().or(self.volume.failed.borrow().contains(&self.number).then_some(EIO))
    }

    /// Writes a file that is about to replace another one. After an error, that one must stay.
    pub(super) fn write_before_rename(&self, system: &mut System) -> Answer<()> {
        system.ensure_space().map_err(errno)?;
        self.write_back(system, true);
        self.write_error().or(system.is_storage_full().then_some(ENOSPC)).map_or(Ok(()), Err)
    }

    pub(super) fn make_durable(&self, data: bool) -> Answer<()> {
        self.write_most_back();
        let mut system = self.volume.lock_to_commit();
        // Full storage takes a deletion or a truncation, but no pages.
        let _ = system.ensure_space();
        self.write_back(&mut system, !data);
        let written = if system.is_storage_full() && self.is_dirty() { Err(ENOSPC) } else { Ok(()) };
        let committed = system.commit().map_err(errno).and(written);
        let has_failed = self.volume.failed.borrow_mut().remove(&self.number);
        let failed = has_failed.then(|| if system.device().was_full() { ENOSPC } else { EIO });
        self.error.take().or(failed).map_or(committed, Err)
    }
}
