//! Processes: threads with the same memory and files.

pub mod credentials;
pub mod descriptors;
pub mod family;
pub mod filter;
pub mod futex;
pub mod ids;
pub mod incident;
pub mod limits;
pub mod namespace;
pub mod oom;
pub mod personality;
pub mod resume;
pub mod scheduling;
pub mod thread;
pub mod usage;

use alloc::rc::{Rc, Weak};
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{CAP_SYS_PTRACE, SIGCHLD, SIGKILL};
use lockstep_runtime::single::Single;

pub use self::ids::{FIRST, all, find, find_by_thread, find_thread};
use crate::clock;
use crate::errno::{Answer, EINTR};
use crate::fs::users::User;
use crate::fs::{Context, Dentry, locks};
use crate::memory::{self, Memory};
use crate::process::credentials::Credentials;
use crate::process::descriptors::Files;
use crate::process::limits::Limits;
use crate::process::namespace::Namespace;
use crate::process::thread::Thread;
use crate::process::usage::{Usage, Used};
use crate::sched::{self, WaitQueue};
use crate::signal::timer::Timers;
use crate::signal::{self, Actions, Pending};

/// A process: threads with the same memory and files.
pub struct Process {
    /// Its number.
    pub id: u32,
    /// That of its container.
    pub namespace: Rc<Namespace>,
    /// The process that may wait for it.
    pub parent: RefCell<Weak<Process>>,
    /// The thread that has created it.
    pub parent_thread: Cell<u32>,
    /// Whether it adopts the orphans among its descendants.
    pub subreaper: Cell<bool>,
    /// Child processes that it has not waited for yet.
    pub children: RefCell<Vec<Rc<Process>>>,
    /// Woken when a child ends, stops or continues.
    pub child_changed: WaitQueue,
    /// Its threads.
    pub threads: RefCell<Vec<Rc<Thread>>>,
    /// Its address space, until it has ended.
    pub memory: RefCell<Option<Rc<RefCell<Memory>>>>,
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
    pub exit_signal: Cell<u32>,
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
    /// Its crash and the signal, until the host is told.
    untold_crash: Cell<Option<(incident::Kind, u32)>>,
    /// Whether a signal has stopped it.
    pub stopped: Cell<bool>,
    /// Woken when it continues after a stop.
    pub continued: WaitQueue,
    /// `wait` status of a stop or continuation that its parent has not read yet.
    pub news: Cell<Option<u32>>,
    /// Woken when a signal arrives, even a blocked one, and when the process ends.
    pub signalled: WaitQueue,
    /// Whether it has run another program since its creation.
    pub has_executed: Cell<bool>,
    /// `personality`
    pub personality: Cell<u32>,
    /// Whether it has asked not to get huge pages. It gets none anyway.
    pub no_huge_pages: Cell<bool>,
    /// `oom_score_adj`
    pub oom_adjustment: oom::Adjustment,
    /// See [`memory::injection::set_interval`].
    pub fail_interval: Cell<u32>,
    /// The commands of `membarrier` for which it has registered.
    pub barriers: Cell<u32>,
    /// The program's path and arguments, for `/proc`.
    pub program: RefCell<Program>,
    /// Timers that send it signals.
    pub timers: Timers,
    /// Processor time used.
    pub usage: Usage,
    /// Resource limits.
    pub limits: Limits,
    /// The scheduling of its first thread, once that has ended.
    pub last_scheduling: Cell<scheduling::Scheduling>,
    /// When it started.
    pub started_ns: u64,
}

/// The program that a process runs.
#[derive(Clone, Default)]
pub struct Program {
    /// Counts the programs since the boot.
    pub number: u32,
    /// Its file, which nobody may write while it runs.
    pub file: Option<(Rc<Dentry>, Rc<User>)>,
    /// The short name (`prctl(PR_SET_NAME)`).
    pub name: Vec<u8>,
    /// Its arguments.
    pub arguments: Rc<Vec<Vec<u8>>>,
    /// Its environment.
    pub environment: Rc<Vec<Vec<u8>>>,
    /// Its auxiliary vector.
    pub auxiliary: Vec<u8>,
}

/// What a new process may share with its parent.
pub struct Resources {
    pub memory: Option<Rc<RefCell<Memory>>>,
    pub files: Rc<Files>,
    pub context: Rc<Context>,
    pub actions: Rc<RefCell<Actions>>,
}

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

