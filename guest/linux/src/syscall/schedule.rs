//! System calls for scheduling. Policies and priorities only decide [shares](Scheduling::weight) of the processor.

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::Cell;

use linux_raw_sys::general::{
    CAP_SYS_ADMIN, CAP_SYS_NICE, PRIO_PGRP, PRIO_PROCESS, PRIO_USER, RLIMIT_NICE, RLIMIT_RTPRIO, SCHED_BATCH,
    SCHED_DEADLINE, SCHED_FIFO, SCHED_FLAG_KEEP_PARAMS, SCHED_FLAG_KEEP_POLICY, SCHED_FLAG_RESET_ON_FORK, SCHED_IDLE,
    SCHED_NORMAL, SCHED_RESET_ON_FORK, SCHED_RR,
};

use crate::arch::entry::Registers;
use crate::clock::timespec;
use crate::errno::{Answer, E2BIG, EACCES, EINVAL, EPERM, ESRCH};
use crate::memory::frames::PAGE;
use crate::memory::user;
use crate::process::credentials::{self, Credentials, may};
use crate::process::namespace::meant;
use crate::process::scheduling::Scheduling;
use crate::process::thread::{self, Thread};
use crate::process::{self, Process, ids};
use crate::sched;

/// A thread that a call names. The first thread of a process has its number until the parent has waited for it.
enum Subject {
    Thread(Rc<Thread>),
    Zombie(Rc<Process>),
}

impl Subject {
    fn process(&self) -> &Process {
        match self {
            Subject::Thread(thread) => &thread.process,
            Subject::Zombie(process) => process,
        }
    }

    fn credentials(&self) -> Rc<Credentials> {
        match self {
            Subject::Thread(thread) => thread.credentials.borrow().clone(),
            Subject::Zombie(process) => process.credentials.borrow().clone(),
        }
    }

    fn scheduling(&self) -> &Cell<Scheduling> {
        match self {
            Subject::Thread(thread) => &thread.scheduling,
            Subject::Zombie(process) => &process.last_scheduling,
        }
    }
}

/// The thread with this number; 0 is the running one.
fn thread(id: u64) -> Answer<Subject> {
    let id = meant(id as u32);
    let found = if id == 0 { Ok(thread::current()) } else { process::find_thread(id) };
    found.map(Subject::Thread).or_else(|_| process::find(id).map(Subject::Zombie))
}

/// The same, but negative numbers give EINVAL.
fn thread_by_number(id: u64) -> Answer<Subject> {
    if (id as i32) < 0 { Err(EINVAL) } else { thread(id) }
}

/// Checks that the running thread may change how another one is scheduled.
fn permit(thread: &Subject) -> Answer<()> {
    let (who, other) = (credentials::current(), thread.credentials());
    let is_owner = [other.real_user, other.user].contains(&who.user);
    if is_owner && other.capabilities.permitted & !who.capabilities.permitted == 0 {
        return Ok(());
    }
    credentials::require(CAP_SYS_NICE)
}

/// Whether a thread's limit allows this nice value.
fn allows_nice(thread: &Subject, nice: i32) -> bool {
    (20 - nice) as u64 <= thread.process().limits.soft(RLIMIT_NICE)
}

pub fn sched_yield(_: &mut Registers) -> Answer {
    sched::yield_now();
    Ok(0)
}

pub fn sched_getaffinity(r: &mut Registers) -> Answer {
    let [id, bytes, mask, ..] = r.arguments();
    if (bytes as u32) < 8 || bytes % 8 != 0 {
        return Err(EINVAL);
    }
    thread(id)?;
    user::put(mask, 1u64)?;
    Ok(8)
}

pub fn sched_setaffinity(r: &mut Registers) -> Answer {
    let [id, bytes, mask, ..] = r.arguments();
    let wanted = if bytes as u32 == 0 { 0 } else { user::get::<u8>(mask)? };
    permit(&thread(id)?)?;
    if wanted & 1 == 0 { Err(EINVAL) } else { Ok(0) }
}

pub fn getcpu(r: &mut Registers) -> Answer {
    user::put_option(r.rdi, 0u32)?;
    user::put_option(r.rsi, 0u32).map(|()| 0)
}

/// `SCHED_FIFO` and `SCHED_RR` have priorities from 1 to 99, the others only 0.
fn has_priorities(policy: u64) -> Answer<bool> {
    match policy as u32 {
        SCHED_FIFO | SCHED_RR => Ok(true),
        SCHED_NORMAL | SCHED_BATCH | SCHED_IDLE | SCHED_DEADLINE => Ok(false),
        _ => Err(EINVAL),
    }
}

