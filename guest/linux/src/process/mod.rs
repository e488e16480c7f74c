//! Processes: threads with the same memory and files.

pub mod credentials;
pub mod descriptors;
pub mod futex;
pub mod limits;
pub mod resume;
pub mod thread;
pub mod usage;

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{SIGCHLD, SIGCONT, SIGTERM};
use lockstep_runtime::single::Single;

use crate::clock;
use crate::errno::{Answer, ESRCH};
use crate::fs::{Context, locks};
use crate::memory::{self, Memory};
use crate::process::credentials::Credentials;
use crate::process::descriptors::Files;
use crate::process::limits::Limits;
use crate::process::thread::Thread;
use crate::process::usage::Usage;
use crate::sched::{self, WaitQueue};
use crate::signal::{self, Actions, Pending, Sent};

/// A process: threads with the same memory and files.
pub struct Process {
    /// Its number.
    pub id: u32,
    /// The process that may wait for it.
    pub parent: RefCell<Weak<Process>>,
    /// Child processes that it has not waited for yet.
    pub children: RefCell<Vec<Rc<Process>>>,
    /// Woken when a child ends, stops or continues.
    pub child_changed: WaitQueue,
    /// Its threads.
    pub threads: RefCell<Vec<Rc<Thread>>>,
    memory: RefCell<Option<Rc<RefCell<Memory>>>>,
    /// Open files.
    pub files: RefCell<Rc<Files>>,
    /// Working directory, root directory and file mode mask.
    pub context: RefCell<Rc<Context>>,
    /// The credentials of its first thread, which other processes see. The running thread acts with
    /// [`credentials::current`].
    pub credentials: RefCell<Rc<Credentials>>,
    /// Whether its own user may inspect it (`PR_SET_DUMPABLE`).
    pub dumpable: Cell<bool>,
    /// Signal actions.
    pub actions: RefCell<Rc<RefCell<Actions>>>,
    /// Pending signals that any of its threads may take.
    pub pending: RefCell<Pending>,
    /// The signal that its parent gets when it ends.
    pub exit_signal: u32,
    /// The signal that it gets when its parent ends; 0 for none.
    pub orphaned_signal: Cell<u32>,
    /// Its process group and session.
    pub group: Cell<u32>,
    /// See `group`.
    pub session: Cell<u32>,
    /// Its `wait` status, once it has ended.
    pub status: Cell<Option<u32>>,
    /// The `wait` status with which it must end.
    ending: Cell<Option<u32>>,
    /// Whether a signal has stopped it.
    pub stopped: Cell<bool>,
    /// Woken when it continues after a stop.
    pub continued: WaitQueue,
    /// `wait` status of a stop or continuation that its parent has not read yet.
    pub news: Cell<Option<u32>>,
    /// Woken when a signal arrives, even a blocked one, and when the process ends.
    pub signalled: WaitQueue,
    /// Woken when the program stops using its parent's memory after `vfork`.
    pub released: WaitQueue,
    /// Whether it uses its parent's memory until it runs another program (`vfork`).
    pub borrowed: Cell<bool>,
    /// The program's path and arguments, for `/proc`.
    pub program: RefCell<Program>,
    /// `setitimer(ITIMER_REAL)`: the timer's key and its interval.
    pub alarm: Cell<Option<((u64, u64), u64)>>,
    /// Processor time used.
    pub usage: Usage,
    /// Resource limits.
    pub limits: Limits,
    /// When it started.
    pub started_ns: u64,
}

/// The program that a process runs.
#[derive(Clone, Default)]
pub struct Program {
    /// Absolute path.
    pub path: Vec<u8>,
    /// The short name (`prctl(PR_SET_NAME)`).
    pub name: Vec<u8>,
    /// Its arguments.
    pub arguments: Vec<Vec<u8>>,
    /// Its environment.
    pub environment: Vec<Vec<u8>>,
    /// Its auxiliary vector.
    pub auxiliary: Vec<u8>,
}

static PROCESSES: Single<BTreeMap<u32, Rc<Process>>> = Single::new(BTreeMap::new());
static NEXT_ID: Single<u32> = Single::new(1);

/// The first process. The machine ends when it ends.
pub const FIRST: u32 = 1;

/// See [`init`].
static ON_EXIT: Single<fn(&Process, u32)> = Single::new(|_, _| ());

