//! Futexes: threads wait until a word in memory changes.

use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::Cell;

use linux_raw_sys::general::{FUTEX_OWNER_DIED, FUTEX_TID_MASK, FUTEX_WAITERS};
use lockstep_runtime::single::Single;

use crate::clock::Deadline;
use crate::errno::{Answer, EAGAIN, EDEADLK, EINVAL, EPERM, ESRCH, ETIMEDOUT};
use crate::memory::{self, FutexKey, user};
use crate::process::namespace::{meant, shown};
use crate::process::thread::{self, Thread};
use crate::sched::{self, WaitQueue};
use crate::{process, signal};

/// The bits of a wait that every wake matches.
pub const ANY: u32 = u32::MAX;

/// A thread that waits for a word.
struct Waiter {
    thread: u32,
    /// Only wakes with one of these bits concern it.
    bits: u32,
    /// Its key in [`Waiters::all`], or `None` when it was woken.
    place: Cell<Option<(FutexKey, u64)>>,
    queue: WaitQueue,
}

struct Waiters {
    /// By word, and then in the order of their arrival.
    all: BTreeMap<(FutexKey, u64), Rc<Waiter>>,
    arrivals: u64,
}

static WAITERS: Single<Waiters> = Single::new(Waiters { all: BTreeMap::new(), arrivals: 0 });

impl Waiter {
    fn new(key: FutexKey, bits: u32) -> Rc<Self> {
        let waiter =
            Waiter { thread: shown(thread::current().id), bits, place: Cell::new(None), queue: WaitQueue::new() };
        let waiter = Rc::new(waiter);
        waiter.enter(key);
        waiter
    }

    fn enter(self: &Rc<Self>, key: FutexKey) {
        let waiters = &mut *WAITERS.borrow_mut();
        waiters.arrivals += 1;
        self.place.set(Some((key, waiters.arrivals)));
        waiters.all.insert((key, waiters.arrivals), self.clone());
    }

    fn leave(&self) {
        if let Some(place) = self.place.take() {
            WAITERS.borrow_mut().all.remove(&place);
        }
    }

    fn wake(&self) {
        self.leave();
        self.queue.wake();
    }

    fn is_woken(&self) -> bool {
        self.place.get().is_none()
    }
}

/// The first `most` waiters for a word that have one of these bits.
fn waiters(key: FutexKey, bits: u32, most: usize) -> Vec<Rc<Waiter>> {
    let waiters = WAITERS.borrow_mut();
    let all = waiters.all.range((key, 0)..=(key, u64::MAX)).map(|(_, waiter)| waiter);
    all.filter(|waiter| waiter.bits & bits != 0).take(most).cloned().collect()
}

/// The identity and the value of a word.
fn look(address: u64) -> Answer<(FutexKey, u32)> {
    if !address.is_multiple_of(4) {
        return Err(EINVAL);
    }
    let value = user::get(address)?;
    Ok((memory::current().borrow().futex_key(address)?, value))
}

/// The identity of a word that must have this value.
fn expect(address: u64, value: u32) -> Answer<FutexKey> {
    look(address).and_then(|(key, found)| if found == value { Ok(key) } else { Err(EAGAIN) })
}

/// Waits for a wake with one of these bits, if the word has this value.
pub fn wait(address: u64, value: u32, bits: u32, deadline: Option<Deadline>) -> Answer<()> {
    let waiter = Waiter::new(expect(address, value)?, bits);
    let wait = || sched::wait_until(&[&waiter.queue], deadline, || waiter.is_woken().then_some(()));
    // A restart would begin a relative time-out again.
    let woken = if deadline.is_some() { signal::until_handler(wait) } else { wait() };
    waiter.leave();
    woken?.ok_or(ETIMEDOUT)
}

/// Waits for a wake of any word, if all have their values. Returns its index.
pub fn wait_for_any(words: &[(u64, u32)], deadline: Option<Deadline>) -> Answer {
    // A page that is missing may have to be read from the disk, and other threads run meanwhile.
    words.iter().try_for_each(|&(address, _)| look(address).map(drop))?;
    let keys = words.iter().map(|&(address, value)| expect(address, value)).collect::<Answer<Vec<_>>>()?;
    let waiters: Vec<_> = keys.into_iter().map(|key| Waiter::new(key, ANY)).collect();
    let queues: Vec<_> = waiters.iter().map(|waiter| &waiter.queue).collect();
    let woken = sched::wait_until(&queues, deadline, || waiters.iter().rposition(|waiter| waiter.is_woken()));
    waiters.iter().for_each(|waiter| waiter.leave());
    Ok(woken?.ok_or(ETIMEDOUT)? as u64)
}

