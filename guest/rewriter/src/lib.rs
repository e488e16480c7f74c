//! Rewrites the machine code of a Linux program, so that it runs in a deterministic machine. The file itself does not
//! change.
//!
//! | in the code | replaced by |
//! | --- | --- |
//! | `syscall` | a jump into the kernel, which is in the same address space |
//! | `rdtsc`, `cpuid`, … : their results are not in the log | an invalid opcode of the same length: [`Trapped`] |
//! | `xsave` | the same, and then its header marks all saved components as in use |
//! | `fnstenv`, `fnsave`, `fxsave` | the same, and then the x87 instruction and data pointers are zero |
//! | backward jumps, indirect jumps, calls that may recurse | the same, with a *safepoint* before them |
//!
//! No instruction changes its address. Nothing is pushed on the stack, because programs use the 128 bytes below it. At
//! each site, five bytes become a jump to a *stub*, which executes the overwritten instructions and jumps back. This is
//! correct only if no jump leads into the middle of these five bytes. So the rewriter first collects all addresses that
//! code or data refer to (`targets`). A site without room for a jump stays unchanged: a `syscall` there traps, and a
//! loop has no safepoint. [`Statistics`] counts these sites.
//!
//! Code is what the file's tables of functions list (`functions`), and what can be found without them (`explore`).
//!
//! # What the kernel has to do
//! Map the image, write the [patches](Rewritten::patches) over it, and map the [stubs](Rewritten::stubs) at their
//! distance from it, readable and executable. All addresses in [`Targets`] must be the same in every address space.
//!
//! **At [`Targets::syscall`]**, reached by a jump: `rcx` is the address where the program continues, directly after the
//! `syscall` instruction (two bytes), which is still in place. `r11` is undefined, as after a `syscall`. All other
//! registers and the flags are the program's. Nothing was pushed.
//!
//! **At [`Targets::preempt`]**, reached by a jump from a safepoint that finds [`Targets::ticks`] and
//! [`Targets::seen_ticks`] different: [`scratch::RESUME`] has the address where the program continues, which is always
//! in the program's own code. All registers and flags are the program's, except those that it overwrites before it
//! reads them. Nothing was pushed. The kernel must make both numbers equal before the program continues. The program
//! may then pass the same safepoint again.
//!
//! **An invalid opcode** in a program: use [`Trapped::decode`]. **A fault in a stub**: [`Rewritten::origin`] returns
//! the address of the original instruction.
//!
//! All threads use the same scratch words for safepoints, so inside a stub the kernel may switch threads only at these
//! two places, or at a fault.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod anchors;
mod elf;
mod explore;
mod functions;
mod interpreter;
mod liveness;
mod loops;
mod recursion;
mod scan;
mod sites;
mod stubs;
mod targets;
#[cfg(test)]
mod tests;
mod trapped;
pub mod unrewritten;

use alloc::vec::Vec;
use core::cell::OnceCell;
pub use elf::Error;
use functions::Function;
pub use trapped::Trapped;

/// Addresses that the rewritten code uses. All but the doorbell are below 2 GiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Targets {
    /// The number of safepoints passed so far (u64). Safepoints increment it.
    pub count: u32,
    /// A safepoint takes the slow path if the count is at or above this (u64).
    pub limit: u32,
    /// The slow path writes 1 here (u32), so that the host can deliver events. Below 4 GiB.
    pub doorbell: u32,
    /// The number of timer ticks so far (u64), which an interrupt handler counts.
    pub ticks: u32,
    /// The number of ticks that the kernel has handled (u64).
    pub seen_ticks: u32,
    /// The kernel's entry for system calls.
    pub syscall: u32,
    /// The kernel's entry for safepoints after a tick.
    pub preempt: u32,
    /// [`scratch::SIZE`] bytes for the safepoints. Must be zero at the start.
    pub scratch: u32,
}

/// What the rewriter needs to know of the machine besides its [`Targets`].
#[derive(Clone, Copy)]
pub struct Machine<'a> {
    /// The components of the XSAVE state that programs can reach.
    pub components: u8,
    /// The kernel's entry for `cpuid`, below 4 GiB. It is reached by a jump where there is room for one, because glibc
    /// executes dozens at each start. `rbx` is where the program continues, and `rdx` is undefined.
    pub cpuid: Option<u32>,
    /// Called often, because a large file takes a second and much memory. If it returns false, the file is
    /// [too large](Error::Size).
    pub progress: &'a dyn Fn() -> bool,
}

