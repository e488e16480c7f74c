//! Timers that send signals: POSIX timers, and the interval timers of `setitimer`.
//!
//! A periodic timer runs again only when its signal is taken, and then skips the periods that have passed. So a short
//! period costs no more than the program spends on its signals.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{CLOCK_MONOTONIC, ITIMER_PROF, ITIMER_REAL, ITIMER_VIRTUAL, SIGALRM, SIGPROF, SIGVTALRM};

use crate::clock::{Base, Deadline};
use crate::errno::{Answer, EAGAIN, EINVAL, ESRCH};
use crate::process::Process;
use crate::process::limits::Charge;
use crate::process::thread::Thread;
use crate::process::usage::CpuClock;
use crate::sched;
use crate::signal::{self, Sent};

/// How long a periodic timer pauses at least when its signal is ignored.
const IGNORED_PAUSE_NS: u64 = 10_000_000;

/// What a timer measures.
pub enum Clock {
    /// Time, by the clock of this number.
    Time(u32),
    /// Processor time. Such timers expire at the end of a time slice.
    Cpu(CpuClock),
}

/// Whom a timer tells.
pub enum Target {
    Nobody,
    Process,
    Thread(Weak<Thread>),
}

/// The timers of a process.
#[derive(Default)]
pub struct Timers {
    /// Those of `setitimer`, in its order.
    interval: RefCell<[Option<Rc<Timer>>; 3]>,
    /// POSIX timers by number. Each counts as a pending signal of its user.
    posix: RefCell<BTreeMap<u32, (Rc<Timer>, Charge)>>,
    next_id: Cell<u32>,
    /// The timers that measure this process's processor time, whoever owns them.
    watching: RefCell<Vec<Weak<Timer>>>,
}

impl Timers {
    /// The POSIX timer of this number.
    pub fn find(&self, id: u32) -> Answer<Rc<Timer>> {
        self.posix.borrow().get(&id).map(|(timer, _)| timer.clone()).ok_or(EINVAL)
    }

    /// Deletes a POSIX timer.
    pub fn delete(&self, id: u32) -> Answer<()> {
        self.posix.borrow_mut().remove(&id).map(drop).ok_or(EINVAL)
    }

    /// Deletes the POSIX timers. The others survive `execve`.
    pub fn delete_posix(&self) {
        self.posix.take();
    }

    /// Deletes all timers.
    pub fn clear(&self) {
        self.delete_posix();
        self.interval.take();
    }

    /// Lets the timers expire that measure this process, if they are due.
    pub fn check_cpu(&self) {
        self.watching.borrow_mut().retain(|timer| timer.upgrade().inspect(Timer::expire_if_due).is_some());
    }
}

/// The interval timer `which` of a process.
pub fn interval(process: &Rc<Process>, which: u32) -> Answer<Rc<Timer>> {
    let (clock, signal) = match which {
        ITIMER_REAL => (Clock::Time(CLOCK_MONOTONIC), SIGALRM),
        ITIMER_VIRTUAL => (Clock::Cpu(CpuClock::of(process, true)), SIGVTALRM),
        ITIMER_PROF => (Clock::Cpu(CpuClock::of(process, false)), SIGPROF),
        _ => return Err(EINVAL),
    };
    let new = || Timer::new(process, clock, Target::Process, Sent::by_kernel(signal));
    Ok(process.timers.interval.borrow_mut()[which as usize].get_or_insert_with(new).clone())
}

/// Creates a POSIX timer, and returns its number. Its signal has `value`, or else that number.
pub fn create(process: &Rc<Process>, clock: Clock, target: Target, signal: u32, value: Option<u64>) -> Answer<u32> {
    let charge = signal::charge(process).ok_or(EAGAIN)?;
    let (timers, posix) = (&process.timers, &mut *process.timers.posix.borrow_mut());
    let mut ids = (timers.next_id.get()..1 << 31).chain(0..);
    let id = ids.find(|id| !posix.contains_key(id)).ok_or(EAGAIN)?;
    timers.next_id.set(id + 1);
    let sent = Sent::new(signal, signal::FROM_TIMER, [id.into(), value.unwrap_or(id.into()), 0, 0]);
    posix.insert(id, (Timer::new(process, clock, target, sent), charge));
    Ok(id)
}

/// A timer that sends a signal.
pub struct Timer {
    owner: Weak<Process>,
    clock: Clock,
    target: Target,
    sent: Sent,
    /// Whether it was set to a time of its clock. If not, it ignores steps of that clock.
    absolute: Cell<bool>,
    /// When it expires, or has expired last. `None`: it is off.
    due: Cell<Option<u64>>,
    interval: Cell<u64>,
    /// Whether the signal for `due` was sent.
    expired: Cell<bool>,
    /// Whether its signal is pending.
    queued: Cell<bool>,
    /// The periods that passed while its last signal was pending.
    overruns: Cell<u32>,
    /// Its timer in the scheduler.
    alarm: Cell<Option<(u64, u64)>>,
}

