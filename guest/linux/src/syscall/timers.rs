//! System calls for timers that send signals.

use alloc::rc::Rc;

use linux_raw_sys::general::{
    CAP_WAKE_ALARM, CLOCK_BOOTTIME, CLOCK_BOOTTIME_ALARM, CLOCK_MONOTONIC, CLOCK_MONOTONIC_COARSE, CLOCK_MONOTONIC_RAW,
    CLOCK_REALTIME, CLOCK_REALTIME_ALARM, CLOCK_REALTIME_COARSE, CLOCK_TAI, ITIMER_REAL, SIGALRM, SIGEV_NONE,
    SIGEV_SIGNAL, SIGEV_THREAD, SIGEV_THREAD_ID, TIMER_ABSTIME,
};

use crate::arch::entry::Registers;
use crate::clock::timespec;
use crate::errno::{Answer, EINVAL, EOPNOTSUPP};
use crate::memory::user;
use crate::process::namespace::meant;
use crate::process::usage::CpuClock;
use crate::process::{self, credentials};
use crate::signal::timer::{self, Clock, Target, Timer};
use crate::signal::{self};

const SECOND_NS: u64 = 1_000_000_000;

fn interval_timer(which: u32) -> Answer<Rc<Timer>> {
    timer::interval(&process::current(), which)
}

pub fn alarm(r: &mut Registers) -> Answer {
    let timer = interval_timer(ITIMER_REAL)?;
    let [_, left] = timer.get();
    timer.set([0, u64::from(r.rdi as u32) * SECOND_NS], false)?;
    // Rounded, but 0 would mean that there was no alarm.
    Ok((left.saturating_add(SECOND_NS / 2) / SECOND_NS).max(left.min(1)))
}

/// Converts nanoseconds to a `struct timeval`. Only 0 becomes 0.
fn timeval(ns: u64) -> [u64; 2] {
    let [s, ns] = timespec(if ns == 0 { 0 } else { ns.max(1000) });
    [s, ns / 1000]
}

pub fn getitimer(r: &mut Registers) -> Answer {
    user::put(r.rsi, interval_timer(r.rdi as u32)?.get().map(timeval)).map(|()| 0)
}

pub fn setitimer(r: &mut Registers) -> Answer {
    let [which, new, old, ..] = r.arguments();
    let new: [[i64; 2]; 2] = user::get_option(new)?.unwrap_or_default();
    if new.iter().any(|[s, us]| *s < 0 || !(0..1_000_000).contains(us)) {
        return Err(EINVAL);
    }
    let timer = interval_timer(which as u32)?;
    let before = timer.get();
    timer.set(new.map(|[s, us]| (s as u64).saturating_mul(SECOND_NS).saturating_add(us as u64 * 1000)), false)?;
    user::put_option(old, before.map(timeval)).map(|()| 0)
}

/// `struct sigevent`
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Event {
    pub value: u64,
    pub signal: u32,
    /// `SIGEV_…`
    pub kind: u32,
    thread: u32,
    rest: [u32; 11],
}

pub fn timer_create(r: &mut Registers) -> Answer {
    let [clock, event, result, ..] = r.arguments();
    let (event, process) = (user::get_option::<Event>(event)?, process::current());
    let clock = match clock as u32 {
        id @ (CLOCK_REALTIME | CLOCK_MONOTONIC | CLOCK_BOOTTIME | CLOCK_TAI) => Clock::Time(id),
        id @ (CLOCK_REALTIME_ALARM | CLOCK_BOOTTIME_ALARM) => {
            credentials::require(CAP_WAKE_ALARM).map(|()| Clock::Time(id))?
        }
        CLOCK_MONOTONIC_RAW | CLOCK_REALTIME_COARSE | CLOCK_MONOTONIC_COARSE => return Err(EOPNOTSUPP),
        id => Clock::Cpu(CpuClock::find(id)?),
    };
    let (kind, signal, thread) = event.map_or((SIGEV_SIGNAL, SIGALRM, 0), |e| (e.kind, e.signal, e.thread));
    let target = match kind {
        SIGEV_NONE => Target::Nobody,
        _ if !(1..=signal::LAST).contains(&signal) => return Err(EINVAL),
        SIGEV_SIGNAL | SIGEV_THREAD => Target::Process,
        SIGEV_THREAD_ID => {
            let thread = process::find_thread(meant(thread)).ok().filter(|thread| thread.process.id == process.id);
            Target::Thread(Rc::downgrade(&thread.ok_or(EINVAL)?))
        }
        _ => return Err(EINVAL),
    };
    user::check(result, 4, true)?;
    let id = timer::create(&process, clock, target, signal, event.map(|event| event.value))?;
    user::put(result, id).map(|()| 0)
}

fn posix_timer(id: u64) -> Answer<Rc<Timer>> {
    process::current().timers.find(id as u32)
}

pub fn timer_settime(r: &mut Registers) -> Answer {
    let [id, flags, new, old, ..] = r.arguments();
    if new == 0 {
        return Err(EINVAL);
    }
    let new = [user::get_timespec(new)?, user::get_timespec(new + 16)?];
    let timer = posix_timer(id)?;
    let before = timer.get();
    timer.set(new, flags as u32 & TIMER_ABSTIME != 0)?;
    user::put_option(old, before.map(timespec)).map(|()| 0)
}

pub fn timer_gettime(r: &mut Registers) -> Answer {
    user::put(r.rsi, posix_timer(r.rdi)?.get().map(timespec)).map(|()| 0)
}

pub fn timer_getoverrun(r: &mut Registers) -> Answer {
    Ok(posix_timer(r.rdi)?.overruns().into())
}

pub fn timer_delete(r: &mut Registers) -> Answer {
    process::current().timers.delete(r.rdi as u32).map(|()| 0)
}
