//! Which pages of a guest's memory were written, and what they contain, for all threads.
//!
//! The guest writes pages, which KVM's dirty log records. So does the host, mainly through devices, which the bitmap of
//! `vm-memory` records. Reading either record clears it. So a single collector, behind a lock, reads both and copies
//! the result to several bitmaps: one for the digests, one for preemptions, and one for each copier of the memory. That
//! way a joining backup and a snapshot do not take pages from each other.
//!
//! KVM's log costs a fault for each page that is written, in each process that maps it. So it is turned off while only
//! digests need it, and the guest changes much of its memory anyway. A digest then reads all pages in use.

#![allow(clippy::disallowed_methods, reason = "the time only decides how long pages stay in the log")]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use vm_memory::{Bytes, VolatileSlice};
use xxhash_rust::xxh3::xxh3_64;

use super::devices::images::Attachments;
use super::memory;
use super::ram::Ram;
use super::safepoint::{PAGE, Safepoints};
use super::vcpu::{KvmError, Vm};

mod retention;

use retention::Retention;

/// KVM's log is turned off if a digest would read at most this many pages for each one that has changed. It is turned
/// on again at twice as many.
const READ_FOR_EACH_CHANGE: usize = 4;
/// The most pages that a digest reads without KVM's log, 256 MiB. The guest stands still meanwhile.
const MOST_READ: usize = 64 << 10;

/// Handle to a guest's pages. All threads may use it while the guest runs.
#[derive(Clone)]
pub struct Pages {
    inner: Arc<Inner>,
}

struct Inner {
    ram: Ram,
    vm: Arc<Vm>,
    safepoints: Safepoints,
    count: usize,
    collector: Mutex<Collector>,
}

/// One bit per page. It may end after its last bit that is set, so that its cost depends on the memory in use.
#[derive(Clone, Default)]
struct Bitmap(Vec<u64>);

impl Bitmap {
    fn add(&mut self, words: &[u64]) {
        self.0.resize(self.0.len().max(words.len()), 0);
        self.0.iter_mut().zip(words).for_each(|(word, new)| *word |= new);
    }

    fn insert(&mut self, page: usize) {
        self.0.resize(self.0.len().max(page / 64 + 1), 0);
        self.0[page / 64] |= 1 << (page % 64);
    }

    fn count(&self) -> usize {
        self.0.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Removes the pages of `words`, and returns how many of them it had.
    fn remove_all(&mut self, words: &[u64]) -> usize {
        let remove = |(word, gone): (&mut u64, &u64)| (std::mem::replace(word, *word & !gone) & gone).count_ones();
        self.0.iter_mut().zip(words).map(remove).sum::<u32>() as usize
    }

    fn remove(&mut self, page: usize) {
        self.0.get_mut(page / 64).into_iter().for_each(|word| *word &= !(1 << (page % 64)));
    }
}

/// The numbers of the pages whose bits are set in `written`.
pub fn page_numbers(written: &[u64]) -> impl Iterator<Item = u32> + '_ {
    written.iter().enumerate().flat_map(|(index, &word)| {
        let mut bits = word;
        std::iter::from_fn(move || {
            let bit = (bits != 0).then(|| bits.trailing_zeros())?;
            bits &= bits - 1;
            Some(index as u32 * 64 + bit)
        })
    })
}

struct Collector {
    /// KVM logs which pages the guest writes.
    logging: bool,
    /// Pages written since the last digest, for a machine that takes digests.
    digest: Option<Bitmap>,
    /// Pages written since an execution point, for the next preemption. `None`: KVM has not logged all of them.
    stretch: Option<Bitmap>,
    /// Pages that may not be zero, for a machine that takes digests. `None`: KVM has not logged all writes since the
    /// last digest.
    used: Option<Bitmap>,
    retention: Retention,
    /// Pages that have left the log only for a hint, and have not faulted since.
    hinted: Bitmap,
    /// Pages written since the last [`DirtyLog::take`], by the number of the log.
    copiers: BTreeMap<u64, Bitmap>,
    /// Those of them that [rest](DirtyLog::rest).
    resting: BTreeSet<u64>,
    /// Number of the next [`DirtyLog`].
    next_copier: u64,
}

