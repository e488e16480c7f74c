//! Signals. They are delivered when a thread returns to its program, which a replay reproduces at the same place.

pub mod frame;

use alloc::collections::VecDeque;
use alloc::rc::Rc;
use alloc::string::String;

use linux_raw_sys::general::{
    SA_NOCLDSTOP, SA_NOCLDWAIT, SA_NODEFER, SA_RESETHAND, SA_RESTART, SIGCHLD, SIGCONT, SIGKILL, SIGPIPE, SIGSTOP,
    SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH,
};

use lockstep_runtime::report;

use crate::arch::entry::Registers;
use crate::errno::{Answer, EAGAIN, EINTR, EINVAL, EPIPE, Errno, RESTART};
use crate::memory::{self, user};
use crate::process::thread::{self, Thread};
use crate::process::{self, Process};
use crate::sched;

/// `SIG_DFL` and `SIG_IGN`.
const DEFAULT: u64 = 0;
const IGNORE: u64 = 1;
const LAST: u32 = 64;

/// A process's action for a signal: `struct kernel_sigaction`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Action {
    /// The handler's address, or [`DEFAULT`] or [`IGNORE`].
    pub handler: u64,
    /// `SA_…`
    pub flags: u64,
    /// The function to which the handler returns.
    pub restorer: u64,
    /// Signals that are blocked while it runs.
    pub mask: u64,
}

/// The actions of a process for all signals.
#[derive(Clone, Debug)]
pub struct Actions([Action; LAST as usize + 1]);

impl Default for Actions {
    fn default() -> Self {
        Actions([Action::default(); LAST as usize + 1])
    }
}

impl Actions {
    /// The sets of ignored signals and of signals with handlers, one bit each.
    pub fn sets(&self) -> [u64; 2] {
        let set = |wanted: fn(u64) -> bool| {
            let signals = (1..=LAST).filter(|&signal| wanted(self.0[signal as usize].handler));
            signals.fold(0, |set, signal| set | bit(signal))
        };
        [set(|handler| handler == IGNORE), set(|handler| handler > IGNORE)]
    }

    /// Removes the handlers when another program starts.
    pub fn reset(&mut self) {
        self.0.iter_mut().filter(|action| action.handler != IGNORE).for_each(|action| *action = Action::default());
    }
}

/// A signal that was sent, with parts of its `siginfo_t`.
#[derive(Clone, Copy, Debug)]
pub struct Sent {
    /// Its number.
    pub signal: u32,
    /// `si_code`
    pub code: i32,
    /// The contents of `siginfo_t` from offset 16 on, which depend on the signal.
    pub words: [u64; 3],
}

/// `SI_USER`, `SI_KERNEL`, `SI_TKILL`.
pub const FROM_USER: i32 = 0;
/// See [`FROM_USER`].
pub const FROM_KERNEL: i32 = 0x80;
/// See [`FROM_USER`].
pub const FROM_THREAD: i32 = -6;

impl Sent {
    /// Sent by the running process, with `kill` or a similar call.
    pub fn by_process(signal: u32, code: i32) -> Self {
        let process = process::current();
        Sent {
            signal,
            code,
            words: [u64::from(process.id) | u64::from(process.credentials.borrow().real_user) << 32, 0, 0],
        }
    }

    /// Sent by the kernel.
    pub fn by_kernel(signal: u32) -> Self {
        Sent { signal, code: FROM_KERNEL, words: [0; 3] }
    }

    /// Sent because of an exception at this address, or an access to it.
    pub fn fault(signal: u32, code: i32, address: u64) -> Self {
        Sent { signal, code, words: [address, 0, 0] }
    }

    /// Sent to the parent of a child that has ended with this status.
    pub fn child(child: &Process, status: u32, signal: u32) -> Self {
        // CLD_EXITED, CLD_KILLED
        let code = if status & 0x7f == 0 { 1 } else { 2 };
        let told = if code == 1 { status >> 8 } else { status & 0x7f };
        Sent { signal, code, words: [u64::from(child.id), u64::from(told), 0] }
    }

    /// Converts it to `siginfo_t`.
    pub fn info(&self) -> [u64; 16] {
        let mut info = [0; 16];
        info[0] = u64::from(self.signal);
        info[1] = u64::from(self.code as u32);
        info[2..5].copy_from_slice(&self.words);
        info
    }
}