impl Process {
    /// The first process.
    pub fn first(namespace: Rc<Namespace>, memory: Memory, context: Context) -> Rc<Self> {
        let first = Self::without_parent(FIRST, namespace, Some(memory), context);
        first.register();
        first
    }

    /// Another process without a parent, which leads a session.
    pub fn leader(id: u32, namespace: Rc<Namespace>, memory: Memory, context: Context) -> Rc<Self> {
        let mut leader = Self::without_parent(id, namespace, Some(memory), context);
        let new = Rc::get_mut(&mut leader).expect("nobody knows it yet");
        (new.group, new.session, new.started_ns) = (Cell::new(id), Cell::new(id), clock::now_ns());
        leader.register();
        leader
    }

    /// The process of the kernel's threads. It has no memory, and is not in the list of processes.
    pub fn kernel(context: Context) -> Rc<Self> {
        Self::without_parent(0, Namespace::new(String::new(), None), None, context)
    }

    fn without_parent(id: u32, namespace: Rc<Namespace>, memory: Option<Memory>, context: Context) -> Rc<Self> {
        let memory = memory.map(|memory| Rc::new(RefCell::new(memory)));
        let resources = Resources { memory, files: Rc::default(), context: Rc::new(context), actions: Rc::default() };
        Rc::new(Self::new(id, namespace, resources))
    }

    fn new(id: u32, namespace: Rc<Namespace>, resources: Resources) -> Self {
        Process {
            id,
            namespace,
            parent: RefCell::default(),
            parent_thread: Cell::new(0),
            subreaper: Cell::new(false),
            children: RefCell::default(),
            child_changed: WaitQueue::new(),
            threads: RefCell::default(),
            memory: RefCell::new(resources.memory),
            files: RefCell::new(resources.files),
            context: RefCell::new(resources.context),
            credentials: RefCell::default(),
            dumpable: Cell::new(true),
            actions: RefCell::new(resources.actions),
            pending: RefCell::default(),
            exit_signal: Cell::new(SIGCHLD),
            orphaned_signal: Cell::new(0),
            group: Cell::new(FIRST),
            session: Cell::new(FIRST),
            status: Cell::new(None),
            ending: Cell::new(None),
            untold_crash: Cell::new(None),
            stopped: Cell::new(false),
            continued: WaitQueue::new(),
            news: Cell::new(None),
            signalled: WaitQueue::new(),
            has_executed: Cell::new(false),
            personality: Cell::new(0),
            no_huge_pages: Cell::new(false),
            oom_adjustment: oom::Adjustment::default(),
            fail_interval: Cell::new(0),
            barriers: Cell::new(0),
            program: RefCell::default(),
            timers: Timers::default(),
            usage: Usage::default(),
            limits: Limits::default(),
            last_scheduling: Cell::default(),
            started_ns: 0,
        }
    }

    /// Creates a process that inherits from a thread. The caller must [register](Self::register) it, and give it a
    /// parent and a thread.
    pub fn child(creator: &Thread, id: u32, resources: Resources) -> Rc<Self> {
        let parent = &creator.process;
        Rc::new(Process {
            credentials: creator.credentials.clone(),
            dumpable: parent.dumpable.clone(),
            group: parent.group.clone(),
            session: parent.session.clone(),
            personality: parent.personality.clone(),
            no_huge_pages: parent.no_huge_pages.clone(),
            oom_adjustment: parent.oom_adjustment.clone(),
            fail_interval: parent.fail_interval.clone(),
            barriers: parent.barriers.clone(),
            program: RefCell::new(Program { name: creator.name(), ..parent.program.borrow().clone() }),
            limits: parent.limits.clone(),
            started_ns: clock::now_ns(),
            ..Self::new(id, parent.namespace.clone(), resources)
        })
    }

    /// Whether it is the first process of its container.
    pub fn is_first(&self) -> bool {
        self.id == self.namespace.first.get()
    }

    /// Adds it to the list of processes.
    pub fn register(self: &Rc<Self>) {
        ids::PROCESSES.borrow_mut().insert(self.id, self.clone());
    }

    /// Checks that the running thread may read and change its memory and files.
    pub fn permit_inspection(&self) -> Answer<()> {
        let (who, own) = (credentials::current(), self.credentials.borrow());
        let is_peer = who.is_same_as(&own) && own.capabilities.permitted & !who.capabilities.permitted == 0;
        if self.id == current().id || is_peer && self.dumpable.get() {
            return Ok(());
        }
        credentials::require(CAP_SYS_PTRACE)
    }

