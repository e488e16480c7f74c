//! Rewrites the machine code of a Linux program, so that it runs in a deterministic machine. The file itself does not
//! change.
//!
//! | in the code | replaced by |
//! | --- | --- |
//! | `syscall` | a jump into the kernel, which is in the same address space |
//! | `rdtsc`, `cpuid`, … : their results are not in the log | an invalid opcode of the same length: [`Trapped`] |
//! | `xsave`, `xrstor` | the same for the announced components only, which the header marks as in use |
//! | `fnstenv`, `fnsave`, `fxsave` | the same, and then the x87's pointers and other bytes that show the host are fixed |
//! | backward jumps, indirect jumps, calls that may recurse | the same, with a *safepoint* before them |
//!
//! No instruction changes its address, and nothing is pushed on the stack. Near each site, one or two instructions become
//! a jump (`detour`) to a *stub*, which executes them and jumps back. A site without `room` for a jump stays unchanged: a
//! `syscall` there traps, and a loop has no safepoint. [`Statistics`] counts these sites.
//!
//! Functions are listed in the file's tables (`functions`), or found without them (`explore`). Only those of their bytes
//! change that are known to be code (`reach`).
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
//! **An invalid opcode** in a program: continue at its [`Origins::copy`], or use [`Trapped::decode`]. **A fault in a
//! stub**: [`Origins::origin`] returns the address of the original instruction, which a signal handler must see. If the
//! stub has borrowed registers, restore them and continue there. **A page of code that becomes writable**: take back its
//! optional patches.
//!
//! All threads use the same scratch words for safepoints, so inside a stub the kernel may switch threads only at these
//! two places, or at a fault.
#![cfg_attr(not(test), no_std)]
#![forbid(unsafe_code)]

extern crate alloc;
// The checker uses only the public items.
#[cfg(test)]
extern crate self as lockstep_rewriter;

mod anchors;
mod approximation;
mod branches;
mod detour;
mod elf;
mod explore;
mod functions;
mod index;
mod interpreter;
mod liveness;
mod loops;
mod original;
mod origins;
mod reach;
mod recursion;
mod room;
mod scan;
mod sites;
mod skim;
mod state;
#[doc(hidden)]
pub mod stored;
mod stubs;
mod targets;
#[cfg(test)]
mod tests;
mod transcendental;
mod trapped;
pub mod unrewritten;
mod unroll;

use alloc::vec::Vec;
pub use elf::Error;
use functions::Function;
pub use origins::Origins;
#[doc(hidden)]
pub use transcendental::Transcendental;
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
    /// Where `rax`, `rcx` and `rdx` are while a stub has borrowed them.
    #[doc(hidden)]
    pub const BORROWED: [u32; 3] = [REGISTER, FLAGS, RESUME];
    /// Size of all words, in bytes.
    pub const SIZE: u32 = 32;
    /// Only for lockstep's kernel: 32 more bytes, aligned, for a vector register.
    #[doc(hidden)]
    pub const VECTOR: u32 = SIZE;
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
    origins: Origins,
    relocations: stored::Relocations,
}

impl Rewritten {
    /// The original address of an instruction in the stubs, if it can fault. Both addresses are relative to the program
    /// headers.
    pub fn origin(&self, address: u64) -> Option<u64> {
        let offset = u32::try_from(address.checked_sub(self.stubs_at)?).ok()?;
        Some(self.stubs_at.wrapping_add_signed(self.origins.origin(offset)?.into()))
    }
}

/// Up to eight bytes that replace code of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Patch {
    /// Address, relative to the program headers.
    pub address: u64,
    bytes: [u8; Patch::MAX_BYTES],
    length: u8,
}

impl Patch {
    const MAX_BYTES: usize = 8;

    fn new(address: u64, new: &[u8]) -> Patch {
        let mut bytes = [0; Patch::MAX_BYTES];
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
    rewrite_extended(file, targets, machine, None)
}

/// What lockstep's kernel offers beyond a [`Machine`].
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct Extensions<'a> {
    /// A routine for `rdtsc` that is copied into the stubs, and reached by a jump where there is room for one. It sets
    /// `rax` and `rdx`, and continues where `rdx` pointed, or at [`scratch::RESUME`] after a tick.
    pub counter: &'a [u8],
    /// An entry like [`Targets::preempt`], at which [`scratch::RESUME`] points to a replaced [`Transcendental`].
    pub emulation: u32,
}

/// Like [`rewrite_with`]. With `extensions`, it also replaces the approximate and transcendental instructions.
#[doc(hidden)]
pub fn rewrite_extended(
    file: &[u8],
    targets: &Targets,
    machine: &Machine,
    extensions: Option<Extensions>,
) -> Result<Option<Rewritten>, Error> {
    let image = elf::Image::read(file)?;
    let listed = functions::find(&image);
    let mut found = scan::scan(&image, &listed, machine.progress)?;
    let mut recursive = recursion::find(&listed, &found);
    add_unlisted(&image, &listed, &mut found, &mut recursive, machine.progress)?;
    if found.statistics.functions == 0 {
        return if image.go_table.is_some() { Err(Error::GoTable) } else { Ok(None) };
    }
    (found.calls, found.leads) = Default::default();
    Ok(Some(sites::rewrite(&image, &mut found, &recursive, targets, machine, extensions)?))
}

/// Adds the code that the tables do not list, and returns it. Unless that is nearly all of the file, it is hand-written
/// or embedded, and the program may copy it. Then it gets no jumps to stubs.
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
    for gap in
        gaps.extract_if(.., |gap| !(is_compiled || Trapped::may_be_in(code(gap)) || state::Save::may_be_in(code(gap))))
    {
        explore::add_targets(image, gap.start..gap.end, &mut found.targets);
    }
    if gaps.is_empty() {
        return Ok(gaps);
    }
    let unlisted = explore::find(image, &gaps, listed, found, progress)?;
    let unknown = functions::gaps(gaps.iter().map(|gap| gap.start..gap.end), unlisted.iter().copied());
    found.statistics.suspects = unknown.iter().filter(|rest| Trapped::may_be_in(code(rest))).count() as u32;
    found.statistics.unlisted_functions = unlisted.len() as u32;
    let listed_sites = core::mem::take(&mut found.sites);
    scan::scan_more(image, &unlisted, reach::Source::Exploration, found, progress)?;
    let may_move = if is_compiled { anchors::find(image, &unlisted, &found.calls) } else { Vec::new() };
    let has_room = |site: &scan::PatchSite| {
        functions::index_of(&unlisted, site.address).is_some_and(|index| may_move.get(index) == Some(&true))
    };
    recursive.extend(recursion::find(&unlisted, found).into_iter().filter(has_room));
    let sites = core::mem::replace(&mut found.sites, listed_sites);
    found.sites.extend(sites.into_iter().filter_map(|site| if has_room(&site) { Some(site) } else { site.in_place() }));
    Ok(unlisted)
}
