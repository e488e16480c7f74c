//! Threads: their state, how they start, and how they end.

use alloc::boxed::Box;
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::any::Any;
use core::arch::asm;
use core::cell::{Cell, OnceCell, RefCell};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_abi::thread::{ENDS, LEAVES_PROGRAM, RETURNS, RUNS, STARTS_PROGRAM};
use lockstep_runtime::single::Single;

use crate::arch::context::KernelStack;
use crate::arch::entry::{self, Registers};
use crate::arch::float::FloatState;
use crate::arch::segments::Bases;
use crate::errno::Answer;
use crate::fs::Context;
use crate::memory::{self, disk_use, user};
use crate::process::credentials::Credentials;
use crate::process::descriptors::Files;
use crate::process::scheduling::Scheduling;
use crate::process::usage::{self, Used};
use crate::process::{Process, futex, ids, incident, resume};
use crate::sched::{self, Reason, Share, Task, WaitQueue, Waits};
use crate::signal::stack::SignalStack;
use crate::signal::{self, Pending};

static CURRENT: Single<Option<Rc<Thread>>> = Single::new(None);

static STARTED: AtomicU64 = AtomicU64::new(0);

/// The number of threads that were created since boot.
pub fn started() -> u64 {
    STARTED.load(Relaxed)
}

/// The running thread.
pub fn current() -> Rc<Thread> {
    CURRENT.borrow_mut().clone().expect("a thread runs")
}

/// Loads a program into the running process and returns its registers, or else ends the process.
pub type Begin = Box<dyn FnOnce() -> Option<Registers>>;

/// A thread.
pub struct Thread {
    /// Its number. The first thread has the number of its process.
    pub id: u32,
    /// Its process.
    pub process: Rc<Process>,
    /// Its users, groups and capabilities.
    pub credentials: RefCell<Rc<Credentials>>,
    /// Its kernel stack.
    pub stack: KernelStack,
    /// The stack pointer when it was last switched out.
    pub stack_pointer: Cell<u64>,
    /// Floating-point state.
    pub float: FloatState,
    /// The bases of its segments when it was last switched out.
    pub bases: Cell<Bases>,
    /// Its name, unless that is the program's.
    pub name: RefCell<Option<Vec<u8>>>,
    /// Its descriptors, if they are not those of the other threads. While it runs, they change places with those.
    own_files: RefCell<Option<Rc<Files>>>,
    /// The same for its working directory.
    own_context: RefCell<Option<Rc<Context>>>,
    /// Undoes operations on semaphores when the last thread that shares it drops it.
    pub semaphore_undo: RefCell<Rc<OnceCell<Box<dyn Any>>>>,
    /// Address that gets its number when it starts.
    pub set_at_start: Cell<u64>,
    /// Address that is set to zero when the thread ends (`set_tid_address`). Its futex is then woken.
    pub clear_at_exit: Cell<u64>,
    /// Its list of robust futexes.
    pub robust_list: Cell<u64>,
    /// Blocked signals, one bit each.
    pub blocked: Cell<u64>,
    /// The signal mask before `sigsuspend` and similar calls. It is restored after the handler.
    pub blocked_before: Cell<Option<u64>>,
    /// Pending signals for this thread.
    pub pending: RefCell<Pending>,
    /// The stack for signal handlers.
    pub signal_stack: Cell<SignalStack>,
    /// What it has used.
    pub used: Cell<Used>,
    /// Whether a tick has found it in its program, until the end of the time slice.
    pub is_preempted: Cell<bool>,
    /// Vector and error code of its last exception that became a signal. Handlers find them in their frame.
    pub exception: Cell<(u64, u64)>,
    /// Whether its last time slice ended in the kernel. Its time until the next such sample counts as the kernel's.
    was_in_kernel: Cell<bool>,
    /// Whether it has ended, or left the program that it started in.
    pub has_left: Cell<bool>,
    /// Woken when it ends or leaves a program.
    pub ended: WaitQueue,
    /// Its scheduling policy and priority.
    pub scheduling: Cell<Scheduling>,
    waits: Waits,
    share: Share,
    ending: Cell<bool>,
}

