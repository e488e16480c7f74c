//! File locks: of processes on ranges (`fcntl`), and of open files on whole files (`flock`).

use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{F_GETLK, F_RDLCK, F_SETLKW, F_UNLCK, F_WRLCK, LOCK_EX, LOCK_NB, LOCK_SH, LOCK_UN};
use lockstep_runtime::single::Single;

use crate::errno::{Answer, EAGAIN, EBADF, EINVAL};
use crate::fs::files::Open;
use crate::memory::user;
use crate::sched::{self, WaitQueue};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    Process(u32),
    Open(usize),
}

#[derive(Clone, Copy, Debug)]
struct Lock {
    file: (u64, u64),
    owner: Owner,
    exclusive: bool,
    start: u64,
    end: u64,
}

impl Lock {
    fn conflicts(&self, other: &Lock) -> bool {
        let same_kind = matches!(
            (self.owner, other.owner),
            (Owner::Process(_), Owner::Process(_)) | (Owner::Open(_), Owner::Open(_))
        );
        same_kind
            && self.file == other.file
            && self.owner != other.owner
            && (self.exclusive || other.exclusive)
            && self.start < other.end
            && other.start < self.end
    }
}

static LOCKS: Single<Vec<Lock>> = Single::new(Vec::new());

struct Released(WaitQueue);
// SAFETY: there is one processor, and nothing preempts the kernel.
unsafe impl Sync for Released {}
static RELEASED: Released = Released(WaitQueue::new());

/// Removes the owner's locks from a range. Locks that extend beyond it are cut.
fn release(file: (u64, u64), owner: Owner, start: u64, end: u64) {
    let locks = &mut *LOCKS.borrow_mut();
    let mut rest: Vec<Lock> = Vec::new();
    locks.retain(|lock| {
        let hit = lock.file == file && lock.owner == owner && lock.start < end && start < lock.end;
        if hit {
            rest.extend(
                [Lock { end: start, ..*lock }, Lock { start: end, ..*lock }].into_iter().filter(|l| l.start < l.end),
            );
        }
        !hit
    });
    locks.extend(rest);
}

fn acquire(lock: Lock, waits: bool) -> Answer {
    let attempt = || {
        if LOCKS.borrow_mut().iter().any(|other| other.conflicts(&lock)) {
            return None;
        }
        release(lock.file, lock.owner, lock.start, lock.end);
        LOCKS.borrow_mut().push(lock);
        Some(0)
    };
    let answer = if waits { sched::wait(&[&RELEASED.0], None, attempt)? } else { attempt() };
    // If a lock was replaced by a weaker one, others may succeed now.
    RELEASED.0.wake();
    answer.ok_or(EAGAIN)
}

/// `fcntl(F_GETLK, F_SETLK, F_SETLKW)` of the process with this number.
pub fn control(process: u32, open: &Rc<Open>, command: u32, at: u64) -> Answer {
    #[repr(C)]
    #[derive(Clone, Copy)]
    struct Request {
        kind: u16,
        whence: u16,
        start: i64,
        bytes: i64,
        process: u32,
    }
    let request: Request = user::get(at)?;
    let attributes = open.attributes();
    let base = match request.whence {
        0 => 0,
        1 => open.position.get(),
        2 => attributes.size,
        _ => return Err(EINVAL),
    };
    let from = base.checked_add_signed(request.start).ok_or(EINVAL)?;
    let (start, end) = match request.bytes {
        0 => (from, u64::MAX),
        bytes if bytes > 0 => (from, from + bytes as u64),
        bytes => (from.checked_add_signed(bytes).ok_or(EINVAL)?, from),
    };
    let kind = u32::from(request.kind);
    let owner = Owner::Process(process);
    let lock = Lock { file: (attributes.system, attributes.number), owner, exclusive: kind == F_WRLCK, start, end };
    if command == F_GETLK {
        let found = LOCKS.borrow_mut().iter().find(|other| other.conflicts(&lock)).copied();
        let answer = match found {
            None => Request { kind: F_UNLCK as u16, ..request },
            Some(other) => Request {
                kind: if other.exclusive { F_WRLCK as u16 } else { F_RDLCK as u16 },
                whence: 0,
                start: other.start as i64,
                bytes: if other.end == u64::MAX { 0 } else { (other.end - other.start) as i64 },
                process: if let Owner::Process(id) = other.owner { id } else { 0 },
            },
        };
        return user::put(at, answer).map(|()| 0);
    }
    match kind {
        F_UNLCK => {
            release(lock.file, owner, start, end);
            RELEASED.0.wake();
            Ok(0)
        }
        F_RDLCK if open.flags.get() & 3 == 1 => Err(EBADF),
        F_WRLCK if open.flags.get() & 3 == 0 => Err(EBADF),
        F_RDLCK | F_WRLCK => acquire(lock, command == F_SETLKW),
        _ => Err(EINVAL),
    }
}

/// `flock`
pub fn flock(open: &Rc<Open>, operation: u32) -> Answer {
    let attributes = open.attributes();
    let (file, owner) = ((attributes.system, attributes.number), Owner::Open(Rc::as_ptr(open) as usize));
    match operation & !LOCK_NB {
        LOCK_UN => {
            release(file, owner, 0, u64::MAX);
            RELEASED.0.wake();
            Ok(0)
        }
        kind @ (LOCK_SH | LOCK_EX) => {
            let lock = Lock { file, owner, exclusive: kind == LOCK_EX, start: 0, end: u64::MAX };
            acquire(lock, operation & LOCK_NB == 0)
        }
        _ => Err(EINVAL),
    }
}

/// Releases the locks of a process that closes the file or ends.
pub fn forget_process(id: u32) {
    LOCKS.borrow_mut().retain(|lock| lock.owner != Owner::Process(id));
    RELEASED.0.wake();
}

/// Releases the locks of an open file that is closed.
pub fn forget_open(open: &Open) {
    let owner = Owner::Open(core::ptr::from_ref(open) as usize);
    let had = LOCKS.borrow_mut().iter().any(|lock| lock.owner == owner);
    if had {
        LOCKS.borrow_mut().retain(|lock| lock.owner != owner);
        RELEASED.0.wake();
    }
}
