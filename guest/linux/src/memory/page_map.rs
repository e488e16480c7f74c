//! Page tables of one address space. The kernel's part is the same in all address spaces: its image, the
//! devices, and the direct map with its heap. The rest belongs to the program.

use core::cell::{Cell, RefCell};
use core::mem::ManuallyDrop;
use core::ops::Range;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_abi::thread::KERNEL_WINDOW;
use lockstep_runtime::{memory, safepoint};

use crate::arch::entry;
use crate::errno::{Answer, ENOMEM};
use crate::memory::frames::{self, DIRECT_MAP, DIRECT_MAP_BYTES, Frame, PAGE};
use crate::memory::sample::{Kind, Samples};

const PRESENT: u64 = 1;
const WRITABLE: u64 = 2;
/// User access; accessed and dirty bits set from the start, so that the processor never writes them and a replay has
/// equal page tables.
const USER: u64 = 0x64;
const LARGE: u64 = 0x80;
/// Bits that the processor ignores. `HIDDEN` stands in for `PRESENT`.
const CHECKED: u64 = 0x200;
const HIDDEN: u64 = 0x400;
const NO_EXECUTE: u64 = 1 << 63;
const ADDRESS: u64 = 0x000f_ffff_ffff_f000;
/// The bits of an entry that points to a table.
const TABLE: u64 = PRESENT | WRITABLE | USER;
/// An entry of the top table covers 2 to the power of this many bytes. Each level below covers 9 bits less.
const TOP_SHIFT: u32 = 39;
const PAGE_SHIFT: u32 = 12;

/// The lowest address for programs. Accesses through null pointers fault.
pub const LOWEST: u64 = 64 << 10;
/// The first address that programs cannot use.
pub const HIGHEST: u64 = 0x7fff_ffff_f000;
/// One entry of the level 3 table, which has the devices.
const DEVICES: Range<u64> = 3 << 30..4 << 30;
/// Stays empty: the back end `process` has its own pages there.
const RESERVED: Range<u64> = 0x7f00_0000_0000..0x7f80_0000_0000;
const _: () = assert!(DIRECT_MAP + DIRECT_MAP_BYTES == RESERVED.start);
/// The ranges of addresses for programs, from the top down.
pub const PROGRAM: [Range<u64>; 4] =
    [RESERVED.end..HIGHEST, DEVICES.end..DIRECT_MAP, KERNEL_WINDOW.end..DEVICES.start, LOWEST..KERNEL_WINDOW.start];

/// Whether this whole range is in the program's part of the address space.
pub fn is_program(start: u64, bytes: u64) -> bool {
    start.checked_add(bytes).is_some_and(|end| PROGRAM.iter().any(|part| part.start <= start && end <= part.end))
}

/// Extends the range of an area to the bounds of its page tables, as far as they lie in the unmapped `gap` around it.
/// Tables that also have entries of the kernel stay outside.
pub(super) fn extend_to_tables(area: Range<u64>, gap: Range<u64>) -> Range<u64> {
    [21, 30, TOP_SHIFT].iter().fold(area, |range, shift| {
        let (start, end) = (range.start >> shift << shift, range.end.next_multiple_of(1 << shift));
        let is_unused =
            |table: u64| gap.start <= table && table + (1 << shift) <= gap.end && is_program(table, 1 << shift);
        let start = if is_unused(start) { start } else { range.start };
        start..if is_unused(end - (1 << shift)) { end } else { range.end }
    })
}

/// Where a program continues that has asked for this address. A jump into the kernel or to an address that is not
/// canonical would be the kernel's fault, so the program faults at 0 instead.
pub fn program_address(rip: u64) -> u64 {
    if is_program(rip, 1) { rip } else { 0 }
}

/// What a program may do with a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Nothing. The page keeps its contents for a later change of the protection.
    None,
    /// Read.
    Read,
    /// Read and write.
    Write,
}

