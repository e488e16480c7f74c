//! Scheduler: one processor for all threads. In the kernel, a thread runs until it [waits](wait). In a program, it runs
//! until the first system call or safepoint after a tick. So threads switch only at points that a replay reproduces.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::arch::asm;
use core::cell::{Cell, RefCell};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_abi::thread;
use lockstep_runtime::single::Single;
use lockstep_runtime::{console, ring0, safepoint, time};

use crate::entry::{self, Registers};
use crate::epoll::Watch;
use crate::errno::{Answer, RESTART};
use crate::memory::Memory;
use crate::process::Process;
use crate::thread::{FloatState, Thread};
use crate::{clock, disk, net, process, signal, tty, usage};

mod lock;

pub use lock::{Lock, Locked};

struct Scheduler {
    current: Option<Rc<Thread>>,
    ready: VecDeque<Rc<Thread>>,
    timers: BTreeMap<(u64, u64), Timer>,
    next_timer: u64,
    /// Number of interrupts when the devices were last polled.
    seen: u64,
    /// The thread that has just ended. It can be freed only after the switch to another stack.
    ended: Option<Rc<Thread>>,
}

static SCHEDULER: Single<Scheduler> = Single::new(Scheduler {
    current: None,
    ready: VecDeque::new(),
    timers: BTreeMap::new(),
    next_timer: 0,
    seen: 0,
    ended: None,
});

/// The current address space.
static MEMORY: Single<Option<Rc<RefCell<Memory>>>> = Single::new(None);

/// Number of ticks when the running thread got the processor. Safepoints in programs compare it with the current
/// number.
static SEEN_TICKS: AtomicU64 = AtomicU64::new(0);

/// Address of the number of ticks that the scheduler has handled.
pub fn seen_ticks_address() -> u64 {
    SEEN_TICKS.as_ptr() as u64
}

/// What happens when a timer expires.
pub enum Timer {
    /// Ends this wait of a thread, if the thread is still in it.
    Wake(Weak<Thread>, u64),
    /// Calls a function.
    Call(Rc<dyn Fn()>),
}

/// The running thread.
pub fn current() -> Rc<Thread> {
    SCHEDULER.borrow_mut().current.clone().expect("a thread runs")
}

/// The running thread's process.
pub fn process() -> Rc<Process> {
    current().process.clone()
}

/// The running thread's address space.
pub fn memory() -> Rc<RefCell<Memory>> {
    MEMORY.borrow_mut().clone().expect("a thread runs")
}

/// Switches to an address space, unless it is the current one.
pub fn enter(memory: &Rc<RefCell<Memory>>) {
    let old = MEMORY.borrow_mut().replace(memory.clone());
    if old.as_ref().is_none_or(|old| !Rc::ptr_eq(old, memory)) {
        memory.borrow().enter();
    }
}

/// Adds a thread to the end of the run queue.
pub fn make_ready(thread: Rc<Thread>) {
    SCHEDULER.borrow_mut().ready.push_back(thread);
}

/// Sets a timer for `time_ns` of the clock. Returns its key for [`cancel`].
pub fn at(time_ns: u64, timer: Timer) -> (u64, u64) {
    let scheduler = &mut *SCHEDULER.borrow_mut();
    scheduler.next_timer += 1;
    let key = (time_ns, scheduler.next_timer);
    scheduler.timers.insert(key, timer);
    key
}

/// Removes a timer.
pub fn cancel(key: (u64, u64)) {
    SCHEDULER.borrow_mut().timers.remove(&key);
}

/// Who is notified when a queue is woken.
pub enum Waiter {
    /// A thread, in the wait with this number.
    Thread(Rc<Thread>, u64),
    /// An `epoll` that watches a file.
    Watch(Weak<Watch>),
}

/// Threads and `epoll`s that wait for the same event.
#[derive(Default)]
pub struct WaitQueue {
    waiters: RefCell<Vec<Waiter>>,
}

impl core::fmt::Debug for WaitQueue {
    fn fmt(&self, f: &mut core::fmt::Formatter) -> core::fmt::Result {
        write!(f, "{} waiters", self.waiters.borrow().len())
    }
}

impl WaitQueue {
    /// An empty queue.
    pub const fn new() -> Self {
        WaitQueue { waiters: RefCell::new(Vec::new()) }
    }

    fn add_thread(&self, thread: &Rc<Thread>, wait: u64) {
        let mut waiters = self.waiters.borrow_mut();
        let known = waiters.iter_mut().find_map(|waiter| match waiter {
            Waiter::Thread(other, wait) if Rc::ptr_eq(other, thread) => Some(wait),
            _ => None,
        });
        match known {
            Some(old) => *old = wait,
            None => waiters.push(Waiter::Thread(thread.clone(), wait)),
        }
    }

