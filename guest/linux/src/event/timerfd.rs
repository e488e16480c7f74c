//! `timerfd`: a timer as an open file.

use alloc::rc::Rc;
use core::any::Any;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{POLLIN, TFD_TIMER_ABSTIME, TFD_TIMER_CANCEL_ON_SET};

use crate::clock::{Base, Deadline};
use crate::errno::{Answer, EAGAIN, ECANCELED, EINVAL};
use crate::fs::files::File;
use crate::sched::{self, Timer, WaitQueue, Watcher, clock_steps};

/// Remembers an event, and wakes the file's readers for it.
struct Latch {
    is_set: Cell<bool>,
    queue: Rc<WaitQueue>,
}

impl Latch {
    fn new(queue: &Rc<WaitQueue>) -> Rc<Self> {
        Rc::new(Latch { is_set: Cell::new(false), queue: queue.clone() })
    }
}

impl Watcher for Latch {
    fn notify(self: Rc<Self>) {
        self.is_set.set(true);
        self.queue.wake();
    }
}

/// `timerfd`: counts its expirations. It wakes the kernel only for the first one after a read, and calculates the
/// others, so a short interval costs nothing.
pub struct TimerFile {
    clock: Base,
    /// The clock of `due_ns`. A relative timer ignores steps of the wall clock.
    base: Cell<Base>,
    /// The first expiration that was not read.
    due_ns: Cell<Option<u64>>,
    interval_ns: Cell<u64>,
    timer: Cell<Option<(u64, u64)>>,
    /// Set at `due_ns`, so that a step back does not undo the expiration.
    expired: Rc<Latch>,
    /// With `TFD_TIMER_CANCEL_ON_SET`: set by a step of the wall clock.
    cancelled: RefCell<Option<Rc<Latch>>>,
    queue: Rc<WaitQueue>,
}

impl TimerFile {
    /// A timer that is not set.
    pub fn new(clock: Base) -> Rc<Self> {
        let (base, due_ns, interval_ns, timer, cancelled, queue) = Default::default();
        Rc::new(TimerFile { clock, base, due_ns, interval_ns, timer, expired: Latch::new(&queue), cancelled, queue })
    }

    /// The interval and the time left, in nanoseconds.
    pub fn get(&self) -> (u64, u64) {
        let now = self.base.get().now_ns();
        (self.interval_ns.get(), self.expirations(now).1.map_or(0, |next| next - now))
    }

    /// Sets the first expiration (0: never) and the interval. As on Linux, it is set even if this fails with ECANCELED.
    pub fn set(&self, first_ns: u64, flags: u32, interval_ns: u64) -> Answer<()> {
        let (base, due) = match flags & TFD_TIMER_ABSTIME {
            0 => (Base::Monotonic, Base::Monotonic.now_ns().saturating_add(first_ns)),
            _ => (self.clock, first_ns),
        };
        self.base.set(base);
        self.interval_ns.set(interval_ns);
        self.start((first_ns != 0).then_some(due));
        let may_cancel = base == Base::Wall && flags & TFD_TIMER_CANCEL_ON_SET != 0;
        let was_cancelled = self.take_cancellation();
        self.cancelled.replace(may_cancel.then(|| Latch::new(&self.queue)).inspect(clock_steps::watch));
        if was_cancelled && may_cancel && first_ns != 0 { Err(ECANCELED) } else { Ok(()) }
    }

    fn take_cancellation(&self) -> bool {
        clock_steps::poll();
        self.cancelled.borrow().as_ref().is_some_and(|latch| latch.is_set.take())
    }

    /// The number of unread expirations up to `now`, and the time of the next one.
    fn expirations(&self, now: u64) -> (u64, Option<u64>) {
        let now = self.due_ns.get().filter(|_| self.expired.is_set.get()).map_or(now, |due| due.max(now));
        match (self.due_ns.get(), self.interval_ns.get()) {
            (Some(due), 0) if due <= now => (1, None),
            (Some(due), interval) if due <= now => {
                let times = 1 + (now - due) / interval;
                (times, Some(due.saturating_add(times.saturating_mul(interval))))
            }
            (next, _) => (0, next),
        }
    }

    fn start(&self, due_ns: Option<u64>) {
        self.due_ns.set(due_ns);
        self.expired.is_set.set(false);
        let expired = self.expired.clone();
        let expire = move || expired.clone().notify();
        let timer = due_ns.map(|due| sched::at_deadline(Deadline(self.base.get(), due), Timer::Call(Rc::new(expire))));
        self.timer.replace(timer).into_iter().for_each(sched::cancel);
    }
}

impl File for TimerFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, _at: u64, to: &mut [u8]) -> Answer<usize> {
        let place = to.get_mut(..8).ok_or(EINVAL)?;
        let (times, next) = self.expirations(self.base.get().now_ns());
        let is_cancelled = self.take_cancellation();
        if times == 0 && !is_cancelled {
            return Err(EAGAIN);
        }
        self.start(next);
        if is_cancelled {
            return Err(ECANCELED);
        }
        place.copy_from_slice(&times.to_le_bytes());
        Ok(8)
    }

    fn label(&self) -> &'static str {
        "[timerfd]"
    }

    fn ready(&self) -> u32 {
        let is_due = self.due_ns.get().is_some_and(|due| Deadline(self.base.get(), due).has_passed());
        let is_cancelled = self.cancelled.borrow().as_ref().is_some_and(|latch| latch.is_set.get());
        if is_due || is_cancelled || self.expired.is_set.get() { POLLIN } else { 0 }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.queue)
    }
}

impl Drop for TimerFile {
    fn drop(&mut self) {
        self.start(None);
    }
}