impl Thread {
    /// Creates a thread of `process` that starts with these registers, and inherits from the running thread `like`. The
    /// caller must make it ready.
    pub fn new(process: &Rc<Process>, id: u32, registers: Registers, like: Option<&Thread>) -> Rc<Self> {
        let stack = KernelStack::new(id, process.id);
        let at = stack.top() - size_of::<Registers>() as u64;
        // SAFETY: within the new stack. `switch_stack` pops six registers and the return address; the thread's
        // registers follow.
        unsafe {
            (at as *mut Registers).write(registers);
            ((at - 8) as *mut u64).write(thread_start as *const () as u64);
        }
        let float = like.map_or_else(FloatState::new, |like| {
            like.float.save();
            let float = like.float.clone();
            like.float.hide_codes(&like.stack);
            float.hide_codes(&stack);
            float
        });
        let thread = Rc::new(Thread {
            id,
            process: process.clone(),
            credentials: like.map_or(&process.credentials, |like| &like.credentials).clone(),
            stack,
            stack_pointer: Cell::new(at - 8 - 48),
            float,
            bases: Cell::new(like.map_or_else(Bases::default, |_| Bases::read())),
            name: RefCell::new(like.filter(|_| id != process.id).map(Thread::name)),
            own_files: RefCell::default(),
            own_context: RefCell::default(),
            semaphore_undo: RefCell::default(),
            set_at_start: Cell::new(0),
            clear_at_exit: Cell::new(0),
            robust_list: Cell::new(0),
            blocked: Cell::new(like.map_or(0, |like| like.blocked.get())),
            blocked_before: Cell::new(None),
            pending: RefCell::default(),
            signal_stack: like.map_or_else(Cell::default, |like| like.signal_stack.clone()),
            used: Cell::default(),
            is_preempted: Cell::new(false),
            exception: Cell::default(),
            was_in_kernel: Cell::new(false),
            has_left: Cell::new(false),
            ended: WaitQueue::new(),
            scheduling: Cell::new(like.map_or(Scheduling::default(), |like| like.scheduling.get().inherited())),
            waits: Waits::default(),
            share: Share::default(),
            ending: Cell::new(false),
        });
        thread.note_program();
        STARTED.fetch_add(1, Relaxed);
        process.threads.borrow_mut().push(thread.clone());
        if id != 0 {
            ids::THREADS.borrow_mut().insert(id, thread.clone());
        }
        thread
    }

    /// Notes its process's program where the host looks for it.
    fn note_program(&self) {
        let page_map = self.process.try_memory().map_or(0, |memory| memory.borrow().page_map());
        self.stack.set_program(self.process.program.borrow().number, page_map);
    }

    /// Shows the host that the running thread's process is new, or has a new program.
    pub fn show_start_of_program(&self) {
        self.note_program();
        self.stack.show(STARTS_PROGRAM);
    }

    /// Shows the host that the running thread's process is about to lose its memory.
    pub(super) fn show_end_of_program(&self) {
        self.stack.set_program(0, 0);
        self.stack.show(LEAVES_PROGRAM);
    }

    /// Its name (`PR_SET_NAME`).
    pub fn name(&self) -> Vec<u8> {
        self.name.borrow().clone().unwrap_or_else(|| self.process.program.borrow().name.clone())
    }

    /// Sets its name. That of the first thread is the process's.
    pub fn set_name(&self, name: &[u8]) {
        let name = name[..name.len().min(15)].to_vec();
        if self.id == self.process.id {
            self.process.program.borrow_mut().name = name;
        } else {
            self.name.replace(Some(name));
        }
    }

    /// Gives a new thread the descriptors and the working directory of the running thread `creator`, or copies.
    pub fn separate(&self, creator: &Thread, copied_files: Option<Rc<Files>>, copies_context: bool) {
        let (files, context) = (self.process.files.borrow(), self.process.context.borrow());
        let shared_files = creator.own_files.borrow().as_ref().map(|_| files.clone());
        let shared_context = creator.own_context.borrow().as_ref().map(|_| context.clone());
        self.own_files.replace(copied_files.or(shared_files));
        self.own_context.replace(copies_context.then(|| Rc::new(Context::clone(&context))).or(shared_context));
    }

    /// Gives the running thread its own copy of its descriptors, or of its working directory.
    pub fn unshare(&self, files: bool, context: bool) -> Answer<()> {
        let (process, has_peers) = (&self.process, self.process.threads.borrow().len() > 1);
        if files && (has_peers || Rc::strong_count(&process.files.borrow()) > 1) {
            let copy = process.files.borrow().copy()?;
            let shared = process.files.replace(copy);
            self.own_files.replace_with(|kept| kept.take().or(has_peers.then_some(shared)));
        }
        if context {
            let shared = process.context.replace_with(|context| Rc::new(Context::clone(context)));
            self.own_context.replace_with(|kept| kept.take().or(has_peers.then_some(shared)));
        }
        Ok(())
    }

