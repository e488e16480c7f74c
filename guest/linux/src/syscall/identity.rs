//! Identity of processes: numbers of processes, users and groups.

use alloc::vec::Vec;

use linux_raw_sys::general::{CAP_KILL, CAP_SETGID, CAP_SETUID};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EINVAL, EPERM, ESRCH};
use crate::memory::user;
use crate::process::credentials::Credentials;
use crate::process::{self, Process, thread};

pub fn getpid(_: &mut Registers) -> Answer {
    Ok(process::current().id.into())
}

pub fn gettid(_: &mut Registers) -> Answer {
    Ok(thread::current().id.into())
}

pub fn getppid(_: &mut Registers) -> Answer {
    Ok(process::current().parent.borrow().upgrade().map_or(0, |parent| parent.id.into()))
}

fn process(id: u64) -> Answer<alloc::rc::Rc<Process>> {
    if id == 0 { Ok(process::current()) } else { process::find(id as u32) }
}

pub fn getpgid(r: &mut Registers) -> Answer {
    Ok(process(r.rdi)?.group.get().into())
}

pub fn getpgrp(_: &mut Registers) -> Answer {
    Ok(process::current().group.get().into())
}

pub fn setpgid(r: &mut Registers) -> Answer {
    let [id, group, ..] = r.arguments();
    if (group as i32) < 0 {
        return Err(EINVAL);
    }
    let (process, this) = (process(id)?, process::current());
    let is_child = this.children.borrow().iter().any(|child| child.id == process.id);
    if process.id != this.id && !is_child {
        return Err(ESRCH);
    }
    if process.session.get() == process.id {
        return Err(EPERM); // It leads a session.
    }
    process.group.set(if group == 0 { process.id } else { group as u32 });
    Ok(0)
}

pub fn getsid(r: &mut Registers) -> Answer {
    Ok(process(r.rdi)?.session.get().into())
}

pub fn setsid(_: &mut Registers) -> Answer {
    let process = process::current();
    let leads = process::all().iter().any(|other| other.group.get() == process.id);
    if leads && process.id != process::FIRST {
        return Err(EPERM);
    }
    process.group.set(process.id);
    process.session.set(process.id);
    Ok(process.id.into())
}

fn who<T>(with: impl FnOnce(&Credentials) -> T) -> T {
    with(&process::current().credentials.borrow())
}

pub fn getuid(_: &mut Registers) -> Answer {
    Ok(who(|who| who.real_user.into()))
}

pub fn geteuid(_: &mut Registers) -> Answer {
    Ok(who(|who| who.user.into()))
}

pub fn getgid(_: &mut Registers) -> Answer {
    Ok(who(|who| who.real_group.into()))
}

pub fn getegid(_: &mut Registers) -> Answer {
    Ok(who(|who| who.group.into()))
}

/// Sets real, effective and saved number; -1 keeps one. Unprivileged processes may only use numbers that they already
/// have.
fn set(new: [u64; 3], privileged: bool, now: [&mut u32; 3]) -> Answer {
    let known = [*now[0], *now[1], *now[2]];
    let wanted = new.map(|id| (id as u32 != u32::MAX).then_some(id as u32));
    if !privileged && wanted.iter().flatten().any(|id| !known.contains(id)) {
        return Err(EPERM);
    }
    for (place, id) in now.into_iter().zip(wanted) {
        *place = id.unwrap_or(*place);
    }
    Ok(0)
}

fn set_users(new: [u64; 3]) -> Answer {
    let process = process::current();
    let who = &mut *process.credentials.borrow_mut();
    let before = who.users();
    set(new, who.may(CAP_SETUID), [&mut who.real_user, &mut who.user, &mut who.saved_user])?;
    who.users_changed(before);
    Ok(0)
}

fn set_groups(new: [u64; 3]) -> Answer {
    let process = process::current();
    let who = &mut *process.credentials.borrow_mut();
    set(new, who.may(CAP_SETGID), [&mut who.real_group, &mut who.group, &mut who.saved_group])
}

const KEEP: u64 = u64::MAX;

pub fn setuid(r: &mut Registers) -> Answer {
    let root = who(|who| who.may(CAP_SETUID));
    set_users(if root { [r.rdi; 3] } else { [KEEP, r.rdi, KEEP] })
}

pub fn setgid(r: &mut Registers) -> Answer {
    let root = who(|who| who.may(CAP_SETGID));
    set_groups(if root { [r.rdi; 3] } else { [KEEP, r.rdi, KEEP] })
}

pub fn setreuid(r: &mut Registers) -> Answer {
    set_users([r.rdi, r.rsi, if r.rdi as u32 == u32::MAX { KEEP } else { r.rsi }])
}