fn bit(signal: u32) -> u64 {
    1 << (signal - 1)
}

/// Signals that were sent and not handled yet.
#[derive(Debug, Default)]
pub struct Pending {
    set: u64,
    sent: VecDeque<Sent>,
}

/// The first real-time signal. From here on, a signal can be queued more than once.
const FIRST_QUEUED: u32 = 32;

impl Pending {
    /// The set of pending signals, one bit each.
    pub fn set(&self) -> u64 {
        self.set
    }

    fn add(&mut self, sent: Sent) {
        if sent.signal >= FIRST_QUEUED || self.set & bit(sent.signal) == 0 {
            self.set |= bit(sent.signal);
            self.sent.push_back(sent);
        }
    }

    /// Takes the first of these signals.
    pub fn take(&mut self, wanted: u64) -> Option<Sent> {
        // The lowest number first.
        let due = self.set & wanted;
        let signal = if due == 0 { return None } else { due.trailing_zeros() + 1 };
        let at = self.sent.iter().position(|sent| sent.signal == signal)?;
        let sent = self.sent.remove(at);
        if !self.sent.iter().any(|sent| sent.signal == signal) {
            self.set &= !bit(signal);
        }
        sent
    }
}

pub const UNBLOCKABLE: u64 = 1 << (SIGKILL - 1) | 1 << (SIGSTOP - 1);

fn is_ignored(process: &Process, signal: u32) -> bool {
    let handler = process.actions.borrow().borrow().0[signal as usize].handler;
    handler == IGNORE || handler == DEFAULT && matches!(signal, SIGCHLD | SIGCONT | SIGURG | SIGWINCH)
}

/// Whether the thread blocks a signal, or its process ignores it.
pub fn refuses(thread: &Thread, signal: u32) -> bool {
    thread.blocked.get() & bit(signal) != 0 || is_ignored(&thread.process, signal)
}

/// Whether the process does not want to wait for its children.
pub fn ignores_children(process: &Process) -> bool {
    let action = process.actions.borrow().borrow().0[SIGCHLD as usize];
    action.handler == IGNORE || action.flags & u64::from(SA_NOCLDWAIT) != 0
}

/// Whether the process gets SIGCHLD when a child stops or continues.
pub fn hears_of_stops(process: &Process) -> bool {
    process.actions.borrow().borrow().0[SIGCHLD as usize].flags & u64::from(SA_NOCLDSTOP) == 0
}

fn prepare(process: &Rc<Process>, signal: u32) {
    if signal == SIGCONT || signal == SIGKILL {
        process.go_on();
    }
}

/// Sends a signal to a process. Any of its threads may take it.
pub fn send_to_process(process: &Rc<Process>, sent: Sent) {
    if process.status.get().is_some() {
        return;
    }
    prepare(process, sent.signal);
    if sent.signal == SIGKILL {
        return process.end(SIGKILL);
    }
    let threads = process.threads.borrow().clone();
    let ready = threads.iter().find(|thread| thread.blocked.get() & bit(sent.signal) == 0);
    if ready.is_some() && is_ignored(process, sent.signal) {
        return;
    }
    process.pending.borrow_mut().add(sent);
    process.signalled.wake();
    if let Some(thread) = ready {
        thread.interrupt();
    }
}

/// Sends a signal from the kernel to all processes of a group.
pub fn send_to_group(group: u32, signal: u32) {
    let members = process::all().into_iter().filter(|process| process.group.get() == group);
    members.for_each(|process| send_to_process(&process, Sent::by_kernel(signal)));
}

/// Sends a signal to this thread.
pub fn send_to_thread(thread: &Rc<Thread>, sent: Sent) {
    prepare(&thread.process, sent.signal);
    if sent.signal == SIGKILL {
        return thread.process.end(SIGKILL);
    }
    let blocked = thread.blocked.get() & bit(sent.signal) != 0;
    if !blocked && is_ignored(&thread.process, sent.signal) {
        return;
    }
    thread.pending.borrow_mut().add(sent);
    thread.process.signalled.wake();
    if !blocked {
        thread.interrupt();
    }
}

