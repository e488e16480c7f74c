//! System calls for clocks, sleep and timers.

use alloc::rc::Rc;

use linux_raw_sys::general::{SIGALRM, TFD_TIMER_ABSTIME, TIMER_ABSTIME};

use crate::arch::entry::Registers;
use crate::clock::{self, timespec};
use crate::errno::{Answer, EINVAL, EPERM, not_restarted};
use crate::event::timerfd::TimerFile;
use crate::fs::files::Open;
use crate::memory::user::{self, get_timespec};
use crate::process::descriptors::Files;
use crate::process::{self, Process, thread, usage};
use crate::sched::{self, Timer};
use crate::signal::{self, Sent};

/// The time of a clock of `clock_gettime`.
fn read_clock(id: u64) -> Answer {
    match id as u32 {
        0 | 5 | 8 | 11 => Ok(clock::wall_ns()),
        1 | 4 | 6 | 7 | 9 => Ok(clock::now_ns()),
        id if matches!(id, 2 | 3) || (id as i32) < 0 => usage::read_clock(id),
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

/// The clock cannot be set, because it is the host's.
pub fn set_clock(_: &mut Registers) -> Answer {
    Err(EPERM)
}

pub fn gettimeofday(r: &mut Registers) -> Answer {
    let [s, ns] = timespec(clock::wall_ns());
    user::put_option(r.rdi, [s, ns / 1000])?;
    user::put_option(r.rsi, 0u64).map(|()| 0)
}

pub fn time(r: &mut Registers) -> Answer {
    let s = clock::wall_ns() / 1_000_000_000;
    user::put_option(r.rdi, s)?;
    Ok(s)
}

pub fn times(r: &mut Registers) -> Answer {
    const TICK_NS: u64 = 10_000_000;
    let thread = thread::current();
    sched::account();
    let (own, children) = thread.process.usage.get();
    user::put_option(r.rdi, [own / TICK_NS, 0, children / TICK_NS, 0])?;
    Ok(clock::now_ns() / TICK_NS)
}

fn sleep_until(end: u64, left: u64) -> Answer {
    let slept = not_restarted(sched::wait::<()>(&[], Some(end), || None));
    if slept.is_err() {
        user::put_option(left, timespec(end.saturating_sub(clock::now_ns())))?;
    }
    slept.map(|_| 0)
}

pub fn nanosleep(r: &mut Registers) -> Answer {
    sleep_until(clock::now_ns().saturating_add(get_timespec(r.rdi)?), r.rsi)
}

pub fn clock_nanosleep(r: &mut Registers) -> Answer {
    let [id, flags, time, left, ..] = r.arguments();
    let ns = get_timespec(time)?;
    if flags as u32 & TIMER_ABSTIME != 0 {
        return sleep_until(clock::deadline(id, ns)?, 0);
    }
    clock::deadline(id, 0)?;
    sleep_until(clock::now_ns().saturating_add(ns), left)
}

/// The interval and the time left of the process's alarm, in nanoseconds.
fn alarm_left(process: &Process) -> (u64, u64) {
    process.alarm.get().map_or((0, 0), |((at, _), interval)| (interval, at.saturating_sub(clock::now_ns()).max(1000)))
}

fn set_alarm(process: &Rc<Process>, first_ns: u64, interval_ns: u64) {
    process.alarm.take().into_iter().for_each(|(key, _)| sched::cancel(key));
    if first_ns == 0 {
        return;
    }
    let target = Rc::downgrade(process);
    let expire = move || {
        let Some(process) = target.upgrade() else { return };
        process.alarm.set(None);
        set_alarm(&process, interval_ns, interval_ns);
        signal::send_to_process(&process, Sent::by_kernel(SIGALRM));
    };
    let key = sched::at(clock::now_ns() + first_ns, Timer::Call(Rc::new(expire)));
    process.alarm.set(Some((key, interval_ns)));
}

pub fn alarm(r: &mut Registers) -> Answer {
    let process = process::current();
    let (_, left) = alarm_left(&process);
    set_alarm(&process, r.rdi * 1_000_000_000, 0);
    Ok(left.div_ceil(1_000_000_000))
}

/// `struct itimerval`
fn put_timer(at: u64, (interval, left): (u64, u64)) -> Answer<()> {
    let timeval = |ns: u64| [ns / 1_000_000_000, ns % 1_000_000_000 / 1000];
    user::put_option(at, [timeval(interval), timeval(left)])
}

/// The interval and the time left of a timer of the running process.
fn timer(which: u64) -> Answer<(u64, u64)> {
    let process = process::current();
    match which {
        0 => Ok(alarm_left(&process)),
        1 | 2 => Ok(process.usage.timer(which as usize - 1)),
        _ => Err(EINVAL),
    }
}

pub fn getitimer(r: &mut Registers) -> Answer {
    put_timer(r.rsi, timer(r.rdi)?).map(|()| 0)
}

pub fn setitimer(r: &mut Registers) -> Answer {
    let [which, new, old, ..] = r.arguments();
    let new: Option<[[i64; 2]; 2]> = user::get_option(new)?;
    let times = new.unwrap_or_default();
    if times.iter().any(|[s, us]| *s < 0 || !(0..1_000_000).contains(us)) {
        return Err(EINVAL);
    }
    put_timer(old, timer(which)?)?;
    let [interval, first] =
        times.map(|[s, us]| (s as u64).saturating_mul(1_000_000_000).saturating_add(us as u64 * 1000));
    let process = process::current();
    if which == 0 {
        set_alarm(&process, first, interval);
    } else {
        sched::account();
        process.usage.set_timer(which as usize - 1, first, interval);
    }
    Ok(0)
}

fn timer_file(descriptor: u64) -> Answer<Rc<Open>> {
    let open = Files::get(descriptor)?;
    if open.file.as_any().is::<TimerFile>() { Ok(open) } else { Err(EINVAL) }
}

pub fn timerfd_create(r: &mut Registers) -> Answer {
    clock::deadline(r.rdi, 0)?;
    Files::add(Open::new(TimerFile::new(r.rdi), r.rsi as u32 | 2))
}

pub fn timerfd_gettime(r: &mut Registers) -> Answer {
    let open = timer_file(r.rdi)?;
    let timer: &TimerFile = open.file.as_any().downcast_ref().ok_or(EINVAL)?;
    let (interval, left) = timer.get();
    user::put(r.rsi, [timespec(interval), timespec(left)]).map(|()| 0)
}

pub fn timerfd_settime(r: &mut Registers) -> Answer {
    let [descriptor, flags, new, old, ..] = r.arguments();
    let open = timer_file(descriptor)?;
    let timer: &TimerFile = open.file.as_any().downcast_ref().ok_or(EINVAL)?;
    let (interval, first) = (get_timespec(new)?, get_timespec(new + 16)?);
    let (old_interval, left) = timer.get();
    user::put_option(old, [timespec(old_interval), timespec(left)])?;
    timer.set(first, flags as u32 & TFD_TIMER_ABSTIME != 0, interval).map(|()| 0)
}
