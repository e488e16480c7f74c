//! System V message queues.

use alloc::collections::VecDeque;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::{CAP_SYS_ADMIN, CAP_SYS_RESOURCE};
use lockstep_heap::TryGrow;

use super::sysv::{self, Kind, NO_WAIT, Object, Table, now_s, pair};
use crate::errno::{Answer, E2BIG, EAGAIN, EIDRM, EINVAL, ENOMEM, ENOMSG, ENOSYS, Errno};
use crate::fs::{READ, WRITE};
use crate::memory::user;
use crate::process::{self, credentials};
use crate::sched::{self, WaitQueue};
use crate::signal;

/// The bytes of a message, the capacity of a new queue, and the number of queues.
pub static MOST_BYTES: AtomicU64 = AtomicU64::new(8192);
pub static CAPACITY: AtomicU64 = AtomicU64::new(16384);
pub static MOST_QUEUES: AtomicU64 = AtomicU64::new(32000);

/// Flags of `msgrcv`.
const TRUNCATE: u32 = 0o10000;
const EXCEPT: u32 = 0o20000;
const COPY: u32 = 0o40000;

static QUEUES: Table<Queue> = Table::new();

#[derive(Default)]
struct Queue {
    /// Type and text of each.
    messages: RefCell<VecDeque<(i64, Vec<u8>)>>,
    bytes: Cell<u64>,
    /// The limit both of the bytes and of the number of messages.
    capacity: Cell<u64>,
    /// The process that has sent last, and when.
    sender: Cell<(u32, u64)>,
    /// The same for receiving.
    receiver: Cell<(u32, u64)>,
    changed: WaitQueue,
}

impl Queue {
    fn count(&self) -> u64 {
        self.messages.borrow().len() as u64
    }
}

impl Kind for Queue {
    const STAT_BY_INDEX: u32 = 11;

    fn status(queue: &Object<Self>) -> Vec<u64> {
        let ((sender, sent_s), (receiver, received_s)) = (queue.sender.get(), queue.receiver.get());
        let sizes = [queue.bytes.get(), queue.count(), queue.capacity.get()];
        [[sent_s, received_s, queue.changed_s.get()], sizes, [pair(sender, receiver), 0, 0]].concat()
    }

    fn info(queues: Option<&[Rc<Object<Self>>]>) -> Vec<u64> {
        let [bytes, capacity, most] = [&MOST_BYTES, &CAPACITY, &MOST_QUEUES].map(|limit| limit.load(Relaxed) as u32);
        // Without the queues, these are constants that Linux does not use either.
        let [pool, map, total] = queues.map_or([512_000, 16384, 16384], |all| {
            let sum = |of: fn(&Queue) -> u64| all.iter().map(|queue| of(queue)).sum::<u64>() as u32;
            [all.len() as u32, sum(Queue::count), sum(|queue| queue.bytes.get())]
        });
        alloc::vec![pair(pool, map), pair(bytes, capacity), pair(most, 16), pair(total, 0xffff)]
    }
}

/// `/proc/sysvipc/msg`
pub fn list() -> Answer<String> {
    let line = |queue: Rc<Object<Queue>>| {
        let ((sender, sent_s), (receiver, received_s)) = (queue.sender.get(), queue.receiver.get());
        let before = [queue.bytes.get(), queue.count(), sender.into(), receiver.into()];
        queue.line(&before, &[sent_s, received_s, queue.changed_s.get()])
    };
    let title = "key msqid perms cbytes qnum lspid lrpid uid gid cuid cgid stime rtime ctime\n";
    QUEUES.list(title, line)
}

/// `msgget`
pub fn get(key: u32, flags: u32) -> Answer {
    let create = || Ok(Queue { capacity: Cell::new(CAPACITY.load(Relaxed)), ..Queue::default() });
    QUEUES.get((key, flags), MOST_QUEUES.load(Relaxed), |_| true, create)
}

