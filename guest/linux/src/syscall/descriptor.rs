//! Descriptors: copies, flags, pipes.

use alloc::rc::Rc;

use linux_raw_sys::general::{
    CAP_SYS_ADMIN, F_ADD_SEALS, F_DUPFD, F_DUPFD_CLOEXEC, F_GET_SEALS, F_GETFD, F_GETFL, F_GETLEASE, F_GETLK, F_GETOWN,
    F_GETOWN_EX, F_GETPIPE_SZ, F_GETSIG, F_NOTIFY, F_OFD_GETLK, F_OFD_SETLK, F_OFD_SETLKW, F_OWNER_PGRP, F_OWNER_PID,
    F_SEAL_FUTURE_WRITE, F_SEAL_GROW, F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_WRITE, F_SETFD, F_SETFL, F_SETLEASE, F_SETLK,
    F_SETLKW, F_SETOWN, F_SETOWN_EX, F_SETPIPE_SZ, F_SETSIG, FASYNC, FD_CLOEXEC, O_APPEND, O_CLOEXEC, O_DIRECT,
    O_NOATIME, O_NONBLOCK, O_WRONLY, RLIMIT_NOFILE,
};
use linux_raw_sys::ioctl::{FIOASYNC, FIOCLEX, FIONBIO, FIONCLEX, FIONREAD, FITRIM};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EBADF, EBUSY, EINVAL, ENOTTY, EPERM};
use crate::event::lease;
use crate::event::sigio::{self, Owner};
use crate::fs::files::{Directory, Open, Regular};
use crate::fs::{Change, discard, locks, volume};
use crate::ipc::pipe::{self as pipes, End};
use crate::memory::{Area, Backing, user};
use crate::paths::permission;
use crate::process::descriptors::Files;
use crate::process::{self, Process, credentials, limits, thread};
use crate::signal;
use crate::syscall::socket;

/// Flags of `close_range`: stop sharing the descriptors first; close them only at `execve`.
const CLOSE_RANGE_UNSHARE: u32 = 2;
const CLOSE_RANGE_CLOEXEC: u32 = 4;
/// Flags that `fcntl` can change, besides `O_ASYNC`.
const CHANGEABLE: u32 = O_APPEND | O_NONBLOCK | O_DIRECT | O_NOATIME;

pub fn close(r: &mut Registers) -> Answer {
    socket::linger(&Files::current().open(r.rdi)?);
    Files::current().close(r.rdi)
}

pub fn close_range(r: &mut Registers) -> Answer {
    let [first, last, flags, ..] = r.arguments();
    if first as u32 > last as u32 || flags as u32 & !(CLOSE_RANGE_UNSHARE | CLOSE_RANGE_CLOEXEC) != 0 {
        return Err(EINVAL);
    }
    if flags as u32 & CLOSE_RANGE_UNSHARE != 0 {
        thread::current().unshare(true, false)?;
    }
    let files = Files::current();
    for descriptor in
        files.starting_at((first as u32).into()).take_while(|&descriptor| descriptor as u32 <= last as u32)
    {
        match flags as u32 & CLOSE_RANGE_CLOEXEC != 0 {
            true => drop(files.close_on_exec(descriptor, Some(true))?),
            false => drop(files.close(descriptor)?),
        }
    }
    Ok(0)
}

pub fn dup(r: &mut Registers) -> Answer {
    Files::current().add_from(0, Files::get_any(r.rdi)?, 0)
}

pub fn dup2(r: &mut Registers) -> Answer {
    let (old, new) = (r.rdi as u32, r.rsi as u32);
    if old == new { Files::get_any(old.into()).map(|_| new.into()) } else { replace(old, new, 0) }
}

pub fn dup3(r: &mut Registers) -> Answer {
    let [old, new, flags, ..] = r.arguments().map(|argument| argument as u32);
    if old == new || flags & !O_CLOEXEC != 0 { Err(EINVAL) } else { replace(old, new, flags) }
}

fn replace(old: u32, new: u32, flags: u32) -> Answer {
    let open = Files::get_any(old.into())?;
    if u64::from(new) >= limits::soft(RLIMIT_NOFILE) {
        return Err(EBADF);
    }
    Files::current().set(new.into(), open, flags)
}