/// Sets the function that is called with a process and its `wait` status when its last thread has ended. Its files are
/// still open then.
pub fn init(on_exit: fn(&Process, u32)) {
    *ON_EXIT.borrow_mut() = on_exit;
}

/// The running thread's process.
pub fn current() -> Rc<Process> {
    thread::current().process.clone()
}

/// Returns a new number for a process or thread.
pub fn new_id() -> u32 {
    let next = &mut *NEXT_ID.borrow_mut();
    *next += 1;
    *next - 1
}

/// All processes, by number.
pub fn all() -> Vec<Rc<Process>> {
    PROCESSES.borrow_mut().values().cloned().collect()
}

/// Asks the first process to end, as `docker stop` does. Called when the power button is pressed.
pub fn ask_to_end() {
    if let Ok(first) = find(FIRST) {
        signal::send_to_process(&first, Sent::by_kernel(SIGTERM));
    }
}

/// The process of this number.
pub fn find(id: u32) -> Answer<Rc<Process>> {
    PROCESSES.borrow_mut().get(&id).cloned().ok_or(ESRCH)
}

/// The thread of this number, whatever its process.
pub fn find_thread(id: u32) -> Answer<Rc<Thread>> {
    all().iter().find_map(|process| process.threads.borrow().iter().find(|t| t.id == id).cloned()).ok_or(ESRCH)
}

impl Process {
    /// The first process.
    pub fn first(memory: Memory, files: Files, context: Context) -> Rc<Self> {
        Self::add(Self::without_parent(new_id(), Some(memory), files, context))
    }

    /// The process of the kernel's threads. It has no memory, and is not in the list of processes.
    pub fn kernel(context: Context) -> Rc<Self> {
        Rc::new(Self::without_parent(0, None, Files::default(), context))
    }

    fn without_parent(id: u32, memory: Option<Memory>, files: Files, context: Context) -> Self {
        Process {
            id,
            parent: RefCell::new(Weak::new()),
            children: RefCell::default(),
            child_changed: WaitQueue::new(),
            threads: RefCell::default(),
            memory: RefCell::new(memory.map(|memory| Rc::new(RefCell::new(memory)))),
            files: RefCell::new(Rc::new(files)),
            context: RefCell::new(Rc::new(context)),
            credentials: RefCell::default(),
            dumpable: Cell::new(true),
            actions: RefCell::default(),
            pending: RefCell::default(),
            exit_signal: 0,
            orphaned_signal: Cell::new(0),
            group: Cell::new(FIRST),
            session: Cell::new(FIRST),
            status: Cell::new(None),
            ending: Cell::new(None),
            stopped: Cell::new(false),
            continued: WaitQueue::new(),
            news: Cell::new(None),
            signalled: WaitQueue::new(),
            released: WaitQueue::new(),
            borrowed: Cell::new(false),
            program: RefCell::default(),
            alarm: Cell::new(None),
            usage: Usage::default(),
            limits: Limits::default(),
            started_ns: 0,
        }
    }

    fn add(process: Process) -> Rc<Self> {
        let process = Rc::new(process);
        PROCESSES.borrow_mut().insert(process.id, process.clone());
        process
    }

    /// Creates a child of this process. The caller has shared or copied the files and signal actions.
    pub fn child(
        self: &Rc<Self>,
        memory: Rc<RefCell<Memory>>,
        files: Rc<Files>,
        context: Rc<Context>,
        actions: Rc<RefCell<Actions>>,
        exit_signal: u32,
    ) -> Rc<Self> {
        let borrowed = Rc::ptr_eq(&memory, &self.memory());
        let child = Self::add(Process {
            id: new_id(),
            parent: RefCell::new(Rc::downgrade(self)),
            children: RefCell::default(),
            child_changed: WaitQueue::new(),
            threads: RefCell::default(),
            memory: RefCell::new(Some(memory)),
            files: RefCell::new(files),
            context: RefCell::new(context),
            credentials: RefCell::new(credentials::current()),
            dumpable: self.dumpable.clone(),
            actions: RefCell::new(actions),
            pending: RefCell::default(),
            exit_signal,
            orphaned_signal: Cell::new(0),
            group: self.group.clone(),
            session: self.session.clone(),
            status: Cell::new(None),
            ending: Cell::new(None),
            stopped: Cell::new(false),
            continued: WaitQueue::new(),
            news: Cell::new(None),
            signalled: WaitQueue::new(),
            released: WaitQueue::new(),
            borrowed: Cell::new(borrowed),
            program: self.program.clone(),
            alarm: Cell::new(None),
            usage: Usage::default(),
            limits: self.limits.clone(),
            started_ns: clock::now_ns(),
        });
        self.children.borrow_mut().push(child.clone());
        child
    }