/// Wakes up to `most` threads that wait with one of these bits. Returns how many.
pub fn wake(address: u64, bits: u32, most: usize) -> Answer {
    let woken = waiters(look(address)?.0, bits, most);
    woken.iter().for_each(|waiter| waiter.wake());
    Ok(woken.len() as u64)
}

/// Wakes `wakes` threads, and lets `moves` more wait for the word at `to` instead. Returns how many it found.
pub fn requeue(from: u64, value: Option<u32>, to: u64, wakes: usize, moves: usize) -> Answer {
    let (to, _) = look(to)?;
    let from = value.map_or_else(|| look(from).map(|(key, _)| key), |value| expect(from, value))?;
    let found = waiters(from, ANY, wakes + moves);
    found.iter().take(wakes).for_each(|waiter| waiter.wake());
    for waiter in found.iter().skip(wakes) {
        waiter.leave();
        waiter.enter(to);
    }
    Ok(found.len() as u64)
}

/// Takes a lock whose word has the number of its owner (`FUTEX_LOCK_PI`). Fails with EAGAIN instead of waiting unless
/// it `waits`.
pub fn lock(address: u64, waits: bool, deadline: Option<Deadline>) -> Answer<()> {
    let this = shown(thread::current().id);
    let mut awaited = None;
    loop {
        user::check(address, 4, true)?;
        let (key, word) = look(address)?;
        let take = |marks: u32| {
            let others = if waiters(key, ANY, 1).is_empty() { 0 } else { FUTEX_WAITERS };
            user::put(address, this | marks | others)
        };
        let owner = match word & FUTEX_TID_MASK {
            0 => return take(word & FUTEX_OWNER_DIED),
            id if id == this => return Err(EDEADLK),
            id => match process::find_thread(meant(id)) {
                Ok(owner) => owner,
                Err(_) if awaited == Some(id) => return take(FUTEX_OWNER_DIED),
                Err(_) => return Err(ESRCH),
            },
        };
        user::put(address, word | FUTEX_WAITERS)?;
        if !waits {
            return Err(EAGAIN);
        }
        awaited = Some(shown(owner.id));
        let waiter = Waiter::new(key, ANY);
        let changed = || (waiter.is_woken() || process::find_thread(owner.id).is_err()).then_some(());
        let woken = sched::wait_until(&[&waiter.queue, &owner.ended], deadline, changed);
        waiter.leave();
        if look(address)?.1 & FUTEX_TID_MASK == this {
            return Ok(());
        }
        woken?.ok_or(ETIMEDOUT)?;
    }
}

/// Hands such a lock to its first waiter.
pub fn unlock(address: u64) -> Answer<()> {
    let (key, word) = look(address)?;
    if word & FUTEX_TID_MASK != shown(thread::current().id) {
        return Err(EPERM);
    }
    let all = waiters(key, ANY, usize::MAX);
    user::put(address, all.first().map_or(0, |first| first.thread | FUTEX_WAITERS))?;
    // The others must watch the new owner.
    all.iter().for_each(|waiter| waiter.wake());
    Ok(())
}

/// When a thread leaves its program, marks the robust futexes that it holds, and wakes a waiter of each.
pub fn release_robust(thread: &Thread) {
    const MOST_ENTRIES: usize = 2048;
    let head = thread.robust_list.take();
    if head == 0 {
        return;
    }
    let walk = || -> Answer<()> {
        // The lowest bit of an entry marks a lock with priority inheritance.
        let [mut entry, offset, pending]: [u64; 3] = user::get(head)?;
        let release = |entry: u64| -> Answer<()> {
            let at = (entry & !1).wrapping_add(offset);
            let (_, word) = look(at)?;
            if word & FUTEX_TID_MASK == shown(thread.id) {
                user::put(at, word & FUTEX_WAITERS | FUTEX_OWNER_DIED)?;
            } else if entry != pending || word & FUTEX_TID_MASK != 0 {
                return Ok(());
            }
            // A thread that ends while it unlocks may not have woken the next one yet.
            wake(at, ANY, 1).map(drop)
        };
        for _ in 0..MOST_ENTRIES {
            if entry == head {
                break;
            }
            let next = user::get(entry & !1);
            if entry != pending {
                release(entry)?;
            }
            entry = next?;
        }
        if pending != 0 { release(pending) } else { Ok(()) }
    };
    // A damaged list is processed up to the damage.
    let _ = walk();
}
