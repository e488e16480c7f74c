//! Numbers of processes and threads, and how many of them may exist.

use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::Cell;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::{CAP_SYS_ADMIN, CAP_SYS_RESOURCE, RLIMIT_NPROC};
use lockstep_runtime::single::Single;

use crate::errno::{Answer, EAGAIN, EEXIST, EINVAL, ESRCH};
use crate::memory::frames;
use crate::process::thread::Thread;
use crate::process::{Process, credentials, limits};

/// The first process. The machine ends when it ends.
pub const FIRST: u32 = 1;

/// When the numbers are used up, they begin again here.
pub const LOWEST_REUSED: u64 = 300;
/// The highest value of [`LIMIT`].
pub const HIGHEST_LIMIT: u64 = 1 << 22;

/// The newest number.
pub static LAST: AtomicU64 = AtomicU64::new(FIRST as u64);
/// All new numbers are lower.
pub static LIMIT: AtomicU64 = AtomicU64::new(HIGHEST_LIMIT);

/// All processes, until their parents have waited for them.
pub static PROCESSES: Single<BTreeMap<u32, Rc<Process>>> = Single::new(BTreeMap::new());
/// The threads of these processes.
pub static THREADS: Single<BTreeMap<u32, Rc<Thread>>> = Single::new(BTreeMap::new());

/// How many [`Reference`]s each number has.
static REFERENCES: Single<BTreeMap<u32, usize>> = Single::new(BTreeMap::new());

/// The number of a target of signals, or 0. New processes skip it, also after the target has ended.
pub struct Reference(Cell<u32>);

impl Reference {
    pub fn new(id: u32) -> Self {
        *REFERENCES.borrow_mut().entry(id).or_default() += 1;
        Reference(Cell::new(id))
    }

    pub fn get(&self) -> u32 {
        self.0.get()
    }

    pub fn set(&self, id: u32) {
        self.0.swap(&Self::new(id).0);
    }
}

impl Drop for Reference {
    fn drop(&mut self) {
        let references = &mut *REFERENCES.borrow_mut();
        match references.get_mut(&self.get()) {
            Some(count @ 2..) => *count -= 1,
            _ => _ = references.remove(&self.get()),
        }
    }
}

/// How many threads, and how many processes, may exist. Their kernel stacks then take a quarter of the memory.
pub fn most() -> u64 {
    (frames::usage().1 / 32).min(1 << 16)
}

/// All processes, by number.
pub fn all() -> Vec<Rc<Process>> {
    PROCESSES.borrow_mut().values().cloned().collect()
}

/// The threads of all processes, by number.
pub fn all_threads() -> Vec<Rc<Thread>> {
    THREADS.borrow_mut().values().cloned().collect()
}

/// The process of this number.
pub fn find(id: u32) -> Answer<Rc<Process>> {
    PROCESSES.borrow_mut().get(&id).cloned().ok_or(ESRCH)
}

/// Whether a process still has its number. After its parent has waited for it, another one may get that.
pub fn is_listed(process: &Rc<Process>) -> bool {
    find(process.id).is_ok_and(|found| Rc::ptr_eq(&found, process))
}

/// The thread of this number, whatever its process.
pub fn find_thread(id: u32) -> Answer<Rc<Thread>> {
    THREADS.borrow_mut().get(&id).cloned().ok_or(ESRCH)
}

/// The process that has this number, or a thread of this number.
pub fn find_by_thread(id: u32) -> Answer<Rc<Process>> {
    find(id).or_else(|_| find_thread(id).map(|thread| thread.process.clone()))
}

/// The processes of a group.
pub fn group(id: u32) -> Vec<Rc<Process>> {
    PROCESSES.borrow_mut().values().filter(|process| process.group.get() == id).cloned().collect()
}

/// Whether a thread, process, group or session has this number.
fn is_used(id: u32) -> bool {
    let names = |process: &Rc<Process>| [process.id, process.group.get(), process.session.get()].contains(&id);
    THREADS.borrow_mut().contains_key(&id) || PROCESSES.borrow_mut().values().any(names)
}

/// Whether the running thread's user has reached its limit of threads. Processes that have ended count too.
fn is_user_at_limit() -> bool {
    let (who, limit) = (credentials::current(), limits::soft(RLIMIT_NPROC));
    let (processes, threads) = (PROCESSES.borrow_mut(), THREADS.borrow_mut());
    let exempt = who.real_user == 0 || who.may(CAP_SYS_RESOURCE) || who.may(CAP_SYS_ADMIN);
    if exempt || ((processes.len() + threads.len()) as u64) < limit {
        return false;
    }
    let ended = processes.values().filter(|process| process.status.get().is_some());
    let all = ended.map(|process| &process.credentials).chain(threads.values().map(|thread| &thread.credentials));
    all.filter(|other| other.borrow().real_user == who.real_user).count() as u64 >= limit
}

/// Returns a number for a new process or thread of the running one: `wanted`, or the next that is free.
pub fn new(wanted: Option<u32>) -> Answer<u32> {
    if is_user_at_limit() { Err(EAGAIN) } else { take(wanted) }
}

/// Returns a number for a process that the kernel starts.
pub fn for_kernel() -> Answer<u32> {
    take(None)
}

fn take(wanted: Option<u32>) -> Answer<u32> {
    if PROCESSES.borrow_mut().len().max(THREADS.borrow_mut().len()) as u64 >= most() {
        return Err(EAGAIN);
    }
    let (next, limit) = (LAST.load(Relaxed) as u32 + 1, LIMIT.load(Relaxed) as u32);
    match wanted {
        Some(id) if !(1..limit).contains(&id) => Err(EINVAL),
        Some(id) if is_used(id) => Err(EEXIST),
        Some(id) => Ok(id),
        None => {
            let is_free = |id: &u32| !is_used(*id) && !REFERENCES.borrow_mut().contains_key(id);
            let id = (next..limit).chain(LOWEST_REUSED as u32..next.min(limit)).find(is_free).ok_or(EAGAIN)?;
            LAST.store(id.into(), Relaxed);
            Ok(id)
        }
    }
}
