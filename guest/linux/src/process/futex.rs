//! Futexes: threads wait until a word in memory changes.

use alloc::collections::BTreeMap;
use alloc::rc::Rc;

use linux_raw_sys::general::{
    FUTEX_CLOCK_REALTIME, FUTEX_CMP_REQUEUE, FUTEX_OWNER_DIED, FUTEX_PRIVATE_FLAG, FUTEX_REQUEUE, FUTEX_TID_MASK,
    FUTEX_WAIT, FUTEX_WAIT_BITSET, FUTEX_WAITERS, FUTEX_WAKE, FUTEX_WAKE_BITSET, FUTEX_WAKE_OP,
};
use lockstep_runtime::single::Single;

use crate::clock;
use crate::errno::{Answer, EAGAIN, EINVAL, ENOSYS, ETIMEDOUT, RESTART};
use crate::memory::{self, FutexKey, user};
use crate::process::thread::Thread;
use crate::sched::{self, Reason, WaitQueue};

static QUEUES: Single<BTreeMap<FutexKey, Rc<WaitQueue>>> = Single::new(BTreeMap::new());

fn queue(address: u64) -> Answer<(FutexKey, Rc<WaitQueue>)> {
    if !address.is_multiple_of(4) {
        return Err(EINVAL);
    }
    user::check(address, 4, false)?;
    let key = memory::current().borrow().futex_key(address)?;
    Ok((key, QUEUES.borrow_mut().entry(key).or_default().clone()))
}

/// Removes a queue if nothing uses it. By now, another queue may have this key.
fn drop_queue(key: FutexKey, queue: Rc<WaitQueue>) {
    drop(queue);
    let queues = &mut *QUEUES.borrow_mut();
    // Threads that `FUTEX_REQUEUE` has moved here hold a reference only to their old queue.
    if queues.get(&key).is_some_and(|queue| Rc::strong_count(queue) == 1 && !queue.has_threads()) {
        queues.remove(&key);
    }
}

/// Wakes up to `most` threads that wait for the word at `address`.
pub fn wake(address: u64, most: usize) -> usize {
    let Ok((key, queue)) = queue(address) else { return 0 };
    let woken = queue.wake_some(most);
    drop_queue(key, queue);
    woken
}

/// `futex`
pub fn call([address, operation, value, timeout, address2, value3]: [u64; 6]) -> Answer {
    let realtime = operation as u32 & FUTEX_CLOCK_REALTIME != 0;
    match operation as u32 & !(FUTEX_PRIVATE_FLAG | FUTEX_CLOCK_REALTIME) {
        operation @ (FUTEX_WAIT | FUTEX_WAIT_BITSET) => {
            let deadline = match (timeout, operation) {
                (0, _) => None,
                (at, FUTEX_WAIT) => Some(clock::now_ns().saturating_add(user::get_timespec(at)?)),
                (at, _) => Some(clock::deadline(if realtime { 0 } else { 1 }, user::get_timespec(at)?)?),
            };
            if operation == FUTEX_WAIT_BITSET && value3 as u32 == 0 {
                return Err(EINVAL);
            }
            let (key, queue) = queue(address)?;
            if user::get::<u32>(address)? != value as u32 {
                return Err(EAGAIN);
            }
            let reason = sched::sleep(&queue, deadline);
            drop_queue(key, queue);
            match reason {
                Reason::Woken => Ok(0),
                Reason::TimedOut => Err(ETIMEDOUT),
                Reason::Interrupted => Err(RESTART),
            }
        }
        FUTEX_WAKE | FUTEX_WAKE_BITSET => Ok(wake(address, value as u32 as usize) as u64),
        operation @ (FUTEX_REQUEUE | FUTEX_CMP_REQUEUE) => {
            if operation == FUTEX_CMP_REQUEUE && user::get::<u32>(address)? != value3 as u32 {
                return Err(EAGAIN);
            }
            let ((from_key, from), (to_key, to)) = (queue(address)?, queue(address2)?);
            let woken = from.wake_some(value as u32 as usize);
            let moved = from.move_to(&to, timeout as u32 as usize);
            drop_queue(from_key, from);
            drop_queue(to_key, to);
            Ok((woken + moved) as u64)
        }
        FUTEX_WAKE_OP => {
            let old: u32 = user::get(address2)?;
            let (operation, comparison) = (value3 >> 28 & 15, value3 >> 24 & 15);
            // Two signed fields of twelve bits.
            let field = |shift: u32| ((value3 as u32) << (20 - shift)) as i32 >> 20;
            let (argument, against) = (field(12), field(0));
            let argument = if operation & 8 != 0 { 1 << (argument & 31) } else { argument as u32 };
            let new = match operation & 7 {
                0 => argument,
                1 => old.wrapping_add(argument),
                2 => old | argument,
                3 => old & !argument,
                4 => old ^ argument,
                _ => return Err(ENOSYS),
            };
            user::put(address2, new)?;
            let old = old as i32;
            let holds = match comparison {
                0 => old == against,
                1 => old != against,
                2 => old < against,
                3 => old <= against,
                4 => old > against,
                5 => old >= against,
                _ => return Err(ENOSYS),
            };
            let woken = wake(address, value as u32 as usize);
            Ok((woken + if holds { wake(address2, timeout as u32 as usize) } else { 0 }) as u64)
        }
        _ => Err(ENOSYS),
    }
}

/// When a thread ends, marks the robust futexes that it holds, and wakes a waiter of each.
pub fn thread_ends(thread: &Thread) {
    let head = thread.robust_list.take();
    if head == 0 {
        return;
    }
    let walk = || -> Answer<()> {
        let offset: u64 = user::get(head + 8)?;
        let pending: u64 = user::get(head + 16)?;
        let release = |entry: u64| -> Answer<()> {
            let at = entry.wrapping_add(offset);
            let word: u32 = user::get(at)?;
            if word & FUTEX_TID_MASK == thread.id {
                user::put(at, word & FUTEX_WAITERS | FUTEX_OWNER_DIED)?;
                wake(at, 1);
            }
            Ok(())
        };
        let mut entry: u64 = user::get(head)?;
        for _ in 0..2048 {
            if entry == head {
                break;
            }
            let next = user::get(entry)?;
            if entry != pending {
                release(entry & !1)?;
            }
            entry = next;
        }
        if pending != 0 { release(pending & !1) } else { Ok(()) }
    };
    // A damaged list is processed up to the damage.
    let _ = walk();
}
