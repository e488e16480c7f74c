//! Signals. They are delivered when a thread returns to its program, which a replay reproduces at the same place.

pub mod frame;
mod pending;
pub mod stack;
pub mod timer;

use alloc::rc::Rc;
use alloc::string::String;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::{
    RLIMIT_CORE, RLIMIT_SIGPENDING, SA_EXPOSE_TAGBITS, SA_NOCLDSTOP, SA_NOCLDWAIT, SA_NODEFER, SA_ONSTACK,
    SA_RESETHAND, SA_RESTART, SA_RESTORER, SA_SIGINFO, SIGABRT, SIGBUS, SIGCHLD, SIGCONT, SIGFPE, SIGILL, SIGKILL,
    SIGPIPE, SIGQUIT, SIGSEGV, SIGSTOP, SIGSYS, SIGTRAP, SIGTSTP, SIGTTIN, SIGTTOU, SIGURG, SIGWINCH, SIGXCPU, SIGXFSZ,
};
use lockstep_runtime::report;
use lockstep_runtime::single::Single;

use self::pending::Bound;
pub use self::pending::Pending;
use self::timer::Timer;
use crate::arch::entry::Registers;
use crate::errno::{Answer, EAGAIN, EINTR, EINVAL, EPIPE, Errno, RESTART, RESTART_ALWAYS};
use crate::memory::{self, user};
use crate::process::limits::Charge;
use crate::process::thread::{self, Thread};
use crate::process::{self, Process, family, ids};
use crate::sched::{self, WaitQueue};

/// `SIG_DFL` and `SIG_IGN`.
const DEFAULT: u64 = 0;
const IGNORE: u64 = 1;
/// The highest number of a signal.
pub const LAST: u32 = 64;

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
        for action in &mut self.0 {
            *action = Action { handler: if action.handler == IGNORE { IGNORE } else { DEFAULT }, ..Action::default() };
        }
    }
}

/// A signal that was sent, with parts of its `siginfo_t`.
#[derive(Clone, Copy, Debug)]
pub struct Sent {
    /// Its number.
    pub signal: u32,
    /// `si_errno`
    pub error: u32,
    /// `si_code`
    pub code: i32,
    /// The contents of `siginfo_t` from offset 16 on, which depend on the signal.
    pub words: [u64; 4],
}

/// `SI_USER`
pub const FROM_USER: i32 = 0;
/// `SI_KERNEL`
pub const FROM_KERNEL: i32 = 0x80;
/// `SI_TIMER`
pub const FROM_TIMER: i32 = -2;
/// `SI_MESGQ`
pub const FROM_QUEUE: i32 = -3;
/// `SI_TKILL`
pub const FROM_THREAD: i32 = -6;

impl Sent {
    /// A signal with this information.
    pub fn new(signal: u32, code: i32, words: [u64; 4]) -> Self {
        Sent { signal, error: 0, code, words }
    }

    /// Sent by a process, with `kill` or a similar call.
    pub fn by(process: &Process, signal: u32, code: i32) -> Self {
        let sender =
            u64::from(process.namespace.shown(process.id)) | u64::from(process.credentials.borrow().real_user) << 32;
        Sent::new(signal, code, [sender, 0, 0, 0])
    }

    /// Sent by the running process.
    pub fn by_process(signal: u32, code: i32) -> Self {
        Sent::by(&process::current(), signal, code)
    }

    /// Sent by the kernel.
    pub fn by_kernel(signal: u32) -> Self {
        Sent::new(signal, FROM_KERNEL, [0; 4])
    }

    /// Sent because of an exception at this address, or an access to it.
    pub fn fault(signal: u32, code: i32, address: u64) -> Self {
        Sent::new(signal, code, [address, 0, 0, 0])
    }

    /// Sent to the parent of a child that has ended, stopped or continued with this `wait` status.
    pub fn child(child: &Process, status: u32, signal: u32) -> Self {
        const TICK_NS: u64 = 10_000_000;
        let ((code, status), used) = (family::code_and_status(status), child.usage.own.get());
        let mut sent = Sent::by(child, signal, code as i32);
        sent.words[1..].copy_from_slice(&[status.into(), used.user_ns / TICK_NS, used.system_ns / TICK_NS]);
        sent
    }

