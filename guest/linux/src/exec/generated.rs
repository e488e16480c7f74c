//! Code that programs generate at run time, such as Java or JavaScript. The rewriter has not seen it, so it may contain
//! instructions whose results depend on the host. JIT compilers execute these only when they start, and only `cpuid`.
//!
//! PVM cannot trap them. So each page is checked when it is first executed: `cpuid` is replaced, and any other one turns
//! on the machine's safe mode. Only a process's first pages are [watched](watch) further: JIT compilers would pay for more.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;

use lockstep_rewriter::unrewritten;
use lockstep_runtime::single::Single;
use lockstep_runtime::{pv, report};

use crate::arch::cpu;
use crate::arch::entry::Registers;
use crate::clock;
use crate::exec::emulate::REPLACED_FXSAVE;
use crate::memory::fault::Stale;
use crate::memory::frames::{self, PAGE};
use crate::memory::page_map::is_program;
use crate::memory::{self, user};
use crate::process::thread;
use crate::sched::{self, Timer};
use crate::tty::line;

/// For this long after a program has got memory for code, its code counts as new.
const NEW_NS: u64 = 2_000_000_000;

/// How often the pages of one address space are watched.
const MAX_WATCHES: u32 = 32;

/// When the last code stops being new.
static UNTIL_NS: Single<Option<u64>> = Single::new(None);

/// Called when memory becomes executable that the rewriter has not seen. Reports new code to the machine: see
/// [`NEW_CODE`](lockstep_abi::pv::NEW_CODE).
pub fn announce() {
    if !pv::present() {
        return;
    }
    if UNTIL_NS.borrow_mut().replace(clock::now_ns() + NEW_NS).is_none() {
        pv::write(lockstep_abi::pv::NEW_CODE, 1);
        wait();
    }
}

fn wait() {
    let until = *UNTIL_NS.borrow_mut();
    let Some(until) = until else { return };
    if until > clock::now_ns() {
        sched::at(until, Timer::Call(Rc::new(wait)));
    } else {
        *UNTIL_NS.borrow_mut() = None;
        pv::write(lockstep_abi::pv::NEW_CODE, 0);
    }
}

/// How much is known against the program that the host was shown.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    None,
    /// It runs code that the rewriter has not seen.
    Unseen,
    /// That code cannot be replayed.
    Found,
}

static EVIDENCE: Single<Evidence> = Single::new(Evidence::None);

/// Shows the host the running program as the cause of a divergence, unless another one is more suspect.
fn blame(evidence: Evidence, why: &str) -> String {
    let process = &thread::current().process;
    let text = format!("{}[{}] {why}", user::text(&process.program.borrow().name), process.id);
    let known = &mut *EVIDENCE.borrow_mut();
    if evidence >= *known {
        *known = evidence;
        line::show_suspect(&text);
    }
    text
}

/// The running process is the first one, and has loaded a program.
pub fn main_program_starts() {
    blame(Evidence::None, "is the main program, and no cause is known");
}

/// The files for whose rewriting there was too little memory.
static TOO_LARGE: Single<BTreeSet<Rc<[u8]>>> = Single::new(BTreeSet::new());

/// The file at this path runs unchanged, and more memory would help.
pub fn note_lack_of_memory(path: &Rc<[u8]>) {
    TOO_LARGE.borrow_mut().insert(path.clone());
}

/// Keeps the safe mode on while an address space has it.
struct Unchecked;

impl Drop for Unchecked {
    fn drop(&mut self) {
        line::count_unchecked(-1);
        *EVIDENCE.borrow_mut() = Evidence::Unseen;
    }
}