/// Sends the running thread a signal for its own fault at this instruction. The signal cannot be blocked or ignored.
pub fn force(sent: Sent, registers: &Registers) {
    let thread = thread::current();
    let blocked = thread.blocked.get() & bit(sent.signal) != 0;
    let actions = thread.process.actions.borrow().clone();
    let action = &mut actions.borrow_mut().0[sent.signal as usize];
    if blocked || action.handler == IGNORE {
        *action = Action::default();
        thread.blocked.set(thread.blocked.get() & !bit(sent.signal));
    }
    if action.handler == DEFAULT {
        // Report it like Linux does in its log, to help find the cause.
        let memory = memory::current();
        let memory = memory.borrow();
        let (file, offset) = memory
            .areas()
            .find(|(at, area)| (*at..area.end).contains(&registers.rip))
            .map_or((String::new(), 0), |(at, area)| (user::text(&area.name), registers.rip - at + area.file_offset()));
        report!(
            "linux: {}[{}] killed by signal {} at {:#x}: instruction {:#x} ({file}+{offset:#x}), stack {:#x}",
            user::text(&thread.process.program.borrow().name),
            thread.id,
            sent.signal,
            sent.words[0],
            registers.rip,
            registers.rsp
        );
    }
    thread.pending.borrow_mut().add(sent);
}

/// Handles the error of a write: without a reader, the process also gets SIGPIPE.
pub fn writing_failed(error: Errno) -> Errno {
    if error == EPIPE {
        send_to_thread(&thread::current(), Sent::by_kernel(SIGPIPE));
    }
    error
}

/// The process's signals that this thread must take: those that all threads before it block. So the first thread gets a
/// signal if it can. Programs such as Python rely on that.
fn for_process(thread: &Thread) -> u64 {
    let mut due = thread.process.pending.borrow().set & !thread.blocked.get();
    if due != 0 {
        let threads = thread.process.threads.borrow();
        let before = threads.iter().take_while(|other| other.id != thread.id);
        due = before.fold(due, |due, other| due & other.blocked.get());
    }
    due
}

/// Whether the thread has a signal to handle.
pub fn is_due(thread: &Thread) -> bool {
    thread.pending.borrow().set & !thread.blocked.get() != 0 || for_process(thread) != 0 || thread.process.stopped.get()
}

/// Sets the thread's signal mask.
fn block(thread: &Thread, set: u64) {
    thread.blocked.set(set & !UNBLOCKABLE);
    hand_on(&thread.process);
}

/// Interrupts other threads if they must take pending signals of the process, after a thread has blocked signals or
/// ended.
pub fn hand_on(process: &Process) {
    if process.pending.borrow().set != 0 {
        let threads = process.threads.borrow();
        threads.iter().filter(|thread| for_process(thread) != 0).for_each(Thread::interrupt);
    }
}

/// `sigaction`
pub fn set_action(signal: u64, new: u64, old: u64) -> Answer {
    if !(1..=u64::from(LAST)).contains(&signal) || new != 0 && UNBLOCKABLE & bit(signal as u32) != 0 {
        return Err(EINVAL);
    }
    let new: Option<Action> = user::get_option(new)?;
    let process = process::current();
    let actions = process.actions.borrow().clone();
    let before = actions.borrow().0[signal as usize];
    if let Some(new) = new {
        actions.borrow_mut().0[signal as usize] = Action { mask: new.mask & !UNBLOCKABLE, ..new };
        if is_ignored(&process, signal as u32) {
            // Drop pending signals that are ignored now.
            while process.pending.borrow_mut().take(bit(signal as u32)).is_some() {}
            for thread in process.threads.borrow().iter() {
                while thread.pending.borrow_mut().take(bit(signal as u32)).is_some() {}
            }
        }
    }
    user::put_option(old, before)?;
    Ok(0)
}

/// `sigprocmask`
pub fn set_mask(how: u64, new: u64, old: u64) -> Answer {
    let thread = thread::current();
    let before = thread.blocked.get();
    if let Some(bits) = user::get_option::<u64>(new)? {
        let set = match how {
            0 => before | bits,
            1 => before & !bits,
            2 => bits,
            _ => return Err(EINVAL),
        };
        block(&thread, set);
    }
    user::put_option(old, before)?;
    Ok(0)
}