/// The words at [`Targets::scratch`].
pub mod scratch {
    /// Saves a register that both the safepoint and the program use.
    pub const REGISTER: u32 = 0;
    /// Saves the flags if the program needs them.
    pub const FLAGS: u32 = 8;
    /// Used by the slow path; zero at all other times.
    pub const PLACE: u32 = 16;
    /// The address where the program continues, for the kernel at [`Targets::preempt`](super::Targets::preempt).
    pub const RESUME: u32 = 24;
    /// Size of all words, in bytes.
    pub const SIZE: u32 = 32;
}

/// The result: changes for an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rewritten {
    /// Patches for the image's code, sorted by address and without overlaps.
    pub patches: Vec<Patch>,
    /// The address of the stubs, relative to the program headers: page aligned, after the image's last page.
    pub stubs_at: u64,
    /// Code that the patches jump to.
    pub stubs: Vec<u8>,
    /// Statistics of the sites.
    pub statistics: Statistics,
    /// Instructions in the stubs that may fault: offset in the stubs, and distance from the start of the stubs to the
    /// original.
    moved: Vec<(u32, i32)>,
    /// The same for those that do the work of an original without being its copy.
    replaced: Vec<(u32, i32)>,
    /// The distances to the jumps that overwrite instructions, in ascending order.
    detours: Vec<i32>,
}

impl Rewritten {
    /// The original address of an instruction in the stubs, if it can fault. Both addresses are relative to the program
    /// headers.
    pub fn origin(&self, address: u64) -> Option<u64> {
        let offset = u32::try_from(address.checked_sub(self.stubs_at)?).ok()?;
        let found = self.moved.binary_search_by_key(&offset, |&(at, _)| at).ok()?;
        Some(self.stubs_at.wrapping_add_signed(self.moved[found].1.into()))
    }
}

/// Where the instructions in the stubs come from. All addresses are relative to the start of the stubs.
#[derive(Debug)]
pub struct Origins {
    moved: Vec<(u32, i32)>,
    replaced: Vec<(u32, i32)>,
    detours: Vec<i32>,
    /// Indices of `moved`, sorted by the original. Few programs need them.
    by_origin: OnceCell<Vec<u32>>,
}

impl Origins {
    /// Keeps only this part of a result.
    pub fn of(mut rewritten: Rewritten) -> Self {
        rewritten.moved.shrink_to_fit();
        rewritten.replaced.shrink_to_fit();
        rewritten.detours.shrink_to_fit();
        let Rewritten { moved, replaced, detours, .. } = rewritten;
        Origins { moved, replaced, detours, by_origin: OnceCell::new() }
    }

    /// For a debugger: the program's instruction whose work begins at this offset in the stubs. This method and the next
    /// two change nothing.
    pub fn stands_for(&self, offset: u32) -> Option<i32> {
        let find = |all: &[(u32, i32)]| all.binary_search_by_key(&offset, |&(at, _)| at).ok().map(|found| all[found].1);
        find(&self.moved).or_else(|| find(&self.replaced))
    }

    /// All offsets that [stand for](Self::stands_for) an instruction.
    pub fn stand_ins(&self, origin: i32) -> impl Iterator<Item = u32> {
        self.moved.iter().chain(&self.replaced).filter(move |found| found.1 == origin).map(|found| found.0)
    }

    /// Whether a jump to a stub overwrites this byte of the program.
    pub fn is_overwritten(&self, origin: i32) -> bool {
        let before = &self.detours[..self.detours.partition_point(|&start| start <= origin)];
        before.last().is_some_and(|&start| u64::from(origin.abs_diff(start)) < sites::JUMP)
    }

    /// Bytes that the first call of [`origin`](Self::origin) allocates.
    pub fn index_bytes(&self) -> usize {
        if self.by_origin.get().is_some() { 0 } else { size_of::<u32>() * self.moved.len() }
    }

    /// The original of an instruction in the stubs.
    pub fn origin(&self, offset: u32) -> Option<i32> {
        let found = self.moved.binary_search_by_key(&offset, |&(at, _)| at).ok()?;
        self.by_origin.get_or_init(|| {
            let mut indices: Vec<u32> = (0..self.moved.len() as u32).collect();
            indices.sort_unstable_by_key(|&index| (self.moved[index as usize].1, index));
            indices
        });
        Some(self.moved[found].1)
    }

    /// The first copy of an instruction, whose own bytes a patch may have overwritten. A program can know such an
    /// address only after [`origin`](Self::origin) has returned one, so there is none before.
    pub fn copy(&self, origin: i32) -> Option<u32> {
        let indices = self.by_origin.get()?;
        let first = indices.partition_point(|&index| self.moved[index as usize].1 < origin);
        let (at, found) = self.moved[*indices.get(first)? as usize];
        (found == origin).then_some(at)
    }
}