/// The running program has got a fault at `address` for its instruction at `rip`, and the page is mapped now.
pub fn check(&Registers { rip, rsp, .. }: &Registers, address: u64) {
    let (memory, page) = (memory::current(), address & !(PAGE - 1));
    let call = memory.borrow_mut().watched_call.take_if(|[_, caller]| *caller == page);
    if let Some([called, _]) = call {
        memory.borrow().allow_execution(called, false);
        Stale::Neighbours.flush(true);
    }
    let area = memory.borrow().area_at(address).map(|(_, area)| area.clone());
    let Some(area) = area.filter(|area| area.is_checked_at_fetch()) else { return };
    let start = rip.min(page);
    // Reading may wait for the disk, and other threads may change the area meanwhile. Then the fault comes again.
    let Ok(code) = user::input(start, (page + PAGE - start) as usize) else { return };
    if !memory.borrow().area_at(address).is_some_and(|(_, area)| area.protection.execute) {
        return;
    }
    let (found, what) = match area.traits.not_rewritten {
        true => {
            let why = if TOO_LARGE.borrow_mut().contains(&area.name) { " because memory was short" } else { "" };
            (unrewritten::may_have(code), format!("{}, which is not rewritten{why}", user::text(&area.name)))
        }
        false => (unrewritten::reaches(code, (rip - start) as usize), "generated code".into()),
    };
    match found.filter(|_| memory.borrow().unchecked.is_none()) {
        Some(instruction) => {
            memory.borrow_mut().unchecked = Some(Rc::new(Unchecked));
            line::count_unchecked(1);
            let text = blame(Evidence::Found, &format!("has `{instruction}` in {what}"));
            // Both are exits, so the safe mode begins before the code runs.
            if cpu::get().is_hardware() {
                pv::write(lockstep_abi::pv::STREAMS_FLUSH, 0);
            } else {
                report!("linux: {text}. That cannot be replayed here, so a log has the guest's state until it ends");
            }
        }
        None => drop(blame(Evidence::Unseen, &format!("runs {what}"))),
    }
    if area.is_private_memory() && unrewritten::reaches_cpuid(code, (rip - start) as usize) {
        replace_cpuid(rip, address);
    }
    if area.is_private_memory() && cpu::get().is_portable() {
        replace_fxsave(page, area.end);
    }
    memory.borrow().allow_execution(address, true);
    // Reading the page has loaded the TLB again.
    Stale::Rights.flush(true);
    if area.is_private_memory() && memory.borrow().watches < MAX_WATCHES {
        watch(page, rsp, area.protection.write);
    }
}

/// Has a page checked again after a write, and at its next call if it may have another `cpuid`. Java writes its probe
/// beside a function that has run, and calls that once more before the probe.
fn watch(page: u64, rsp: u64, is_writable: bool) {
    let memory = memory::current();
    let has_stack = is_program(rsp, 8) && rsp.is_multiple_of(8) && memory.borrow().is_present(rsp, false);
    let is_suspect = has_stack && user::input(page, PAGE as usize).is_ok_and(unrewritten::may_have_cpuid);
    // If this is no return address, at worst another page gets a needless fault.
    let caller = is_suspect.then(|| user::get::<u64>(rsp).ok()).flatten().map(|at| at & !(PAGE - 1));
    let caller = caller.filter(|&caller| caller != page && is_program(caller, 1));
    if is_writable || caller.is_some() {
        let memory = &mut *memory.borrow_mut();
        (memory.watches, memory.watched_call) = (memory.watches + 1, caller.map(|caller| [page, caller]));
        memory.watch_writes(page);
        caller.into_iter().for_each(|caller| memory.allow_execution(caller, false));
        Stale::Neighbours.flush(true);
    }
}

/// Makes the code at `rip` see the guest's processor. It may continue in the page after that of `address`.
fn replace_cpuid(rip: u64, address: u64) {
    let (memory, page) = (memory::current(), address & !(PAGE - 1));
    let area = memory.borrow().area_at(address).map_or(0..0, |(first, area)| first..area.end);
    let has_next = area.contains(&(page + PAGE)) && memory.borrow().is_present(page + PAGE, false);
    let (start, end) = (rip.min(page), page + if has_next { 2 * PAGE } else { PAGE });
    // Half a patch would be worse than none.
    let is_possible = area.contains(&start) && frames::has_room(16 * PAGE);
    let Some(code) = user::input(start, (end - start) as usize).ok().filter(|_| is_possible) else { return };
    for (offset, byte) in unrewritten::cpuid_patches(code, (rip - start) as usize) {
        memory.borrow().patch(start + offset as u64, byte).expect("the page is mapped, and there is room");
    }
    Stale::Neighbours.flush(true);
}

/// Java saves its registers with `sub rsp, SIZE; fxsave64 [rsp]`, which leaves the host's `MXCSR_MASK` on its stacks.
/// Makes those trap that begin in this page. Their ten fixed bytes are taken for code, without a path to them.
fn replace_fxsave(page: u64, area_end: u64) {
    const LENGTH: usize = 12;
    let memory = memory::current();
    let has_next = page + PAGE < area_end && memory.borrow().is_present(page + PAGE, false);
    let Ok(code) = user::input(page, PAGE as usize + if has_next { LENGTH - 1 } else { 0 }) else { return };
    let is_save = |bytes: &[u8]| matches!(bytes, [0x48, 0x81, 0xec, _, _, 0, 0, 0x48, 0x0f, 0xae, 0x04, 0x24]);
    let found = Vec::from_iter((page + 7..).zip(code.windows(LENGTH)).filter(|it| is_save(it.1)).map(|it| it.0));
    for address in found {
        // Without memory for the patch, the instruction still works.
        let _ = memory.borrow().patch(address, REPLACED_FXSAVE[0]);
        Stale::Neighbours.flush(true);
    }
}