/// Repeats `attempt` while it fails with `busy`, unless the flags forbid waiting.
fn wait<T>(queue: &Object<Queue>, flags: u32, busy: Errno, mut attempt: impl FnMut() -> Answer<T>) -> Answer<T> {
    let mut attempt = || match if queue.removed.get() { Err(EIDRM) } else { attempt() } {
        Err(error) if error == busy && flags & NO_WAIT == 0 => None,
        answer => Some(answer),
    };
    signal::until_handler(|| sched::wait(&[&queue.changed], None, &mut attempt))?.unwrap_or(Err(busy))
}

/// `msgsnd`
pub fn send(id: u32, at: u64, bytes: u64, flags: u32) -> Answer {
    let kind: i64 = user::get(at)?;
    if bytes > MOST_BYTES.load(Relaxed) || kind < 1 {
        return Err(EINVAL);
    }
    let mut text = super::keep(user::input(at + 8, bytes as usize)?)?;
    let queue = QUEUES.find(id)?;
    wait(&queue, flags, EAGAIN, || {
        queue.permit(WRITE)?;
        if (queue.bytes.get() + bytes).max(queue.count() + 1) > queue.capacity.get() {
            return Err(EAGAIN);
        }
        queue.messages.borrow_mut().try_grow(1).map_err(|_| ENOMEM)?;
        queue.messages.borrow_mut().push_back((kind, core::mem::take(&mut text)));
        queue.bytes.update(|sum| sum + bytes);
        queue.sender.set((process::current().id, now_s()));
        queue.changed.wake();
        Ok(0)
    })
}

/// `msgrcv`
pub fn receive(id: u32, at: u64, room: u64, wanted: i64, flags: u32) -> Answer {
    if (room as i64) < 0 {
        return Err(EINVAL);
    }
    if flags & COPY != 0 {
        // As on a Linux without checkpoints.
        return Err(if flags & (EXCEPT | NO_WAIT) == NO_WAIT { ENOSYS } else { EINVAL });
    }
    let queue = QUEUES.find(id)?;
    let (kind, text) = wait(&queue, flags, ENOMSG, || {
        queue.permit(READ)?;
        let messages = &mut *queue.messages.borrow_mut();
        let mut kinds = messages.iter().map(|(kind, _)| *kind).zip(0..);
        let found = match wanted {
            0 => kinds.next(),
            1.. => kinds.find(|&(kind, _)| (kind == wanted) == (flags & EXCEPT == 0)),
            _ => kinds.min().filter(|&(kind, _)| kind <= wanted.saturating_neg()),
        };
        let (_, index) = found.ok_or(ENOMSG)?;
        if messages[index].1.len() as u64 > room && flags & TRUNCATE == 0 {
            return Err(E2BIG);
        }
        messages.remove(index).ok_or(ENOMSG)
    })?;
    queue.bytes.update(|sum| sum - text.len() as u64);
    queue.receiver.set((process::current().id, now_s()));
    queue.changed.wake();
    user::put(at, kind)?;
    user::put_bytes(at + 8, room as usize, &text).map(|bytes| bytes as u64)
}

/// `msgctl`
pub fn control(id: u32, command: u32, at: u64) -> Answer {
    let queue = match command {
        sysv::REMOVE => QUEUES.hide(id).inspect(|queue| QUEUES.remove(queue))?,
        sysv::SET => {
            let [first, second, third, .., capacity, _, _, _]: [u64; 15] = user::get(at)?;
            let queue = QUEUES.find(id)?;
            queue.permit_owner(CAP_SYS_ADMIN)?;
            if capacity > CAPACITY.load(Relaxed) {
                credentials::require(CAP_SYS_RESOURCE)?;
            }
            queue.set([first, second, third])?;
            queue.capacity.set(capacity);
            queue
        }
        _ => return QUEUES.report(id, command, at),
    };
    queue.changed.wake();
    Ok(0)
}
