//! The hidden volume (`lockstep_abi::layers`). The pages of containers' layers spill to it, and layers are saved on it.
//!
//! It has no file system: the names of a layer are all in memory, so it needs only blocks. A machine that has nothing
//! to spill or to save reads its headers once, and writes nothing.

mod blocks;
mod device;
mod stream;

use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::vec;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};
use core::ops::Range;

use linux_raw_sys::general::TMPFS_MAGIC;
use lockstep_abi::layers::{BYTES, ROOM};
use lockstep_abi::volumes::SLOT_BYTES;
use lockstep_disk::SECTOR;
use lockstep_ext4::Device as _;
use lockstep_runtime::report;
use lockstep_runtime::single::Single;

use self::blocks::{BlockSet, Blocks, SEGMENT, SEGMENT_BYTES};
use self::device::{Device, Saved};
pub use self::stream::{Reader, Writer, checksum};
use super::Space;
use super::disk::{self, Disk};
use crate::clock;
use crate::errno::{self, Answer, EIO};
use crate::memory::frames::{self, PAGE};
use crate::memory::mapped_cache;
use crate::memory::pages::spill::{self, Extent, Outgoing, Owner, Swap};
use crate::memory::pages::{self, Pages, Waiting};
use crate::sched::{self, Lock, WaitQueue};

/// The most pages that spill with one flush.
const BATCH: usize = 1024;
/// After a spill that has failed or found nothing, the next one waits so long. Programs may retry in a loop.
const RETRY_NS: u64 = 1_000_000_000;
/// Blocks are discarded so long after they were freed, together with others.
const DISCARD_DELAY_NS: u64 = 1_000_000_000;
/// How old the storage's free space may be that a program is told.
const ROOM_AGE_NS: u64 = 10_000_000_000;
/// A saved layer in so few segments is read whole, and so depends on the volume no more.
const MAX_PRELOADED: usize = 16;
/// A write makes room only afterwards, so more must be free than it needs.
const LEAST_FREE_BYTES: u64 = frames::FILES_MARGIN + (4 << 20);
/// About what a file of a layer takes of the memory, without its pages.
pub const BYTES_PER_FILE: u64 = 1024;

/// See the module.
pub struct Hidden {
    device: Lock<Device>,
    blocks: Rc<RefCell<Blocks>>,
    room_sector: Lock<Disk>,
    /// The storage's free bytes, and until when that figure holds.
    room: Cell<(u64, u64)>,
    /// No spill begins before this time.
    retry_ns: Cell<u64>,
    /// Whether there may be blocks to discard, or a list to write.
    is_untidy: Cell<bool>,
    /// Wakes the thread that runs [`maintain`].
    work: WaitQueue,
}

static HIDDEN: Single<Option<Rc<Hidden>>> = Single::new(None);

/// Takes this slot of the disk. Called once.
pub fn init(disk: &Disk, slot: u64) {
    let part = |at: u64, bytes: u64| disk.part((slot * SLOT_BYTES + at) / SECTOR as u64, bytes / SECTOR as u64);
    let (blocks, (room, retry_ns, is_untidy, work)) = (Rc::<RefCell<Blocks>>::default(), Default::default());
    let (device, room_sector) = (Device::new(part(0, BYTES), blocks.clone()), part(ROOM, SECTOR as u64));
    let (device, room_sector) = (Lock::new(device), Lock::new(room_sector));
    let hidden = Rc::new(Hidden { device, blocks, room_sector, room, retry_ns, is_untidy, work });
    spill::init(hidden.clone());
    *HIDDEN.borrow_mut() = Some(hidden);
}

/// The machine's hidden volume, if it has one.
pub fn get() -> Option<Rc<Hidden>> {
    HIDDEN.borrow_mut().clone()
}

/// Whether layers should spill so that so many more bytes fit. They leave an eighth of the memory to programs, whose
/// allocations do not wait for a spill.
fn is_crowded(bytes: u64) -> bool {
    let (free, total) = frames::usage();
    let reclaimable = pages::cached().0.saturating_sub(pages::dirty()) + spill::clean();
    free + reclaimable < total / 8 + (frames::FILES_MARGIN + bytes) / PAGE
}

/// Whether there is work before layers can grow by so many bytes. What counts as reclaimable may be mapped.
fn lacks_room(bytes: u64) -> bool {
    spill::dirty() >= spill::MIN_DIRTY && (is_crowded(bytes) || frames::usage().0 * PAGE < LEAST_FREE_BYTES + bytes)
}

/// Spills until so many more bytes fit into memory, if that is possible. No system call may be using a program's memory.
#[inline]
pub fn make_room(bytes: u64) {
    while lacks_room(bytes) && (is_crowded(bytes) || !mapped_cache::make_room(LEAST_FREE_BYTES + bytes)) && spill_some()
    {
    }
}

