//! System calls for sending, blocking and handling signals.

use alloc::rc::Rc;

use linux_raw_sys::general::{O_CLOEXEC, O_NONBLOCK, O_RDWR};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EINVAL, ENOMEM, EPERM, ESRCH};
use crate::event::signalfd::SignalFile;
use crate::fs::files::Open;
use crate::memory::user;
use crate::process::descriptors::Files;
use crate::process::{self, Process, thread};
use crate::signal::{self, FROM_THREAD, FROM_USER, Sent, frame};
use crate::syscall::identity;

/// Checks the size of a signal set, which programs pass with it.
fn check_set(bytes: u64) -> Answer<()> {
    if bytes == 8 { Ok(()) } else { Err(EINVAL) }
}

pub fn rt_sigaction(r: &mut Registers) -> Answer {
    check_set(r.r10)?;
    signal::set_action(r.rdi, r.rsi, r.rdx)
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
    user::put(r.rdi, pending & thread.blocked.get()).map(|()| 0)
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
    if signal <= 64 { Ok(signal as u32) } else { Err(EINVAL) }
}

pub fn kill(r: &mut Registers) -> Answer {
    let signal = checked(r.rsi)?;
    for process in identity::targets(r.rdi as i32)? {
        if signal != 0 {
            signal::send_to_process(&process, Sent::by_process(signal, FROM_USER));
        }
    }
    Ok(0)
}

fn send_to_thread(id: u64, signal: u64) -> Answer {
    let signal = checked(signal)?;
    if id as i32 <= 0 {
        return Err(EINVAL);
    }
    let thread = process::find_thread(id as u32)?;
    identity::permit_signal(&thread.process)?;
    if signal != 0 {
        signal::send_to_thread(&thread, Sent::by_process(signal, FROM_THREAD));
    }
    Ok(0)
}

pub fn tkill(r: &mut Registers) -> Answer {
    send_to_thread(r.rdi, r.rsi)
}

pub fn tgkill(r: &mut Registers) -> Answer {
    let [process, id, signal, ..] = r.arguments();
    if process as i32 <= 0 {
        return Err(EINVAL);
    }
    if process::find_thread(id as u32)?.process.id != process as u32 {
        return Err(ESRCH);
    }
    send_to_thread(id, signal)
}

/// Sends a signal with the information from the program, or with that of `kill` if there is none.
pub fn queue(target: &Rc<Process>, signal: u64, info: u64) -> Answer {
    let signal = checked(signal)?;
    let sent = match user::get_option::<[u64; 5]>(info)? {
        Some([_, code, words @ ..]) => Sent { signal, code: code as i32, words },
        None => Sent::by_process(signal, FROM_USER),
    };
    // Information of the kernel and of `kill` has codes from 0 up. A program may use these only for signals to itself.
    if info != 0 && sent.code >= 0 && target.id != process::current().id {
        return Err(EPERM);
    }
    identity::permit_signal(target)?;
    if signal != 0 {
        signal::send_to_process(target, sent);
    }
    Ok(0)
}

pub fn rt_sigqueueinfo(r: &mut Registers) -> Answer {
    let [id, signal, info, ..] = r.arguments();
    user::check(info, 40, false)?;
    queue(&process::find(id as u32)?, signal, info)
}

pub fn signalfd(r: &mut Registers) -> Answer {
    make_signal_file(r.rdi, r.rsi, 0)
}

pub fn signalfd4(r: &mut Registers) -> Answer {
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
    let [new, old, ..] = r.arguments();
    /// `SS_ONSTACK`, `SS_DISABLE`, and the minimum size of such a stack.
    const ON_STACK: u32 = 1;
    const DISABLE: u32 = 2;
    const LEAST: u64 = 2048;
    let thread = thread::current();
    let (start, bytes) = thread.signal_stack.get();
    let inside = r.rsp.wrapping_sub(start) < bytes;
    let requested: Option<[u64; 3]> = user::get_option(new)?;
    let flags = if bytes == 0 {
        DISABLE
    } else if inside {
        ON_STACK
    } else {
        0
    };
    user::put_option(old, [start, flags.into(), bytes])?;
    if let Some([start, flags, bytes]) = requested {
        if inside {
            return Err(EPERM);
        }
        if flags as u32 & DISABLE == 0 && bytes < LEAST {
            return Err(ENOMEM);
        }
        thread.signal_stack.set(if flags as u32 & DISABLE != 0 { (0, 0) } else { (start, bytes) });
    }
    Ok(0)
}
