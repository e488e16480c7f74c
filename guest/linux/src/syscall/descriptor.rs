//! Descriptors: copies, flags, pipes.

use alloc::rc::Rc;

use linux_raw_sys::general::{
    DN_MULTISHOT, F_DUPFD, F_DUPFD_CLOEXEC, F_GETFD, F_GETFL, F_GETLK, F_GETOWN, F_GETPIPE_SZ, F_NOTIFY, F_SETFD,
    F_SETFL, F_SETLK, F_SETLKW, F_SETOWN, F_SETPIPE_SZ, FD_CLOEXEC, O_APPEND, O_CLOEXEC, O_DIRECT, O_NOATIME,
    O_NONBLOCK,
};
use linux_raw_sys::ioctl::{FIOASYNC, FIOCLEX, FIONBIO, FIONCLEX};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EBADF, EINVAL};
use crate::fs::files::Open;
use crate::fs::locks;
use crate::ipc::pipe::{self as pipes, End};
use crate::memory::user;
use crate::process;
use crate::process::descriptors::Files;

/// A flag of `close_range`: close the descriptors at `execve`.
const CLOSE_RANGE_CLOEXEC: u32 = 4;
/// Flags that `fcntl` can change.
const CHANGEABLE: u32 = O_APPEND | O_NONBLOCK | O_DIRECT | O_NOATIME;

pub fn close(r: &mut Registers) -> Answer {
    Files::current().close(r.rdi)
}

pub fn close_range(r: &mut Registers) -> Answer {
    let [first, last, flags, ..] = r.arguments();
    if first as u32 > last as u32 {
        return Err(EINVAL);
    }
    let files = Files::current();
    for (descriptor, _) in files.all() {
        if (first as u32..=last as u32).contains(&(descriptor as u32)) {
            match flags as u32 & CLOSE_RANGE_CLOEXEC != 0 {
                true => drop(files.close_on_exec(descriptor, Some(true))?),
                false => drop(files.close(descriptor)?),
            }
        }
    }
    Ok(0)
}

pub fn dup(r: &mut Registers) -> Answer {
    Files::current().add_from(0, Files::get(r.rdi)?, 0)
}

pub fn dup2(r: &mut Registers) -> Answer {
    let [old, new, ..] = r.arguments();
    if old == new { Files::get(old).map(|_| new) } else { replace(old, new, 0) }
}

pub fn dup3(r: &mut Registers) -> Answer {
    let [old, new, flags, ..] = r.arguments();
    if old == new || flags as u32 & !O_CLOEXEC != 0 { Err(EINVAL) } else { replace(old, new, flags as u32) }
}

fn replace(old: u64, new: u64, flags: u32) -> Answer {
    let open = Files::get(old)?;
    if new >= process::limits::soft(linux_raw_sys::general::RLIMIT_NOFILE) {
        return Err(EBADF);
    }
    Files::current().set(new, open, flags)
}

pub fn fcntl(r: &mut Registers) -> Answer {
    let [descriptor, command, argument, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    let files = Files::current();
    match command as u32 {
        F_DUPFD | F_DUPFD_CLOEXEC => {
            if argument >= process::limits::soft(linux_raw_sys::general::RLIMIT_NOFILE) {
                return Err(EINVAL);
            }
            files.add_from(argument, open, if command as u32 == F_DUPFD_CLOEXEC { O_CLOEXEC } else { 0 })
        }
        F_GETFD => Ok(u64::from(files.close_on_exec(descriptor, None)?)),
        F_SETFD => files.close_on_exec(descriptor, Some(argument as u32 & FD_CLOEXEC != 0)).map(|_| 0),
        F_GETFL => Ok(open.flags.get().into()),
        F_SETFL => {
            open.flags.set(open.flags.get() & !CHANGEABLE | argument as u32 & CHANGEABLE);
            Ok(0)
        }
        F_GETLK | F_SETLK | F_SETLKW => locks::control(process::current().id, &open, command as u32, argument),
        // Directory notifications are not supported, so there are none to stop.
        F_NOTIFY if argument as u32 & !DN_MULTISHOT == 0 => Ok(0),
        F_GETOWN => Ok(0),
        F_SETOWN => Ok(0),
        F_GETPIPE_SZ | F_SETPIPE_SZ => {
            let end: &End = open.file.as_any().downcast_ref().ok_or(EBADF)?;
            end.capacity((command as u32 == F_SETPIPE_SZ).then_some(argument as u32 as u64))
        }
        _ => Err(EINVAL),
    }
}

pub fn flock(r: &mut Registers) -> Answer {
    let [descriptor, operation, ..] = r.arguments();
    locks::flock(&Files::get(descriptor)?, operation as u32)
}

pub fn ioctl(r: &mut Registers) -> Answer {
    let [descriptor, request, argument, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    let set = |flag: u32| -> Answer {
        let on = user::get::<u32>(argument)? != 0;
        open.flags.set(if on { open.flags.get() | flag } else { open.flags.get() & !flag });
        Ok(0)
    };
    match request as u32 {
        FIONBIO => set(O_NONBLOCK),
        // Signals for files that become ready. They are not supported, but nginx asks for them and works without.
        FIOASYNC => Ok(0),
        FIOCLEX | FIONCLEX => Files::current().close_on_exec(descriptor, Some(request as u32 == FIOCLEX)).map(|_| 0),
        request => open.file.control(request, argument),
    }
}

pub fn pipe(r: &mut Registers) -> Answer {
    make_pipe(r.rdi, 0)
}

pub fn pipe2(r: &mut Registers) -> Answer {
    let [result, flags, ..] = r.arguments();
    if flags as u32 & !(O_CLOEXEC | O_NONBLOCK | O_DIRECT) != 0 {
        return Err(EINVAL);
    }
    make_pipe(result, flags as u32)
}

fn make_pipe(result: u64, flags: u32) -> Answer {
    let (reader, writer) = pipes::new(flags);
    pair(result, reader, writer)
}

/// Opens two files, and writes their descriptors to the program's memory.
pub fn pair(result: u64, first: Rc<Open>, second: Rc<Open>) -> Answer {
    user::check(result, 8, true)?;
    let first = Files::add(first)?;
    let second = Files::add(second).inspect_err(|_| {
        // The file has just been opened, so this cannot fail.
        let _ = Files::current().close(first);
    })?;
    user::put(result, [first as u32, second as u32]).map(|()| 0)
}