pub fn sched_get_priority_max(r: &mut Registers) -> Answer {
    Ok(if has_priorities(r.rdi)? { 99 } else { 0 })
}

pub fn sched_get_priority_min(r: &mut Registers) -> Answer {
    has_priorities(r.rdi).map(u64::from)
}

/// Changes a thread's policy and priorities, if they are valid and allowed.
fn set(thread: &Subject, new: Scheduling) -> Answer {
    let priorities = if has_priorities(new.policy.into())? { 1..=99 } else { 0..=0 };
    if new.policy == SCHED_DEADLINE || !priorities.contains(&new.priority) {
        return Err(EINVAL);
    }
    permit(thread)?;
    let (old, most) = (thread.scheduling().get(), thread.process().limits.soft(RLIMIT_RTPRIO));
    let rises = new.nice < old.nice || old.policy == SCHED_IDLE && new.policy != SCHED_IDLE;
    let needs_privilege = rises && !allows_nice(thread, new.nice)
        || new.is_real_time() && new.policy != old.policy && most == 0
        || new.priority > old.priority && u64::from(new.priority) > most
        || old.resets_on_fork && !new.resets_on_fork;
    if needs_privilege {
        credentials::require(CAP_SYS_NICE)?;
    }
    thread.scheduling().set(new);
    Ok(0)
}

/// The thread and the priority that a call names.
fn thread_and_priority(id: u64, parameters: u64) -> Answer<(Subject, u32)> {
    if parameters == 0 || (id as i32) < 0 {
        return Err(EINVAL);
    }
    let priority = user::get(parameters)?;
    Ok((thread(id)?, priority))
}

pub fn sched_setscheduler(r: &mut Registers) -> Answer {
    if (r.rsi as i32) < 0 {
        return Err(EINVAL);
    }
    let (thread, priority) = thread_and_priority(r.rdi, r.rdx)?;
    let (policy, resets_on_fork) = (r.rsi as u32 & !SCHED_RESET_ON_FORK, r.rsi as u32 & SCHED_RESET_ON_FORK != 0);
    set(&thread, Scheduling { policy, priority, resets_on_fork, ..thread.scheduling().get() })
}

pub fn sched_setparam(r: &mut Registers) -> Answer {
    let (thread, priority) = thread_and_priority(r.rdi, r.rsi)?;
    set(&thread, Scheduling { priority, ..thread.scheduling().get() })
}

pub fn sched_getscheduler(r: &mut Registers) -> Answer {
    let settings = thread_by_number(r.rdi)?.scheduling().get();
    Ok((settings.policy | if settings.resets_on_fork { SCHED_RESET_ON_FORK } else { 0 }).into())
}

/// Bytes of `struct sched_attr` in its first version, and in the newest.
const ATTRIBUTES: [u32; 2] = [48, 56];

pub fn sched_setattr(r: &mut Registers) -> Answer {
    let [id, at, flags, ..] = r.arguments();
    if at == 0 || (id as i32) < 0 || flags as u32 != 0 {
        return Err(EINVAL);
    }
    let bytes = Some(user::get::<u32>(at)?).filter(|&bytes| bytes != 0).unwrap_or(ATTRIBUTES[0]);
    let [policy, flags, priorities, ..] = match user::get_extensible::<7>(at, bytes.into(), ATTRIBUTES[0].into()) {
        Err(EINVAL | E2BIG) => return user::put(at, ATTRIBUTES[1]).and(Err(E2BIG)),
        words => words?,
    };
    let (thread, has) = (thread(id)?, |flag: u32| flags & u64::from(flag) != 0);
    if flags & !u64::from(SCHED_FLAG_RESET_ON_FORK | SCHED_FLAG_KEEP_POLICY | SCHED_FLAG_KEEP_PARAMS) != 0 {
        return Err(EINVAL);
    }
    let mut new = thread.scheduling().get();
    if !has(SCHED_FLAG_KEEP_POLICY) {
        (new.policy, new.resets_on_fork) = ((policy >> 32) as u32, has(SCHED_FLAG_RESET_ON_FORK));
    }
    if !has(SCHED_FLAG_KEEP_PARAMS) {
        new.priority = (priorities >> 32) as u32;
        if matches!(new.policy, SCHED_NORMAL | SCHED_BATCH) {
            new.nice = (priorities as i32).clamp(-20, 19);
        }
    }
    set(&thread, new)
}

