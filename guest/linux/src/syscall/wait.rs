//! System calls that wait for files, and the files that report events.

use alloc::rc::Rc;

use linux_raw_sys::general::{
    AT_SYMLINK_NOFOLLOW, EFD_CLOEXEC, EFD_NONBLOCK, EFD_SEMAPHORE, EPOLL_CLOEXEC, IN_ALL_EVENTS, IN_CLOEXEC,
    IN_DONT_FOLLOW, IN_EXCL_UNLINK, IN_IGNORED, IN_ISDIR, IN_MASK_ADD, IN_MASK_CREATE, IN_NONBLOCK, IN_ONESHOT,
    IN_ONLYDIR, IN_Q_OVERFLOW, IN_UNMOUNT, O_RDONLY, O_RDWR,
};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EINVAL, ENOTDIR};
use crate::event::epoll::Epoll;
use crate::event::eventfd::Counter;
use crate::event::inotify::Inotify;
use crate::event::poll;
use crate::fs::READ;
use crate::fs::files::Open;
use crate::memory::user;
use crate::paths::{self, HERE, permission};
use crate::process::descriptors::Files;
use crate::process::personality;
use crate::{clock, signal};

/// The clock's time after this many milliseconds, or `None` (no time-out) for a negative number.
fn after_ms(ms: u64) -> Option<u64> {
    match ms as i32 {
        ..0 => None,
        0 => Some(0),
        ms => Some(clock::now_ns() + ms as u64 * 1_000_000),
    }
}

/// Reads a signal mask of this size, unless the pointer is null.
fn mask(at: u64, bytes: u64) -> Answer<Option<u64>> {
    if at != 0 && bytes != 8 { Err(EINVAL) } else { user::get_option(at) }
}

/// Stores the time until `end` as seconds and parts of `unit_ns`. Programs wait again with it after a signal.
fn put_rest(at: u64, end: Option<u64>, unit_ns: u64) {
    let Some(end) = end.filter(|_| !personality::has(personality::STICKY_TIMEOUTS)) else { return };
    let [s, ns] = clock::timespec(end.saturating_sub(clock::now_ns()));
    // The time-out may be in read-only memory.
    let _ = user::put(at, [s, ns / unit_ns]);
}

pub fn poll(r: &mut Registers) -> Answer {
    let [files, count, timeout, ..] = r.arguments();
    poll::poll(files, count as u32, after_ms(timeout))
}

pub fn ppoll(r: &mut Registers) -> Answer {
    let [files, count, timeout, signals, bytes, _] = r.arguments();
    let end = user::after_timespec(timeout)?;
    let answer = signal::with_mask(mask(signals, bytes)?, || poll::poll(files, count as u32, end));
    put_rest(timeout, end, 1);
    answer
}

pub fn select(r: &mut Registers) -> Answer {
    let [count, read, write, except, timeout, _] = r.arguments();
    let time = user::get_option::<[i64; 2]>(timeout)?;
    if time.is_some_and(|[s, us]| s < 0 || us < 0) {
        return Err(EINVAL);
    }
    let end = time.map(|[s, us]| {
        let (s, us) = (s as u64, us as u64);
        clock::now_ns().saturating_add(s.saturating_mul(1_000_000_000)).saturating_add(us.saturating_mul(1000))
    });
    let answer = poll::select(count as i32, [read, write, except], end);
    put_rest(timeout, end, 1000);
    answer
}

pub fn pselect6(r: &mut Registers) -> Answer {
    let [count, read, write, except, timeout, signals] = r.arguments();
    let end = user::after_timespec(timeout)?;
    let [signals, bytes] = user::get_option::<[u64; 2]>(signals)?.unwrap_or_default();
    let answer = signal::with_mask(mask(signals, bytes)?, || poll::select(count as i32, [read, write, except], end));
    put_rest(timeout, end, 1);
    answer
}

pub fn epoll_create(r: &mut Registers) -> Answer {
    if r.rdi as i32 <= 0 {
        return Err(EINVAL);
    }
    Files::add(Open::new(Epoll::new(), O_RDWR))
}