/// Spills one batch, under the same condition. Returns false if there is none, or if it fails.
pub fn spill_some() -> bool {
    let Some(hidden) = get().filter(|hidden| hidden.is_usable() && spill::dirty() > 0) else { return false };
    let mut spilled = hidden.write_pages(&mut hidden.device.lock(), None);
    if spilled == Ok(0) {
        spill::unmap();
        spilled = hidden.write_pages(&mut hidden.device.lock(), None);
    }
    if let Err(error) = spilled
        && hidden.retry_ns.get() == 0
    {
        report!("linux: files outside of volumes must stay in memory, because the disk fails: {}", errno::name(error));
    }
    let has_spilled = matches!(spilled, Ok(1..));
    hidden.retry_ns.set(if has_spilled { 0 } else { clock::coarse_ns() + RETRY_NS });
    has_spilled
}

/// Called between threads. Programs may have taken the memory that layers are to leave free.
pub fn poll() {
    if lacks_room(0) {
        get().iter().filter(|hidden| hidden.is_usable()).for_each(|hidden| hidden.work.wake());
    }
}

/// A kernel thread that spills for programs which do not write, and frees the space of what is gone.
pub extern "C" fn maintain() -> ! {
    let hidden = get().expect("the thread starts after `init`");
    loop {
        let has_work = || (hidden.is_untidy.get() || lacks_room(0) && hidden.is_usable()).then_some(());
        sched::wait_uninterrupted(&hidden.work, has_work);
        let due_ns = clock::now_ns() + DISCARD_DELAY_NS;
        make_room(0);
        while hidden.is_untidy.get() && clock::now_ns() < due_ns {
            sched::sleep(&hidden.work, Some(due_ns));
            make_room(0);
        }
        if hidden.is_untidy.take() {
            hidden.tidy();
        }
    }
}

/// The pages of a saved layer, while it is loaded.
pub struct SavedPages<'a> {
    hidden: &'a Hidden,
    blocks: &'a BlockSet,
    /// The contents of its segments, if it is small.
    preloaded: BTreeMap<u64, Vec<u8>>,
}

impl SavedPages<'_> {
    /// Gives a file the pages of an extent.
    pub fn give(&self, file: &Pages, extent: Extent) -> Answer<()> {
        if !self.blocks.contains(extent.blocks()) {
            return Err(EIO);
        }
        if self.preloaded.is_empty() {
            self.hidden.blocks.borrow_mut().mark_live(extent.blocks());
            file.add_extent(extent);
            return Ok(());
        }
        extent.pages.clone().zip(extent.blocks()).try_for_each(|(index, block)| {
            let segment = &self.preloaded[&(block / SEGMENT)];
            file.fill(index, &segment[(block % SEGMENT * PAGE) as usize..][..PAGE as usize])
        })
    }
}

/// Saves layers. None of that counts before [`Hidden::save`] returns.
pub struct Saver<'a> {
    hidden: &'a Hidden,
    device: &'a mut Device,
}

impl Saver<'_> {
    /// Writes the pages of a layer, and then its `records`.
    pub fn add(
        &mut self,
        (name, instance): (&[u8], &[u8]),
        owner: &Rc<Owner>,
        records: impl FnOnce(&mut Writer) -> Answer<()>,
    ) -> Answer<()> {
        while self.hidden.write_pages(self.device, Some(owner))? > 0 {}
        let written = Writer::new(self.device).and_then(|mut writer| records(&mut writer).and(writer.finish()));
        let (records, blocks) = self.device.flush().and(written)?;
        self.device.saved.insert(name.into(), Saved { instance: instance.into(), records, blocks });
        self.device.is_stale = true;
        Ok(())
    }
}

impl Hidden {
    /// Calls `read` with the records and the pages of a container's layer, if one is saved. One that another instance
    /// has left is deleted.
    pub fn load_layer(
        &self,
        (name, instance): (&[u8], &[u8]),
        read: impl FnOnce(&mut Reader, &SavedPages) -> Answer<()>,
    ) -> Answer<()> {
        self.retain(|other, its_instance| other != name || its_instance == instance)?;
        let mut device = self.device.lock();
        let Some(Saved { records, blocks, .. }) = device.saved.get(name).cloned() else { return Ok(()) };
        let mut preloaded = BTreeMap::new();
        for (&segment, mask) in blocks.0.iter().filter(|_| blocks.0.len() <= MAX_PRELOADED) {
            let mut bytes = vec![0; (u64::from(u64::BITS - mask.leading_zeros()) * PAGE) as usize];
            device.read(segment * SEGMENT, &mut bytes)?;
            preloaded.insert(segment, bytes);
        }
        read(&mut Reader::new(&mut device, records), &SavedPages { hidden: self, blocks: &blocks, preloaded })
    }