pub fn sched_getattr(r: &mut Registers) -> Answer {
    let [id, at, room, flags, ..] = r.arguments();
    if at == 0 || !(ATTRIBUTES[0]..=PAGE as u32).contains(&(room as u32)) || flags as u32 != 0 {
        return Err(EINVAL);
    }
    let (settings, bytes) = (thread_by_number(id)?.scheduling().get(), ATTRIBUTES[1].min(room as u32));
    let nice = if settings.is_real_time() { 0 } else { settings.nice as u32 };
    let mut words = [0; 14];
    words[..6].copy_from_slice(&[bytes, settings.policy, settings.resets_on_fork.into(), 0, nice, settings.priority]);
    user::put_bytes(at, bytes as usize, words.map(u32::to_le_bytes).as_flattened()).map(|_| 0)
}

pub fn sched_getparam(r: &mut Registers) -> Answer {
    if r.rsi == 0 {
        return Err(EINVAL);
    }
    user::put(r.rsi, thread_by_number(r.rdi)?.scheduling().get().priority).map(|()| 0)
}

pub fn sched_rr_get_interval(r: &mut Registers) -> Answer {
    let ns = match thread_by_number(r.rdi)?.scheduling().get().policy {
        SCHED_FIFO => 0,
        SCHED_RR => 100_000_000,
        _ => 4_000_000,
    };
    user::put(r.rsi, timespec(ns)).map(|()| 0)
}

/// The threads of a process (or one thread), a group or a user; 0 is the caller's own.
fn threads(which: u32, who: u64) -> Answer<Vec<Subject>> {
    let this = process::current();
    let who = who as u32;
    let own = |own: u32| if who == 0 { own } else { who };
    let all = || ids::all_threads().into_iter().map(Subject::Thread);
    let found: Vec<Subject> = match which {
        PRIO_PROCESS => alloc::vec![thread(who.into())?],
        PRIO_PGRP => all().filter(|thread| thread.process().group.get() == meant(own(this.group.get()))).collect(),
        PRIO_USER => {
            let user = own(credentials::current().real_user);
            all().filter(|thread| thread.credentials().real_user == user).collect()
        }
        _ => return Err(EINVAL),
    };
    if found.is_empty() { Err(ESRCH) } else { Ok(found) }
}

/// Returns 20 minus the lowest nice value of all selected threads.
pub fn getpriority(r: &mut Registers) -> Answer {
    let best = threads(r.rdi as u32, r.rsi)?.iter().map(|thread| 20 - thread.scheduling().get().nice).max();
    best.map(|best| best as u64).ok_or(ESRCH)
}

pub fn setpriority(r: &mut Registers) -> Answer {
    let nice = (r.rdx as i32).clamp(-20, 19);
    let set = |thread: &Subject| {
        permit(thread)?;
        if nice < thread.scheduling().get().nice && !allows_nice(thread, nice) && !may(CAP_SYS_NICE) {
            return Err(EACCES);
        }
        thread.scheduling().update(|old| Scheduling { nice, ..old });
        Ok(0)
    };
    threads(r.rdi as u32, r.rsi)?.iter().map(set).fold(Ok(0), Answer::and)
}

/// The classes of I/O priorities. They lie above this many bits for the level.
const IO_CLASS_SHIFT: u32 = 13;
const IO_NONE: u16 = 0;
const IO_REAL_TIME: u16 = 1;
const IO_BEST_EFFORT: u16 = 2;
const IO_IDLE: u16 = 3;

/// Returns the highest priority of all selected threads.
pub fn ioprio_get(r: &mut Registers) -> Answer {
    let of = |thread: &Subject| thread.scheduling().get().io_priority;
    threads((r.rdi as u32).wrapping_sub(1), r.rsi)?.iter().map(of).min().map(u64::from).ok_or(ESRCH)
}

pub fn ioprio_set(r: &mut Registers) -> Answer {
    let io_priority = r.rdx as u16;
    match (io_priority >> IO_CLASS_SHIFT, io_priority % (1 << IO_CLASS_SHIFT)) {
        (IO_REAL_TIME, _) if !may(CAP_SYS_ADMIN) && !may(CAP_SYS_NICE) => return Err(EPERM),
        (IO_NONE, 0) | (IO_REAL_TIME | IO_BEST_EFFORT, 0..8) | (IO_IDLE, _) => {}
        _ => return Err(EINVAL),
    }
    for thread in threads((r.rdi as u32).wrapping_sub(1), r.rsi)? {
        permit(&thread)?;
        thread.scheduling().update(|old| Scheduling { io_priority, ..old });
    }
    Ok(0)
}
