//! Advisory locks: on ranges of files (`fcntl`), and on whole files (`flock`).

use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::sync::atomic::AtomicU64;

use linux_raw_sys::general::{
    F_GETLK, F_OFD_GETLK, F_OFD_SETLK, F_OFD_SETLKW, F_RDLCK, F_SETLKW, F_UNLCK, F_WRLCK, LOCK_EX, LOCK_NB, LOCK_SH,
    LOCK_UN, O_RDONLY, O_WRONLY, SEEK_CUR, SEEK_END, SEEK_SET,
};
use lockstep_heap::TryGrow;
use lockstep_runtime::single::Single;

use crate::errno::{Answer, EAGAIN, EDEADLK, EINVAL, ENOLCK, EOVERFLOW};
use crate::fs::FileId;
use crate::fs::files::{MOST_BYTES, Open};
use crate::memory::{fallible, frames, user};
use crate::sched::{self, WaitQueue};

/// The end of a lock that reaches beyond every size.
pub const ENDLESS: u64 = MOST_BYTES + 1;

/// How many seconds the holder of a lease has to give it up.
pub static LEASE_BREAK_S: AtomicU64 = AtomicU64::new(45);

/// Whose a lock is. Open files are identified by their address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// A range of a process.
    Process(u32),
    /// A range of an open file.
    Open(usize),
    /// `flock` of an open file. It does not conflict with the other two.
    Whole(usize),
}

/// A lock.
#[derive(Clone, Copy, Debug)]
pub struct Lock {
    pub owner: Owner,
    /// The process that has taken it.
    pub process: u32,
    pub exclusive: bool,
    pub start: u64,
    pub end: u64,
}

impl Lock {
    fn conflicts(&self, other: &Lock) -> bool {
        matches!(self.owner, Owner::Whole(_)) == matches!(other.owner, Owner::Whole(_))
            && self.owner != other.owner
            && (self.exclusive || other.exclusive)
            && self.start < other.end
            && other.start < self.end
    }
}

/// The locks of one file.
#[derive(Default)]
struct Locks {
    /// Sorted by their start.
    held: Vec<Lock>,
    released: Rc<WaitQueue>,
}

static FILES: Single<BTreeMap<FileId, Locks>> = Single::new(BTreeMap::new());
/// The locks that threads wait for, each with the address of the thread's request.
static WANTED: Single<Vec<(usize, FileId, Lock)>> = Single::new(Vec::new());

/// All locks, for `/proc`.
pub fn all() -> Answer<Vec<(FileId, Lock)>> {
    fallible::collect(FILES.borrow_mut().iter().flat_map(|(file, locks)| locks.held.iter().map(|lock| (*file, *lock))))
}

fn conflict(file: FileId, lock: &Lock) -> Option<Lock> {
    FILES.borrow_mut().get(&file)?.held.iter().find(|other| other.conflicts(lock)).copied()
}

/// Removes the owner's locks from the range of `range`. If `set`, puts that lock there, joined with its neighbours.
fn replace(file: FileId, mut range: Lock, set: bool) -> Answer<()> {
    let mut files = FILES.borrow_mut();
    if set && !frames::has_room(0) {
        return Err(ENOLCK);
    }
    let locks = if set { Some(files.entry(file).or_default()) } else { files.get_mut(&file) };
    let Some(Locks { held, released }) = locks else { return Ok(()) };
    // A first lock must not fail here, or the file would stay in the table.
    if !held.is_empty() && (set || range.start != 0 || range.end != ENDLESS) {
        held.try_grow(2).map_err(|_| ENOLCK)?;
    }
    let (start, end) = (range.start, range.end);
    let mut rests = Vec::new();
    held.retain(|lock| {
        let touches = lock.owner == range.owner && lock.start <= end && start <= lock.end;
        if touches && set && lock.exclusive == range.exclusive {
            (range.start, range.end) = (range.start.min(lock.start), range.end.max(lock.end));
        } else if touches {
            let parts = [Lock { end: start, ..*lock }, Lock { start: end, ..*lock }];
            rests.extend(parts.into_iter().filter(|part| part.start < part.end));
        }
        !touches
    });
    for lock in rests.into_iter().chain(set.then_some(range)) {
        held.insert(held.partition_point(|other| other.start <= lock.start), lock);
    }
    let released = released.clone();
    if held.is_empty() {
        files.remove(&file);
    }
    drop(files);
    // Others may also succeed if a lock was replaced by a weaker one.
    released.wake();
    Ok(())
}

fn release_all(file: FileId, owner: Owner) {
    let has_any = FILES.borrow_mut().get(&file).is_some_and(|locks| locks.held.iter().any(|lock| lock.owner == owner));
    if has_any {
        let everything = Lock { owner, process: 0, exclusive: false, start: 0, end: ENDLESS };
        replace(file, everything, false).expect("removing whole locks needs no memory");
    }
}

/// Whether `holder` waits, directly or through others, for a lock of `waiter`. Only processes are followed: any thread
/// could release the lock of an open file.
fn is_deadlock(waiter: Owner, mut holder: Owner) -> bool {
    let wanted = WANTED.borrow_mut();
    for _ in 0..wanted.len() {
        let request = wanted.iter().find(|(.., lock)| lock.owner == holder && matches!(holder, Owner::Process(_)));
        let Some(next) = request.and_then(|(_, file, lock)| conflict(*file, lock)) else { return false };
        if next.owner == waiter {
            return matches!(waiter, Owner::Process(_));
        }
        holder = next.owner;
    }
    false
}