    /// Called when it gets and when it leaves the processor.
    fn swap_own(&self) {
        if let Some(files) = &mut *self.own_files.borrow_mut() {
            core::mem::swap(files, &mut self.process.files.borrow_mut());
        }
        if let Some(context) = &mut *self.own_context.borrow_mut() {
            core::mem::swap(context, &mut self.process.context.borrow_mut());
        }
    }

    /// Called by the running thread before it ends or runs another program. Tells those that share its memory.
    pub(super) fn leave_program(&self) {
        futex::release_robust(self);
        let clear = self.clear_at_exit.take();
        if clear != 0 && user::put(clear, 0u32).is_ok() {
            let _ = futex::wake(clear, futex::ANY, 1);
        }
        self.has_left.set(true);
        self.ended.wake();
    }

    /// The effects of `execve` on the running thread, which is the only one of its process.
    pub fn begin_program(self: &Rc<Self>, registers: &Registers) {
        drop((self.own_files.take(), self.own_context.take(), self.name.take()));
        self.process.credentials.replace(self.credentials.borrow().clone());
        self.signal_stack.take();
        Bases::default().load();
        self.float.reset();
        self.float.load();
        if self.id != self.process.id && !self.is_ending() {
            // A program's first thread has the number of its process, so a new thread takes over.
            let first = Thread::new(&self.process, self.process.id, *registers, Some(self));
            first.pending.swap(&self.pending);
            first.semaphore_undo.swap(&self.semaphore_undo);
            first.scheduling.swap(&self.scheduling);
            sched::make_ready(first);
            self.ask_to_end();
        }
    }

    /// Starts a kernel thread, which never ends.
    pub fn kernel(context: Context, run: extern "C" fn() -> !) {
        let registers = Registers::start(run as *const () as u64, 0);
        let thread = Self::new(&Process::kernel(context), 0, registers, None);
        // SAFETY: the place where `new` has put the return address.
        unsafe { ((thread.stack_pointer.get() + 48) as *mut u64).write(kernel_thread_start as *const () as u64) };
        sched::make_ready(thread);
    }

    /// Starts the first thread of a process that has no program yet.
    pub fn begin_in_kernel(process: &Rc<Process>, begin: Begin) {
        let registers = Registers { rdi: Box::into_raw(Box::new(begin)) as u64, ..Registers::start(0, 0) };
        let thread = Self::new(process, process.id, registers, None);
        // SAFETY: the place where `new` has put the return address.
        unsafe { ((thread.stack_pointer.get() + 48) as *mut u64).write(loading_thread_start as *const () as u64) };
        sched::make_ready(thread);
    }

    /// Enters the running thread's program with these registers, and drops the contents of its kernel stack.
    pub fn restart(&self, registers: Registers) -> ! {
        let at = self.stack.top() - size_of::<Registers>() as u64;
        // SAFETY: the top of this thread's kernel stack, whose contents are no longer needed.
        unsafe {
            (at as *mut Registers).write(registers);
            self.stack.show(RETURNS);
            asm!("mov rsp, {}", "jmp {}", in(reg) at, sym entry::return_to_program, options(noreturn));
        }
    }

    /// Interrupts its wait, so that it handles its signals or ends.
    pub fn interrupt(self: &Rc<Self>) {
        sched::end_wait(&(self.clone() as Rc<dyn Task>), None, Reason::Interrupted);
    }

    /// Makes it end as soon as possible, even if it waits.
    pub fn ask_to_end(self: &Rc<Self>) {
        self.ending.set(true);
        self.interrupt();
    }

    /// Whether it must end.
    pub fn is_ending(&self) -> bool {
        self.ending.get()
    }

    /// Ends the running thread.
    pub fn exit() -> ! {
        let thread = current();
        incident::tell_crash(&thread);
        thread.stack.show(ENDS);
        let process = thread.process.clone();
        sched::account();
        thread.leave_program();
        thread.swap_own();
        drop((thread.own_files.take(), thread.own_context.take(), thread.semaphore_undo.take(), thread.pending.take()));
        if process.threads.borrow().len() == 1 {
            thread.show_end_of_program();
        }
        process.threads.borrow_mut().retain(|other| !Rc::ptr_eq(other, &thread));
        ids::THREADS.borrow_mut().remove(&thread.id);
        if thread.id == process.id {
            process.last_scheduling.set(thread.scheduling.get());
        }
        thread.ended.wake();
        if process.threads.borrow().is_empty() {
            process.finish();
        } else {
            signal::hand_on(&process);
            process.signalled.wake();
        }
        drop((thread, process));
        sched::end_thread()
    }
}

