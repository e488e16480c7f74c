//! Too little memory, and too much: kills a process when nothing else helps, and gives free memory back to the host.

use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use linux_raw_sys::general::{CAP_IPC_LOCK, RLIMIT_AS, RLIMIT_DATA, RLIMIT_MEMLOCK, RLIMIT_STACK};
use lockstep_abi::pv::{DISCARD, DISCARD_MOST_PAGES};
use lockstep_runtime::single::Single;
use lockstep_runtime::{pv, report};

use crate::memory::frames::{self, PAGE};
use crate::memory::{self, Limits, mapped_cache, user};
use crate::process::{self, Process, credentials, limits, oom, thread};
use crate::sched::{self, Timer, WaitQueue};
use crate::{clock, fs};

/// How long a killed process may take to end before the next one is killed.
const PATIENCE_NS: u64 = 1_000_000_000;
/// How long memory must stay free before the host gets it back.
const IDLE_NS: u64 = 2_000_000_000;
/// The host gets it in steps of this many bytes and this distance, because the guest stands still meanwhile.
const STEP: (u64, u64) = (16 << 20, 20_000_000);

/// The process that was killed last, and when.
static VICTIM: Single<Option<(u32, u64)>> = Single::new(None);
/// Whether the machine takes memory back, and no timer for that is set.
static MAY_WATCH: AtomicBool = AtomicBool::new(false);

/// Takes over the RAM.
pub fn init() {
    memory::init(
        || mapped_cache::note_reclaim(memory::pages::spill::reclaim() & fs::volume::reclaim()),
        || {
            let [stack, addresses, data, locked] =
                [RLIMIT_STACK, RLIMIT_AS, RLIMIT_DATA, RLIMIT_MEMLOCK].map(limits::soft);
            Limits { stack, addresses, data, locked: if credentials::may(CAP_IPC_LOCK) { u64::MAX } else { locked } }
        },
    );
    MAY_WATCH.store(pv::present() && pv::read(DISCARD) == DISCARD_MOST_PAGES, Relaxed);
}

/// Returns when memory is not exhausted, or when the running thread must end. Called around each system call and after
/// each page fault, which the reserve lets finish. The caller must hold no borrows.
#[inline]
pub fn relieve() {
    mapped_cache::keep_margin();
    while frames::is_exhausted() && !thread::current().is_ending() {
        let victim = *VICTIM.borrow_mut();
        let has_memory = |id| process::find(id).is_ok_and(|process| process.try_memory().is_some());
        if victim.is_some_and(|(id, killed_ns)| has_memory(id) && clock::now_ns() < killed_ns + PATIENCE_NS) {
            if sched::sleep(&WaitQueue::new(), Some(clock::now_ns() + PATIENCE_NS / 1000)) == sched::Reason::Interrupted
            {
                sched::yield_now();
            }
        } else if !free_caches() && *VICTIM.borrow_mut() == victim {
            kill_largest();
        }
    }
}

/// Frees all that is also on a disk, or can go there. Returns whether that has ended the shortage.
fn free_caches() -> bool {
    frames::has_room(0) || {
        memory::unmap_stored_pages();
        fs::volume::write_back();
        fs::hidden::make_room(0);
        while !frames::has_room(0) && fs::hidden::spill_some() {}
        frames::has_room(0)
    }
}

/// Sizes count with `oom_score_adj`. A container that is beyond its limit loses its processes first. Exempt processes
/// come last, where Linux would panic.
fn kill_largest() {
    let lives = |process: &Rc<Process>| process.threads.borrow().iter().any(|thread| !thread.is_ending());
    let living: Vec<_> =
        process::all().into_iter().filter(lives).filter_map(|it| Some((it.try_memory()?, it))).collect();
    // Each container has one first process. Their usage is counted only now, because that walks their page tables.
    let containers = living.iter().filter(|(_, it)| it.id == it.namespace.first.get()).map(|(_, it)| &it.namespace);
    let greedy = Vec::from_iter(containers.filter(|namespace| {
        let own = living.iter().filter(|(_, it)| Rc::ptr_eq(&it.namespace, namespace));
        let bytes = own.map(|(memory, _)| memory.borrow().charged_bytes());
        namespace.memory_limit_mib.get().is_some_and(|limit| bytes.sum::<u64>() >> 20 >= limit)
    }));
    let is_greedy = |process: &Process| greedy.iter().any(|namespace| Rc::ptr_eq(&process.namespace, namespace));
    let largest = living.iter().max_by_key(|(memory, it)| {
        let badness = oom::badness(it);
        (badness.is_some(), is_greedy(it), badness, memory.borrow().weight())
    });
    let Some((memory, largest)) = largest else { return };
    let (name, mib) = (user::text(&largest.program.borrow().name), (memory.borrow().resident().0 * PAGE) >> 20);
    report!("linux: out of memory: killed {name}[{}], which had {mib} MiB", largest.id);
    let files = crate::ram_files::explain().inspect(|files| report!("linux: {files}"));
    let say = largest.namespace.say.borrow().as_ref().and_then(Weak::upgrade);
    if let Some(say) = say {
        let why = match () {
            () if is_greedy(largest) => "this service is beyond its mem_limit",
            () if living.iter().any(|(_, it)| it.oom_adjustment.get() != 0) => "it had the VM's highest oom_score",
            () => "it was the VM's largest process",
        };
        say(&alloc::format!("out of memory: killed {name}, which had {mib} MiB, because {why}"));
        files.iter().for_each(|files| say(files));
    }
    living.iter().filter(|(other, _)| Rc::ptr_eq(other, memory)).for_each(|(_, process)| process.end_for_memory());
    *VICTIM.borrow_mut() = Some((largest.id, clock::now_ns()));
}

/// Called between threads. Begins to watch free memory if the host keeps much of it. A guest without any sets no timer.
pub fn watch() {
    fs::hidden::poll();
    if MAY_WATCH.load(Relaxed) && frames::has_idle() {
        MAY_WATCH.store(false, Relaxed);
        frames::unneeded();
        sched::at(clock::now_ns() + IDLE_NS, Timer::Call(Rc::new(|| give_back(frames::unneeded()))));
    }
}

fn give_back(bytes: u64) {
    let (step, step_ns) = STEP;
    frames::give_back(bytes.min(step));
    if bytes > step && frames::has_idle() {
        sched::at(clock::now_ns() + step_ns, Timer::Call(Rc::new(move || give_back(bytes - step))));
    } else {
        MAY_WATCH.store(true, Relaxed);
    }
}