/// The pages written since its last use. Every copier of the memory has its own; recording ends when it is dropped.
pub struct DirtyLog {
    pages: Pages,
    number: u64,
}

impl DirtyLog {
    /// The pages written since the last call, one bit each. May include pages that were not written. The first call
    /// returns all pages but those that are zero because nobody has written to them.
    ///
    /// A page that is written during this call is returned by this call or by the next one. Read the contents of the
    /// pages only after the call, so that no change is lost.
    pub fn take(&self) -> Result<Vec<u64>, KvmError> {
        let mut collector = self.pages.collector();
        self.pages.inner.collect(&mut collector)?;
        let written = collector.copiers.get_mut(&self.number).expect("it is there as long as its log");
        let Bitmap(mut written) = std::mem::take(written);
        drop(collector);
        written.resize(self.pages.count().div_ceil(64), 0);
        Ok(written)
    }

    /// The copier has no use for this log for a while, so it is no reason for KVM to go on logging.
    pub fn rest(self) -> RestingLog {
        self.pages.collector().resting.insert(self.number);
        RestingLog(self)
    }
}

/// A [`DirtyLog`] that lasts only while KVM logs the written pages anyway.
pub struct RestingLog(DirtyLog);

impl RestingLog {
    /// The log, with all pages that were written during its rest. `None`: it has missed some.
    pub fn resume(self) -> Option<DirtyLog> {
        let mut collector = self.0.pages.collector();
        collector.resting.remove(&self.0.number);
        let is_complete = collector.copiers.contains_key(&self.0.number);
        drop(collector);
        is_complete.then_some(self.0)
    }
}

impl Drop for DirtyLog {
    fn drop(&mut self) {
        let mut collector = self.pages.collector();
        collector.resting.remove(&self.number);
        collector.copiers.remove(&self.number);
        self.pages.inner.vm.opened().filter(|_| collector.copiers.is_empty()).inspect(|opened| opened.reset(false));
        if collector.logging
            && collector.digest.is_none()
            && collector.copiers.is_empty()
            && !collector.retention.was_preempted()
        {
            // No copier or digest needs the log any more. If KVM refuses to stop it, the guest is only slower.
            collector.logging = self.pages.inner.vm.log_written_pages(false).is_err();
            collector.stretch = None;
        }
    }
}

impl Pages {
    /// The images that the guest has in its memory now, besides its RAM and the image of its boot.
    pub fn attachments(&self) -> Attachments {
        self.inner.vm.attachments()
    }

    /// The pages of `ram`, which belongs to `vm`. With `digests`, KVM already logs the guest's writes, and they are
    /// recorded for digests.
    pub(crate) fn new(ram: Ram, vm: Arc<Vm>, safepoints: Safepoints, digests: bool) -> Self {
        let (count, digest) = (ram.count(), digests.then(Bitmap::default));
        let (stretch, used) = (digest.clone(), digest.clone());
        let collector = Mutex::new(Collector {
            logging: digests,
            digest,
            stretch,
            used,
            retention: Retention::default(),
            hinted: Bitmap::default(),
            copiers: BTreeMap::new(),
            resting: BTreeSet::new(),
            next_copier: 0,
        });
        Pages { inner: Arc::new(Inner { ram, vm, safepoints, count, collector }) }
    }

    /// How many pages there are.
    pub fn count(&self) -> usize {
        self.inner.count
    }

    /// Number of the guest's safepoint page, if it has set one. The host writes the limit in it without marking the
    /// page as written. So a copier must always copy this page together with the machine's state.
    pub fn safepoint_page(&self) -> Option<u32> {
        self.inner.safepoints.page().map(|address| (address / PAGE) as u32)
    }

    /// Starts to record written pages, for a copy of the memory. Any number of copies can be made at the same time.
    pub fn dirty_log(&self) -> Result<DirtyLog, KvmError> {
        let log = self.dirty_log_from_now()?;
        // A read of a page without memory would make the host allocate some. A page that gets memory from now on is in
        // the log, because it is written. This may take some milliseconds, so the collector is not locked.
        let used = self.used();
        self.collector().copiers.get_mut(&log.number).expect("it is there as long as its log").add(&used.0);
        Ok(log)
    }