pub fn setregid(r: &mut Registers) -> Answer {
    set_groups([r.rdi, r.rsi, if r.rdi as u32 == u32::MAX { KEEP } else { r.rsi }])
}

pub fn setresuid(r: &mut Registers) -> Answer {
    set_users([r.rdi, r.rsi, r.rdx])
}

pub fn setresgid(r: &mut Registers) -> Answer {
    set_groups([r.rdi, r.rsi, r.rdx])
}

pub fn getresuid(r: &mut Registers) -> Answer {
    let [real, user, saved] = who(|who| [who.real_user, who.user, who.saved_user]);
    user::put(r.rdi, real)?;
    user::put(r.rsi, user)?;
    user::put(r.rdx, saved).map(|()| 0)
}

pub fn getresgid(r: &mut Registers) -> Answer {
    let [real, group, saved] = who(|who| [who.real_group, who.group, who.saved_group]);
    user::put(r.rdi, real)?;
    user::put(r.rsi, group)?;
    user::put(r.rdx, saved).map(|()| 0)
}

pub fn getgroups(r: &mut Registers) -> Answer {
    let [count, list, ..] = r.arguments();
    let groups = who(|who| who.groups.clone());
    if count != 0 {
        if (count as usize) < groups.len() {
            return Err(EINVAL);
        }
        for (index, group) in groups.iter().enumerate() {
            user::put(list + 4 * index as u64, *group)?;
        }
    }
    Ok(groups.len() as u64)
}

pub fn setgroups(r: &mut Registers) -> Answer {
    let [count, list, ..] = r.arguments();
    if count > 65536 {
        return Err(EINVAL);
    }
    if !who(|who| who.may(CAP_SETGID)) {
        return Err(EPERM);
    }
    let groups = (0..count).map(|index| user::get(list + 4 * index)).collect::<Answer<Vec<u32>>>()?;
    let process = process::current();
    process.credentials.borrow_mut().groups = groups;
    Ok(0)
}

/// The newest version of the capability header. Its data are two structures of three words.
const CAPABILITY_VERSION: u32 = 0x2008_0522;

fn check_capability_version(header: u64) -> Answer<()> {
    if user::get::<u32>(header)? != CAPABILITY_VERSION {
        user::put(header, CAPABILITY_VERSION)?;
        return Err(EINVAL);
    }
    Ok(())
}

pub fn capget(r: &mut Registers) -> Answer {
    let [header, data, ..] = r.arguments();
    let known = check_capability_version(header);
    if data == 0 {
        return Ok(0); // The program asks for the version only.
    }
    known?;
    let id = user::get::<u32>(header + 4)?;
    let sets = process(id.into())?.credentials.borrow().capabilities;
    let halves = [0, 32].map(|half| [sets.effective, sets.permitted, sets.inheritable].map(|set| (set >> half) as u32));
    user::put(data, halves).map(|()| 0)
}

pub fn capset(r: &mut Registers) -> Answer {
    let [header, data, ..] = r.arguments();
    check_capability_version(header)?;
    let process = process::current();
    if ![0, process.id].contains(&user::get::<u32>(header + 4)?) {
        return Err(EPERM);
    }
    let [low, high]: [[u32; 3]; 2] = user::get(data)?;
    let [effective, permitted, inheritable] = [0, 1, 2].map(|set| u64::from(low[set]) | u64::from(high[set]) << 32);
    process.credentials.borrow_mut().set_capabilities(effective, permitted, inheritable).map(|()| 0)
}

/// Whether the running process may send signals to another one.
pub fn permit_signal(target: &Process) -> Answer<()> {
    let target = target.credentials.borrow();
    let may = |who: &Credentials| {
        who.may(CAP_KILL)
            || [who.real_user, who.user].iter().any(|id| [target.real_user, target.saved_user].contains(id))
    };
    if who(may) { Ok(()) } else { Err(EPERM) }
}

/// The processes that a number of `kill` stands for, and to which the caller may send signals.
pub fn targets(id: i32) -> Answer<Vec<alloc::rc::Rc<Process>>> {
    let this = process::current();
    let group = match id {
        1.. => {
            let process = process::find(id as u32)?;
            permit_signal(&process)?;
            return Ok(alloc::vec![process]);
        }
        0 => Some(this.group.get()),
        -1 => None,
        _ => Some(id.unsigned_abs()),
    };
    let all = process::all().into_iter().filter(|process| {
        process.status.get().is_none()
            && group.map_or(process.id != process::FIRST && process.id != this.id, |group| process.group.get() == group)
    });
    let mut all: Vec<_> = all.collect();
    if all.is_empty() {
        return Err(ESRCH);
    }
    all.retain(|process| permit_signal(process).is_ok());
    if all.is_empty() { Err(EPERM) } else { Ok(all) }
}
