//! System calls for scheduling. Policies and priorities are stored and returned, but have no effect: all threads take
//! turns.

use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{
    CAP_SYS_NICE, PRIO_PGRP, PRIO_PROCESS, PRIO_USER, SCHED_FIFO, SCHED_RESET_ON_FORK, SCHED_RR,
};

use crate::arch::entry::Registers;
use crate::clock::timespec;
use crate::errno::{Answer, EACCES, EINVAL, EPERM, ESRCH};
use crate::memory::user;
use crate::process::credentials::may;
use crate::process::thread::{self, Scheduling, Thread};
use crate::process::{self};
use crate::sched;
use crate::syscall::identity;

/// The thread with this number; 0 is the running one.
fn thread(id: u64) -> Answer<Rc<Thread>> {
    if id as u32 == 0 { Ok(thread::current()) } else { process::find_thread(id as u32) }
}

/// The same, but negative numbers give EINVAL.
fn thread_by_number(id: u64) -> Answer<Rc<Thread>> {
    if (id as i32) < 0 { Err(EINVAL) } else { thread(id) }
}

pub fn sched_yield(_: &mut Registers) -> Answer {
    sched::yield_now();
    Ok(0)
}

pub fn sched_getaffinity(r: &mut Registers) -> Answer {
    let [id, bytes, mask, ..] = r.arguments();
    if bytes < 8 || bytes % 8 != 0 {
        return Err(EINVAL);
    }
    thread(id)?;
    user::put(mask, 1u64)?;
    Ok(8)
}

pub fn sched_setaffinity(r: &mut Registers) -> Answer {
    let [id, bytes, mask, ..] = r.arguments();
    let wanted = if bytes == 0 { 0 } else { user::get::<u8>(mask)? };
    thread(id)?;
    if wanted & 1 == 0 { Err(EINVAL) } else { Ok(0) }
}

pub fn getcpu(r: &mut Registers) -> Answer {
    user::put_option(r.rdi, 0u32)?;
    user::put_option(r.rsi, 0u32).map(|()| 0)
}

/// `SCHED_FIFO` and `SCHED_RR` have priorities from 1 to 99, the others only 0.
fn has_priorities(policy: u64) -> Answer<bool> {
    match policy {
        1 | 2 => Ok(true),
        0 | 3 | 5 | 6 => Ok(false),
        _ => Err(EINVAL),
    }
}

pub fn sched_get_priority_max(r: &mut Registers) -> Answer {
    Ok(if has_priorities(r.rdi)? { 99 } else { 0 })
}

pub fn sched_get_priority_min(r: &mut Registers) -> Answer {
    has_priorities(r.rdi).map(u64::from)
}

fn set_policy(thread: &Thread, policy: u32, priority: u32) -> Answer {
    /// `SCHED_DEADLINE` has parameters that this call cannot set.
    const DEADLINE: u32 = 6;
    let plain = policy & !SCHED_RESET_ON_FORK;
    let allowed = if has_priorities(plain.into())? { 1..=99 } else { 0..=0 };
    if plain == DEADLINE || !allowed.contains(&priority) {
        return Err(EINVAL);
    }
    if priority > 0 && !may(CAP_SYS_NICE) {
        return Err(EPERM);
    }
    thread.scheduling.set(Scheduling { policy, priority, ..thread.scheduling.get() });
    Ok(0)
}

pub fn sched_setscheduler(r: &mut Registers) -> Answer {
    let [id, policy, parameters, ..] = r.arguments();
    if (policy as i32) < 0 || parameters == 0 {
        return Err(EINVAL);
    }
    let priority = user::get(parameters)?;
    set_policy(&*thread_by_number(id)?, policy as u32, priority)
}

pub fn sched_setparam(r: &mut Registers) -> Answer {
    let [id, parameters, ..] = r.arguments();
    if parameters == 0 {
        return Err(EINVAL);
    }
    let (priority, thread) = (user::get(parameters)?, thread_by_number(id)?);
    set_policy(&thread, thread.scheduling.get().policy, priority)
}

pub fn sched_getscheduler(r: &mut Registers) -> Answer {
    Ok(thread_by_number(r.rdi)?.scheduling.get().policy.into())
}

pub fn sched_getparam(r: &mut Registers) -> Answer {
    if r.rsi == 0 {
        return Err(EINVAL);
    }
    user::put(r.rsi, thread_by_number(r.rdi)?.scheduling.get().priority).map(|()| 0)
}

pub fn sched_rr_get_interval(r: &mut Registers) -> Answer {
    let ns = match thread_by_number(r.rdi)?.scheduling.get().policy & !SCHED_RESET_ON_FORK {
        SCHED_FIFO => 0,
        SCHED_RR => 100_000_000,
        _ => 4_000_000,
    };
    user::put(r.rsi, timespec(ns)).map(|()| 0)
}

/// The threads of a process (or one thread), a group or a user; 0 is the caller's own.
fn threads(which: u64, who: u64) -> Answer<Vec<Rc<Thread>>> {
    let this = process::current();
    let who = who as u32;
    let own = |own: u32| if who == 0 { own } else { who };
    let all = || process::all().into_iter().flat_map(|process| process.threads.borrow().clone());
    let found: Vec<Rc<Thread>> = match which as u32 {
        PRIO_PROCESS => alloc::vec![thread(who.into())?],
        PRIO_PGRP => all().filter(|thread| thread.process.group.get() == own(this.group.get())).collect(),
        PRIO_USER => {
            let user = own(this.credentials.borrow().real_user);
            all().filter(|thread| thread.process.credentials.borrow().real_user == user).collect()
        }
        _ => return Err(EINVAL),
    };
    if found.is_empty() { Err(ESRCH) } else { Ok(found) }
}

/// Returns 20 minus the lowest nice value of all selected threads.
pub fn getpriority(r: &mut Registers) -> Answer {
    let best = threads(r.rdi, r.rsi)?.iter().map(|thread| 20 - thread.scheduling.get().nice).max();
    best.map(|best| best as u64).ok_or(ESRCH)
}

pub fn setpriority(r: &mut Registers) -> Answer {
    let nice = (r.rdx as i32).clamp(-20, 19);
    for thread in threads(r.rdi, r.rsi)? {
        identity::permit_signal(&thread.process)?;
        let scheduling = thread.scheduling.get();
        if nice < scheduling.nice && !may(CAP_SYS_NICE) {
            return Err(EACCES);
        }
        thread.scheduling.set(Scheduling { nice, ..scheduling });
    }
    Ok(0)
}