    /// The same for a receiver that has the memory as it is now.
    pub fn dirty_log_from_now(&self) -> Result<DirtyLog, KvmError> {
        let mut collector = self.collector();
        if !collector.logging {
            self.inner.vm.log_written_pages(true)?;
            collector.logging = true;
        }
        // The receiver may have other contents than those that were hashed.
        self.inner.vm.opened().inspect(|opened| opened.reset(true));
        let number = collector.next_copier;
        collector.next_copier += 1;
        collector.copiers.insert(number, Bitmap::default());
        Ok(DirtyLog { pages: self.clone(), number })
    }

    /// The RAM, for another machine. This one must never run again, and its host writes no more safepoint limits.
    pub(crate) fn bequeath(&self) -> Ram {
        self.inner.safepoints.forget_page();
        self.inner.ram.clone()
    }

    /// The pages that may not be zero, apart from writes that are not collected yet.
    fn used(&self) -> Bitmap {
        let known = self.collector().used.clone();
        known.unwrap_or_else(|| self.inner.allocated())
    }

    /// The RAM that has the pages.
    pub(super) fn ram(&self) -> &Ram {
        &self.inner.ram
    }

    /// While the guest does not run: replaces the contents of page number `page`. False: there is no such page.
    pub(crate) fn write(&self, page: usize, bytes: &[u8]) -> bool {
        let is_written = self.inner.ram.volatile(page).is_some_and(|to| to.write_slice(bytes, 0).is_ok());
        if is_written {
            self.collector().accumulators().for_each(|bitmap| bitmap.insert(page));
        }
        is_written
    }

    /// While the guest does not run: fills pages with zeros, and returns their memory to the host. A replay does the same
    /// at this execution point, so the next preemption does not need them.
    pub(super) fn discard(&self, pages: Range<usize>) -> Result<(), nix::Error> {
        self.inner.ram.discard(&pages)?;
        self.discarded(pages);
        Ok(())
    }

    /// The same for all pages.
    pub(super) fn discard_all(&self) -> Result<(), nix::Error> {
        let used = self.used();
        self.inner.ram.discard(&(0..self.inner.count))?;
        self.discarded(page_numbers(&used.0).map(|page| page as usize));
        Ok(())
    }

    fn discarded(&self, pages: impl Iterator<Item = usize>) {
        let Collector { digest, stretch, used, copiers, .. } = &mut *self.collector();
        for page in pages {
            digest.iter_mut().chain(copiers.values_mut()).for_each(|bitmap| bitmap.insert(page));
            stretch.iter_mut().chain(&mut *used).for_each(|bitmap| bitmap.remove(page));
        }
    }

    /// Copies page number `page` into `bytes`. If the guest writes the page at the same time, the copy may mix old and
    /// new contents; the next [`DirtyLog::take`] then returns the page again.
    ///
    /// # Panics
    /// If there is no such page.
    pub fn read(&self, page: u32, bytes: &mut [u8; PAGE as usize]) {
        self.copy(page, move || {
            match self.readable(page) {
                Some(from) => from.read_slice(bytes, 0).expect("it has the size of a page"),
                None => bytes.fill(0),
            }
            &bytes[..]
        });
    }

    /// The same, to the end of `bytes`.
    pub fn append_to(&self, page: u32, bytes: &mut Vec<u8>) {
        self.copy(page, move || {
            match self.readable(page) {
                Some(from) => from.write_all_volatile_to(0, bytes, PAGE as usize).expect("it has the size of a page"),
                None => bytes.extend_from_slice(&[0; PAGE as usize]),
            }
            &bytes[bytes.len() - PAGE as usize..]
        });
    }

