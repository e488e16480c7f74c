//! Scheduler: one processor for all threads. In the kernel, a thread runs until it [waits](wait()). In a program, it
//! runs until the first system call or safepoint after a tick. So threads switch only at points that a replay
//! reproduces.

use alloc::collections::VecDeque;
use alloc::rc::Rc;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_runtime::single::Single;
use lockstep_runtime::{console, ring0, safepoint, time};

use crate::arch::entry;
use crate::clock;

pub mod clock_steps;
pub mod load;
mod lock;
mod share;
mod timers;
mod wait;

pub use lock::{Lock, Locked, alone, has_locks, step_aside};
pub use share::Share;
pub use timers::{Reminder, Timer, at, at_deadline, cancel, check_alarm};
pub use wait::{
    Reason, WaitQueue, Waits, Watcher, end_wait, sleep, wait, wait_for_disk, wait_uninterrupted, wait_until,
};

/// A thread, as far as the scheduler knows it.
pub trait Task {
    /// Its waits.
    fn waits(&self) -> &Waits;

    /// Whether a wait must end, because the thread has a signal to handle or must end.
    fn interrupted(&self) -> bool;

    /// Its share of the processor, relative to others that compute. Not 0.
    fn weight(&self) -> u32;

    /// What it has earned towards its next turn.
    fn share(&self) -> &Share;

    /// Adds processor time that it has used.
    fn charge(&self, ns: u64);

    /// Called at the end of its time slice, after [`charge`](Self::charge).
    fn end_slice(&self);

    /// Called when it has left the processor: to wait, or although it could run.
    fn count_switch(&self, waits: bool);

    /// Saves the processor's state before a switch. Returns the place for its stack pointer.
    fn save(&self) -> *mut u64;

    /// Loads its state before it runs. Returns its stack pointer.
    fn load(self: Rc<Self>) -> u64;
}

/// The devices. Interrupts run no Rust code, so the scheduler polls them between threads.
#[derive(Clone, Copy)]
pub struct Devices {
    /// Handles their events.
    pub poll: fn(),
    /// Notifies them of new requests before a thread continues. The argument says whether its turn will probably be
    /// short.
    pub before_run: fn(bool),
    /// Sleeps until an event. Returns at once if there was one since the number of interrupts was the argument.
    pub sleep: fn(u64),
}

struct Scheduler {
    current: Option<Rc<dyn Task>>,
    ready: VecDeque<Rc<dyn Task>>,
    /// Threads that a timer has woken.
    due: VecDeque<Rc<dyn Task>>,
    /// Whether the running thread came from `due`.
    was_due: bool,
    devices: Option<Devices>,
    /// The thread that has just ended. It can be freed only after the switch to another stack.
    ended: Option<Rc<dyn Task>>,
}

impl Scheduler {
    /// The two queues take turns, so that a sleep ends on time and no thread starves.
    fn take_next(&mut self) -> Option<Rc<dyn Task>> {
        self.was_due = !self.due.is_empty() && (!self.was_due || self.ready.is_empty());
        if self.was_due { self.due.pop_front() } else { share::take_next(&mut self.ready) }
    }

    fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.due.is_empty()
    }
}

static SCHEDULER: Single<Scheduler> = Single::new(Scheduler {
    current: None,
    ready: VecDeque::new(),
    due: VecDeque::new(),
    was_due: false,
    devices: None,
    ended: None,
});

/// Number of ticks when the running thread got the processor. Safepoints in programs compare it with the current
/// number.
pub static SEEN_TICKS: AtomicU64 = AtomicU64::new(0);

/// The time up to which processor time is accounted.
static ACCOUNTED_NS: AtomicU64 = AtomicU64::new(0);

/// The time in which no thread ran: while none waited for the disk, and while one did.
static IDLE_NS: Single<[u64; 2]> = Single::new([0; 2]);

/// See [`IDLE_NS`].
pub fn idle_ns() -> [u64; 2] {
    *IDLE_NS.borrow_mut()
}

/// Charges the time since the last call or switch to the running thread.
pub fn account() {
    let now = clock::coarse_ns();
    let ns = now - ACCOUNTED_NS.swap(now, Relaxed);
    load::add(now, ns, 1 + SCHEDULER.borrow_mut().ready.len());
    current().charge(ns);
}

/// Whether a tick has ended the running thread's time slice.
#[inline]
pub fn is_slice_over() -> bool {
    SEEN_TICKS.load(Relaxed) != time::ticks()
}

/// Whether a wait would cost the running thread the rest of its time slice.
pub fn would_lose_turn() -> bool {
    !is_slice_over() && !SCHEDULER.borrow_mut().is_empty()
}

