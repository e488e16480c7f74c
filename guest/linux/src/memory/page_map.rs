//! Page tables of one address space. The kernel's part is the same in all address spaces: its image and heap, the
//! devices, and the direct map. The rest belongs to the program.

use lockstep_abi::thread::KERNEL;

use crate::arch::entry;
use crate::errno::{Answer, ENOMEM};
use crate::memory::frames::{DIRECT_MAP, DIRECT_MAP_BYTES, Frame, PAGE};

const PRESENT: u64 = 1;
const WRITABLE: u64 = 2;
/// User access; accessed and dirty bits set from the start, so that the processor never writes them and a replay has
/// equal page tables.
const USER: u64 = 0x64;
const ADDRESS: u64 = 0x000f_ffff_ffff_f000;

/// The lowest address for programs. Accesses through null pointers fault.
pub const LOWEST: u64 = 64 << 10;
/// The first address that programs cannot use.
pub const HIGHEST: u64 = 0x7fff_ffff_f000;

/// Whether this whole range is in the program's part of the address space.
pub fn is_program(start: u64, bytes: u64) -> bool {
    let Some(end) = start.checked_add(bytes) else { return false };
    start >= LOWEST
        && end <= HIGHEST
        && (end <= KERNEL.start || start >= KERNEL.end)
        && (end <= DIRECT_MAP || start >= DIRECT_MAP + DIRECT_MAP_BYTES)
}

/// What a program may do with a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Nothing. The page keeps its contents for a later change of the protection.
    None,
    /// Read and execute.
    Read,
    /// Read, write and execute.
    Write,
}

/// A mapped page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mapping {
    /// The frame.
    pub frame: Frame,
    /// The program's rights.
    pub access: Access,
}

impl Mapping {
    /// The page table entry. If it is not present, the processor ignores its other bits, and they keep the frame.
    fn entry(self) -> u64 {
        self.frame.0
            | match self.access {
                Access::None => USER,
                Access::Read => USER | PRESENT,
                Access::Write => USER | PRESENT | WRITABLE,
            }
    }

    fn of(entry: u64) -> Option<Self> {
        let access = match entry & (PRESENT | WRITABLE) {
            0 => Access::None,
            PRESENT => Access::Read,
            _ => Access::Write,
        };
        (entry != 0).then_some(Mapping { frame: Frame(entry & ADDRESS), access })
    }
}

/// The page tables of an address space.
#[derive(Debug)]
pub struct PageMap {
    root: Frame,
}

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

impl PageMap {
    /// An address space without any pages of a program.
    pub fn new() -> Answer<Self> {
        let take = || Frame::zeroed().ok_or(ENOMEM);
        let map = PageMap { root: take()? };
        let (level3, level2) = (take()?, take()?);
        let kernel = entry::kernel_page_map() as u64;
        // The kernel's tables lie where virtual and physical addresses are the same, so they can be read through the
        // direct map.
        let kernel_level3 = read(slot(kernel, 0));
        let kernel_level2 = read(slot(kernel_level3, 0));
        for index in KERNEL.start >> 21..512 {
            write(slot(level2.0, index), read(slot(kernel_level2, index)));
        }
        write(slot(level3.0, 0), level2.0 | PRESENT | WRITABLE | USER);
        for index in 1..KERNEL.end >> 30 {
            write(slot(level3.0, index), read(slot(kernel_level3, index)));
        }
        write(slot(map.root.0, 0), level3.0 | PRESENT | WRITABLE | USER);
        write(slot(map.root.0, DIRECT_MAP >> 39), read(slot(kernel, DIRECT_MAP >> 39)));
        Ok(map)
    }

    /// The physical address of the top table, which identifies this address space.
    pub fn root(&self) -> u64 {
        self.root.0
    }

    /// Makes it the current address space, and flushes the TLB.
    pub fn enter(&self) {
        entry::enter_page_map(self.root.0);
    }

    /// The entry of the page at `address`, if there is a table for it.
    fn find(&self, address: u64) -> Option<*mut u64> {
        let mut table = self.root.0;
        for shift in [39, 30, 21] {
            table = read(slot(table, address >> shift));
            if table & PRESENT == 0 {
                return None;
            }
        }
        Some(slot(table, address >> 12))
    }

    /// The mapping of the page at `address`, which must be in the program's part.
    pub fn get(&self, address: u64) -> Option<Mapping> {
        Mapping::of(read(self.find(address)?))
    }

    /// Maps the page at `address`, and returns the previous frame. The map takes over one user of the new frame.
    pub fn set(&self, address: u64, mapping: Mapping) -> Answer<Option<Frame>> {
        let mut table = self.root.0;
        for shift in [39, 30, 21] {
            let slot = slot(table, address >> shift);
            if read(slot) & PRESENT == 0 {
                write(slot, Frame::zeroed().ok_or(ENOMEM)?.0 | PRESENT | WRITABLE | USER);
            }
            table = read(slot);
        }
        let slot = slot(table, address >> 12);
        let old = Mapping::of(read(slot));
        write(slot, mapping.entry());
        Ok(old.map(|old| old.frame))
    }

    /// Calls `with` for every mapped page from `start` to `end`, and replaces the mapping with the result.
    pub fn change(&self, start: u64, end: u64, mut with: impl FnMut(u64, Mapping) -> Option<Mapping>) {
        let mut at = start;
        while at < end {
            let Some(slot) = self.find(at) else {
                // No table: nothing is mapped in these 2 MiB.
                at = (at | ((2 << 20) - 1)) + 1;
                continue;
            };
            if let Some(old) = Mapping::of(read(slot)) {
                let new = with(at, old);
                if new != Some(old) {
                    write(slot, new.map_or(0, Mapping::entry));
                }
            }
            at += PAGE;
        }
    }
}

impl Drop for PageMap {
    /// Frees the tables. The caller must have released the pages before.
    fn drop(&mut self) {
        let is_kernel = |level: u32, base: u64| match level {
            4 => base == DIRECT_MAP,
            3 => (1 << 30..KERNEL.end).contains(&base),
            _ => KERNEL.contains(&base),
        };
        for top in 0..512 {
            let level3 = read(slot(self.root.0, top));
            if level3 & PRESENT == 0 || is_kernel(4, top << 39) {
                continue;
            }
            for middle in 0..512 {
                let base = top << 39 | middle << 30;
                let level2 = read(slot(level3, middle));
                if level2 & PRESENT == 0 || is_kernel(3, base) {
                    continue;
                }
                for low in 0..512 {
                    let level1 = read(slot(level2, low));
                    if level1 & PRESENT != 0 && !is_kernel(2, base | low << 21) {
                        Frame(level1 & ADDRESS).release();
                    }
                }
                Frame(level2 & ADDRESS).release();
            }
            Frame(level3 & ADDRESS).release();
        }
        self.root.release();
    }
}