/// A mapped page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mapping {
    /// The frame.
    pub frame: Frame,
    /// The program's rights.
    pub access: Access,
    /// Whether it may also execute the page.
    pub execute: bool,
    /// It has generated code that was checked, and has been write-protected ever since.
    pub is_checked: bool,
    /// Whatever its rights, the next access faults: it is a [tripwire](super::tripwires).
    pub is_hidden: bool,
}

impl Mapping {
    /// A page without checked code.
    pub fn new(frame: Frame, access: Access, execute: bool) -> Self {
        Mapping { frame, access, execute, is_checked: false, is_hidden: false }
    }

    /// The page table entry. If it is not present, the processor ignores its other bits, and they keep the frame.
    fn entry(self) -> u64 {
        let present = if self.is_hidden { HIDDEN } else { PRESENT };
        let rights = match self.access {
            Access::None => 0,
            Access::Read => present,
            Access::Write => present | WRITABLE,
        };
        let checked = if self.is_checked { CHECKED } else { 0 };
        self.frame.0 | USER | rights | checked | if self.execute { 0 } else { NO_EXECUTE }
    }

    fn of(entry: u64) -> Option<Self> {
        let access = match entry & (PRESENT | HIDDEN | WRITABLE) {
            0 => Access::None,
            PRESENT | HIDDEN => Access::Read,
            _ => Access::Write,
        };
        let (execute, is_checked, is_hidden) = (entry & NO_EXECUTE == 0, entry & CHECKED != 0, entry & HIDDEN != 0);
        (entry != 0).then_some(Mapping { frame: Frame(entry & ADDRESS), access, execute, is_checked, is_hidden })
    }

    /// Whether it has a frame for its own contents, and not the one of zeros.
    pub fn is_resident(self) -> bool {
        self.frame != Frame::zeros()
    }
}

/// The page tables of an address space.
#[derive(Debug)]
pub struct PageMap {
    root: Frame,
    /// The number of resident pages, and the most that there were.
    resident: Cell<u64>,
    peak: Cell<u64>,
    tables: Cell<u64>,
    /// Kept from their first use on.
    samples: RefCell<Option<Samples>>,
    /// [`KERNEL_CHANGES`] at its last load.
    loaded_at: Cell<Option<u64>>,
    /// Covers those of its own entries that were replaced or removed since then.
    changed: Cell<Option<(u64, u64)>>,
}

/// The top table of the current address space.
static CURRENT: AtomicU64 = AtomicU64::new(0);
/// The top table from which address spaces take the image and the devices.
static TEMPLATE: AtomicU64 = AtomicU64::new(0);
/// How often an entry of the kernel's part was replaced or removed.
static KERNEL_CHANGES: AtomicU64 = AtomicU64::new(0);

/// The address of entry `index` of a table.
fn slot(table: u64, index: u64) -> *mut u64 {
    // SAFETY: callers pass the address of a page table, and the index is below 512.
    unsafe { Frame(table & ADDRESS).data().cast::<u64>().add((index & 511) as usize) }
}

fn read(slot: *mut u64) -> u64 {
    // SAFETY: `slot` returns only addresses of page table entries.
    unsafe { slot.read() }
}

fn write(slot: *mut u64, entry: u64) {
    // SAFETY: as in `read`.
    unsafe { slot.write(entry) }
}

/// Flushes the TLB.
pub fn flush() {
    entry::enter_page_map(CURRENT.load(Relaxed));
}

/// The same if this host has hardware virtualisation, although the one that booted the guest had not.
pub fn flush_real_tlb() {
    entry::flush_real_tlb(CURRENT.load(Relaxed));
}

