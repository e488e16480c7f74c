//! Resources that threads and processes have used, and the clocks that measure their processor time.

use alloc::rc::{Rc, Weak};
use core::cell::Cell;

use linux_raw_sys::general::{
    CLOCK_PROCESS_CPUTIME_ID, CLOCK_THREAD_CPUTIME_ID, RLIMIT_CPU, RLIMIT_RTTIME, SIGKILL, SIGXCPU,
};
use lockstep_runtime::single::Single;

use crate::errno::{Answer, EINVAL};
use crate::memory::disk_use::DiskUse;
use crate::process::namespace::meant;
use crate::process::thread::{self, Thread};
use crate::process::{self, Process};
use crate::sched;
use crate::signal::{self, Sent};

static ALL: Single<Used> = Single::new(Used::NONE);

/// What all threads have used since boot.
pub fn of_all() -> Used {
    sched::account();
    *ALL.borrow_mut()
}

/// Adds to what a thread and its process have used. Once it is inlined, the fields that are 0 cost nothing.
#[inline(always)]
pub fn add(thread: &Thread, more: Used) {
    thread.used.update(|used| used + more);
    thread.process.usage.own.update(|used| used + more);
    let all = &mut *ALL.borrow_mut();
    *all = *all + more;
}

/// Counts a call of the running thread that reads a descriptor, with its result.
pub fn count_read(answer: Answer) {
    add(&thread::current(), Used { reads: 1, read_bytes: answer.unwrap_or(0), ..Used::NONE });
}

/// The same for one that writes.
pub fn count_write(answer: Answer) {
    add(&thread::current(), Used { writes: 1, written_bytes: answer.unwrap_or(0), ..Used::NONE });
}

/// What `getrusage` and `/proc` report.
#[derive(Clone, Copy, Debug, Default)]
pub struct Used {
    /// Processor time in programs.
    pub user_ns: u64,
    /// The part of that with a positive nice value.
    pub nice_ns: u64,
    /// Processor time in the kernel.
    pub system_ns: u64,
    /// How often it has left the processor to wait.
    pub waits: u64,
    /// How often it has left the processor although it could run.
    pub preemptions: u64,
    /// Page faults in its program that have not needed the disk.
    pub faults: u64,
    /// Those that have.
    pub major_faults: u64,
    /// The most pages that one process has had in memory.
    pub most_pages: u64,
    /// Calls that read a descriptor of any kind, and their bytes.
    pub reads: u64,
    pub read_bytes: u64,
    /// The same for calls that write.
    pub writes: u64,
    pub written_bytes: u64,
    pub disk: DiskUse,
}

impl Used {
    pub const NONE: Used = Used {
        user_ns: 0,
        nice_ns: 0,
        system_ns: 0,
        waits: 0,
        preemptions: 0,
        faults: 0,
        major_faults: 0,
        most_pages: 0,
        reads: 0,
        read_bytes: 0,
        writes: 0,
        written_bytes: 0,
        disk: DiskUse::NONE,
    };

    /// All processor time.
    pub fn ns(self) -> u64 {
        self.user_ns + self.system_ns
    }
}

impl core::ops::Add for Used {
    type Output = Used;

    #[inline(always)]
    fn add(self, other: Used) -> Used {
        Used {
            user_ns: self.user_ns + other.user_ns,
            nice_ns: self.nice_ns + other.nice_ns,
            system_ns: self.system_ns + other.system_ns,
            waits: self.waits + other.waits,
            preemptions: self.preemptions + other.preemptions,
            faults: self.faults + other.faults,
            major_faults: self.major_faults + other.major_faults,
            most_pages: self.most_pages.max(other.most_pages),
            reads: self.reads + other.reads,
            read_bytes: self.read_bytes + other.read_bytes,
            writes: self.writes + other.writes,
            written_bytes: self.written_bytes + other.written_bytes,
            disk: self.disk + other.disk,
        }
    }
}

/// What a process has used.
#[derive(Debug, Default)]
pub struct Usage {
    /// By its threads.
    pub own: Cell<Used>,
    /// By the children that it has waited for, and by their children.
    pub children: Cell<Used>,
}

impl Usage {
    /// What the process and its children have used together.
    pub fn total(&self) -> Used {
        self.own.get() + self.children.get()
    }
}

/// Enforces the limits of processor time: of the process, and of a real-time thread that has run for `real_time_ns`
/// without a wait. Above a soft limit, the process is warned once a second.
pub(super) fn enforce_limits(process: &Rc<Process>, real_time_ns: u64) {
    let limits = &process.limits;
    let enforce = |resource: u32, used: u64, second: u64| {
        if used >= limits.hard(resource) {
            process.end(SIGKILL);
        } else if used >= limits.soft(resource) {
            limits.raise_soft(resource, second);
            signal::send_to_process(process, Sent::by_kernel(SIGXCPU));
        }
    };
    enforce(RLIMIT_CPU, process.usage.own.get().ns() / 1_000_000_000, 1);
    if real_time_ns > 0 {
        enforce(RLIMIT_RTTIME, real_time_ns / 1000, 1_000_000);
    }
}

/// A clock of processor time.
#[derive(Clone)]
pub struct CpuClock {
    /// The process whose time it measures.
    pub process: Weak<Process>,
    /// It measures only this thread of the process.
    thread: Option<Weak<Thread>>,
    /// It does not count time in the kernel.
    user_only: bool,
}

impl CpuClock {
    /// The clock of a process.
    pub fn of(process: &Rc<Process>, user_only: bool) -> Self {
        CpuClock { process: Rc::downgrade(process), thread: None, user_only }
    }

    /// The clock with this number. A negative number has the complement of a process or thread, a bit for "thread",
    /// and two bits for what is counted.
    pub fn find(id: u32) -> Answer<Self> {
        const USER_ONLY: u32 = 1;
        const NO_CLOCK: u32 = 3;
        let (number, of_thread, counted) = match id {
            CLOCK_PROCESS_CPUTIME_ID => (0, false, 0),
            CLOCK_THREAD_CPUTIME_ID => (0, true, 0),
            _ if (id as i32) < 0 && id & 3 != NO_CLOCK => (!(id as i32 >> 3) as u32, id & 4 != 0, id & 3),
            _ => return Err(EINVAL),
        };
        let (number, this, user_only) = (meant(number), thread::current(), counted == USER_ONLY);
        let own = CpuClock::of(&this.process, user_only);
        if of_thread {
            let thread = process::find_thread(if number == 0 { this.id } else { number }).ok();
            let thread = thread.filter(|thread| thread.process.id == this.process.id).ok_or(EINVAL)?;
            Ok(CpuClock { thread: Some(Rc::downgrade(&thread)), ..own })
        } else if number == 0 || number == this.id {
            Ok(own)
        } else {
            process::find(number).map(|process| CpuClock::of(&process, user_only)).map_err(|_| EINVAL)
        }
    }

    /// Its time at the last [`sched::account`], or `None` if its thread or process is gone.
    pub fn read(&self) -> Option<u64> {
        let used = match &self.thread {
            Some(thread) => thread.upgrade()?.used.get(),
            None => self.process.upgrade()?.usage.own.get(),
        };
        Some(if self.user_only { used.user_ns } else { used.ns() })
    }
}

/// The value of the processor-time clock with this number.
pub fn read_clock(id: u32) -> Answer {
    sched::account();
    CpuClock::find(id)?.read().ok_or(EINVAL)
}