    /// Converts it to `siginfo_t`.
    pub fn info(&self) -> [u64; 16] {
        let mut info = [0; 16];
        info[0] = u64::from(self.signal) | u64::from(self.error) << 32;
        info[1] = u64::from(self.code as u32);
        info[2..6].copy_from_slice(&self.words);
        info
    }
}

const fn bit(signal: u32) -> u64 {
    1 << (signal - 1)
}

/// The first real-time signal. From here on, a signal can be queued more than once.
const FIRST_QUEUED: u32 = 32;

pub const UNBLOCKABLE: u64 = bit(SIGKILL) | bit(SIGSTOP);
/// The signals that stop a process by default, and those that do nothing. The others end it.
const STOPS: u64 = bit(SIGSTOP) | bit(SIGTSTP) | bit(SIGTTIN) | bit(SIGTTOU);
const HARMLESS: u64 = bit(SIGCHLD) | bit(SIGCONT) | bit(SIGURG) | bit(SIGWINCH);

/// The signals of faults, and all that dump the core by default.
const FAULTS: u64 = bit(SIGSEGV) | bit(SIGBUS) | bit(SIGILL) | bit(SIGTRAP) | bit(SIGFPE) | bit(SIGSYS);
const DUMPS: u64 = FAULTS | bit(SIGQUIT) | bit(SIGABRT) | bit(SIGXCPU) | bit(SIGXFSZ);

/// Whether a process that ends with this `wait` status has crashed. The other signals are requests to end.
pub fn is_crash(status: u32) -> bool {
    (1..=LAST).contains(&status) && DUMPS & bit(status) != 0
}

/// Ends the running thread's process with a signal, and dumps its core.
type Dump = fn(&Thread, u32) -> Answer<()>;
static DUMP: Single<Option<Dump>> = Single::new(None);

/// Sets the function that dumps cores.
pub fn init(dump: Dump) {
    *DUMP.borrow_mut() = Some(dump);
}

/// The function that dumps the core, if this signal's default action does that for this process.
fn dump_for(process: &Process, signal: u32) -> Option<Dump> {
    let is_wanted = process.dumpable.get() && process.limits.soft(RLIMIT_CORE) >= memory::frames::PAGE;
    DUMP.borrow_mut().filter(|_| is_wanted && DUMPS & bit(signal) != 0)
}

fn action(process: &Process, signal: u32) -> Action {
    process.actions.borrow().borrow().0[signal as usize]
}

fn is_ignored(process: &Process, signal: u32) -> bool {
    let handler = action(process, signal).handler;
    handler == IGNORE || handler == DEFAULT && HARMLESS & bit(signal) != 0
}

/// Whether the thread blocks a signal, or its process ignores it.
pub fn refuses(thread: &Thread, signal: u32) -> bool {
    thread.blocked.get() & bit(signal) != 0 || is_ignored(&thread.process, signal)
}

/// Whether the process does not want to wait for its children.
pub fn ignores_children(process: &Process) -> bool {
    let action = action(process, SIGCHLD);
    action.handler == IGNORE || action.flags & u64::from(SA_NOCLDWAIT) != 0
}

/// Whether the process gets SIGCHLD when a child stops or continues.
pub fn hears_of_stops(process: &Process) -> bool {
    action(process, SIGCHLD).flags & u64::from(SA_NOCLDSTOP) == 0
}

static ARRIVALS: Single<Option<Rc<WaitQueue>>> = Single::new(None);
static ARRIVING: AtomicU64 = AtomicU64::new(0);

/// The queue that is woken when any process gets a signal.
pub fn arrivals() -> Rc<WaitQueue> {
    ARRIVALS.borrow_mut().get_or_insert_default().clone()
}

/// The bit of the signal for which that queue is being woken, or 0.
pub fn arriving() -> u64 {
    ARRIVING.load(Relaxed)
}

/// Removes these signals from the process and all its threads.
fn discard(process: &Process, signals: u64) {
    process.pending.borrow_mut().discard(signals);
    process.threads.borrow().iter().for_each(|thread| thread.pending.borrow_mut().discard(signals));
}

/// Counts a pending signal for the user of a process, unless it has too many.
fn charge(process: &Process) -> Option<Charge> {
    let limit = process.limits.soft(RLIMIT_SIGPENDING).min(ids::most());
    Charge::new(process.credentials.borrow().real_user, RLIMIT_SIGPENDING, 1, limit)
        .filter(|_| !memory::frames::is_short())
}