/// Makes the direct map, with pages of 2 MiB. Its tables follow the boot heap, where the boot's map reaches them.
/// Returns the physical address after them.
pub(super) fn init() -> u64 {
    let mut unused = memory::physical(memory::bounds().1).next_multiple_of(PAGE);
    let mut table = || {
        let table = unused as *mut u64;
        unused += PAGE;
        // SAFETY: a frame that nothing else uses.
        unsafe { table.write_bytes(0, 512) };
        table
    };
    let level3 = table();
    let image = frames::root_image().map(|(start, bytes)| (start, start + bytes, 0));
    for (start, end, writable) in frames::ram().map(|(start, end)| (start, end, WRITABLE)).chain(image) {
        for at in (start >> 21..end.div_ceil(1 << 21)).map(|number| number << 21) {
            // SAFETY: this function made the tables; indices are below 512.
            unsafe {
                let entry = level3.add((at >> 30 & 511) as usize);
                if *entry == 0 {
                    *entry = table() as u64 | TABLE;
                }
                let level2 = (*entry & ADDRESS) as *mut u64;
                *level2.add((at >> 21 & 511) as usize) = at | PRESENT | writable | USER | LARGE | NO_EXECUTE;
            }
        }
    }
    // SAFETY: the current page table, whose entry was empty.
    unsafe { entry::kernel_page_map().add((DIRECT_MAP >> TOP_SHIFT) as usize).write(level3 as u64 | TABLE) };
    PageMap::kernel().enter();
    unused
}

/// Adds an attached image to the direct map.
pub(super) fn map_image(range: Range<u64>) -> Answer<()> {
    let map = PageMap::kernel();
    let level3 = read(slot(map.root(), DIRECT_MAP >> TOP_SHIFT));
    for at in range.step_by(1 << 21) {
        let level2 = map.table_in(slot(level3, at >> 30))?;
        write(slot(level2, at >> 21), at | PRESENT | USER | LARGE | NO_EXECUTE);
    }
    Ok(())
}

/// Gives these pages of the image and the devices to all new address spaces. The boot's own map keeps its large pages:
/// some processors fail if the size of a page changes while their TLB has it.
pub(super) fn share(pages: impl Iterator<Item = (u64, Mapping)>) {
    const HAS_ROOM: &str = "nothing has taken memory yet";
    let template = ManuallyDrop::new(PageMap::at(Frame::table().expect(HAS_ROOM)));
    pages.for_each(|(address, mapping)| write(template.entry(address).expect(HAS_ROOM), mapping.entry()));
    TEMPLATE.store(template.root(), Relaxed);
}

impl PageMap {
    fn at(root: Frame) -> Self {
        PageMap {
            root,
            resident: Cell::new(0),
            peak: Cell::new(0),
            tables: Cell::new(0),
            samples: RefCell::new(None),
            loaded_at: Cell::new(None),
            changed: Cell::new(None),
        }
    }

    /// The address space of the boot. What is mapped within its direct map appears in all address spaces.
    pub(super) fn kernel() -> ManuallyDrop<Self> {
        ManuallyDrop::new(Self::at(Frame(memory::physical(entry::kernel_page_map() as u64))))
    }

    /// An address space without any pages of a program.
    pub fn new() -> Answer<Self> {
        let map = Self::at(Frame::table().ok_or(ENOMEM)?);
        let kernel = Self::kernel().root();
        write(slot(map.root.0, DIRECT_MAP >> TOP_SHIFT), read(slot(kernel, DIRECT_MAP >> TOP_SHIFT)));
        let level3 = map.table_in(slot(map.root.0, 0))?;
        let level2 = map.table_in(slot(level3, KERNEL_WINDOW.start >> 30))?;
        let kernel_level3 = read(slot(TEMPLATE.load(Relaxed), 0));
        let kernel_level2 = read(slot(kernel_level3, KERNEL_WINDOW.start >> 30));
        for index in KERNEL_WINDOW.start >> 21..KERNEL_WINDOW.end >> 21 {
            write(slot(level2, index), read(slot(kernel_level2, index)));
        }
        write(slot(level3, DEVICES.start >> 30), read(slot(kernel_level3, DEVICES.start >> 30)));
        Ok(map)
    }

    /// The physical address of the top table, which identifies this address space.
    pub fn root(&self) -> u64 {
        self.root.0
    }

    /// The number of resident pages, and the most that there were.
    pub fn resident(&self) -> (u64, u64) {
        (self.resident.get(), self.peak.get())
    }

    /// The number of its tables.
    pub fn tables(&self) -> u64 {
        self.tables.get() + 1
    }