impl Timer {
    fn new(owner: &Rc<Process>, clock: Clock, target: Target, sent: Sent) -> Rc<Self> {
        let timer = Rc::new(Timer {
            owner: Rc::downgrade(owner),
            clock,
            target,
            sent,
            absolute: Cell::new(false),
            due: Cell::new(None),
            interval: Cell::new(0),
            expired: Cell::new(false),
            queued: Cell::new(false),
            overruns: Cell::new(0),
            alarm: Cell::new(None),
        });
        if let Clock::Cpu(clock) = &timer.clock
            && let Some(measured) = clock.process.upgrade()
        {
            let watching = &mut *measured.timers.watching.borrow_mut();
            watching.retain(|timer| timer.strong_count() > 0);
            watching.push(Rc::downgrade(&timer));
        }
        timer
    }

    /// The clock that it follows, unless it measures processor time.
    fn base(&self) -> Base {
        match self.clock {
            Clock::Time(id) if self.absolute.get() => Base::of(id.into()).unwrap_or_default(),
            _ => Base::Monotonic,
        }
    }

    /// The time of its clock, or `None` if that has measured a thread or process that is gone.
    fn now(&self) -> Option<u64> {
        match &self.clock {
            Clock::Time(_) => Some(self.base().now_ns()),
            Clock::Cpu(clock) => clock.read(),
        }
    }

    /// The first end of a period after `now`, and how many ends lie between `due` and `now`.
    fn after(&self, due: u64, now: u64) -> Option<(u64, u64)> {
        let passed = now.saturating_sub(due).checked_div(self.interval.get())?;
        Some((due.saturating_add(self.interval.get().saturating_mul(passed.saturating_add(1))), passed))
    }

    /// Its interval, and the time left. 0 means that it is off.
    pub fn get(&self) -> [u64; 2] {
        sched::account();
        let left = self.due.get().zip(self.now()).map_or(0, |(due, now)| match self.after(due, now) {
            _ if due > now => due - now,
            Some((next, _)) => next - now,
            None => (!self.expired.get() && !matches!(self.target, Target::Nobody)).into(),
        });
        [self.interval.get(), left]
    }

    /// Makes it expire after `first`, or at that time if `absolute`, and then at each interval. 0 turns it off.
    pub fn set(self: &Rc<Self>, [interval, first]: [u64; 2], absolute: bool) -> Answer<()> {
        sched::account();
        self.absolute.set(absolute);
        let now = self.now().ok_or(ESRCH)?;
        self.interval.set(if first == 0 { 0 } else { interval });
        self.overruns.set(0);
        self.start((first != 0).then(|| if absolute { first } else { now.saturating_add(first) }));
        if absolute {
            self.expire_if_due();
        }
        Ok(())
    }

    /// The periods that passed while its last signal was pending.
    pub fn overruns(&self) -> u32 {
        self.overruns.get()
    }

    fn start(self: &Rc<Self>, due: Option<u64>) {
        self.alarm.take().into_iter().for_each(sched::cancel);
        self.due.set(due);
        self.expired.set(false);
        if let (Some(due), Clock::Time(_), Target::Process | Target::Thread(_)) = (due, &self.clock, &self.target) {
            let timer = Rc::downgrade(self);
            let expire = move || timer.upgrade().iter().for_each(Timer::expire);
            self.alarm.set(Some(sched::at_deadline(Deadline(self.base(), due), sched::Timer::Call(Rc::new(expire)))));
        }
    }

    fn expire_if_due(self: &Rc<Self>) {
        if !self.expired.get() && self.due.get().zip(self.now()).is_some_and(|(due, now)| due <= now) {
            self.expire();
        }
    }

    fn expire(self: &Rc<Self>) {
        self.alarm.take().into_iter().for_each(sched::cancel);
        self.expired.set(true);
        let thread = match &self.target {
            Target::Process => None,
            Target::Thread(thread) if thread.strong_count() > 0 => thread.upgrade(),
            Target::Thread(_) | Target::Nobody => return,
        };
        let Some(owner) = self.owner.upgrade().filter(|_| !self.queued.get()) else { return };
        self.queued.set(true);
        if !signal::send_for_timer(&owner, thread.as_ref(), self.sent, self) {
            self.go_on(IGNORED_PAUSE_NS);
        }
    }

    /// Its signal is no longer pending. Starts the next period that ends after `pause_ns`, and returns the overruns.
    fn go_on(self: &Rc<Self>, pause_ns: u64) -> u32 {
        self.queued.set(false);
        let times = self.due.get().zip(self.now()).filter(|_| self.expired.get());
        let Some((next, passed)) = times.and_then(|(due, now)| self.after(due, now + pause_ns)) else { return 0 };
        self.start(Some(next));
        passed.min(i32::MAX as u64) as u32
    }

    /// Called when its signal is taken. Adds the overruns to it.
    pub(super) fn taken(self: &Rc<Self>, sent: &mut Sent) {
        self.overruns.set(self.go_on(0));
        if sent.code == signal::FROM_TIMER {
            sent.words[0] |= u64::from(self.overruns.get()) << 32;
        }
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.alarm.take().into_iter().for_each(sched::cancel);
    }
}