/// Sends a signal to a thread, or to any thread of the process. Returns whether it is pending now because of this.
fn send(process: &Rc<Process>, thread: Option<&Rc<Thread>>, sent: Sent, timer: Option<&Rc<Timer>>) -> Answer<bool> {
    let (signal, set) = (sent.signal, bit(sent.signal));
    if process.is_ending() {
        return Ok(false);
    }
    if signal == SIGCONT {
        discard(process, STOPS);
        process.go_on();
    } else if STOPS & set != 0 {
        discard(process, bit(SIGCONT));
    }
    let takes = |thread: &&Rc<Thread>| thread.blocked.get() & set == 0;
    let taker = match thread {
        Some(_) => thread.filter(takes).cloned(),
        None => process.threads.borrow().iter().find(takes).cloned(),
    };
    if taker.is_some() && is_ignored(process, signal) {
        return Ok(false);
    }
    // At once, so that it also ends waits that other signals do not interrupt.
    let is_fatal = action(process, signal).handler == DEFAULT && (STOPS | HARMLESS) & set == 0;
    if signal == SIGKILL || is_fatal && taker.is_some() && !process.stopped.get() && dump_for(process, signal).is_none()
    {
        process.end(signal);
        return Ok(false);
    }
    let pending = thread.map_or(&process.pending, |thread| &thread.pending);
    let is_first = pending.borrow().set() & set == 0;
    let bound = match timer {
        _ if !is_first && signal < FIRST_QUEUED && (timer.is_none() || sent.code != FROM_TIMER) => return Ok(false),
        Some(timer) => Bound::Timer(Rc::downgrade(timer)),
        None => match charge(process).filter(|_| pending.borrow_mut().reserve()) {
            Some(charge) => Bound::Charged(charge),
            None if signal >= FIRST_QUEUED && sent.code < 0 => return Err(EAGAIN),
            None if is_first => Bound::First,
            None => return Ok(false),
        },
    };
    pending.borrow_mut().add(sent, bound);
    process.signalled.wake();
    // A watcher of that queue may send a signal itself.
    if ARRIVING.compare_exchange(0, set, Relaxed, Relaxed).is_ok() {
        arrivals().wake();
        ARRIVING.store(0, Relaxed);
    }
    taker.iter().for_each(Thread::interrupt);
    Ok(true)
}

/// Sends a signal to a thread, or to any thread of the process. Fails if a real-time signal cannot be queued.
pub fn queue(process: &Rc<Process>, thread: Option<&Rc<Thread>>, sent: Sent) -> Answer<()> {
    send(process, thread, sent, None).map(drop)
}

/// Sends the signal of a timer. Returns true if the timer will be told when it is taken.
fn send_for_timer(process: &Rc<Process>, thread: Option<&Rc<Thread>>, sent: Sent, timer: &Rc<Timer>) -> bool {
    send(process, thread, sent, Some(timer)) == Ok(true)
}

/// Sends a signal to a process. Any of its threads may take it.
pub fn send_to_process(process: &Rc<Process>, sent: Sent) {
    let _ = queue(process, None, sent);
}

/// Sends a signal from the kernel to all processes of a group.
pub fn send_to_group(group: u32, signal: u32) {
    ids::group(group).iter().for_each(|process| send_to_process(process, Sent::by_kernel(signal)));
}

/// Sends a signal to this thread.
pub fn send_to_thread(thread: &Rc<Thread>, sent: Sent) {
    let _ = queue(&thread.process, Some(thread), sent);
}