    /// Whether a thread waits here. Removes threads whose wait has ended for another reason.
    pub fn has_threads(&self) -> bool {
        let mut waiters = self.waiters.borrow_mut();
        waiters.retain(|waiter| !matches!(waiter, Waiter::Thread(thread, wait) if !thread.is_in_wait(*wait)));
        waiters.iter().any(|waiter| matches!(waiter, Waiter::Thread(..)))
    }

    /// Notifies an `epoll` at each event from now on.
    pub fn add_watch(&self, watch: &Rc<Watch>) {
        let mut waiters = self.waiters.borrow_mut();
        waiters.retain(|waiter| !matches!(waiter, Waiter::Watch(watch) if watch.strong_count() == 0));
        waiters.push(Waiter::Watch(Rc::downgrade(watch)));
    }

    /// Reports an event: all waiters check their condition again.
    pub fn wake(&self) {
        self.wake_some(usize::MAX);
    }

    /// Wakes at most `most` threads, and returns how many it woke.
    pub fn wake_some(&self, most: usize) -> usize {
        let mut woken = 0;
        let mut told = Vec::new();
        self.waiters.borrow_mut().retain(|waiter| match waiter {
            Waiter::Thread(thread, wait) if woken < most => {
                woken += usize::from(thread.end_wait(Some(*wait), Reason::Woken));
                false
            }
            Waiter::Thread(..) => true,
            Waiter::Watch(watch) => {
                told.extend(watch.upgrade());
                watch.strong_count() > 0
            }
        });
        told.iter().for_each(Watch::look);
        woken
    }

    /// Moves up to `most` waiting threads to another queue.
    pub fn move_to(&self, other: &WaitQueue, most: usize) -> usize {
        let mut from = self.waiters.borrow_mut();
        let count = from.len().min(most);
        other.waiters.borrow_mut().extend(from.drain(..count));
        count
    }
}

/// Waits until `attempt` returns a value, and calls it again whenever one of the queues is woken. Returns `None` when
/// the clock has passed `deadline_ns`, and the error [`RESTART`] after a signal.
pub fn wait<T>(
    queues: &[&WaitQueue],
    deadline_ns: Option<u64>,
    mut attempt: impl FnMut() -> Option<T>,
) -> Answer<Option<T>> {
    let thread = current();
    loop {
        if let Some(answer) = attempt() {
            return Ok(Some(answer));
        }
        if thread.interrupted() {
            return Err(RESTART);
        }
        if deadline_ns.is_some_and(|end| clock::now_ns() >= end) {
            return Ok(None);
        }
        let wait = thread.begin_wait();
        queues.iter().for_each(|queue| queue.add_thread(&thread, wait));
        let timer = deadline_ns.map(|end| at(end, Timer::Wake(Rc::downgrade(&thread), wait)));
        switch();
        timer.into_iter().for_each(cancel);
    }
}

/// Waits until the queue is woken once, and returns why the wait ended.
pub fn sleep(queue: &WaitQueue, deadline_ns: Option<u64>) -> Reason {
    let thread = current();
    if thread.interrupted() {
        return Reason::Interrupted;
    }
    let wait = thread.begin_wait();
    queue.add_thread(&thread, wait);
    let timer = deadline_ns.map(|end| at(end, Timer::Wake(Rc::downgrade(&thread), wait)));
    switch();
    timer.into_iter().for_each(cancel);
    thread.wait_reason()
}

/// Like [`wait`], but signals do not end it.
pub fn wait_uninterrupted<T>(queue: &WaitQueue, mut attempt: impl FnMut() -> Option<T>) -> T {
    let thread = current();
    loop {
        if let Some(answer) = attempt() {
            return answer;
        }
        queue.add_thread(&thread, thread.begin_wait());
        switch();
    }
}