pub fn epoll_create1(r: &mut Registers) -> Answer {
    if r.rdi as u32 & !EPOLL_CLOEXEC != 0 {
        return Err(EINVAL);
    }
    Files::add(Open::new(Epoll::new(), O_RDWR | r.rdi as u32))
}

/// Calls `with` for the file of a descriptor, which must be of this type.
fn with_file<T: 'static>(descriptor: u64, with: impl FnOnce(&T) -> Answer) -> Answer {
    let open = Files::get(descriptor)?;
    with(open.file.as_any().downcast_ref().ok_or(EINVAL)?)
}

pub fn epoll_ctl(r: &mut Registers) -> Answer {
    let [descriptor, operation, file, event, ..] = r.arguments();
    with_file(descriptor, |epoll: &Epoll| epoll.control(operation as u32, file, event))
}

fn wait_for_events(r: &Registers, end: Option<u64>, mask: Option<u64>) -> Answer {
    let [descriptor, events, count, ..] = r.arguments();
    signal::with_mask(mask, || with_file(descriptor, |epoll: &Epoll| epoll.wait(events, count as i32, end)))
}

pub fn epoll_wait(r: &mut Registers) -> Answer {
    wait_for_events(r, after_ms(r.arguments()[3]), None)
}

pub fn epoll_pwait(r: &mut Registers) -> Answer {
    let [.., timeout, signals, bytes] = r.arguments();
    wait_for_events(r, after_ms(timeout), mask(signals, bytes)?)
}

pub fn epoll_pwait2(r: &mut Registers) -> Answer {
    let [.., timeout, signals, bytes] = r.arguments();
    wait_for_events(r, user::after_timespec(timeout)?, mask(signals, bytes)?)
}

fn make_counter(count: u64, flags: u32) -> Answer {
    if flags & !(EFD_SEMAPHORE | EFD_CLOEXEC | EFD_NONBLOCK) != 0 {
        return Err(EINVAL);
    }
    Files::add(Open::new(Rc::new(Counter::new((count as u32).into(), flags)), flags & !EFD_SEMAPHORE | O_RDWR))
}

pub fn eventfd(r: &mut Registers) -> Answer {
    make_counter(r.rdi, 0)
}

pub fn eventfd2(r: &mut Registers) -> Answer {
    make_counter(r.rdi, r.rsi as u32)
}

pub fn inotify_init(_: &mut Registers) -> Answer {
    Files::add(Open::new(Inotify::new()?, O_RDONLY))
}

pub fn inotify_init1(r: &mut Registers) -> Answer {
    if r.rdi as u32 & !(IN_CLOEXEC | IN_NONBLOCK) != 0 {
        return Err(EINVAL);
    }
    Files::add(Open::new(Inotify::new()?, O_RDONLY | r.rdi as u32))
}

pub fn inotify_add_watch(r: &mut Registers) -> Answer {
    const HOW: u32 = IN_ONLYDIR | IN_DONT_FOLLOW | IN_EXCL_UNLINK | IN_MASK_ADD | IN_MASK_CREATE | IN_ONESHOT;
    const KNOWN: u32 = HOW | IN_ALL_EVENTS | IN_UNMOUNT | IN_Q_OVERFLOW | IN_IGNORED | IN_ISDIR;
    let [descriptor, path, mask, ..] = r.arguments();
    let has = |bits: u32| mask as u32 & bits == bits;
    if mask as u32 == 0 || mask as u32 & !KNOWN != 0 || has(IN_MASK_ADD | IN_MASK_CREATE) {
        return Err(EINVAL);
    }
    with_file(descriptor, |inotify: &Inotify| {
        let file = paths::at(HERE, path, if has(IN_DONT_FOLLOW) { AT_SYMLINK_NOFOLLOW } else { 0 })?;
        if has(IN_ONLYDIR) && !file.is_directory() {
            return Err(ENOTDIR);
        }
        permission::permit(&file, READ)?;
        inotify.watch(file.node.attributes().id(), mask as u32)
    })
}

pub fn inotify_rm_watch(r: &mut Registers) -> Answer {
    with_file(r.rdi, |inotify: &Inotify| inotify.unwatch(r.rsi as i32))
}