    /// Its address space.
    pub fn memory(&self) -> Rc<RefCell<Memory>> {
        self.memory.borrow().clone().expect("a process with threads has memory")
    }

    /// Its address space, unless the process has ended.
    pub fn try_memory(&self) -> Option<Rc<RefCell<Memory>>> {
        self.memory.borrow().clone()
    }

    /// Replaces the memory when another program starts.
    pub fn replace_memory(&self, memory: Memory) {
        let new = Rc::new(RefCell::new(memory));
        memory::enter(&new);
        self.memory.replace(Some(new));
        self.release_borrowed();
    }

    fn release_borrowed(&self) {
        if self.borrowed.replace(false) {
            self.released.wake();
        }
    }

    /// Ends all threads. `status` is the `wait` status.
    pub fn end(&self, status: u32) {
        if self.ending.get().is_none() {
            self.ending.set(Some(status));
        }
        for thread in self.threads.borrow().iter() {
            thread.ask_to_end();
        }
    }

    /// Stops all threads.
    pub fn stop(self: &Rc<Self>, signal: u32) {
        /// `CLD_STOPPED`
        const STOPPED: i32 = 5;
        self.stopped.set(true);
        self.tell_parent(signal << 8 | 0x7f, STOPPED, signal);
    }

    /// Continues the threads if they are stopped.
    pub fn go_on(self: &Rc<Self>) {
        /// `CLD_CONTINUED`
        const CONTINUED: i32 = 6;
        if self.stopped.replace(false) {
            self.continued.wake();
            self.tell_parent(0xffff, CONTINUED, SIGCONT);
        }
    }

    /// Reports a stop or continuation to the parent: with SIGCHLD, and with a `wait` status.
    fn tell_parent(self: &Rc<Self>, news: u32, code: i32, signal: u32) {
        self.news.set(Some(news));
        let parent = self.parent.borrow().upgrade();
        let Some(parent) = parent else { return };
        if signal::hears_of_stops(&parent) {
            signal::send_to_process(&parent, Sent { code, ..Sent::child(self, signal << 8, SIGCHLD) });
        }
        parent.child_changed.wake();
    }

    /// Ends all other threads, and waits until they have ended.
    pub fn end_other_threads(&self, this: &Rc<Thread>) {
        for thread in self.threads.borrow().iter().filter(|thread| !Rc::ptr_eq(thread, this)) {
            thread.ask_to_end();
        }
        while self.threads.borrow().len() > 1 {
            sched::yield_now();
        }
    }

    /// Called when the last thread has ended.
    pub fn finish(self: &Rc<Self>) {
        let status = self.ending.get().unwrap_or(0);
        let on_exit = *ON_EXIT.borrow_mut();
        on_exit(self, status);
        locks::forget_process(self.id);
        self.alarm.take().into_iter().for_each(|(key, _)| sched::cancel(key));
        self.files.replace(Rc::default());
        self.memory.replace(None);
        self.release_borrowed();
        self.status.set(Some(status));
        self.signalled.wake();
        // Orphans have no parent that waits for them. They are removed when they end, as `init` would do.
        for orphan in self.children.take() {
            orphan.parent.replace(Weak::new());
            if orphan.orphaned_signal.get() != 0 {
                signal::send_to_process(&orphan, Sent::by_kernel(orphan.orphaned_signal.get()));
            }
            if orphan.status.get().is_some() {
                orphan.forget();
            }
        }
        let parent = self.parent.borrow().upgrade();
        let Some(parent) = parent else { return self.forget() };
        if signal::ignores_children(&parent) {
            parent.children.borrow_mut().retain(|child| !Rc::ptr_eq(child, self));
            self.forget();
        }
        if self.exit_signal != 0 {
            signal::send_to_process(&parent, Sent::child(self, status, self.exit_signal));
        }
        parent.child_changed.wake();
    }

    /// Removes it from the list of processes.
    pub fn forget(&self) {
        PROCESSES.borrow_mut().remove(&self.id);
    }
}
