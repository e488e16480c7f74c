//! Wait queues, and how a thread waits for a condition.

use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use lockstep_heap::TryGrow;
use lockstep_runtime::single::Single;

use super::{Task, Timer, at_deadline, cancel, current, make_ready, switch};
use crate::clock::Deadline;
use crate::errno::{Answer, ENOMEM, RESTART};

/// Is notified each time a queue is woken, as an `epoll` is for a file that it watches.
pub trait Watcher {
    /// Called after the event. Must not wait.
    fn notify(self: Rc<Self>);
}

/// Who is notified when a queue is woken.
enum Waiter {
    /// A thread, in the wait with this number.
    Thread(Rc<dyn Task>, u64),
    /// It stays in the queue until it is dropped.
    Watch(Weak<dyn Watcher>),
}

impl Waiter {
    fn is(&self, thread: &Rc<dyn Task>) -> bool {
        matches!(self, Waiter::Thread(own, _) if Rc::ptr_eq(own, thread))
    }
}

/// Threads and watchers that wait for the same event.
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

    /// Makes room for one more waiter. A wait for many queues needs this, because all of them may grow at once.
    pub fn reserve(&self) -> Answer<()> {
        self.waiters.borrow_mut().try_grow(1).map_err(|_| ENOMEM)
    }

    fn add_thread(&self, thread: &Rc<dyn Task>, wait: u64) {
        let mut waiters = self.waiters.borrow_mut();
        // `poll` may name one file many times.
        if !waiters.last().is_some_and(|last| last.is(thread)) {
            waiters.push(Waiter::Thread(thread.clone(), wait));
        }
    }

    /// Notifies a watcher at each event from now on.
    pub fn add_watch(&self, watch: &Rc<impl Watcher + 'static>) {
        let mut waiters = self.waiters.borrow_mut();
        waiters.retain(|waiter| !matches!(waiter, Waiter::Watch(watch) if watch.strong_count() == 0));
        waiters.push(Waiter::Watch(Rc::downgrade(watch) as Weak<dyn Watcher>));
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
                woken += usize::from(end_wait(thread, Some(*wait), Reason::Woken));
                false
            }
            Waiter::Thread(..) => true,
            Waiter::Watch(watch) => {
                told.extend(watch.upgrade());
                watch.strong_count() > 0
            }
        });
        told.into_iter().for_each(Watcher::notify);
        woken
    }
}

/// Suspends the running thread for one wait.
fn block(thread: &Rc<dyn Task>, queues: &[&WaitQueue], deadline: Option<Deadline>) {
    let wait = thread.waits().begin();
    queues.iter().for_each(|queue| queue.add_thread(thread, wait));
    let timer = deadline.map(|end| at_deadline(end, Timer::Wake(Rc::downgrade(thread), wait)));
    switch();
    timer.into_iter().for_each(cancel);
    // A queue that is never woken would keep the thread and its stack for ever.
    queues.iter().for_each(|queue| queue.waiters.borrow_mut().retain(|waiter| !waiter.is(thread)));
}

/// Waits until `attempt` returns a value, and calls it again whenever one of the queues is woken. Returns `None` when
/// the clock has passed `deadline_ns`, and the error [`RESTART`] after a signal.
pub fn wait<T>(
    queues: &[&WaitQueue],
    deadline_ns: Option<u64>,
    attempt: impl FnMut() -> Option<T>,
) -> Answer<Option<T>> {
    wait_until(queues, deadline_ns.map(Deadline::monotonic), attempt)
}

/// Like [`wait`], with a deadline of any clock.
pub fn wait_until<T>(
    queues: &[&WaitQueue],
    deadline: Option<Deadline>,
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
        if deadline.is_some_and(Deadline::has_passed) {
            return Ok(None);
        }
        block(&thread, queues, deadline);
    }
}

/// Waits until the queue is woken once, and returns why the wait ended.
pub fn sleep(queue: &WaitQueue, deadline_ns: Option<u64>) -> Reason {
    let thread = current();
    if thread.interrupted() {
        return Reason::Interrupted;
    }
    block(&thread, &[queue], deadline_ns.map(Deadline::monotonic));
    thread.waits().reason()
}

/// Like [`wait`], but signals do not end it.
pub fn wait_uninterrupted<T>(queue: &WaitQueue, mut attempt: impl FnMut() -> Option<T>) -> T {
    let thread = current();
    loop {
        if let Some(answer) = attempt() {
            return answer;
        }
        block(&thread, &[queue], None);
    }
}

/// The number of threads in [`wait_for_disk`].
static DISK_WAITERS: Single<usize> = Single::new(0);

/// [`wait_uninterrupted`], which monitors see as a wait for I/O.
pub fn wait_for_disk<T>(queue: &WaitQueue, attempt: impl FnMut() -> Option<T>) -> T {
    let thread = current();
    thread.waits().is_for_disk.set(true);
    *DISK_WAITERS.borrow_mut() += 1;
    let answer = wait_uninterrupted(queue, attempt);
    *DISK_WAITERS.borrow_mut() -= 1;
    thread.waits().is_for_disk.set(false);
    answer
}

pub(super) fn is_disk_awaited() -> bool {
    *DISK_WAITERS.borrow_mut() > 0
}

/// Ends a thread's wait with this number, or any with `None`. Returns false if the thread was not in it.
pub fn end_wait(thread: &Rc<dyn Task>, wait: Option<u64>, reason: Reason) -> bool {
    let woken = thread.waits().end(wait, reason);
    if woken {
        make_ready(thread.clone());
    }
    woken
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
    is_for_disk: Cell<bool>,
    reason: Cell<Reason>,
    /// The processor time that the thread has used with a real-time policy since its last wait.
    pub real_time_ns: Cell<u64>,
    /// The number of [locks](super::Lock) that the thread holds or waits for.
    pub(super) locks: Cell<u32>,
}

impl Waits {
    /// Begins a wait, and returns its number.
    fn begin(&self) -> u64 {
        self.number.set(self.number.get() + 1);
        self.waiting.set(true);
        self.real_time_ns.set(0);
        self.number.get()
    }

    /// Ends the wait with this number, or any with `None`. Returns false if the thread was not in it.
    pub(super) fn end(&self, wait: Option<u64>, reason: Reason) -> bool {
        let ends = wait.is_none_or(|wait| wait == self.number.get()) && self.waiting.replace(false);
        if ends {
            self.reason.set(reason);
        }
        ends
    }

    /// Whether the thread waits.
    pub fn is_waiting(&self) -> bool {
        self.waiting.get()
    }

    /// Whether it waits for the disk.
    pub fn is_waiting_for_disk(&self) -> bool {
        self.waiting.get() && self.is_for_disk.get()
    }

    /// Why the last wait has ended.
    fn reason(&self) -> Reason {
        self.reason.get()
    }
}
