//! System calls that wait for files and event counters.

use alloc::rc::Rc;

use linux_raw_sys::general::{EFD_CLOEXEC, EFD_NONBLOCK, EFD_SEMAPHORE, EPOLL_CLOEXEC, O_RDWR};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EINVAL};
use crate::event::epoll::{self, Epoll, after_ms};
use crate::event::eventfd::Counter;
use crate::fs::files::Open;
use crate::memory::user;
use crate::process::descriptors::Files;
use crate::{clock, signal};

pub fn poll(r: &mut Registers) -> Answer {
    let [files, count, timeout, ..] = r.arguments();
    epoll::poll(files, count, after_ms(timeout))
}

pub fn ppoll(r: &mut Registers) -> Answer {
    let [files, count, timeout, mask, ..] = r.arguments();
    let end = user::after_timespec(timeout)?;
    signal::with_mask(user::get_option(mask)?, || epoll::poll(files, count, end))
}

pub fn select(r: &mut Registers) -> Answer {
    let [count, read, write, except, timeout, _] = r.arguments();
    let timeout = user::get_option::<[i64; 2]>(timeout)?;
    if timeout.is_some_and(|[s, us]| s < 0 || us < 0) {
        return Err(EINVAL);
    }
    let end = timeout.map(|[s, us]| {
        let (s, us) = (s as u64, us as u64);
        clock::now_ns().saturating_add(s.saturating_mul(1_000_000_000)).saturating_add(us.saturating_mul(1000))
    });
    epoll::select(count, [read, write, except], end)
}

pub fn pselect6(r: &mut Registers) -> Answer {
    let [count, read, write, except, timeout, mask] = r.arguments();
    let end = user::after_timespec(timeout)?;
    let mask = match user::get_option::<[u64; 2]>(mask)? {
        Some([at, _]) => user::get_option(at)?,
        None => None,
    };
    signal::with_mask(mask, || epoll::select(count, [read, write, except], end))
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

/// Calls `with` for the `epoll` of a descriptor.
fn with_epoll(descriptor: u64, with: impl FnOnce(&Epoll) -> Answer) -> Answer {
    let open = Files::get(descriptor)?;
    with(open.file.as_any().downcast_ref().ok_or(EINVAL)?)
}

pub fn epoll_ctl(r: &mut Registers) -> Answer {
    let [descriptor, operation, file, event, ..] = r.arguments();
    with_epoll(descriptor, |epoll| epoll.control(operation as u32, file, event))
}

pub fn epoll_wait(r: &mut Registers) -> Answer {
    let [descriptor, events, count, timeout, ..] = r.arguments();
    with_epoll(descriptor, |epoll| epoll.wait(events, count, after_ms(timeout)))
}

pub fn epoll_pwait(r: &mut Registers) -> Answer {
    let [descriptor, events, count, timeout, mask, _] = r.arguments();
    let wait = || with_epoll(descriptor, |epoll| epoll.wait(events, count, after_ms(timeout)));
    signal::with_mask(user::get_option(mask)?, wait)
}

pub fn eventfd2(r: &mut Registers) -> Answer {
    let [count, flags, ..] = r.arguments();
    if flags as u32 & !(EFD_SEMAPHORE | EFD_CLOEXEC | EFD_NONBLOCK) != 0 {
        return Err(EINVAL);
    }
    Files::add(Open::new(Rc::new(Counter::new(count as u32 as u64, flags as u32)), flags as u32 & !1 | O_RDWR))
}
