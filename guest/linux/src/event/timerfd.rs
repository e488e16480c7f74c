//! `timerfd`: a timer as an open file.

use alloc::rc::Rc;
use core::any::Any;
use core::cell::Cell;

use linux_raw_sys::general::POLLIN;

use crate::clock;
use crate::errno::{Answer, EAGAIN, EINVAL};
use crate::fs::files::File;
use crate::sched::{self, Timer, WaitQueue};

/// `timerfd`: counts its expirations. It wakes the kernel only for the first one after a read, and calculates the
/// others, so a short interval costs nothing.
pub struct TimerFile {
    clock: u64,
    /// The first expiration that was not read.
    due_ns: Cell<Option<u64>>,
    interval_ns: Cell<u64>,
    timer: Cell<Option<(u64, u64)>>,
    queue: Rc<WaitQueue>,
}

impl TimerFile {
    /// A timer that is not set.
    pub fn new(clock: u64) -> Rc<Self> {
        let (due_ns, interval_ns, timer, queue) = Default::default();
        Rc::new(TimerFile { clock, due_ns, interval_ns, timer, queue })
    }

    /// The interval and the time left, in nanoseconds.
    pub fn get(&self) -> (u64, u64) {
        let now = clock::now_ns();
        (self.interval_ns.get(), self.expirations(now).1.map_or(0, |next| next - now))
    }

    /// Sets the first expiration (0: never) and the interval.
    pub fn set(&self, first_ns: u64, absolute: bool, interval_ns: u64) -> Answer<()> {
        let due =
            if absolute { clock::deadline(self.clock, first_ns)? } else { clock::now_ns().saturating_add(first_ns) };
        self.interval_ns.set(interval_ns);
        self.start((first_ns != 0).then_some(due));
        Ok(())
    }

    /// The number of unread expirations up to `now`, and the time of the next one.
    fn expirations(&self, now: u64) -> (u64, Option<u64>) {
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
        let queue = self.queue.clone();
        let timer = due_ns.map(|due| sched::at(due, Timer::Call(Rc::new(move || queue.wake()))));
        self.timer.replace(timer).into_iter().for_each(sched::cancel);
    }
}

impl File for TimerFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, _at: u64, to: &mut [u8]) -> Answer<usize> {
        let place = to.get_mut(..8).ok_or(EINVAL)?;
        let (times @ 1.., next) = self.expirations(clock::now_ns()) else { return Err(EAGAIN) };
        place.copy_from_slice(&times.to_le_bytes());
        self.start(next);
        Ok(8)
    }

    fn label(&self) -> &'static str {
        "[timerfd]"
    }

    fn ready(&self) -> u32 {
        if self.due_ns.get().is_some_and(|due| due <= clock::coarse_ns()) { POLLIN } else { 0 }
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
