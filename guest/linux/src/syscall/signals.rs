//! System calls for sending, blocking and handling signals.

use alloc::rc::Rc;

use linux_raw_sys::general::{CAP_KILL, O_CLOEXEC, O_NONBLOCK, O_RDWR, SIGCONT};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EINVAL, EPERM, ESRCH};
use crate::event::pidfd::ProcessFile;
use crate::event::signalfd::SignalFile;
use crate::fs::files::Open;
use crate::memory::user;
use crate::process::descriptors::Files;
use crate::process::namespace::meant;
use crate::process::thread::{self, Thread};
use crate::process::{self, Process, credentials, ids};
use crate::signal::{self, FROM_THREAD, FROM_USER, Sent, frame};

/// Checks the size of a signal set, which programs pass with it.
fn check_set(bytes: u64) -> Answer<()> {
    if bytes == 8 { Ok(()) } else { Err(EINVAL) }
}

pub fn rt_sigaction(r: &mut Registers) -> Answer {
    check_set(r.r10)?;
    signal::set_action(r.rdi as u32, r.rsi, r.rdx)
}

pub fn rt_sigprocmask(r: &mut Registers) -> Answer {
    check_set(r.r10)?;
    signal::set_mask(r.rdi, r.rsi, r.rdx)
}

pub fn rt_sigreturn(r: &mut Registers) -> Answer {
    frame::pop(r)
}

pub fn rt_sigpending(r: &mut Registers) -> Answer {
    let thread = thread::current();
    let pending = thread.pending.borrow().set() | thread.process.pending.borrow().set();
    if r.rsi > 8 {
        return Err(EINVAL);
    }
    user::put_bytes(r.rdi, r.rsi as usize, &(pending & thread.blocked.get()).to_le_bytes()).map(|_| 0)
}

pub fn rt_sigsuspend(r: &mut Registers) -> Answer {
    check_set(r.rsi)?;
    signal::suspend(user::get(r.rdi)?)
}

pub fn pause(_: &mut Registers) -> Answer {
    signal::suspend(thread::current().blocked.get())
}

pub fn rt_sigtimedwait(r: &mut Registers) -> Answer {
    let [set, info, timeout, bytes, ..] = r.arguments();
    check_set(bytes)?;
    let sent = signal::wait_for(user::get(set)?, user::after_timespec(timeout)?)?;
    user::put_option(info, sent.info())?;
    Ok(sent.signal.into())
}

fn checked(signal: u64) -> Answer<u32> {
    if signal as u32 <= signal::LAST { Ok(signal as u32) } else { Err(EINVAL) }
}

/// Whether the running thread may send this signal to a process.
fn permit(target: &Process, signal: u32) -> Answer<()> {
    let (this, who, own) = (process::current(), credentials::current(), target.credentials.borrow());
    let is_owner = [who.real_user, who.user].iter().any(|id| [own.real_user, own.saved_user].contains(id));
    if is_owner || target.id == this.id || signal == SIGCONT && target.session == this.session {
        return Ok(());
    }
    credentials::require(CAP_KILL)
}

/// Sends a signal to a thread, or to any thread of the process. Signal 0 only checks whether that is possible.
fn send(process: &Rc<Process>, thread: Option<&Rc<Thread>>, sent: Sent) -> Answer {
    permit(process, checked(sent.signal.into())?)?;
    if sent.signal != 0 {
        signal::queue(process, thread, sent)?;
    }
    Ok(0)
}

pub fn kill(r: &mut Registers) -> Answer {
    let (id, this) = (r.rdi as i32, process::current());
    let targets = match id {
        1.. => alloc::vec![process::find_by_thread(meant(id as u32))?],
        0 => ids::group(this.group.get()),
        -1 => this
            .namespace
            .processes()
            .into_iter()
            .filter(|process| !process.is_first() && process.id != this.id)
            .collect(),
        _ => ids::group(id.unsigned_abs()),
    };
    let sent = Sent::by_process(r.rsi as u32, FROM_USER);
    let answer = targets.iter().map(|target| send(target, None, sent)).reduce(Answer::or).unwrap_or(Err(ESRCH));
    if id == -1 && answer == Err(EPERM) { Ok(0) } else { answer }
}