/// Up to five bytes that replace code of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Patch {
    /// Address, relative to the program headers.
    pub address: u64,
    bytes: [u8; 5],
    length: u8,
}

impl Patch {
    fn new(address: u64, new: &[u8]) -> Patch {
        let mut bytes = [0; 5];
        bytes[..new.len()].copy_from_slice(new);
        Patch { address, bytes, length: new.len() as u8 }
    }

    /// The new bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.length.into()]
    }
}

/// Numbers of sites, and how many of them could not be changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Functions in the file.
    pub functions: u32,
    /// Functions that contain data. They count as unlisted.
    pub unreadable_functions: u32,
    /// `syscall` instructions that became jumps.
    pub system_calls: u32,
    /// `syscall` instructions without room for a jump. They trap.
    pub system_calls_left: u32,
    /// Instructions that trap because their results are not in the log.
    pub trapped: u32,
    /// Sites with a safepoint.
    pub safepoints: u32,
    /// Sites that need a safepoint, but have no room for it.
    pub safepoints_left: u32,
    /// Functions that are in no table.
    pub unlisted_functions: u32,
    /// Ranges that are not known to be code, but have the bytes of an instruction that must trap.
    pub suspects: u32,
}

/// Rewrites an ELF file for x86-64. `file` is the whole file. The result depends only on the arguments, and is valid at
/// any load address. Returns `None` if no code is found.
///
/// # Errors
/// The file is no such ELF file, or is damaged.
pub fn rewrite(file: &[u8], targets: &Targets) -> Result<Option<Rewritten>, Error> {
    rewrite_with(file, targets, &Machine { components: 3, cpuid: None, progress: &|| true })
}

/// Like [`rewrite`], for a machine that may have more than x87 and SSE.
///
/// # Errors
/// As for [`rewrite`].
pub fn rewrite_with(file: &[u8], targets: &Targets, machine: &Machine) -> Result<Option<Rewritten>, Error> {
    let image = elf::Image::read(file)?;
    let listed = functions::find(&image);
    let mut found = scan::scan(&image, &listed, machine.progress)?;
    let mut recursive = recursion::find(&listed, &found);
    add_unlisted(&image, &listed, &mut found, &mut recursive, machine.progress)?;
    if found.statistics.functions == 0 {
        return if image.go_table.is_some() { Err(Error::GoTable) } else { Ok(None) };
    }
    Ok(Some(sites::rewrite(&image, &mut found, &recursive, targets, machine)?))
}

/// Adds the code that the tables do not list, and returns it. Unless that is nearly all of the file, it is hand-written,
/// and may jump to addresses that it computes. Then only its trapped instructions change, which stay in their place.
fn add_unlisted(
    image: &elf::Image,
    listed: &[Function],
    found: &mut scan::Found,
    recursive: &mut Vec<scan::PatchSite>,
    progress: &dyn Fn() -> bool,
) -> Result<Vec<Function>, Error> {
    let readable = listed.iter().filter(|function| found.unreadable.binary_search(&function.start).is_err());
    let mut gaps = functions::gaps(image.instructions.iter().cloned(), readable.copied());
    let bytes = |functions: &[Function]| functions.iter().map(|function| function.end - function.start).sum::<u64>();
    let is_compiled = bytes(&gaps) > 10 * bytes(listed);
    let code = |gap: &Function| &image.code(gap.start).unwrap_or_default()[..(gap.end - gap.start) as usize];
    gaps.retain(|gap| is_compiled || Trapped::may_be_in(code(gap)));
    if gaps.is_empty() {
        return Ok(gaps);
    }
    let unlisted = explore::find(image, &gaps, found, progress)?;
    let unknown = functions::gaps(gaps.iter().map(|gap| gap.start..gap.end), unlisted.iter().copied());
    found.statistics.suspects = unknown.iter().filter(|rest| Trapped::may_be_in(code(rest))).count() as u32;
    found.statistics.unlisted_functions = unlisted.len() as u32;
    let listed_sites = core::mem::take(&mut found.sites);
    scan::scan_more(image, &unlisted, found, progress)?;
    let may_move = if is_compiled { anchors::find(image, &unlisted, &found.calls) } else { Vec::new() };
    let has_room = |site: &scan::PatchSite| {
        functions::index_of(&unlisted, site.address).is_some_and(|index| may_move.get(index) == Some(&true))
    };
    recursive.extend(recursion::find(&unlisted, found).into_iter().filter(has_room));
    let sites = core::mem::replace(&mut found.sites, listed_sites);
    found.sites.extend(sites.into_iter().filter(has_room));
    Ok(unlisted)
}