    /// Makes it the current address space, and flushes the TLB.
    pub fn enter(&self) {
        CURRENT.store(self.root.0, Relaxed);
        let (now, (start, end)) = (Some(KERNEL_CHANGES.load(Relaxed)), self.changed.take().unwrap_or_default());
        // Without the hint, the back end `process` compares all its tables.
        if self.loaded_at.replace(now) == now { entry::reenter_page_map(self.root.0, start..end) } else { flush() }
    }

    /// Flushes the TLB if this is the current address space. The TLB has nothing of the others.
    pub fn flush(&self) {
        if CURRENT.load(Relaxed) == self.root.0 {
            self.enter();
        }
    }

    /// The entry for so many `bytes` from `address` on is replaced or removed.
    fn note_change(&self, address: u64, bytes: u64) {
        if is_program(address, 1) {
            let (start, end) = self.changed.get().unwrap_or((address, address));
            self.changed.set(Some((start.min(address), end.max(address + bytes))));
        } else {
            KERNEL_CHANGES.fetch_add(1, Relaxed);
        }
    }

    /// The table that this entry points to. Makes it if there is none.
    fn table_in(&self, slot: *mut u64) -> Answer {
        if read(slot) == 0 {
            write(slot, Frame::table().ok_or(ENOMEM)?.0 | TABLE);
            self.tables.set(self.tables.get() + 1);
        }
        Ok(read(slot))
    }

    /// The entry of the page at `address`. Makes the tables for it.
    fn entry(&self, address: u64) -> Answer<*mut u64> {
        let table =
            [39, 30, 21].iter().try_fold(self.root.0, |table, shift| self.table_in(slot(table, address >> shift)));
        Ok(slot(table?, address >> PAGE_SHIFT))
    }

    /// The mapping of the page at `address`, which must be in the program's part.
    pub fn get(&self, address: u64) -> Option<Mapping> {
        let below = |table, shift: &u32| Some(read(slot(table, address >> shift))).filter(|&entry| entry != 0);
        Mapping::of([39, 30, 21, 12].iter().try_fold(self.root.0, below)?)
    }

    /// Makes the tables for the page at `address`, so that [`set`](Self::set) cannot fail there.
    pub fn prepare(&self, address: u64) -> Answer<()> {
        self.entry(address).map(drop)
    }

    /// Maps the page at `address`, and releases the previous frame. Takes over one user of the new frame, also if it
    /// fails.
    pub fn set(&self, address: u64, mapping: Mapping) -> Answer<()> {
        let slot = self.entry(address).inspect_err(|_| mapping.frame.release())?;
        let old = Mapping::of(read(slot));
        self.replace(address, slot, old, Some(mapping));
        old.into_iter().for_each(|old| old.frame.release());
        Ok(())
    }

    fn replace(&self, address: u64, slot: *mut u64, old: Option<Mapping>, new: Option<Mapping>) {
        let count = |mapping: Option<Mapping>| u64::from(mapping.is_some_and(Mapping::is_resident));
        self.resident.set((self.resident.get() + count(new)).saturating_sub(count(old)));
        self.peak.set(self.peak.get().max(self.resident.get()));
        if old.is_some() {
            self.note_change(address, PAGE);
        }
        write(slot, new.map_or(0, Mapping::entry));
        super::shown::touches_page(address);
        if let Some(samples) = &mut *self.samples.borrow_mut() {
            samples.update(address, new);
        }
    }

    /// The next page of one of the [`Samples`].
    pub(super) fn choose(&self, kind: Kind) -> Option<u64> {
        let scan = || {
            let mut samples = Samples::default();
            for part in PROGRAM {
                self.each(part, |at, mapping| samples.update(at, Some(mapping)));
            }
            samples
        };
        self.samples.borrow_mut().get_or_insert_with(scan).choose(kind, self.resident.get())
    }

    /// Keeps a page from being chosen until its mapping changes.
    pub(super) fn exclude_from_sample(&self, kind: Kind, page: u64) {
        self.samples.borrow_mut().iter_mut().for_each(|samples| samples.exclude(kind, page));
    }

