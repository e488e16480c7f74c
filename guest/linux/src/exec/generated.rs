//! Code that programs generate at run time, such as Java or JavaScript. The rewriter has not seen it, so it may contain
//! instructions whose results depend on the host. JIT compilers execute these only when they start, and only `cpuid`.
//!
//! PVM cannot trap them. So each page is checked when it is first executed: `cpuid` is replaced, and any other one turns
//! on the machine's safe mode. What a program writes to the page later is not checked: JIT compilers would pay for that.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;

use lockstep_rewriter::unrewritten;
use lockstep_runtime::single::Single;
use lockstep_runtime::{pv, report};

use crate::arch::cpu;
use crate::clock;
use crate::memory::fault::Stale;
use crate::memory::frames::{self, PAGE};
use crate::memory::{self, user};
use crate::process::thread;
use crate::sched::{self, Timer};
use crate::tty::line;

/// For this long after a program has got memory for code, its code counts as new.
const NEW_NS: u64 = 2_000_000_000;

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
pub fn check(rip: u64, address: u64) {
    let memory = memory::current();
    let area = memory.borrow().area_at(address).map(|(_, area)| area.clone());
    let Some(area) = area.filter(|area| area.is_checked_at_fetch()) else { return };
    let page = address & !(PAGE - 1);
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
    memory.borrow().allow_execution(address);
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