    fn copy<'a>(&self, page: u32, read: impl FnOnce() -> &'a [u8]) {
        match self.inner.vm.opened() {
            Some(opened) => opened.copy(page as usize, read),
            None => _ = read(),
        }
    }

    fn readable(&self, page: u32) -> Option<VolatileSlice<'_>> {
        assert!((page as usize) < self.count(), "the page lies in the guest's memory");
        self.inner.ram.readable(page as usize)
    }

    /// vCPU thread: the pages written since the last digest, and maybe others. Unless it `may_keep` them
    /// in the log, their next writes fault again.
    pub(super) fn take_for_digest(&self, may_keep: bool) -> Result<Vec<u64>, KvmError> {
        let mut collector = self.collector();
        let empties = !may_keep || collector.retention.before_digest(Instant::now());
        self.inner.collect_by(&mut collector, empties)?;
        if empties {
            collector.hinted = Bitmap::default();
        }
        collector.stretch = collector.logging.then(Bitmap::default);
        drop(collector);
        Ok(self.take_collected_for_digest())
    }

    /// The same without a look at the records, which were read since the guest last ran.
    pub(super) fn take_collected_for_digest(&self) -> Vec<u64> {
        let mut collector = self.collector();
        let Some(mut written) = collector.digest.as_mut().map(std::mem::take) else { return Vec::new() };
        if collector.used.is_none() {
            let allocated = self.inner.allocated();
            written.add(&allocated.0);
            collector.used = collector.logging.then_some(allocated);
        }
        written.0
    }

    /// vCPU thread, after a digest that has read these pages and found that so many have changed: chooses whether KVM
    /// logs the writes until the next one.
    pub(super) fn choose_logging(&self, read: Vec<u64>, changed: usize) -> Result<(), KvmError> {
        let mut collector = self.collector();
        let read = Bitmap(read).count();
        collector.retention.after_digest(read, changed);
        let used = collector.used.as_ref().map_or(read, Bitmap::count);
        // The search for the pages in use costs about as much for 64 pages as a digest of one.
        let cost = used + self.inner.count / 64;
        let margin = if collector.logging { 1 } else { 2 };
        let is_cheaper = cost <= (changed * READ_FOR_EACH_CHANGE * margin).min(MOST_READ);
        // A guest that was preempted may be again, which logs all pages in use if KVM has not logged the written ones.
        let is_needed = collector.retention.take_followed_hint()
            || collector.retention.was_preempted()
            || collector.copiers.keys().any(|log| !collector.resting.contains(log));
        let logs = is_needed || !is_cheaper || (collector.logging && self.inner.ram.allocated().is_err());
        if logs != collector.logging {
            self.inner.vm.log_written_pages(logs)?;
            (collector.logging, collector.used, collector.stretch) = (logs, None, logs.then(Bitmap::default));
            if !logs {
                // All of them rest, and would miss pages from now on.
                collector.copiers.clear();
            }
        }
        Ok(())
    }

    /// vCPU thread: the replayed guest was preempted. It will be again when this host takes over.
    pub(super) fn expect_preemptions(&self) {
        self.collector().retention.on_preemption(Instant::now());
    }

    /// vCPU thread, at an execution point: the next preemption needs no page that was collected so far.
    pub(super) fn begin_stretch(&self) {
        let mut collector = self.collector();
        collector.stretch = collector.logging.then(Bitmap::default);
    }

    /// vCPU thread, at an execution point: the guest may reach no other one for long. `resumes`: it was preempted there
    /// before. Empties the log if that is worth its faults, so that a preemption needs only the loop's own pages.
    pub(super) fn before_long_loop(&self, resumes: bool) -> Result<(), KvmError> {
        let mut collector = self.collector();
        if resumes {
            return if collector.retention.keeps() {
                Ok(())
            } else {
                self.inner.end_stretch(&mut collector, true).map(drop)
            };
        }
        if !collector.retention.affords_hint(self.inner.count, Instant::now()) {
            return Ok(());
        }
        self.inner.collect_by(&mut collector, false)?;
        let Collector { stretch, retention, .. } = &mut *collector;
        if retention.follows_hint(stretch.as_ref().map_or(usize::MAX, Bitmap::count)) {
            let written = self.inner.end_stretch(&mut collector, true)?;
            collector.hinted.add(&written.0);
        }
        Ok(())
    }

    /// vCPU thread: whether a preemption would log so many pages that the guest should run on. `until` belongs to the
    /// stretch since the last execution point.
    pub(super) fn defers_preemption(&self, until: &mut Option<Instant>) -> Result<bool, KvmError> {
        if until.is_none() {
            let mut collector = self.collector();
            self.inner.collect_by(&mut collector, false)?;
            let written = collector.stretch.as_ref().map(Bitmap::count);
            // A hint's faults slow a loop that writes much, so it gets the time that it would have had without them.
            let hinted = if collector.retention.was_hint_in_vain() { collector.hinted.count() } else { 0 };
            drop(collector);
            let pages = written.map_or_else(|| self.used().count(), |written| written + hinted);
            *until = Some(self.collector().retention.defer_preemption(pages, Instant::now()));
        }
        Ok(Some(Instant::now()) < *until)
    }

    /// vCPU thread: the numbers of the pages written since the last execution point, and of some written before it.
    /// Unless it `may_keep` them in the log, their next writes fault again.
    pub(super) fn take_for_preemption(&self, may_keep: bool) -> Result<Vec<u32>, KvmError> {
        let mut collector = self.collector();
        collector.retention.on_preemption(Instant::now());
        self.inner.vm.log_exactly_until(Instant::now() + retention::PREEMPTIONS_EXPECTED);
        let hash = |page: u32| self.inner.ram.page(page as usize).map_or(0, xxh3_64);
        let keeps = collector.retention.decide_to_keep(may_keep, hash);
        let written = self.inner.end_stretch(&mut collector, !keeps)?;
        if collector.retention.forgives_hints(written.count()) {
            collector.hinted = Bitmap::default();
        }
        drop(collector);
        let safepoint_page = self.safepoint_page();
        let pages = Vec::from_iter(page_numbers(&written.0).filter(|page| Some(*page) != safepoint_page));
        self.collector().retention.sample(if may_keep { &pages[..] } else { &[] }, hash);
        Ok(pages)
    }

    /// Marks the pages at these addresses as written: digests now include or exclude them.
    pub(super) fn mark(&self, addresses: [u64; 2]) {
        let mut collector = self.collector();
        for accumulator in collector.accumulators() {
            addresses.iter().for_each(|address| accumulator.insert((address / PAGE) as usize));
        }
    }

    fn collector(&self) -> MutexGuard<'_, Collector> {
        // After a panic elsewhere, the bitmaps at worst have too many pages.
        self.inner.collector.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Collector {
    fn accumulators(&mut self) -> impl Iterator<Item = &mut Bitmap> {
        self.digest.iter_mut().chain(&mut self.stretch).chain(&mut self.used).chain(self.copiers.values_mut())
    }
}