    /// Calls `with` for every mapped page in a range of the program, and replaces the mapping with the result. Returns
    /// whether that has changed any.
    pub fn change(&self, range: Range<u64>, mut with: impl FnMut(u64, Mapping) -> Option<Mapping>) -> bool {
        self.walk(self.root.0, TOP_SHIFT, range, false, &mut with)
    }

    /// Calls `with` for every mapped page in a range of the program.
    pub fn each(&self, range: Range<u64>, mut with: impl FnMut(u64, Mapping)) {
        self.change(range, |at, mapping| {
            with(at, mapping);
            Some(mapping)
        });
    }

    /// Releases the pages in a range of the program, and the tables that lie within it. Returns whether there were any.
    /// Then the TLB must be flushed before a frame is taken.
    pub fn clear(&self, range: Range<u64>) -> bool {
        self.walk(self.root.0, TOP_SHIFT, range, true, &mut |_, old| {
            old.frame.release();
            None
        })
    }

    /// Visits only the tables that exist, so its cost does not depend on the size of the range.
    fn walk(
        &self,
        table: u64,
        shift: u32,
        range: Range<u64>,
        frees_tables: bool,
        with: &mut impl FnMut(u64, Mapping) -> Option<Mapping>,
    ) -> bool {
        safepoint();
        let (mut at, mut changed) = (range.start, false);
        while at < range.end {
            let (slot, end) = (slot(table, at >> shift), range.end.min(((at >> shift) + 1) << shift));
            match Mapping::of(read(slot)) {
                None => {}
                Some(old) if shift == PAGE_SHIFT => {
                    let new = with(at, old);
                    if new != Some(old) {
                        self.replace(at, slot, Some(old), new);
                        changed = true;
                    }
                }
                Some(Mapping { frame, .. }) => {
                    changed |= self.walk(frame.0, shift - 9, at..end, frees_tables, with);
                    if frees_tables && end - at == 1 << shift {
                        self.note_change(at, end - at);
                        write(slot, 0);
                        frame.release_table();
                        self.tables.set(self.tables.get().saturating_sub(1));
                        changed = true;
                    }
                }
            }
            at = end;
        }
        changed
    }
}

/// Releases a table that begins at the address `base`, and all tables and pages of the program below it. Writes none
/// of them, because writes to page tables are expensive where KVM shadows them.
fn release(table: Frame, shift: u32, base: u64) {
    safepoint();
    for index in 0..512 {
        let (entry, start) = (read(slot(table.0, index)), base + (index << shift));
        if entry == 0 || KERNEL_WINDOW.contains(&start) || DEVICES.contains(&start) || start == DIRECT_MAP {
            continue;
        }
        let frame = Frame(entry & ADDRESS);
        if shift == PAGE_SHIFT { frame.release() } else { release(frame, shift - 9, start) }
    }
    table.release_table();
}

/// Maps a page of the heap's window. `take` gives the frames for it and for missing tables. Passes no safepoint.
pub(super) fn map_for_heap(address: u64, take: &mut dyn FnMut() -> Frame) {
    let table = [TOP_SHIFT, 30, 21].iter().fold(PageMap::kernel().root(), |table, shift| {
        let slot = slot(table, address >> shift);
        if read(slot) == 0 {
            write(slot, take().into_table().0 | TABLE);
        }
        read(slot)
    });
    write(slot(table, address >> PAGE_SHIFT), Mapping::new(take(), Access::Write, false).entry());
}

/// Removes the entry of that window which covers `bytes` from `address` on, and returns its page or table. The TLB must
/// be flushed before a frame is taken.
pub(super) fn unmap_for_heap(address: u64, bytes: u64) -> Frame {
    let (map, above) = (PageMap::kernel(), [TOP_SHIFT, 30, 21].into_iter().filter(|&shift| shift > bytes.ilog2()));
    let slot = slot(above.fold(map.root(), |table, shift| read(slot(table, address >> shift))), address / bytes);
    let frame = Frame(read(slot) & ADDRESS);
    map.note_change(address, bytes);
    write(slot, 0);
    frame
}

impl Drop for PageMap {
    fn drop(&mut self) {
        release(self.root, TOP_SHIFT, 0);
    }
}
