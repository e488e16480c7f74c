//! System calls for clocks, sleep and timers.

use alloc::rc::Rc;

use linux_raw_sys::general::{
    CLOCK_MONOTONIC_COARSE, CLOCK_PROCESS_CPUTIME_ID, CLOCK_TAI, CLOCK_THREAD_CPUTIME_ID, O_RDWR, TFD_CLOEXEC,
    TFD_NONBLOCK, TFD_TIMER_ABSTIME, TFD_TIMER_CANCEL_ON_SET, TIMER_ABSTIME,
};

use crate::arch::entry::Registers;
use crate::clock::{self, Base, Deadline, timespec};
use crate::errno::{Answer, EINVAL, EOPNOTSUPP};
use crate::event::timerfd::TimerFile;
use crate::fs::files::Open;
use crate::memory::user::{self, get_timespec};
use crate::process::descriptors::Files;
use crate::process::usage;
use crate::{sched, signal};

/// The time of a clock of `clock_gettime`.
fn read_clock(id: u64) -> Answer {
    match id as u32 {
        0 | 5 | 8 | 11 => Ok(clock::wall_ns_for_program()),
        1 | 4 | 6 | 7 | 9 => Ok(clock::now_ns()),
        id if matches!(id, 2 | 3) || (id as i32) < 0 => {
            // Processor time is accounted with the coarse clock, which this brings up to date.
            clock::now_ns();
            usage::read_clock(id)
        }
        _ => Err(EINVAL),
    }
}

pub fn clock_gettime(r: &mut Registers) -> Answer {
    user::put(r.rsi, timespec(read_clock(r.rdi)?)).map(|()| 0)
}

pub fn clock_getres(r: &mut Registers) -> Answer {
    read_clock(r.rdi)?;
    user::put_option(r.rsi, timespec(1)).map(|()| 0)
}

pub fn gettimeofday(r: &mut Registers) -> Answer {
    let [s, ns] = timespec(clock::wall_ns_for_program());
    user::put_option(r.rdi, [s, ns / 1000])?;
    user::put_option(r.rsi, 0u64).map(|()| 0)
}

pub fn time(r: &mut Registers) -> Answer {
    let s = clock::wall_ns() / 1_000_000_000;
    user::put_option(r.rdi, s)?;
    Ok(s)
}

fn sleep_for(ns: u64, left: u64) -> Answer {
    sleep_until(Deadline::monotonic(clock::now_ns().saturating_add(ns)), left)
}

fn sleep_until(end: Deadline, left: u64) -> Answer {
    let slept = signal::until_handler(|| sched::wait_until::<()>(&[], Some(end), || None));
    if slept.is_err() {
        user::put_option(left, timespec(end.monotonic_ns().saturating_sub(clock::now_ns())))?;
    }
    slept.map(|_| 0)
}

pub fn nanosleep(r: &mut Registers) -> Answer {
    sleep_for(get_timespec(r.rdi)?, r.rsi)
}

pub fn clock_nanosleep(r: &mut Registers) -> Answer {
    let [id, flags, time, left, ..] = r.arguments();
    let is_absolute = flags as u32 & TIMER_ABSTIME != 0;
    match id as u32 {
        CLOCK_THREAD_CPUTIME_ID..=CLOCK_MONOTONIC_COARSE => return Err(EOPNOTSUPP),
        cpu if cpu == CLOCK_PROCESS_CPUTIME_ID || (cpu as i32) < 0 => {
            return sleep_on_cpu_clock(id, is_absolute, time, left);
        }
        _ => {}
    }
    let ns = get_timespec(time)?;
    if is_absolute {
        return sleep_until(clock::deadline(id, ns)?, 0);
    }
    Base::of(id)?;
    sleep_for(ns, left)
}

/// Sleeps until a process has used processor time. It cannot use more than the time that passes.
fn sleep_on_cpu_clock(id: u64, is_absolute: bool, time: u64, left: u64) -> Answer {
    let end = get_timespec(time)?.saturating_add(if is_absolute { 0 } else { read_clock(id)? });
    loop {
        let missing @ 1.. = end.saturating_sub(read_clock(id)?) else { return Ok(0) };
        /// Otherwise the last microseconds of a process that waits would keep the kernel busy.
        const LEAST_NS: u64 = 1_000_000;
        if let Err(error) = sleep_for(missing.max(LEAST_NS), 0) {
            user::put_option(if is_absolute { 0 } else { left }, timespec(end.saturating_sub(read_clock(id)?)))?;
            return Err(error);
        }
    }
}

fn timer_file(descriptor: u64) -> Answer<Rc<Open>> {
    let open = Files::get(descriptor)?;
    if open.file.as_any().is::<TimerFile>() { Ok(open) } else { Err(EINVAL) }
}

pub fn timerfd_create(r: &mut Registers) -> Answer {
    let base = Base::of(r.rdi)?;
    if r.rdi as u32 == CLOCK_TAI || r.rsi as u32 & !(TFD_CLOEXEC | TFD_NONBLOCK) != 0 {
        return Err(EINVAL);
    }
    Files::add(Open::new(TimerFile::new(base), r.rsi as u32 | O_RDWR))
}

pub fn timerfd_gettime(r: &mut Registers) -> Answer {
    let open = timer_file(r.rdi)?;
    let timer: &TimerFile = open.file.as_any().downcast_ref().ok_or(EINVAL)?;
    let (interval, left) = timer.get();
    user::put(r.rsi, [timespec(interval), timespec(left)]).map(|()| 0)
}

pub fn timerfd_settime(r: &mut Registers) -> Answer {
    let [descriptor, flags, new, old, ..] = r.arguments();
    let (interval, first) = (get_timespec(new)?, get_timespec(new + 16)?);
    if flags as u32 & !(TFD_TIMER_ABSTIME | TFD_TIMER_CANCEL_ON_SET) != 0 {
        return Err(EINVAL);
    }
    let open = timer_file(descriptor)?;
    let timer: &TimerFile = open.file.as_any().downcast_ref().ok_or(EINVAL)?;
    let (old_interval, left) = timer.get();
    user::put_option(old, [timespec(old_interval), timespec(left)])?;
    timer.set(first, flags as u32, interval).map(|()| 0)
}