/// Sends the running thread a signal for its own fault at this instruction. The signal cannot be blocked or ignored.
pub fn force(sent: Sent, registers: &Registers) {
    let thread = thread::current();
    let blocked = thread.blocked.get() & bit(sent.signal) != 0;
    let actions = thread.process.actions.borrow().clone();
    let action = &mut actions.borrow_mut().0[sent.signal as usize];
    if blocked || action.handler == IGNORE {
        action.handler = DEFAULT;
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
    let pending = &mut *thread.pending.borrow_mut();
    if pending.set() & bit(sent.signal) == 0 {
        pending.add(sent, Bound::First);
    }
}

/// Handles the error of a write: without a reader, the process also gets SIGPIPE.
pub fn writing_failed(error: Errno) -> Errno {
    if error == EPIPE {
        send_to_thread(&thread::current(), Sent::by_process(SIGPIPE, FROM_USER));
    }
    error
}

/// The process's signals that this thread must take: those that all threads before it block. So the first thread gets a
/// signal if it can. Programs such as Python rely on that.
fn for_process(thread: &Thread) -> u64 {
    let mut due = thread.process.pending.borrow().set() & !thread.blocked.get();
    if due != 0 {
        let threads = thread.process.threads.borrow();
        let before = threads.iter().take_while(|other| other.id != thread.id);
        due = before.fold(due, |due, other| due & other.blocked.get());
    }
    due
}

/// Whether the thread has a signal to handle.
pub fn is_due(thread: &Thread) -> bool {
    thread.pending.borrow().set() & !thread.blocked.get() != 0
        || for_process(thread) != 0
        || thread.process.stopped.get()
}

/// Sets the thread's signal mask.
fn block(thread: &Thread, set: u64) {
    thread.blocked.set(set & !UNBLOCKABLE);
    hand_on(&thread.process);
}

/// Interrupts other threads if they must take pending signals of the process, after a thread has blocked signals or
/// ended.
pub fn hand_on(process: &Process) {
    if process.pending.borrow().set() != 0 {
        let threads = process.threads.borrow();
        threads.iter().filter(|thread| for_process(thread) != 0).for_each(Thread::interrupt);
    }
}

/// `sigaction`
pub fn set_action(signal: u32, new: u64, old: u64) -> Answer {
    /// Programs find out which flags are supported by reading them back.
    const FLAGS: u32 = SA_NOCLDSTOP
        | SA_NOCLDWAIT
        | SA_SIGINFO
        | SA_ONSTACK
        | SA_RESTART
        | SA_NODEFER
        | SA_RESETHAND
        | SA_RESTORER
        | SA_EXPOSE_TAGBITS;
    let new: Option<Action> = user::get_option(new)?;
    if !(1..=LAST).contains(&signal) || new.is_some() && UNBLOCKABLE & bit(signal) != 0 {
        return Err(EINVAL);
    }
    let process = process::current();
    let before = action(&process, signal);
    if let Some(new) = new {
        let new = Action { mask: new.mask & !UNBLOCKABLE, flags: new.flags & u64::from(FLAGS), ..new };
        process.actions.borrow().borrow_mut().0[signal as usize] = new;
        if is_ignored(&process, signal) {
            discard(&process, bit(signal));
        }
    }
    user::put_option(old, before).map(|()| 0)
}

/// `sigprocmask`
pub fn set_mask(how: u64, new: u64, old: u64) -> Answer {
    let thread = thread::current();
    let before = thread.blocked.get();
    if let Some(bits) = user::get_option::<u64>(new)? {
        let set = match how as u32 {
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
        block(&thread, before);
    }
    answer
}

/// Executes a wait that fails with EINTR after a handler, but goes on after a stop or an ignored signal.
pub fn until_handler<T>(mut wait: impl FnMut() -> Answer<T>) -> Answer<T> {
    loop {
        match wait() {
            Err(RESTART | EINTR) if act_by_default(&thread::current()) != Next::Nothing => return Err(EINTR),
            Err(RESTART | EINTR) => {}
            answer => return answer,
        }
    }
}

/// Converts the error of calls that are restarted after every signal.
pub fn always_restarted<T>(answer: Answer<T>) -> Answer<T> {
    answer.map_err(|error| if error == RESTART { RESTART_ALWAYS } else { error })
}

/// `sigsuspend`
pub fn suspend(mask: u64) -> Answer {
    with_mask(Some(mask), || until_handler(|| sched::wait::<()>(&[], None, || None))).map(|_| 0)
}

/// Takes one of these signals from the thread or its process. SIGKILL and SIGSTOP stay.
pub fn take(thread: &Thread, wanted: u64) -> Option<Sent> {
    let own = thread.pending.borrow_mut().take(wanted & !UNBLOCKABLE);
    own.or_else(|| thread.process.pending.borrow_mut().take(wanted & !UNBLOCKABLE))
}

/// `sigtimedwait`: waits for one of these signals, which the caller has blocked.
pub fn wait_for(wanted: u64, deadline_ns: Option<u64>) -> Answer<Sent> {
    let thread = thread::current();
    sched::wait(&[&thread.process.signalled], deadline_ns, || take(&thread, wanted)).map_err(|_| EINTR)?.ok_or(EAGAIN)
}

/// What a thread must do about its signals.
#[derive(PartialEq, Eq)]
enum Next {
    Nothing,
    /// Run the handler of this signal.
    Handle(u32),
    End,
}

/// Takes a signal that is due for the thread, even SIGSTOP.
fn take_due(thread: &Thread, signal: u32) -> Option<Sent> {
    let own = thread.pending.borrow_mut().take(bit(signal));
    own.or_else(|| thread.process.pending.borrow_mut().take(bit(signal)))
}

/// Acts on the running thread's signals that have no handler, up to the first that has one. Waits while it is stopped.
fn act_by_default(thread: &Thread) -> Next {
    let process = &thread.process;
    loop {
        sched::wait_uninterrupted(&process.continued, || (!process.stopped.get() || thread.is_ending()).then_some(()));
        if thread.is_ending() {
            return Next::End;
        }
        let own = thread.pending.borrow().next(!thread.blocked.get());
        let Some(signal) = own.or_else(|| process.pending.borrow().next(for_process(thread))) else {
            return Next::Nothing;
        };
        if action(process, signal).handler > IGNORE {
            return Next::Handle(signal);
        }
        take_due(thread, signal);
        match signal {
            _ if is_ignored(process, signal) => {}
            // Nobody would continue it.
            SIGTSTP | SIGTTIN | SIGTTOU if family::is_orphaned(process.group.get()) => {}
            SIGSTOP | SIGTSTP | SIGTTIN | SIGTTOU => process.stop(signal),
            _ if dump_for(process, signal).is_some_and(|dump| dump(thread, signal).is_ok()) => process.has_dumped(),
            _ => process.end(signal),
        }
    }
}

/// Handles all due signals before the thread returns to its program with `registers`. Returns true if the program must
/// continue with exactly these registers.
pub fn deliver(registers: &mut Registers) -> bool {
    let thread = thread::current();
    let mut changed = false;
    loop {
        match act_by_default(&thread) {
            Next::Nothing => match thread.blocked_before.take() {
                // The old mask may let further signals through.
                Some(mask) => block(&thread, mask),
                None => break,
            },
            Next::Handle(signal) => {
                take_due(&thread, signal).into_iter().for_each(|sent| handle(&thread, sent, registers));
                changed = true;
            }
            Next::End => {
                drop(thread);
                Thread::exit();
            }
        }
    }
    if is_interrupted(registers) {
        restart(registers);
        changed = true;
    }
    changed
}

fn has_failed(registers: &Registers, error: Errno) -> bool {
    registers.number != u64::MAX && registers.rax == u64::from(error.0).wrapping_neg()
}

/// Whether a signal has interrupted a system call that must still be restarted or failed.
pub fn is_interrupted(registers: &Registers) -> bool {
    has_failed(registers, RESTART) || has_failed(registers, RESTART_ALWAYS)
}

/// Makes the program repeat its system call. This also works in rewritten code, where a jump skips the instruction but
/// leaves it in place.
fn restart(registers: &mut Registers) {
    const SYSCALL_BYTES: u64 = 2;
    registers.rip -= SYSCALL_BYTES;
    registers.rax = registers.number;
    registers.number = u64::MAX;
}

/// Makes the program continue in the handler of a signal.
fn handle(thread: &Thread, sent: Sent, registers: &mut Registers) {
    let action = action(&thread.process, sent.signal);
    let has = |flag: u32| action.flags & u64::from(flag) != 0;
    if has_failed(registers, RESTART) && !has(SA_RESTART) {
        registers.rax = u64::from(EINTR.0).wrapping_neg();
    } else if is_interrupted(registers) {
        restart(registers);
    }
    if has(SA_RESETHAND) {
        thread.process.actions.borrow().borrow_mut().0[sent.signal as usize].handler = DEFAULT;
    }
    match frame::push(thread, &action, sent, registers) {
        Ok(()) => {
            block(thread, thread.blocked.get() | action.mask | if has(SA_NODEFER) { 0 } else { bit(sent.signal) })
        }
        Err(_) if sent.signal == SIGSEGV => thread.process.end(SIGSEGV),
        // The handler of SIGSEGV may have a stack of its own.
        Err(_) => force(Sent::by_kernel(SIGSEGV), registers),
    }
}