fn acquire(file: FileId, lock: Lock, waits: bool) -> Answer {
    while let Some(other) = conflict(file, &lock) {
        if !waits {
            return Err(EAGAIN);
        }
        if is_deadlock(lock.owner, other.owner) {
            return Err(EDEADLK);
        }
        let (key, released) = (&raw const lock as usize, FILES.borrow_mut()[&file].released.clone());
        WANTED.borrow_mut().push((key, file, lock));
        let mut has_waited = false;
        let woken = sched::wait(&[&released], None, || core::mem::replace(&mut has_waited, true).then_some(()));
        WANTED.borrow_mut().retain(|(other, ..)| *other != key);
        woken?;
    }
    replace(file, lock, true).map(|()| 0)
}

/// `struct flock`, with its padding.
#[repr(C)]
#[derive(Clone, Copy)]
struct Request {
    kind: u16,
    whence: u16,
    padding: u32,
    start: i64,
    bytes: i64,
    process: i32,
    more_padding: u32,
}

impl Request {
    fn range(&self, open: &Open) -> Answer<(u64, u64)> {
        let base = match self.whence.into() {
            SEEK_SET => 0,
            SEEK_CUR => open.position.get(),
            SEEK_END => open.attributes().size,
            _ => return Err(EINVAL),
        };
        let from = u64::try_from((base as i64).checked_add(self.start).ok_or(EOVERFLOW)?).map_err(|_| EINVAL)?;
        match self.bytes {
            0 => Ok((from, ENDLESS)),
            1.. if from + self.bytes as u64 > ENDLESS => Err(EOVERFLOW),
            1.. => Ok((from, from + self.bytes as u64)),
            _ => Ok((from.checked_add_signed(self.bytes).ok_or(EINVAL)?, from)),
        }
    }
}

/// The commands of `fcntl` for locks, by the process with this number.
pub fn control(process: u32, open: &Rc<Open>, command: u32, at: u64) -> Answer {
    let request: Request = user::get(at)?;
    let (file, (start, end)) = (open.attributes().id(), request.range(open)?);
    let owner = match command {
        F_OFD_GETLK | F_OFD_SETLK | F_OFD_SETLKW if request.process != 0 => return Err(EINVAL),
        F_OFD_GETLK | F_OFD_SETLK | F_OFD_SETLKW => Owner::Open(Rc::as_ptr(open) as usize),
        _ => Owner::Process(process),
    };
    let lock = Lock { owner, process, exclusive: u32::from(request.kind) == F_WRLCK, start, end };
    match (command, request.kind.into()) {
        (F_GETLK | F_OFD_GETLK, F_RDLCK | F_WRLCK) => {
            let answer = conflict(file, &lock).map_or(Request { kind: F_UNLCK as u16, ..request }, |other| Request {
                kind: if other.exclusive { F_WRLCK as u16 } else { F_RDLCK as u16 },
                whence: 0,
                start: other.start as i64,
                bytes: if other.end == ENDLESS { 0 } else { (other.end - other.start) as i64 },
                process: if let Owner::Process(id) = other.owner { id as i32 } else { -1 },
                ..request
            });
            user::put(at, answer).map(|()| 0)
        }
        (F_GETLK | F_OFD_GETLK, _) => Err(EINVAL),
        (_, F_UNLCK) => replace(file, lock, false).map(|()| 0),
        (_, F_RDLCK | F_WRLCK) => {
            open.permit(if lock.exclusive { O_WRONLY } else { O_RDONLY })?;
            acquire(file, lock, matches!(command, F_SETLKW | F_OFD_SETLKW))
        }
        _ => Err(EINVAL),
    }
}

/// `flock`, by the process with this number.
pub fn flock(process: u32, open: &Rc<Open>, operation: u32) -> Answer {
    let (file, owner) = (open.attributes().id(), Owner::Whole(Rc::as_ptr(open) as usize));
    let lock = Lock { owner, process, exclusive: operation & LOCK_EX != 0, start: 0, end: ENDLESS };
    match operation & !LOCK_NB {
        LOCK_UN => {
            release_all(file, owner);
            Ok(0)
        }
        LOCK_SH | LOCK_EX => {
            // Two that convert their shared locks would otherwise wait for each other.
            if conflict(file, &lock).is_some() {
                release_all(file, owner);
            }
            acquire(file, lock, operation & LOCK_NB == 0)
        }
        _ => Err(EINVAL),
    }
}

/// Releases a process's locks on a file. POSIX demands it when the process closes any descriptor of that file.
pub fn forget_descriptor(process: u32, open: &Open) {
    if !FILES.borrow_mut().is_empty() && !open.is_path() {
        release_all(open.attributes().id(), Owner::Process(process));
    }
}

/// Releases the locks of a process that ends.
pub fn forget_process(id: u32) {
    let files: Vec<FileId> = FILES.borrow_mut().keys().copied().collect();
    files.into_iter().for_each(|file| release_all(file, Owner::Process(id)));
}

/// Releases the locks of an open file that is closed.
pub(super) fn forget_open(open: &Open) {
    if !FILES.borrow_mut().is_empty() {
        let (file, address) = (open.attributes().id(), core::ptr::from_ref(open) as usize);
        release_all(file, Owner::Open(address));
        release_all(file, Owner::Whole(address));
    }
}