/// Lets other threads run, if any are ready.
pub fn yield_now() {
    let thread = current();
    usage::count(&thread);
    usage::expire(&thread.process);
    // A program that never sleeps needs its output flushed, too.
    console::flush();
    poll_devices();
    if SCHEDULER.borrow_mut().ready.is_empty() {
        net::before_run();
    } else {
        make_ready(thread);
        switch();
    }
    SEEN_TICKS.store(time::ticks(), Relaxed);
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
    usage::count(&current());
    let next = next();
    usage::skip();
    let this = SCHEDULER.borrow_mut().current.replace(next.clone()).expect("a thread runs");
    SEEN_TICKS.store(time::ticks(), Relaxed);
    if Rc::ptr_eq(&this, &next) {
        return;
    }
    this.float.save();
    let fs: u64;
    // SAFETY: `entry::init` has enabled the instruction.
    unsafe { asm!("rdfsbase {}", out(reg) fs, options(nomem, nostack)) };
    this.fs.set(fs);
    let save = this.stack_pointer.as_ptr();
    let to = next.prepare();
    drop((this, next));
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

/// Loads the state of a thread that is about to run.
pub fn load(thread: &Thread) {
    // The kernel's own threads run in any address space.
    if let Some(memory) = thread.process.try_memory() {
        enter(&memory);
    }
    FloatState::load(&thread.float);
    // SAFETY: as in `switch`; every address is allowed.
    unsafe { asm!("wrfsbase {}", in(reg) thread.fs.get(), options(nomem, nostack)) };
    // SAFETY: only the entry code reads it, on this processor.
    unsafe { entry::kernel_stack = thread.stack.top() };
    thread.stack.show(thread::RUNS);
}

/// Takes the next ready thread. The processor sleeps while there is none.
fn next() -> Rc<Thread> {
    loop {
        safepoint();
        let seen = ring0::interrupts();
        poll_devices();
        let ready = SCHEDULER.borrow_mut().ready.pop_front();
        if let Some(next) = ready {
            disk::before_run();
            net::before_run();
            return next;
        }
        console::flush();
        let first = SCHEDULER.borrow_mut().timers.first_key_value().map(|(key, _)| key.0);
        if first.is_none_or(|first| first > clock::now_ns()) {
            // If a disk request has completed meanwhile, no interrupt will report it: check again instead of sleeping.
            if !disk::before_sleep() {
                net::sleep(seen);
            }
        }
    }
}

/// Handles events of devices, and timers that have expired.
fn poll_devices() {
    SCHEDULER.borrow_mut().seen = ring0::interrupts();
    net::poll();
    disk::poll();
    tty::poll();
    if time::power_button_pressed() {
        process::ask_to_end();
    }
    loop {
        let now = clock::now_ns();
        let due = {
            let timers = &mut SCHEDULER.borrow_mut().timers;
            match timers.first_entry() {
                Some(first) if first.key().0 <= now => first.remove(),
                _ => return,
            }
        };
        match due {
            Timer::Wake(thread, wait) => {
                if let Some(thread) = thread.upgrade() {
                    thread.end_wait(Some(wait), Reason::TimedOut);
                }
            }
            Timer::Call(call) => call(),
        }
    }
}

/// Called at the start of each system call. First runs threads that a device has woken, and others if a tick has
/// passed.
pub fn begin_call() {
    safepoint();
    if SEEN_TICKS.load(Relaxed) != time::ticks() {
        yield_now();
    }
}

/// Whether the running thread has signals to handle before it returns to its program.
pub fn has_signals() -> bool {
    let thread = current();
    thread.interrupted() || thread.blocked_before.get().is_some()
}

/// Handles the running thread's signals before it returns to its program. Returns true if the program must continue
/// with exactly these registers.
///
/// All ticks must be handled when this returns. A safepoint in the program checks for ticks only where a host stops the
/// guest, and a backup stops at other safepoints than its primary.
pub fn leave(registers: &mut Registers) -> bool {
    let mut changed = false;
    loop {
        // Another thread may have taken the signal that interrupted this call; the call must be restarted even then.
        changed |= (has_signals() || signal::is_interrupted(registers)) && signal::deliver(registers);
        if SEEN_TICKS.load(Relaxed) == time::ticks() {
            return changed;
        }
        yield_now();
    }
}

/// Called by a safepoint in a program after a tick.
pub extern "C" fn preempt(registers: &mut Registers) {
    yield_now();
    leave(registers);
    returns();
}

/// The kernel returns to the running thread's program, and not from a system call.
pub fn returns() {
    current().stack.show(thread::RETURNS);
}

/// Why a wait has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reason {
    /// The queue was woken. The condition may still be false.
    #[default]
    Woken,
    /// The deadline has passed.
    TimedOut,
    /// A signal, or the end of the process.
    Interrupted,
}

/// The waits of a thread. Each has a number, so that a late event cannot end a later wait.
#[derive(Debug, Default)]
pub struct Waits {
    number: Cell<u64>,
    waiting: Cell<bool>,
    reason: Cell<Reason>,
}

impl Waits {
    /// Begins a wait, and returns its number.
    pub fn begin(&self) -> u64 {
        self.number.set(self.number.get() + 1);
        self.waiting.set(true);
        self.number.get()
    }

    /// Ends the wait with this number, or any with `None`. Returns false if the thread was not in it.
    pub fn end(&self, wait: Option<u64>, reason: Reason) -> bool {
        let ends = wait.is_none_or(|wait| wait == self.number.get()) && self.waiting.replace(false);
        if ends {
            self.reason.set(reason);
        }
        ends
    }

    /// Whether the thread is still in the wait with this number.
    pub fn is_in(&self, wait: u64) -> bool {
        self.waiting.get() && self.number.get() == wait
    }

    /// Why the last wait has ended.
    pub fn reason(&self) -> Reason {
        self.reason.get()
    }
}

/// Makes this the first running thread. It continues on the current stack.
pub fn begin(thread: &Rc<Thread>) {
    SCHEDULER.borrow_mut().current = Some(thread.clone());
    load(thread);
}