/// Sends a signal to a thread, which must belong to `process` if that is given.
fn send_to_thread(process: Option<u64>, id: u64, sent: Sent) -> Answer {
    if id as i32 <= 0 || process.is_some_and(|process| process as i32 <= 0) {
        return Err(EINVAL);
    }
    let (owner, thread) = (process::find_by_thread(meant(id as u32))?, process::find_thread(meant(id as u32)).ok());
    if process.is_some_and(|process| meant(process as u32) != owner.id) {
        return Err(ESRCH);
    }
    // A first thread that has ended keeps its number, and takes no signal.
    let sent =
        if thread.is_some() { sent } else { Sent { signal: if sent.signal > 64 { sent.signal } else { 0 }, ..sent } };
    send(&owner, thread.as_ref(), sent)
}

pub fn tkill(r: &mut Registers) -> Answer {
    send_to_thread(None, r.rdi, Sent::by_process(r.rsi as u32, FROM_THREAD))
}

pub fn tgkill(r: &mut Registers) -> Answer {
    send_to_thread(Some(r.rdi), r.rsi, Sent::by_process(r.rdx as u32, FROM_THREAD))
}

/// Reads a program's `siginfo_t` for a signal to the thread or process `target`.
fn read_info(at: u64, signal: u64, target: u32) -> Answer<Sent> {
    let [first, code, words @ ..]: [u64; 6] = user::get(at)?;
    let sent = Sent { error: (first >> 32) as u32, ..Sent::new(signal as u32, code as i32, words) };
    // A program may pose as the kernel or as `kill` only towards itself.
    let poses = sent.code >= 0 || sent.code == FROM_THREAD;
    if poses && meant(target) != thread::current().id { Err(EPERM) } else { Ok(sent) }
}

pub fn rt_sigqueueinfo(r: &mut Registers) -> Answer {
    let [id, signal, info, ..] = r.arguments();
    let sent = read_info(info, signal, id as u32)?;
    send(&process::find_by_thread(meant(id as u32))?, None, sent)
}

pub fn rt_tgsigqueueinfo(r: &mut Registers) -> Answer {
    let [process, id, signal, info, ..] = r.arguments();
    send_to_thread(Some(process), id, read_info(info, signal, id as u32)?)
}

pub fn pidfd_send_signal(r: &mut Registers) -> Answer {
    let [descriptor, signal, info, flags, ..] = r.arguments();
    if flags as u32 != 0 {
        return Err(EINVAL);
    }
    let process = ProcessFile::get(descriptor)?;
    if !ids::is_listed(&process) {
        return Err(ESRCH);
    }
    let sent = match user::get_option::<u32>(info)? {
        None => Sent::by_process(signal as u32, FROM_USER),
        Some(named) if named == signal as u32 => read_info(info, signal, process.id)?,
        Some(_) => return Err(EINVAL),
    };
    send(&process, None, sent)
}

pub fn signalfd(r: &mut Registers) -> Answer {
    check_set(r.rdx)?;
    make_signal_file(r.rdi, r.rsi, 0)
}

pub fn signalfd4(r: &mut Registers) -> Answer {
    check_set(r.rdx)?;
    make_signal_file(r.rdi, r.rsi, r.r10 as u32)
}

fn make_signal_file(descriptor: u64, set: u64, flags: u32) -> Answer {
    if flags & !(O_CLOEXEC | O_NONBLOCK) != 0 {
        return Err(EINVAL);
    }
    let wanted: u64 = user::get(set)?;
    if descriptor as i32 == -1 {
        return Files::add(Open::new(Rc::new(SignalFile::new(wanted)), flags | O_RDWR));
    }
    let open = Files::get(descriptor)?;
    open.file.as_any().downcast_ref::<SignalFile>().ok_or(EINVAL)?.wanted.set(wanted);
    Ok(descriptor)
}

pub fn sigaltstack(r: &mut Registers) -> Answer {
    let thread = thread::current();
    let before = thread.signal_stack.get();
    if let Some(new) = user::get_option(r.rdi)? {
        thread.signal_stack.set(before.replaced(new, r.rsp)?);
    }
    user::put_option(r.rsi, before.describe(r.rsp)).map(|()| 0)
}
