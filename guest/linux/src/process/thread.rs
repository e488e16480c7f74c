//! Threads: their state, how they start, and how they end.

use alloc::boxed::Box;
use alloc::rc::Rc;
use core::arch::asm;
use core::cell::{Cell, RefCell, UnsafeCell};

use lockstep_abi::safepoint::THREADS as SHOW_THREADS;
use lockstep_abi::thread;
use lockstep_runtime::safepoint::show_thread;

use crate::calls::schedule::Scheduling;
use crate::entry::{self, Registers};
use crate::fs::Context;
use crate::process::{Process, new_id};
use crate::sched::{self, Reason, Waits};
use crate::signal::{self, Pending};
use crate::user;

/// Bytes of a kernel stack.
const STACK: usize = 32 << 10;

/// The stack on which a thread's system calls run. Above it are the numbers of the thread and its process, for a host
/// that looks at the [registers](lockstep_abi::thread) below.
pub struct KernelStack(Box<[u128]>);

impl KernelStack {
    fn new(thread: u32, process: u32) -> Self {
        let mut words = alloc::vec![0; STACK / 16].into_boxed_slice();
        words[STACK / 16 - 1] = u128::from(process) << 32 | u128::from(thread);
        KernelStack(words)
    }

    /// The first address above it.
    pub fn top(&self) -> u64 {
        &raw const self.0[STACK / 16 - 1] as u64
    }

    /// Shows the host what happens to this thread.
    pub fn show(&self, event: u64) {
        show_thread(SHOW_THREADS, self.top() - size_of::<Registers>() as u64 + event);
    }
}

/// x87 and SSE state that is not in [`Registers`]: control words, and the x87 stack.
#[repr(C, align(16))]
pub struct FloatState(UnsafeCell<[u8; 512]>);

impl FloatState {
    /// The state in which a program starts.
    pub fn new() -> Self {
        let mut state = [0; 512];
        state[..2].copy_from_slice(&0x37f_u16.to_le_bytes());
        state[24..28].copy_from_slice(&0x1f80_u32.to_le_bytes());
        FloatState(UnsafeCell::new(state))
    }

    /// Saves the processor's state here.
    pub fn save(&self) {
        let state = self.0.get();
        // SAFETY: 512 bytes, aligned, that nothing else uses now. The fields about the last x87 instruction differ
        // between hosts, so they are cleared.
        unsafe {
            asm!("fxsave64 [{}]", in(reg) state, options(nostack));
            state.cast::<u8>().add(6).write_bytes(0, 18);
        }
    }

    /// Loads this state into the processor.
    pub fn load(&self) {
        // SAFETY: the state comes from `save` or `new`.
        unsafe { asm!("fxrstor64 [{}]", in(reg) self.0.get(), options(nostack)) };
    }

    /// The state in the layout of `fxsave64`.
    pub fn bytes(&self) -> [u8; 512] {
        // SAFETY: copied at once, and there is only one processor.
        unsafe { *self.0.get() }
    }

    /// Sets the state. Clears MXCSR bits that the processor would refuse.
    pub fn set_bytes(&self, mut bytes: [u8; 512]) {
        bytes[26] = 0;
        bytes[27] = 0;
        // SAFETY: as above.
        unsafe { *self.0.get() = bytes };
    }
}

/// A thread.
pub struct Thread {
    /// Its number. The first thread has the number of its process.
    pub id: u32,
    /// Its process.
    pub process: Rc<Process>,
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
        let float = FloatState::new();
        if let Some(like) = like {
            like.float.save();
            float.set_bytes(like.float.bytes());
        }
        let thread = Rc::new(Thread {
            id,
            process: process.clone(),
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
            self.stack.show(thread::RETURNS);
            asm!("mov rsp, {}", "jmp {}", in(reg) at, sym entry::return_to_program, options(noreturn));
        }
    }

    /// Loads this thread's state, and returns its saved stack pointer.
    pub fn prepare(&self) -> u64 {
        sched::load(self);
        self.stack_pointer.get()
    }

    /// Begins a wait, and returns its number.
    pub fn begin_wait(&self) -> u64 {
        self.waits.begin()
    }

    /// Ends the wait with this number, or any with `None`, if the thread is still in it.
    pub fn end_wait(self: &Rc<Self>, wait: Option<u64>, reason: Reason) -> bool {
        let woken = self.waits.end(wait, reason);
        if woken {
            sched::make_ready(self.clone());
        }
        woken
    }

    /// Whether it is still in the wait with this number.
    pub fn is_in_wait(&self, wait: u64) -> bool {
        self.waits.is_in(wait)
    }

    /// Why its last wait has ended.
    pub fn wait_reason(&self) -> Reason {
        self.waits.reason()
    }

    /// Interrupts its wait, so that it handles its signals or ends.
    pub fn interrupt(self: &Rc<Self>) {
        self.end_wait(None, Reason::Interrupted);
    }

    /// Makes it end as soon as possible, even if it waits.
    pub fn ask_to_end(self: &Rc<Self>) {
        self.ending.set(true);
        self.interrupt();
    }

    /// Whether a wait must end, because the thread has a signal to handle or must end.
    pub fn interrupted(&self) -> bool {
        self.ending.get() || signal::is_due(self)
    }

    /// Whether it must end.
    pub fn is_ending(&self) -> bool {
        self.ending.get()
    }

    /// Ends the running thread.
    pub fn exit() -> ! {
        let thread = sched::current();
        thread.stack.show(thread::ENDS);
        let process = thread.process.clone();
        crate::futex::thread_ends(&thread);
        let clear = thread.clear_at_exit.get();
        if clear != 0 && user::put(clear, 0u32).is_ok() {
            crate::futex::wake(clear, 1);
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
    sched::leave(registers);
    sched::returns();
}