impl Inner {
    /// The pages for which the host has memory; all, if that is not known.
    fn allocated(&self) -> Bitmap {
        Bitmap(self.ram.allocated().unwrap_or_else(|_| vec![u64::MAX; self.count.div_ceil(64)]))
    }

    /// Returns the pages that a preemption would need now, and begins a stretch in which KVM logs all writes.
    fn end_stretch(&self, collector: &mut Collector, empties: bool) -> Result<Bitmap, KvmError> {
        if !collector.logging {
            self.vm.log_written_pages(true)?;
            collector.logging = true;
        }
        self.collect_by(collector, empties)?;
        let written = collector.stretch.replace(Bitmap::default());
        Ok(written.or_else(|| collector.used.clone()).unwrap_or_else(|| self.allocated()))
    }

    /// Reads both records of written pages, and adds them to all bitmaps.
    fn collect(&self, collector: &mut Collector) -> Result<(), KvmError> {
        self.collect_by(collector, true)
    }

    fn collect_by(&self, collector: &mut Collector, empties: bool) -> Result<(), KvmError> {
        let (of_guest, spared) = if collector.logging { self.vm.read_log(empties)? } else { Default::default() };
        let (mut written, of_host) = (Bitmap(of_guest), memory::take_written(self.ram.low()));
        let Collector { digest, stretch, used, copiers, retention, hinted, .. } = collector;
        retention.note_faults_for_hints(hinted.remove_all(&written.0));
        written.add(&of_host);
        digest.iter_mut().chain(stretch).chain(used).for_each(|bitmap| bitmap.add(&written.0));
        spared.into_iter().for_each(|page| written.remove(page));
        written.add(&of_host);
        copiers.values_mut().for_each(|bitmap| bitmap.add(&written.0));
        Ok(())
    }
}