/// Address of the number of ticks that the scheduler has handled.
pub fn seen_ticks_address() -> u64 {
    SEEN_TICKS.as_ptr() as u64
}

/// The running thread.
fn current() -> Rc<dyn Task> {
    SCHEDULER.borrow_mut().current.clone().expect("a thread runs")
}

/// Tells the running thread from all others that live.
pub fn current_address() -> usize {
    Rc::as_ptr(&current()).addr()
}

/// Sets the devices. Must be called before a thread runs.
pub fn init(devices: Devices) {
    SCHEDULER.borrow_mut().devices = Some(devices);
}

fn devices() -> Devices {
    SCHEDULER.borrow_mut().devices.expect("`init` was called")
}

/// Adds a thread to the end of the run queue.
pub fn make_ready(thread: Rc<dyn Task>) {
    SCHEDULER.borrow_mut().ready.push_back(thread);
}

/// Lets a thread whose timer has expired run before those that compute.
fn make_due(thread: Rc<dyn Task>) {
    SCHEDULER.borrow_mut().due.push_back(thread);
}

/// Lets other threads run, if any are ready.
pub fn yield_now() {
    let thread = current();
    account();
    thread.end_slice();
    // A program that never sleeps needs its output flushed, too.
    console::flush();
    poll_devices();
    if SCHEDULER.borrow_mut().is_empty() {
        before_run(false);
    } else {
        thread.share().has_computed.set(true);
        thread.share().was_preempted.set(true);
        make_ready(thread);
        switch();
    }
    SEEN_TICKS.store(time::ticks(), Relaxed);
}

/// Called when the running thread has woken the waiter of a lock. If it computes much, it lets the waiter run first,
/// once in each turn. Otherwise it could take the lock again, and be preempted with it, for ever.
pub fn give_way() {
    if current().share().was_preempted.get() {
        yield_now();
        current().share().was_preempted.set(false);
    }
}

/// Ends the running thread, and switches to another one.
pub fn end_thread() -> ! {
    let thread = current();
    SCHEDULER.borrow_mut().ended = Some(thread);
    switch();
    unreachable!("a thread that has ended runs")
}

/// Switches to the next thread that is ready. Returns when this thread runs again.
fn switch() {
    account();
    current().share().end_turn(is_slice_over());
    let (waits, awaits_disk) = (current().waits().is_waiting(), wait::is_disk_awaited());
    let next = next();
    // The time between two threads is charged to neither.
    let now_ns = clock::coarse_ns();
    IDLE_NS.borrow_mut()[usize::from(awaits_disk)] += now_ns - ACCOUNTED_NS.load(Relaxed);
    ACCOUNTED_NS.store(now_ns, Relaxed);
    let this = SCHEDULER.borrow_mut().current.replace(next.clone()).expect("a thread runs");
    SEEN_TICKS.store(time::ticks(), Relaxed);
    let goes_on = Rc::ptr_eq(&this, &next);
    if waits || !goes_on {
        this.count_switch(waits);
    }
    if goes_on {
        return;
    }
    let save = this.save();
    let to = next.load();
    drop(this);
    // SAFETY: `to` is where the other thread's kernel stack was left or prepared. `save` lies in this thread, which its
    // process, a queue or `ended` keeps alive.
    unsafe { entry::switch_stack(save, to) };
    arrived();
}

/// Ends a switch, on the new thread's stack.
pub fn arrived() {
    let ended = SCHEDULER.borrow_mut().ended.take();
    drop(ended);
}

/// Takes the next ready thread. The processor sleeps while there is none.
fn next() -> Rc<dyn Task> {
    if let Some(next) = lock::next_while_alone() {
        return next;
    }
    loop {
        safepoint();
        let seen = ring0::interrupts();
        poll_devices();
        let ready = SCHEDULER.borrow_mut().take_next();
        if let Some(next) = ready {
            before_run(next.share().is_brief());
            return next;
        }
        console::flush();
        timers::set_alarm_for_sleep();
        (devices().sleep)(seen);
    }
}

/// Handles events of devices, and timers that have expired.
fn poll_devices() {
    (devices().poll)();
    clock_steps::poll();
    timers::run_expired(clock::Base::Monotonic);
    timers::run_expired(clock::Base::Wall);
}

fn before_run(is_brief: bool) {
    (devices().before_run)(is_brief);
    timers::set_alarm_for_thread();
}

/// Called at the start of each system call. First runs threads that a device has woken, and others if a tick has
/// passed.
pub fn begin_call() {
    safepoint();
    if is_slice_over() {
        yield_now();
    }
}

/// Makes this the first running thread. It continues on the current stack.
pub fn begin(thread: Rc<dyn Task>) {
    SCHEDULER.borrow_mut().current = Some(thread.clone());
    thread.load();
}