impl Task for Thread {
    fn waits(&self) -> &Waits {
        &self.waits
    }

    fn interrupted(&self) -> bool {
        self.ending.get() || signal::is_due(self)
    }

    fn weight(&self) -> u32 {
        self.scheduling.get().weight()
    }

    fn share(&self) -> &Share {
        &self.share
    }

    fn charge(&self, ns: u64) {
        let (user_ns, system_ns) = if self.was_in_kernel.get() { (0, ns) } else { (ns, 0) };
        let nice_ns = if self.scheduling.get().nice > 0 { user_ns } else { 0 };
        usage::add(self, Used { user_ns, nice_ns, system_ns, disk: disk_use::take(), ..Used::default() });
        if self.scheduling.get().is_real_time() {
            self.waits.real_time_ns.update(|used| used + ns);
        }
    }

    fn end_slice(&self) {
        self.was_in_kernel.set(!self.is_preempted.take());
        memory::current().borrow_mut().arm_tripwires();
        self.process.timers.check_cpu();
        usage::enforce_limits(&self.process, self.waits.real_time_ns.get());
    }

    fn count_switch(&self, waits: bool) {
        usage::add(self, Used { waits: waits.into(), preemptions: (!waits).into(), ..Used::default() });
    }

    fn save(&self) -> *mut u64 {
        assert!(self.stack.is_intact(), "the kernel stack of thread {} has overflowed", self.id);
        self.float.save();
        self.float.hide_codes(&self.stack);
        self.bases.set(Bases::read());
        self.swap_own();
        self.stack_pointer.as_ptr()
    }

    fn load(self: Rc<Self>) -> u64 {
        *CURRENT.borrow_mut() = Some(self.clone());
        memory::injection::set_interval(self.process.fail_interval.get());
        // The kernel's own threads run in any address space.
        if let Some(memory) = self.process.try_memory() {
            memory::enter(&memory);
        }
        self.float.load_with_codes(&self.stack);
        self.bases.get().load();
        self.swap_own();
        // SAFETY: only the entry code reads it, on this processor.
        unsafe { entry::kernel_stack = self.stack.top() };
        self.stack.show(RUNS);
        self.stack_pointer.get()
    }
}

/// Where a new thread starts after its first switch. Enters its program.
#[unsafe(naked)]
unsafe extern "C" fn thread_start() {
    core::arch::naked_asm!(
        "mov rdi, rsp",
        "call {arrived}",
        "jmp {return_to_program}",
        arrived = sym thread_arrived,
        return_to_program = sym entry::return_to_program,
    )
}

/// The same for a kernel thread. Calls the function whose address is in `rip`.
#[unsafe(naked)]
unsafe extern "C" fn kernel_thread_start() {
    core::arch::naked_asm!(
        "mov rdi, rsp",
        "call {arrived}",
        "call [rsp + {function}]",
        "ud2",
        arrived = sym thread_arrived,
        function = const core::mem::offset_of!(Registers, rip),
    )
}

/// The same for a thread that first runs the [`Begin`] whose address is in `rdi`.
#[unsafe(naked)]
unsafe extern "C" fn loading_thread_start() {
    core::arch::naked_asm!(
        "mov rdi, rsp",
        "call {load}",
        "jmp {return_to_program}",
        load = sym load_program,
        return_to_program = sym entry::return_to_program,
    )
}

extern "C" fn load_program(registers: &mut Registers) {
    sched::arrived();
    // SAFETY: `begin_in_kernel` has put it there, and this runs once.
    let begin = *unsafe { Box::from_raw(registers.rdi as *mut Begin) };
    *registers = begin().unwrap_or(*registers);
    resume::leave(registers);
    resume::returns();
}

extern "C" fn thread_arrived(registers: &mut Registers) {
    sched::arrived();
    let (at, id) = (current().set_at_start.get(), current().id);
    if id == current().process.id {
        current().show_start_of_program();
    }
    // Linux ignores a bad address too.
    let _ = user::put_option(at, id);
    resume::leave(registers);
    resume::returns();
}
