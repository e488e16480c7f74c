//! `timerfd`: a timer as an open file.

use alloc::rc::Rc;
use core::any::Any;
use core::cell::Cell;

use linux_raw_sys::general::POLLIN;

use crate::clock;
use crate::errno::{Answer, EAGAIN, EINVAL};
use crate::fs::files::File;
use crate::sched::{self, Timer, WaitQueue};

/// `timerfd`: counts its expirations.
pub struct TimerFile {
    this: alloc::rc::Weak<TimerFile>,
    clock: u64,
    expired: Cell<u64>,
    /// The key of the next expiration's timer, and the interval.
    next: Cell<Option<((u64, u64), u64)>>,
    queue: WaitQueue,
}

impl TimerFile {
    /// A timer that is not set.
    pub fn new(clock: u64) -> Rc<Self> {
        Rc::new_cyclic(|this| TimerFile {
            this: this.clone(),
            clock,
            expired: Cell::new(0),
            next: Cell::new(None),
            queue: WaitQueue::new(),
        })
    }

    /// The interval and the time left, in nanoseconds.
    pub fn get(&self) -> (u64, u64) {
        self.next.get().map_or((0, 0), |((at, _), interval)| (interval, at.saturating_sub(clock::now_ns()).max(1)))
    }

    /// Sets the first expiration (0: never) and the interval.
    pub fn set(&self, first_ns: u64, absolute: bool, interval_ns: u64) -> Answer<()> {
        self.next.take().into_iter().for_each(|(key, _)| sched::cancel(key));
        self.expired.set(0);
        if first_ns != 0 {
            let at = if absolute { clock::deadline(self.clock, first_ns)? } else { clock::now_ns() + first_ns };
            self.start(at, interval_ns);
        }
        Ok(())
    }

    fn start(&self, at: u64, interval_ns: u64) {
        let this = self.this.clone();
        let expire = move || {
            let Some(this) = this.upgrade() else { return };
            let Some(((at, _), interval)) = this.next.take() else { return };
            // The timer may have expired several times since.
            let times = 1 + clock::now_ns().saturating_sub(at).checked_div(interval).unwrap_or(0);
            this.expired.set(this.expired.get() + times);
            if interval != 0 {
                this.start(at + times * interval, interval);
            }
            this.queue.wake();
        };
        self.next.set(Some((sched::at(at, Timer::Call(Rc::new(expire))), interval_ns)));
    }
}

impl File for TimerFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, _at: u64, to: &mut [u8]) -> Answer<usize> {
        let place = to.get_mut(..8).ok_or(EINVAL)?;
        match self.expired.take() {
            0 => Err(EAGAIN),
            times => {
                place.copy_from_slice(&times.to_le_bytes());
                Ok(8)
            }
        }
    }

    fn ready(&self) -> u32 {
        if self.expired.get() > 0 { POLLIN } else { 0 }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.queue)
    }
}

impl Drop for TimerFile {
    fn drop(&mut self) {
        self.next.take().into_iter().for_each(|(key, _)| sched::cancel(key));
    }
}
