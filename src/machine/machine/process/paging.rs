//! Walks the guest's page tables, in long mode.
//!
//! Source: Intel SDM vol. 3, chapter 5.

use super::physical::Physical;
use super::registers::{CR0_PAGING, CR0_WRITE_PROTECT, EFER_NO_EXECUTE, Registers};
use crate::machine::safepoint::PAGE;

pub const PRESENT: u64 = 1;
const WRITABLE: u64 = 2;
const USER: u64 = 4;
const ACCESSED: u64 = 0x20;
const DIRTY: u64 = 0x40;
pub const LARGE: u64 = 0x80;
const NO_EXECUTE: u64 = 1 << 63;
pub const ADDRESS: u64 = 0x000f_ffff_ffff_f000;
/// The bytes that an entry of level 2 covers.
pub const LARGE_PAGE: u64 = 2 << 20;
/// The bits of an address that choose the entry, at levels 4 to 1.
const SHIFTS: [u32; 4] = [39, 30, 21, 12];

/// What an instruction does with an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    Read,
    Write,
    Execute,
}

/// Why an address has no translation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A page fault with this error code.
    Fault(u32),
    /// The guest uses paging outside of long mode.
    OtherMode,
}

/// An address space of the guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddressSpace {
    root: u64,
    /// The bits that no entry may have.
    reserved: u64,
}

/// An entry with the rights of the entries above it, and without the bits that have no meaning here.
fn combined(above: u64, entry: u64) -> u64 {
    const ALL_NEED: u64 = PRESENT | WRITABLE | USER | ACCESSED;
    entry & (ADDRESS | DIRTY | LARGE) | above & entry & ALL_NEED | (above | entry) & NO_EXECUTE
}

impl AddressSpace {
    pub fn of(registers: &Registers) -> Self {
        let no_execute = if registers.system.efer & EFER_NO_EXECUTE == 0 { NO_EXECUTE } else { 0 };
        let reserved = ADDRESS & u64::MAX << registers.address_bits | no_execute;
        AddressSpace { root: registers.system.cr3 & ADDRESS, reserved }
    }

    /// Whether an entry means the same in both.
    pub fn has_same_format(self, other: AddressSpace) -> bool {
        self.reserved == other.reserved
    }

    fn has_reserved_bits(self, entry: u64, shift: u32) -> bool {
        let of_level = match shift {
            // The processor has no pages of 1 GiB.
            39 | 30 => LARGE,
            21 if entry & LARGE != 0 => (LARGE_PAGE - 1) & !0x1fff,
            _ => 0,
        };
        entry & (self.reserved | of_level) != 0
    }

    /// The entry for `address` below `above`, if ring 3 can use it without a change to it.
    fn usable(self, memory: &Physical, above: u64, address: u64, shift: u32) -> Option<u64> {
        const NEEDED: u64 = PRESENT | USER | ACCESSED;
        let entry = memory.word((above & ADDRESS) + 8 * (address >> shift & 511))?;
        (entry & NEEDED == NEEDED && !self.has_reserved_bits(entry, shift)).then(|| combined(above, entry))
    }

    /// The entry of level 3 for `address`, with the rights of all levels so far, if ring 3 can use it as it is.
    pub fn level3(self, memory: &Physical, address: u64) -> Option<u64> {
        let level4 = self.usable(memory, self.root | PRESENT | WRITABLE | USER | ACCESSED, address, SHIFTS[0])?;
        self.usable(memory, level4, address, SHIFTS[1])
    }

    /// The same for level 2.
    pub fn level2(self, memory: &Physical, level3: u64, address: u64) -> Option<u64> {
        let entry = self.usable(memory, level3, address, SHIFTS[2])?;
        Some(if entry & LARGE == 0 { entry & !DIRTY } else { entry & !PAGE })
    }

