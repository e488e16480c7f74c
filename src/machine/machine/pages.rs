//! Which pages of a guest's memory were written, and what they contain, for all threads.
//!
//! The guest writes pages, which KVM's dirty log records. So does the host, mainly through devices, which the bitmap of
//! `vm-memory` records. Reading either record clears it. So a single collector, behind a lock, reads both and copies
//! the result to several bitmaps: one for the digests, one for preemptions, and one for each copier of the memory. That
//! way a joining backup and a snapshot do not take pages from each other.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use super::memory::{self, Memory};
use super::safepoint::{PAGE, Safepoints};
use super::vcpu::{KvmError, Vm};

/// Handle to a guest's pages. All threads may use it while the guest runs.
#[derive(Clone)]
pub struct Pages {
    inner: Arc<Inner>,
}

struct Inner {
    memory: Memory,
    vm: Arc<Vm>,
    safepoints: Safepoints,
    count: usize,
    collector: Mutex<Collector>,
}

/// One bit per page.
type Bitmap = Vec<u64>;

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
    /// The guest has been preempted for a log, so KVM goes on logging for the next time.
    was_preempted: bool,
    /// Pages written since the last [`DirtyLog::take`], by the number of the log.
    copiers: BTreeMap<u64, Bitmap>,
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
        let none = vec![0; written.len()];
        Ok(std::mem::replace(written, none))
    }
}

impl Drop for DirtyLog {
    fn drop(&mut self) {
        let mut collector = self.pages.collector();
        collector.copiers.remove(&self.number);
        if collector.logging && collector.digest.is_none() && collector.copiers.is_empty() && !collector.was_preempted {
            // No copier or digest needs the log any more. If KVM refuses to stop it, the guest is only slower.
            collector.logging = self.pages.inner.vm.log_written_pages(false).is_err();
            collector.stretch = None;
        }
    }
}

impl Pages {
    /// The pages of `memory`, which belongs to `vm`. With `digests`, KVM already logs the guest's writes, and they are
    /// recorded for digests.
    pub(super) fn new(memory: Memory, vm: Arc<Vm>, safepoints: Safepoints, digests: bool) -> Self {
        let bytes: u64 = memory.iter().map(GuestMemoryRegion::len).sum();
        let count = (bytes / PAGE) as usize;
        let digest = digests.then(|| vec![0; count.div_ceil(64)]);
        let (stretch, was_preempted) = (digest.clone(), false);
        let collector = Mutex::new(Collector {
            logging: digests,
            digest,
            stretch,
            was_preempted,
            copiers: BTreeMap::new(),
            next_copier: 0,
        });
        Pages { inner: Arc::new(Inner { memory, vm, safepoints, count, collector }) }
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
        let mut collector = self.collector();
        if !collector.logging {
            self.inner.vm.log_written_pages(true)?;
            collector.logging = true;
        }
        let (number, words) = (collector.next_copier, self.inner.count.div_ceil(64));
        collector.next_copier += 1;
        collector.copiers.insert(number, vec![0; words]);
        // The vCPU thread needs the collector, and this may take some milliseconds.
        drop(collector);
        let log = DirtyLog { pages: self.clone(), number };
        // A read of a page without memory would make the host allocate some. A page that gets memory from now on is in
        // the log, because it is written.
        let allocated = memory::allocated(&self.inner.memory).unwrap_or_else(|_| vec![u64::MAX; words]);
        let mut collector = self.collector();
        let written = collector.copiers.get_mut(&number).expect("it is there as long as its log");
        written.iter_mut().zip(allocated).for_each(|(word, more)| *word |= more);
        drop(collector);
        Ok(log)
    }

    /// Copies page number `page` into `bytes`. If the guest writes the page at the same time, the copy may mix old and
    /// new contents; the next [`DirtyLog::take`] then returns the page again.
    ///
    /// # Panics
    /// If there is no such page.
    pub fn read(&self, page: u32, bytes: &mut [u8; PAGE as usize]) {
        let address = GuestAddress(u64::from(page) * PAGE);
        self.inner.memory.read_slice(bytes, address).expect("the page lies in the guest's memory");
    }

    /// vCPU thread: the pages written since the last digest.
    pub(super) fn take_for_digest(&self) -> Result<Vec<u64>, KvmError> {
        let mut collector = self.collector();
        self.inner.collect(&mut collector)?;
        let none = vec![0; self.inner.count.div_ceil(64)];
        collector.stretch = collector.logging.then(|| none.clone());
        Ok(collector.digest.as_mut().map_or_else(Vec::new, |digest| std::mem::replace(digest, none)))
    }

    /// vCPU thread, at an execution point: the next preemption needs no page that was collected so far.
    pub(super) fn begin_stretch(&self) {
        let mut collector = self.collector();
        collector.stretch = collector.logging.then(|| vec![0; self.inner.count.div_ceil(64)]);
    }

    /// vCPU thread: the numbers of the pages written since the last execution point, and of some written before it.
    pub(super) fn take_for_preemption(&self) -> Result<Vec<u32>, KvmError> {
        let mut collector = self.collector();
        if !collector.logging {
            self.inner.vm.log_written_pages(true)?;
        }
        (collector.logging, collector.was_preempted) = (true, true);
        self.inner.collect(&mut collector)?;
        let words = self.inner.count.div_ceil(64);
        let written = collector.stretch.replace(vec![0; words]);
        drop(collector);
        let all = || memory::allocated(&self.inner.memory).unwrap_or_else(|_| vec![u64::MAX; words]);
        let safepoint_page = self.safepoint_page();
        Ok(page_numbers(&written.unwrap_or_else(all)).filter(|page| Some(*page) != safepoint_page).collect())
    }

    /// Marks the pages at these addresses as written: digests now include or exclude them.
    pub(super) fn mark(&self, addresses: [u64; 2]) {
        let mut collector = self.collector();
        for accumulator in collector.accumulators() {
            for address in addresses {
                let page = (address / PAGE) as usize;
                if let Some(word) = accumulator.get_mut(page / 64) {
                    *word |= 1 << (page % 64);
                }
            }
        }
    }

    fn collector(&self) -> MutexGuard<'_, Collector> {
        // After a panic elsewhere, the bitmaps at worst have too many pages.
        self.inner.collector.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Collector {
    fn accumulators(&mut self) -> impl Iterator<Item = &mut Bitmap> {
        self.digest.iter_mut().chain(&mut self.stretch).chain(self.copiers.values_mut())
    }
}

impl Inner {
    /// Reads both records of written pages, and adds them to all bitmaps.
    fn collect(&self, collector: &mut Collector) -> Result<(), KvmError> {
        let mut written =
            if collector.logging { self.vm.take_written_pages()? } else { vec![0; self.count.div_ceil(64)] };
        written.iter_mut().zip(memory::take_written(&self.memory)).for_each(|(word, host)| *word |= host);
        for accumulator in collector.accumulators() {
            accumulator.iter_mut().zip(&written).for_each(|(word, new)| *word |= new);
        }
        Ok(())
    }
}