    /// Deletes the saved layers for whose names and instances `stays` is false.
    pub fn retain(&self, stays: impl Fn(&[u8], &[u8]) -> bool) -> Answer<()> {
        let mut device = self.device.lock();
        device.open()?;
        let gone = device.saved.extract_if(.., |name, layer| !stays(name, &layer.instance)).count();
        device.is_stale |= gone > 0;
        // An earlier boot may have left blocks behind.
        if device.is_stale || self.blocks.borrow().end() > 1 {
            self.tidy_soon();
        }
        Ok(())
    }

    /// Lets `add` replace saved layers, and makes those that it has replaced durable in one step. No program runs
    /// meanwhile.
    pub fn save(&self, add: impl FnOnce(&mut Saver) -> Answer<()>) -> Answer<()> {
        sched::alone(disk::poll, disk::sleep, || {
            let mut device = self.device.lock();
            let added = add(&mut Saver { hidden: self, device: &mut device });
            let committed = if device.is_stale { device.commit() } else { Ok(()) };
            spill::distrust_mapped();
            added.and(committed)
        })
    }

    /// The sizes of a layer's file system. `None`: only what fits into memory is certain to find room.
    pub fn space(&self) -> Option<Space> {
        if clock::coarse_ns() >= self.room.get().1 {
            let mut sector = [0; SECTOR];
            let room = self.room_sector.lock().read(0, &mut sector).map_or(0, |()| stream::word(&sector, 0));
            self.room.set((room, clock::coarse_ns() + ROOM_AGE_NS));
        }
        let (used, (free_frames, frames)) = (self.blocks.borrow().live() + spill::dirty(), frames::usage());
        let free = (self.room.get().0 / PAGE).saturating_sub(spill::dirty()).min((BYTES / PAGE).saturating_sub(used));
        let files = [frames, (free_frames + spill::dirty()).min(frames)].map(|frames| frames * PAGE / BYTES_PER_FILE);
        let blocks = [used + free, free, free];
        (free > 0).then_some(Space { magic: TMPFS_MAGIC.into(), block_bytes: PAGE, blocks, files })
    }

    /// Writes a batch of [dirty pages](spill::outgoing), and returns their number.
    fn write_pages(&self, device: &mut Device, owner: Option<&Rc<Owner>>) -> Answer<usize> {
        device.open()?;
        let batch = spill::outgoing(BATCH, owner);
        if batch.is_empty() {
            return Ok(0);
        }
        let firsts: Answer<Vec<u64>> = batch.chunks(SEGMENT as usize).map(|pages| self.assign(pages)).collect();
        let mut bytes = Vec::with_capacity(SEGMENT_BYTES as usize);
        let written = firsts.and_then(|firsts| {
            batch.chunks(SEGMENT as usize).zip(firsts).try_for_each(|(pages, first)| {
                bytes.clear();
                pages.iter().for_each(|page| bytes.extend_from_slice(page.bytes()));
                device.write(first, &bytes)
            })
        });
        let written = device.flush().and(written).map(|()| batch.len());
        batch.into_iter().for_each(|page| page.finish(written.is_ok()));
        written
    }

    /// Gives pages the blocks of a free segment, and returns the first.
    fn assign(&self, pages: &[Outgoing]) -> Answer<u64> {
        let first = self.blocks.borrow_mut().free_segment()? * SEGMENT;
        self.blocks.borrow_mut().mark_live(first..first + pages.len() as u64);
        pages.iter().zip(first..).for_each(|(page, block)| page.assign(block));
        Ok(first)
    }

    fn tidy_soon(&self) {
        if !self.is_untidy.replace(true) {
            self.work.wake();
        }
    }

    fn tidy(&self) {
        let mut device = self.device.lock();
        if device.is_stale {
            // On full storage this fails, and the next commit has the change too.
            let _ = device.commit();
        }
        drop(device);
        let mut next = Some(0);
        while let Some(from) = next {
            next = self.device.lock().discard_unused(from);
        }
    }
}

impl Swap for Hidden {
    fn load(&self, file: &Pages, mut wanted: Range<u64>, waiting: Waiting) -> Answer<()> {
        if waiting == Waiting::Alone {
            return sched::alone(disk::poll, disk::sleep, || self.load(file, wanted, Waiting::WithOthers));
        }
        // With the lock, no block gets another page while it is read.
        let mut device = self.device.lock();
        while let Some(mut absent) = file.absent_extent(wanted.clone(), SEGMENT) {
            let is_in_order = absent.pages.start == 0 || file.is_cached(absent.pages.start - 1);
            if !is_in_order {
                absent.pages.end = absent.pages.end.min(wanted.end);
            }
            let mut bytes = vec![0; (absent.count() * PAGE) as usize];
            device.read(absent.block, &mut bytes)?;
            file.fill_clean(&absent, &bytes)?;
            wanted.start = absent.pages.end;
        }
        Ok(())
    }

    fn release(&self, blocks: Range<u64>) {
        self.blocks.borrow_mut().release(blocks);
        self.tidy_soon();
    }

    fn is_usable(&self) -> bool {
        clock::coarse_ns() >= self.retry_ns.get()
    }
}