    /// Its address space.
    pub fn memory(&self) -> Rc<RefCell<Memory>> {
        self.memory.borrow().clone().expect("a process with threads has memory")
    }

    /// Whether it runs a program. The kernel's own processes, such as that for an order, and ended ones have none.
    pub fn has_program(&self) -> bool {
        self.program.borrow().file.is_some()
    }

    /// Its address space, unless the process has ended.
    pub fn try_memory(&self) -> Option<Rc<RefCell<Memory>>> {
        self.memory.borrow().clone()
    }

    /// Brings the most memory that it has had up to date in its usage.
    pub fn note_memory(&self) {
        let most_pages = self.try_memory().map_or(0, |memory| memory.borrow().resident().1);
        self.usage.own.update(|used| used + Used { most_pages, ..Used::default() });
    }

    /// Leaves the running thread's program for another one with this memory. First ends all other threads. Fails only
    /// if the running thread must end itself.
    pub fn replace_memory(&self, memory: Memory) -> Answer<()> {
        let this = thread::current();
        let others = || self.threads.borrow().iter().filter(|thread| thread.id != this.id).cloned().collect::<Vec<_>>();
        if !this.is_ending() {
            others().iter().for_each(Thread::ask_to_end);
        }
        sched::wait_uninterrupted(&self.signalled, || {
            (self.threads.borrow().len() == 1 || this.is_ending()).then_some(())
        });
        if this.is_ending() {
            return Err(EINTR);
        }
        this.leave_program();
        this.show_end_of_program();
        self.note_memory();
        let new = Rc::new(RefCell::new(memory));
        memory::enter(&new);
        self.memory.replace(Some(new));
        Ok(())
    }

    /// The other effects of `execve` on the process.
    pub fn begin_program(&self) -> Answer<()> {
        // Another process may share the descriptors and the actions.
        let files = self.files.borrow().clone();
        if Rc::strong_count(&files) > 2 {
            self.files.replace(files.copy()?);
        }
        self.files.borrow().exec();
        let mut actions = self.actions.borrow().borrow().clone();
        actions.reset();
        self.actions.replace(Rc::new(RefCell::new(actions)));
        self.timers.delete_posix();
        self.exit_signal.set(SIGCHLD);
        self.has_executed.set(true);
        self.barriers.set(0);
        Ok(())
    }

    /// Ends all threads. `status` is the `wait` status.
    pub fn end(&self, status: u32) {
        if self.ending.get().is_none() {
            self.ending.set(Some(status));
            self.untold_crash.set(signal::is_crash(status).then_some((incident::Kind::Signal, status)));
        }
        self.stopped.set(false);
        self.news.set(None);
        self.threads.borrow().iter().for_each(Thread::ask_to_end);
    }

    /// Ends all threads, to free their memory.
    pub fn end_for_memory(&self) {
        let was_ending = self.is_ending();
        self.end(SIGKILL);
        if !was_ending {
            oom::count_kill();
            self.untold_crash.set(Some((incident::Kind::OutOfMemory, SIGKILL)));
        }
    }

    /// Notes in its `wait` status that its core was dumped.
    pub fn has_dumped(&self) {
        self.ending.update(|status| status.map(|status| status | family::DUMPED));
    }

    /// Whether it ends, or has ended.
    pub fn is_ending(&self) -> bool {
        self.ending.get().is_some()
    }

    /// Called when the last thread has ended.
    pub fn finish(self: &Rc<Self>) {
        let status = self.ending.get().unwrap_or(0);
        self.ending.set(Some(status));
        let on_exit = *ON_EXIT.borrow_mut();
        on_exit(self, status);
        locks::forget_process(self.id);
        self.timers.clear();
        self.pending.take();
        self.files.replace(Rc::default());
        if self.has_program() {
            self.namespace.used_by_ended.update(|used| used + self.usage.own.get());
        }
        self.program.replace_with(|old| Program { number: old.number, name: old.name.clone(), ..Program::default() });
        // A working directory in `/proc` may refer to this process, which would then never be freed.
        let top = self.context.borrow().root.borrow().ancestors().last().expect("it is its own first ancestor");
        self.context.replace(Rc::new(Context::at(&top)));
        self.note_memory();
        if let Some(memory) = self.memory.take() {
            memory::release(memory);
        }
        self.status.set(Some(status));
        // The queues hold threads whose wait has ended otherwise, and these hold the process.
        [&self.signalled, &self.child_changed, &self.continued].into_iter().for_each(WaitQueue::wake);
        self.leave_family(status);
    }
}
