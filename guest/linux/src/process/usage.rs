//! Processor time that threads and processes have used, and the timers that measure it.

use alloc::rc::Rc;
use core::cell::Cell;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::{SIGPROF, SIGVTALRM};

use crate::errno::{Answer, EINVAL};
use crate::process::thread::{self, Thread};
use crate::process::{self, Process};
use crate::sched;
use crate::signal::{self, Sent};

static ALL_NS: AtomicU64 = AtomicU64::new(0);

/// The processor time that all threads have used since boot.
pub fn of_all() -> u64 {
    ALL_NS.load(Relaxed)
}

/// Processor time that a process has used, in nanoseconds.
#[derive(Debug, Default)]
pub struct Usage {
    own: Cell<u64>,
    /// Usage of the children that it has waited for, and of their children.
    children: Cell<u64>,
    /// Timers in the order of `setitimer`, from `ITIMER_VIRTUAL` on: the usage at which each expires (0: never), and
    /// its interval.
    timers: Cell<[(u64, u64); 2]>,
}

impl Usage {
    /// The usage of the process itself, and of its children.
    pub fn get(&self) -> (u64, u64) {
        (self.own.get(), self.children.get())
    }

    /// Adds time that one of its threads has used.
    pub fn add(&self, ns: u64) {
        self.own.set(self.own.get() + ns);
        ALL_NS.fetch_add(ns, Relaxed);
    }

    /// Adds the usage of a child that the process has waited for.
    pub fn add_child(&self, child: &Usage) {
        self.children.set(self.children.get() + child.own.get() + child.children.get());
    }

    /// The interval of a timer, and the time left.
    pub fn timer(&self, which: usize) -> (u64, u64) {
        let (at, interval) = self.timers.get()[which];
        (interval, if at == 0 { 0 } else { at.saturating_sub(self.own.get()).max(1000) })
    }

    /// Sets a timer that expires after `first` (0: never), and then at each interval.
    pub fn set_timer(&self, which: usize, first: u64, interval: u64) {
        let mut timers = self.timers.get();
        timers[which] = (if first == 0 { 0 } else { self.own.get().saturating_add(first) }, interval);
        self.timers.set(timers);
    }
}

/// Sends a process the signals of its expired timers.
pub fn expire(process: &Rc<Process>) {
    let usage = &process.usage;
    for (which, signal) in [SIGVTALRM, SIGPROF].into_iter().enumerate() {
        let (at, interval) = usage.timers.get()[which];
        if at != 0 && at <= usage.own.get() {
            usage.set_timer(which, interval, interval);
            signal::send_to_process(process, Sent::by_kernel(signal));
        }
    }
}

/// The value of a processor-time clock: of the running process (2), of the running thread (3), or of another one, whose
/// number is part of the clock's number.
pub fn read_clock(id: u32) -> Answer {
    let this = thread::current();
    sched::account();
    if matches!(id, 2 | 3) {
        return Ok(if id == 2 { this.process.usage.own.get() } else { this.used_ns.get() });
    }
    let (number, of_thread) = (!(id as i32 >> 3) as u32, id & 4 != 0);
    let of = |thread: &Thread| if of_thread { thread.used_ns.get() } else { thread.process.usage.own.get() };
    if number == 0 { Ok(of(&this)) } else { process::find_thread(number).map(|thread| of(&thread)).map_err(|_| EINVAL) }
}
