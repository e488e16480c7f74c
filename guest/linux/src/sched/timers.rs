//! Timers, and the machine's alarm, which wakes the kernel for the first of them.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use core::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use lockstep_abi::time::RECENT_NS;
use lockstep_runtime::single::Single;
use lockstep_runtime::{safepoint, time};

use super::{Reason, Task};
use crate::clock::{self, Base, Deadline};

/// What happens when a timer expires.
pub enum Timer {
    /// Ends this wait of a thread, if the thread is still in it.
    Wake(Weak<dyn Task>, u64),
    /// Calls a function.
    Call(Rc<dyn Fn()>),
}

struct Timers {
    /// For each [`Base`], by their time and their number.
    sets: [BTreeMap<(u64, u64), Timer>; 2],
    last_number: u64,
    /// The machine's alarm, as it was last set.
    alarm_ns: u64,
}

static TIMERS: Single<Timers> =
    Single::new(Timers { sets: [const { BTreeMap::new() }; 2], last_number: 0, alarm_ns: u64::MAX });

/// A timer was set for a time before the alarm.
static IS_ALARM_LATE: AtomicBool = AtomicBool::new(false);

/// A thread runs for at least this long between two alarms. Otherwise a fast timer would leave it no time.
const SHORTEST_SLICE_NS: u64 = 150_000;

/// Sets a timer for `time_ns` of the clock. Returns its key for [`cancel`].
pub fn at(time_ns: u64, timer: Timer) -> (u64, u64) {
    at_deadline(Deadline::monotonic(time_ns), timer)
}

/// The same for any clock.
pub fn at_deadline(deadline @ Deadline(base, time_ns): Deadline, timer: Timer) -> (u64, u64) {
    let timers = &mut *TIMERS.borrow_mut();
    timers.last_number += 1;
    let key = (time_ns, timers.last_number);
    timers.sets[base as usize].insert(key, timer);
    if deadline.monotonic_ns() < timers.alarm_ns {
        IS_ALARM_LATE.store(true, Relaxed);
    }
    key
}

/// Has the devices polled at a time, even if nothing else happens.
pub struct Reminder(AtomicU64);

impl Reminder {
    pub const fn new() -> Self {
        Reminder(AtomicU64::new(0))
    }

    /// Sets it, unless it is set. The poll at that time must set it again.
    pub fn set(&self, time_ns: u64) {
        if self.0.load(Relaxed) <= clock::coarse_ns() {
            self.0.store(time_ns, Relaxed);
            at(time_ns, Timer::Call(Rc::new(|| ())));
        }
    }
}

/// Removes a timer.
pub fn cancel(key: (u64, u64)) {
    let removed = TIMERS.borrow_mut().sets.iter_mut().find_map(|set| set.remove(&key));
    drop(removed);
}

/// Runs a clock's timers that have expired. One that is set meanwhile waits for the next call, so that this ends.
pub(super) fn run_expired(base: Base) {
    let (now, last_number) = (base.coarse_ns(), TIMERS.borrow_mut().last_number);
    let mut from = (0, 0);
    loop {
        let timer = {
            let set = &mut TIMERS.borrow_mut().sets[base as usize];
            let mut expired = set.range(from..=(now, u64::MAX)).map(|(key, _)| *key);
            let Some(key) = expired.find(|key| key.1 <= last_number) else { return };
            from = key;
            set.remove(&key).expect("it was just found")
        };
        match timer {
            Timer::Wake(thread, wait) => {
                if let Some(thread) = thread.upgrade().filter(|thread| thread.waits().end(Some(wait), Reason::TimedOut))
                {
                    super::make_due(thread);
                }
            }
            Timer::Call(call) => call(),
        }
        safepoint();
    }
}

/// Corrects the alarm before a program continues, if its system call has set a timer.
#[inline]
pub fn check_alarm() {
    if IS_ALARM_LATE.load(Relaxed) {
        set_alarm_for_thread();
    }
}

/// Sets the alarm before a thread runs.
pub(super) fn set_alarm_for_thread() {
    IS_ALARM_LATE.store(false, Relaxed);
    let timers = &mut *TIMERS.borrow_mut();
    let now = clock::coarse_ns();
    let pending = if timers.alarm_ns > now { timers.alarm_ns } else { u64::MAX };
    // An alarm that is about to go off is not postponed for the slice's sake.
    timers.alarm_ns = timers.first_ns().max(pending.min(now + SHORTEST_SLICE_NS));
    time::set_alarm(timers.alarm_ns);
    if timers.alarm_ns < pending.min(now + RECENT_NS) {
        // Without an exit, the host would see it too late.
        time::clock_ns();
        let now = clock::coarse_ns();
        if timers.alarm_ns <= now {
            // Its tick may have come already, and would count as handled.
            timers.alarm_ns = now + SHORTEST_SLICE_NS;
            time::set_alarm(timers.alarm_ns);
        }
    }
}

/// Sets the alarm before the processor sleeps. No tick comes before it, so whatever is polled needs a timer or a
/// [`Reminder`] if it waits for a time.
pub(super) fn set_alarm_for_sleep() {
    let timers = &mut *TIMERS.borrow_mut();
    timers.alarm_ns = timers.first_ns().max(clock::coarse_ns() + 1);
    time::set_tickless_alarm(timers.alarm_ns);
}

impl Timers {
    fn first_ns(&self) -> u64 {
        let first = |base| {
            self.sets[base as usize].first_key_value().map_or(u64::MAX, |(key, _)| Deadline(base, key.0).monotonic_ns())
        };
        first(Base::Monotonic).min(first(Base::Wall))
    }
}