/// Executes a system call with this signal mask. If a signal interrupts the call, its handler also runs with this mask.
pub fn with_mask<T>(mask: Option<u64>, call: impl FnOnce() -> Answer<T>) -> Answer<T> {
    let Some(mask) = mask else { return call() };
    let thread = thread::current();
    let before = thread.blocked.get();
    block(&thread, mask);
    let answer = call();
    if matches!(answer, Err(RESTART | EINTR)) {
        thread.blocked_before.set(Some(before));
    } else {
        thread.blocked.set(before);
    }
    answer
}

/// `sigsuspend`
pub fn suspend(mask: u64) -> Answer {
    with_mask(Some(mask), || sched::wait::<()>(&[], None, || None)).map(|_| 0).map_err(|_| EINTR)
}

/// `sigtimedwait`: waits for one of these signals, which the caller has blocked.
pub fn wait_for(wanted: u64, deadline_ns: Option<u64>) -> Answer<Sent> {
    let thread = thread::current();
    let take = || {
        let own = thread.pending.borrow_mut().take(wanted);
        own.or_else(|| thread.process.pending.borrow_mut().take(wanted))
    };
    sched::wait(&[&thread.process.signalled], deadline_ns, take).map_err(|_| EINTR)?.ok_or(EAGAIN)
}

/// Handles all due signals before the thread returns to its program with `registers`. Returns true if the program must
/// continue with exactly these registers.
pub fn deliver(registers: &mut Registers) -> bool {
    let thread = thread::current();
    let mut changed = false;
    loop {
        if thread.is_ending() {
            drop(thread);
            Thread::exit();
        }
        if thread.process.stopped.get() {
            let stopped = &thread.process.stopped;
            // A signal that arrives meanwhile is handled when the process continues.
            sched::wait_uninterrupted(&thread.process.continued, || (!stopped.get()).then_some(()));
            continue;
        }
        let own = thread.pending.borrow_mut().take(!thread.blocked.get());
        let shared = for_process(&thread);
        let Some(sent) = own.or_else(|| thread.process.pending.borrow_mut().take(shared)) else { break };
        changed |= handle(&thread, sent, registers);
    }
    if let Some(mask) = thread.blocked_before.take() {
        thread.blocked.set(mask);
    }
    if is_interrupted(registers) {
        restart(registers);
        changed = true;
    }
    changed
}

/// Whether a signal has interrupted a system call that must still be restarted or failed.
pub fn is_interrupted(registers: &Registers) -> bool {
    registers.number != u64::MAX && registers.rax == u64::from(RESTART.0).wrapping_neg()
}

/// Makes the program repeat its system call. This also works in rewritten code, where a jump skips the instruction but
/// leaves it in place.
fn restart(registers: &mut Registers) {
    const SYSCALL_BYTES: u64 = 2;
    registers.rip -= SYSCALL_BYTES;
    registers.rax = registers.number;
    registers.number = u64::MAX;
}

/// Executes the action for a signal. Returns true if a handler must run.
fn handle(thread: &Rc<Thread>, sent: Sent, registers: &mut Registers) -> bool {
    let process = &thread.process;
    let actions = process.actions.borrow().clone();
    let action = actions.borrow().0[sent.signal as usize];
    match action.handler {
        IGNORE => return false,
        DEFAULT => {
            match sent.signal {
                SIGCHLD | SIGCONT | SIGURG | SIGWINCH => {}
                SIGSTOP | SIGTSTP | SIGTTIN | SIGTTOU => process.stop(sent.signal),
                _ => process.end(sent.signal),
            }
            return false;
        }
        _ => {}
    }
    if is_interrupted(registers) {
        if action.flags & u64::from(SA_RESTART) != 0 {
            restart(registers);
        } else {
            registers.rax = (EINTR.0 as u64).wrapping_neg();
        }
    }
    if action.flags & u64::from(SA_RESETHAND) != 0 {
        actions.borrow_mut().0[sent.signal as usize] = Action::default();
    }
    if frame::push(thread, &action, sent, registers).is_err() {
        // Without a valid stack, the handler cannot run.
        process.end(linux_raw_sys::general::SIGSEGV);
        return false;
    }
    let also = if action.flags & u64::from(SA_NODEFER) == 0 { bit(sent.signal) } else { 0 };
    block(thread, thread.blocked.get() | action.mask | also);
    true
}
