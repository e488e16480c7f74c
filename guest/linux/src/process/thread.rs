//! Threads: their state, how they start, and how they end.

use alloc::rc::Rc;
use core::arch::asm;
use core::cell::{Cell, RefCell};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_abi::thread::{ENDS, RETURNS, RUNS};
use lockstep_runtime::single::Single;

use crate::arch::context::KernelStack;
use crate::arch::entry::{self, Registers};
use crate::arch::float::FloatState;
use crate::fs::Context;
use crate::memory::{self, frames, user};
use crate::process::credentials::Credentials;
use crate::process::{Process, futex, new_id, resume, usage};
use crate::sched::{self, Reason, Task, Waits};
use crate::signal::{self, Pending};

static CURRENT: Single<Option<Rc<Thread>>> = Single::new(None);

static STARTED: AtomicU64 = AtomicU64::new(0);
static SWITCHES: AtomicU64 = AtomicU64::new(0);

/// The number of threads that were created since boot.
pub fn started() -> u64 {
    STARTED.load(Relaxed)
}

/// The number of switches between threads since boot.
pub fn switches() -> u64 {
    SWITCHES.load(Relaxed)
}

/// The running thread.
pub fn current() -> Rc<Thread> {
    CURRENT.borrow_mut().clone().expect("a thread runs")
}

/// How many threads may exist. Their kernel stacks then take about half of the memory.
pub fn most() -> u64 {
    frames::usage().1 / 32
}

/// The policy and priority that a program has set for a thread.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scheduling {
    pub policy: u32,
    pub priority: u32,
    pub nice: i32,
}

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
    /// Base of its FS segment.
    pub fs: Cell<u64>,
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
    /// The stack for signal handlers: start and bytes.
    pub signal_stack: Cell<(u64, u64)>,
    /// Processor time used.
    pub used_ns: Cell<u64>,
    /// Its scheduling policy and priority.
    pub scheduling: Cell<Scheduling>,
    waits: Waits,
    ending: Cell<bool>,
}

impl Thread {
    /// Creates a thread of `process` that starts with these registers. The caller must make it ready.
    pub fn new(process: &Rc<Process>, registers: Registers, like: Option<&Thread>) -> Rc<Self> {
        let id = if process.threads.borrow().is_empty() { process.id } else { new_id() };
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
            like.float.clone()
        });
        let thread = Rc::new(Thread {
            id,
            process: process.clone(),
            credentials: like.map_or(&process.credentials, |like| &like.credentials).clone(),
            stack,
            stack_pointer: Cell::new(at - 8 - 48),
            float,
            fs: Cell::new(0),
            clear_at_exit: Cell::new(0),
            robust_list: Cell::new(0),
            blocked: Cell::new(like.map_or(0, |like| like.blocked.get())),
            blocked_before: Cell::new(None),
            pending: RefCell::default(),
            signal_stack: Cell::new((0, 0)),
            used_ns: Cell::new(0),
            scheduling: Cell::new(like.map_or(Scheduling::default(), |like| like.scheduling.get())),
            waits: Waits::default(),
            ending: Cell::new(false),
        });
        STARTED.fetch_add(1, Relaxed);
        process.threads.borrow_mut().push(thread.clone());
        thread
    }

    /// Starts a kernel thread, which never ends.
    pub fn kernel(context: Context, run: extern "C" fn() -> !) {
        let registers = Registers::start(run as *const () as u64, 0);
        let thread = Self::new(&Process::kernel(context), registers, None);
        // SAFETY: the place where `new` has put the return address.
        unsafe { ((thread.stack_pointer.get() + 48) as *mut u64).write(kernel_thread_start as *const () as u64) };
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
        thread.stack.show(ENDS);
        let process = thread.process.clone();
        futex::thread_ends(&thread);
        let clear = thread.clear_at_exit.get();
        if clear != 0 && user::put(clear, 0u32).is_ok() {
            futex::wake(clear, 1);
        }
        process.threads.borrow_mut().retain(|other| !Rc::ptr_eq(other, &thread));
        if process.threads.borrow().is_empty() {
            process.finish();
        } else {
            signal::hand_on(&process);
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

    fn charge(&self, ns: u64) {
        self.used_ns.set(self.used_ns.get() + ns);
        self.process.usage.add(ns);
    }

    fn end_slice(&self) {
        usage::expire(&self.process);
    }

    fn save(&self) -> *mut u64 {
        self.float.save();
        let fs: u64;
        // SAFETY: `entry::init` has enabled the instruction.
        unsafe { asm!("rdfsbase {}", out(reg) fs, options(nomem, nostack)) };
        self.fs.set(fs);
        self.stack_pointer.as_ptr()
    }

    fn load(self: Rc<Self>) -> u64 {
        *CURRENT.borrow_mut() = Some(self.clone());
        SWITCHES.fetch_add(1, Relaxed);
        // The kernel's own threads run in any address space.
        if let Some(memory) = self.process.try_memory() {
            memory::enter(&memory);
        }
        self.float.load();
        // SAFETY: as in `save`; every address is allowed.
        unsafe { asm!("wrfsbase {}", in(reg) self.fs.get(), options(nomem, nostack)) };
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

extern "C" fn thread_arrived(registers: &mut Registers) {
    sched::arrived();
    resume::leave(registers);
    resume::returns();
}
