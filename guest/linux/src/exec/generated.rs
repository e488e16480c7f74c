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
use core::ops::Range;

use lockstep_rewriter::unrewritten;
use lockstep_runtime::single::Single;
use lockstep_runtime::{pv, report};

use crate::arch::cpu;
use crate::arch::entry::Registers;
use crate::clock;
use crate::memory::fault::Stale;
use crate::memory::frames::{self, PAGE};
use crate::memory::page_map::is_program;
use crate::memory::{self, Area, Code, user};
use crate::process::thread;
use crate::sched::{self, Timer};
use crate::tty::line;

/// For this long after a program has got memory for code, its code counts as new.
const NEW_NS: u64 = 2_000_000_000;

/// How often the pages of one address space are watched since its last patch.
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
    let call = memory.borrow_mut().watched_call.take_if(|(_, caller)| *caller == page);
    if let Some((called, _)) = call {
        let pages = called.step_by(PAGE as usize).filter(|&page| memory.borrow().code_at(page) == Code::Program);
        pages.for_each(|page| memory.borrow().allow_execution(page, false));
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
    // Before the first read, so that a host with shadow page tables maps the page only once.
    memory.borrow().allow_execution(address, true);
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
    // A function may continue in the next page.
    let has_next = page + PAGE < area.end && memory.borrow().is_present(page + PAGE, false);
    let pages = page..page + if has_next { 2 * PAGE } else { PAGE };
    if area.is_private_memory() {
        patch(rip, start..pages.end);
    }
    // The TLB may have loaded the old entry again.
    Stale::Rights.flush(true);
    if area.is_private_memory() && memory.borrow().watches < MAX_WATCHES {
        watch(pages, rsp, area.protection.write);
    }
    memory.borrow_mut().note_new_code(page);
}

/// Whether Java's `pushf` or `fxsave` may need a patch here. They leave undefined flags and the host's
/// `MXCSR_MASK` on the stack.
fn may_have_save(code: &[u8]) -> bool {
    cpu::get().is_portable() && unrewritten::may_have_save(code)
}

/// Has the first of these pages checked again after a write, and all at their next call if they may need more patches.
/// Java writes its probes beside a function that has run, and calls that once more before them.
fn watch(pages: Range<u64>, rsp: u64, is_writable: bool) {
    let (memory, page) = (memory::current(), pages.start);
    let continues_call = memory.borrow().watched_call.as_ref().is_some_and(|(called, _)| called.start + PAGE == page);
    let has_stack = is_program(rsp, 8) && rsp.is_multiple_of(8) && memory.borrow().is_present(rsp, false);
    let code = user::input(page, (pages.end - page) as usize).ok().filter(|_| has_stack && !continues_call);
    let is_suspect = code.is_some_and(|code| unrewritten::may_have_cpuid(code) || may_have_save(code));
    // If this is no return address, at worst another page gets a needless fault. Only stubs must never get one.
    let caller = is_suspect.then(|| user::get::<u64>(rsp).ok()).flatten().map(|at| at & !(PAGE - 1));
    let may_call = |(_, area): (u64, &Area)| area.protection.execute && area.code != Code::Stubs;
    let caller = caller.filter(|&caller| caller != page && memory.borrow().area_at(caller).is_some_and(may_call));
    if is_writable || caller.is_some() {
        let mut memory = memory.borrow_mut();
        memory.watches += 1;
        memory.watch_writes(page);
        if let Some(caller) = caller {
            memory.watched_call = Some((pages, caller));
            memory.allow_execution(caller, false);
        }
        drop(memory);
        Stale::Neighbours.flush(true);
    }
}

/// Makes the code in this range of private memory see the guest's processor. The program is about to execute `rip`.
fn patch(rip: u64, Range { start, end }: Range<u64>) {
    let (memory, entry) = (memory::current(), (rip - start) as usize);
    let is_one_area = memory.borrow().area_at(start).is_some_and(|(_, area)| end <= area.end);
    let Some(code) = user::input(start, (end - start) as usize).ok().filter(|_| is_one_area) else { return };
    let mut patches = Vec::new();
    if unrewritten::reaches_cpuid(code, entry) {
        // Half a patch would be worse than none.
        if frames::has_room(16 * PAGE) {
            patches = unrewritten::cpuid_patches(code, entry);
        }
        if patches.is_empty() || unrewritten::has_cpuid_after_call(code, entry) {
            announce();
        }
    }
    if may_have_save(code) {
        let is_jvm = |(_, area): (u64, &Area)| area.protection.execute && area.name.ends_with(b"/libjvm.so");
        let is_in_jvm = |at| memory.borrow().area_at(at).is_some_and(is_jvm);
        patches.extend(unrewritten::save_patches(code, start, entry, is_in_jvm));
    }
    if patches.is_empty() {
        return;
    }
    for (offset, byte) in patches {
        // Only the single byte of a `pushf` or an `fxsave` can lack memory, and then that instruction still works.
        let _ = memory.borrow().patch(start + offset as u64, byte);
    }
    // Probes come in groups, and each is patched only when it is called.
    memory.borrow_mut().watches = 0;
    Stale::Neighbours.flush(true);
}