pub fn fcntl(r: &mut Registers) -> Answer {
    let [descriptor, command, argument, ..] = r.arguments();
    let (open, descriptor) = (Files::get_any(descriptor)?, u64::from(descriptor as u32));
    let (files, command, number) = (Files::current(), command as u32, argument as u32);
    match command {
        F_DUPFD | F_DUPFD_CLOEXEC if u64::from(number) >= limits::soft(RLIMIT_NOFILE) => Err(EINVAL),
        F_DUPFD => files.add_from(number.into(), open, 0),
        F_DUPFD_CLOEXEC => files.add_from(number.into(), open, O_CLOEXEC),
        F_GETFD => Ok(u64::from(files.close_on_exec(descriptor, None)?)),
        F_SETFD => files.close_on_exec(descriptor, Some(number & FD_CLOEXEC != 0)).map(|_| 0),
        F_GETFL => Ok(open.flags.get().into()),
        _ if open.is_path() => Err(EBADF),
        F_SETFL => set_flags(&open, descriptor, number),
        F_GETLK | F_SETLK | F_SETLKW | F_OFD_GETLK | F_OFD_SETLK | F_OFD_SETLKW => {
            locks::control(process::current().id, &open, command, argument)
        }
        F_GETLEASE => Ok(lease::get(&open).into()),
        F_SETLEASE => lease::set(&open, descriptor, number),
        F_NOTIFY => sigio::watch_directory(&open, descriptor, number),
        F_GETOWN => Ok(match Owner::of(&open).shown_target() {
            [F_OWNER_PGRP, id] => u64::from(id).wrapping_neg(),
            [_, id] => id.into(),
        }),
        F_SETOWN => match number as i32 {
            i32::MIN => Err(EINVAL),
            id => sigio::set_owner(&open, [if id < 0 { F_OWNER_PGRP } else { F_OWNER_PID }, id.unsigned_abs()]),
        },
        F_GETOWN_EX => user::put(argument, Owner::of(&open).shown_target()).map(|()| 0),
        F_SETOWN_EX => sigio::set_owner(&open, user::get(argument)?),
        F_GETSIG => Ok(Owner::of(&open).signal.get().into()),
        F_SETSIG if number <= 64 => {
            Owner::of(&open).signal.set(number);
            Ok(0)
        }
        F_GETPIPE_SZ | F_SETPIPE_SZ => {
            let end: &End = open.file.as_any().downcast_ref().ok_or(EBADF)?;
            end.capacity((command == F_SETPIPE_SZ).then_some(number.into()))
        }
        F_GET_SEALS => Ok(open.place().node.seals().ok_or(EINVAL)?.get().into()),
        F_ADD_SEALS => add_seals(&open, number),
        _ => Err(EINVAL),
    }
}

fn set_flags(open: &Rc<Open>, descriptor: u64, new: u32) -> Answer {
    let changed = open.flags.get() ^ new;
    if changed & new & O_NOATIME != 0 {
        permission::permit_owner(&*open.place().node)?;
    }
    // Whether a pipe has packets is decided when it is made.
    if changed & O_DIRECT != 0 && !open.file.as_any().is::<Regular>() {
        return Err(EINVAL);
    }
    if changed & FASYNC != 0 {
        sigio::set_asynchronous(open, descriptor, new & FASYNC != 0);
    }
    open.flags.set(open.flags.get() & !CHANGEABLE | new & CHANGEABLE);
    Ok(0)
}

fn add_seals(open: &Rc<Open>, new: u32) -> Answer {
    const KNOWN: u32 = F_SEAL_SEAL | F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_WRITE | F_SEAL_FUTURE_WRITE;
    open.permit(O_WRONLY).map_err(|_| EPERM)?;
    let file = open.place();
    let (seals, pages) = file.node.seals().zip(file.node.pages()).filter(|_| new & !KNOWN == 0).ok_or(EINVAL)?;
    if seals.get() & F_SEAL_SEAL != 0 {
        return Err(EPERM);
    }
    let can_write = |area: &Area| {
        area.shared
            && area.may_write
            && matches!(&area.backing, Backing::Pages(mapped, _) if Rc::ptr_eq(mapped, &pages))
    };
    let maps = |process: &Rc<Process>| {
        process.try_memory().is_some_and(|memory| memory.borrow().areas().any(|(_, area)| can_write(area)))
    };
    if new & F_SEAL_WRITE != 0 && process::all().iter().any(maps) {
        return Err(EBUSY);
    }
    seals.set(seals.get() | new);
    Ok(0)
}

pub fn flock(r: &mut Registers) -> Answer {
    let [descriptor, operation, ..] = r.arguments();
    locks::flock(process::current().id, &Files::get(descriptor)?, operation as u32)
}

pub fn ioctl(r: &mut Registers) -> Answer {
    let [descriptor, request, argument, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    let is_on = || user::get::<u32>(argument).map(|value| value != 0);
    match request as u32 {
        FIONBIO => {
            open.flags.set(if is_on()? { open.flags.get() | O_NONBLOCK } else { open.flags.get() & !O_NONBLOCK });
            Ok(0)
        }
        FIOASYNC => {
            let on = is_on()?;
            if sigio::set_asynchronous(&open, (descriptor as u32).into(), on) || !on { Ok(0) } else { Err(ENOTTY) }
        }
        FIOCLEX | FIONCLEX => Files::current().close_on_exec(descriptor, Some(request as u32 == FIOCLEX)).map(|_| 0),
        FIONREAD if open.file.as_any().is::<Regular>() => {
            user::put(argument, open.attributes().size.wrapping_sub(open.position.get()) as u32).map(|()| 0)
        }
        FITRIM if open.file.as_any().is::<Regular>() || open.file.as_any().is::<Directory>() => trim(&open, argument),
        request => open.file.control(request, argument),
    }
}

fn trim(open: &Open, argument: u64) -> Answer {
    let volume = open.dentry.as_ref().and_then(|dentry| volume::of(&*dentry.node)).ok_or(ENOTTY)?;
    credentials::require(CAP_SYS_ADMIN)?;
    let range @ [start, _, min_bytes] = user::get::<[u64; 3]>(argument)?;
    let bytes = discard::trim(&volume, range, || signal::is_due(&thread::current()))?;
    user::put(argument, [start, bytes, min_bytes]).map(|()| 0)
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
    let ((reader, writer), who) = (pipes::new(flags), credentials::current());
    let owner =
        Change { permissions: Some(0o600), user: Some(who.fs_user), group: Some(who.fs_group), ..Change::default() };
    reader.change_owner(owner);
    writer.change_owner(owner);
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