    /// What ring 3 may do, without a change to an entry, with page `index` below `level2`. `entry` is that of level 1.
    pub fn page(self, level2: u64, index: usize, entry: impl FnOnce() -> u64) -> Option<Mapping> {
        const NEEDED: u64 = PRESENT | USER | ACCESSED;
        let entry = match level2 & LARGE {
            0 => combined(level2, Some(entry()).filter(|entry| entry & self.reserved == 0)?),
            _ => level2 + index as u64 * PAGE,
        };
        (entry & NEEDED == NEEDED).then_some(Mapping {
            address: entry & ADDRESS,
            may_write: entry & (WRITABLE | DIRTY) == WRITABLE | DIRTY,
            may_execute: entry & NO_EXECUTE == 0,
        })
    }

    /// The addresses and values of the entries that lead to `address`, or the first bits of a page fault's error code.
    fn walk(self, memory: &Physical, address: u64) -> Result<([(u64, u64); 4], usize), u32> {
        const RESERVED_BIT: u32 = 9;
        let (mut path, mut table) = ([(0, 0); 4], self.root);
        for (level, shift) in SHIFTS.into_iter().enumerate() {
            let place = table + 8 * (address >> shift & 511);
            let entry = memory.word(place).filter(|entry| entry & PRESENT != 0).ok_or(0_u32)?;
            if self.has_reserved_bits(entry, shift) {
                return Err(RESERVED_BIT);
            }
            (path[level], table) = ((place, entry), entry & ADDRESS);
            if shift == SHIFTS[2] && entry & LARGE != 0 {
                return Ok((path, level + 1));
            }
        }
        Ok((path, SHIFTS.len()))
    }

    /// The guest-physical address behind a virtual one, whatever its rights.
    pub fn physical(self, memory: &Physical, address: u64) -> Option<u64> {
        self.walk(memory, address).ok().map(|(path, length)| target(&path[..length], address))
    }
}

fn target(path: &[(u64, u64)], address: u64) -> u64 {
    let bytes = 1 << SHIFTS[path.len() - 1];
    (path[path.len() - 1].1 & ADDRESS & !(bytes - 1)) + address % bytes
}

/// A virtual page that ring 3 may read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mapping {
    /// The guest-physical address.
    pub address: u64,
    pub may_write: bool,
    pub may_execute: bool,
}

/// The guest-physical address for an access. Sets the accessed and dirty bits, as a processor does.
pub fn translate(
    registers: &Registers,
    memory: &mut Physical,
    address: u64,
    intent: Intent,
    is_user: bool,
) -> Result<u64, Refusal> {
    let system = &registers.system;
    if system.cr0 & CR0_PAGING == 0 {
        return Ok(address);
    }
    let kind = match intent {
        Intent::Write => 2,
        Intent::Execute if system.efer & EFER_NO_EXECUTE != 0 => 16,
        Intent::Read | Intent::Execute => 0,
    };
    let fault = |cause: u32| Refusal::Fault(cause | kind | u32::from(is_user) << 2);
    if !registers.is_long_mode() {
        return Err(if memory.frame(system.cr3).is_none() { fault(0) } else { Refusal::OtherMode });
    }
    let (path, length) = AddressSpace::of(registers).walk(memory, address).map_err(fault)?;
    let path = &path[..length];
    let rights = path.iter().fold(!NO_EXECUTE, |above, (_, entry)| combined(above, *entry));
    let is_allowed = match intent {
        Intent::Read => true,
        Intent::Write => rights & WRITABLE != 0 || !is_user && system.cr0 & CR0_WRITE_PROTECT == 0,
        Intent::Execute => rights & NO_EXECUTE == 0,
    };
    if !is_allowed || is_user && rights & USER == 0 {
        return Err(fault(PRESENT as u32));
    }
    for (level, &(place, entry)) in path.iter().enumerate() {
        let used = ACCESSED | if level + 1 == length && intent == Intent::Write { DIRTY } else { 0 };
        if entry & used != used {
            memory.write(place, &(entry | used).to_le_bytes());
        }
    }
    Ok(target(path, address))
}
