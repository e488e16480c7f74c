//! Identity of processes: numbers of processes, users and groups.

use alloc::vec::Vec;

use linux_raw_sys::general::{
    _LINUX_CAPABILITY_VERSION_1, _LINUX_CAPABILITY_VERSION_2, _LINUX_CAPABILITY_VERSION_3, CAP_SETGID, CAP_SETUID,
    NGROUPS_MAX,
};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EACCES, EINVAL, EPERM, ESRCH};
use crate::memory::user;
use crate::process::namespace::{meant, shown};
use crate::process::{self, Process, credentials, ids, thread};

pub fn getpid(_: &mut Registers) -> Answer {
    Ok(shown(process::current().id).into())
}

pub fn gettid(_: &mut Registers) -> Answer {
    Ok(shown(thread::current().id).into())
}

pub fn getppid(_: &mut Registers) -> Answer {
    Ok(shown(process::current().parent_id()).into())
}

fn process(id: u64) -> Answer<alloc::rc::Rc<Process>> {
    if id as u32 == 0 { Ok(process::current()) } else { process::find_by_thread(meant(id as u32)) }
}

pub fn getpgid(r: &mut Registers) -> Answer {
    Ok(shown(process(r.rdi)?.group.get()).into())
}

pub fn getpgrp(_: &mut Registers) -> Answer {
    Ok(shown(process::current().group.get()).into())
}

pub fn setpgid(r: &mut Registers) -> Answer {
    let this = process::current();
    let id = if r.rdi as u32 == 0 { this.id } else { meant(r.rdi as u32) };
    let group = if r.rsi as u32 == 0 { id } else { meant(r.rsi as u32) };
    if (group as i32) < 0 {
        return Err(EINVAL);
    }
    let process = process::find_by_thread(id)?;
    let is_child = process.parent().is_some_and(|parent| parent.id == this.id);
    let exists = || ids::group(group).iter().any(|member| member.session == this.session);
    match () {
        () if process.id != id => return Err(EINVAL),
        () if id != this.id && !is_child => return Err(ESRCH),
        () if process.session != this.session => return Err(EPERM),
        () if is_child && process.has_executed.get() => return Err(EACCES),
        () if process.session.get() == id || group != id && !exists() => return Err(EPERM),
        () => process.group.set(group),
    }
    Ok(0)
}

pub fn getsid(r: &mut Registers) -> Answer {
    Ok(shown(process(r.rdi)?.session.get()).into())
}

pub fn setsid(_: &mut Registers) -> Answer {
    let process = process::current();
    let leads = !ids::group(process.id).is_empty();
    if leads && !process.is_first() {
        return Err(EPERM);
    }
    process.group.set(process.id);
    process.session.set(process.id);
    Ok(shown(process.id).into())
}

pub fn getuid(_: &mut Registers) -> Answer {
    Ok(credentials::current().real_user.into())
}

pub fn geteuid(_: &mut Registers) -> Answer {
    Ok(credentials::current().user.into())
}

pub fn getgid(_: &mut Registers) -> Answer {
    Ok(credentials::current().real_group.into())
}

pub fn getegid(_: &mut Registers) -> Answer {
    Ok(credentials::current().group.into())
}

/// The number that keeps a user or group as it is.
const KEEP: u32 = u32::MAX;

/// A call's rule: from its arguments, the real, effective and saved number, and whether the caller is privileged, it
/// computes the new numbers.
type Rule = fn([u32; 3], [u32; 3], bool) -> Answer<[u32; 3]>;

/// `wanted`, or `old` for [`KEEP`]. An unprivileged caller may choose only from `allowed`.
fn choose(wanted: u32, old: u32, allowed: &[u32], privileged: bool) -> Answer<u32> {
    match wanted {
        KEEP => Ok(old),
        _ if privileged || allowed.contains(&wanted) => Ok(wanted),
        _ => Err(EPERM),
    }
}

/// The rule of `setuid` and `setgid`.
fn set_one([id, ..]: [u32; 3], [real, effective, saved]: [u32; 3], privileged: bool) -> Answer<[u32; 3]> {
    match id {
        KEEP => Err(EINVAL),
        _ if privileged => Ok([id; 3]),
        _ => Ok([real, choose(id, effective, &[real, saved], false)?, saved]),
    }
}

/// The rule of `setreuid` and `setregid`.
fn set_two(wanted: [u32; 3], old: [u32; 3], privileged: bool) -> Answer<[u32; 3]> {
    let real = choose(wanted[0], old[0], &old[..2], privileged)?;
    let effective = choose(wanted[1], old[1], &old, privileged)?;
    let saves = wanted[0] != KEEP || wanted[1] != KEEP && effective != old[0];
    Ok([real, effective, if saves { effective } else { old[2] }])
}

/// The rule of `setresuid` and `setresgid`.
fn set_three(wanted: [u32; 3], old: [u32; 3], privileged: bool) -> Answer<[u32; 3]> {
    let new = |index: usize| choose(wanted[index], old[index], &old, privileged);
    Ok([new(0)?, new(1)?, new(2)?])
}

fn set_users(r: &Registers, rule: Rule) -> Answer {
    credentials::change(|who| {
        who.set_users(rule([r.rdi, r.rsi, r.rdx].map(|id| id as u32), who.users(), who.may(CAP_SETUID))?);
        Ok(0)
    })
}

fn set_groups(r: &Registers, rule: Rule) -> Answer {
    credentials::change(|who| {
        who.set_groups(rule([r.rdi, r.rsi, r.rdx].map(|id| id as u32), who.primary_groups(), who.may(CAP_SETGID))?);
        Ok(0)
    })
}

pub fn setuid(r: &mut Registers) -> Answer {
    set_users(r, set_one)
}

pub fn setgid(r: &mut Registers) -> Answer {
    set_groups(r, set_one)
}

pub fn setreuid(r: &mut Registers) -> Answer {
    set_users(r, set_two)
}

pub fn setregid(r: &mut Registers) -> Answer {
    set_groups(r, set_two)
}

pub fn setresuid(r: &mut Registers) -> Answer {
    set_users(r, set_three)
}

pub fn setresgid(r: &mut Registers) -> Answer {
    set_groups(r, set_three)
}

/// Returns the old user, whether or not it changes.
pub fn setfsuid(r: &mut Registers) -> Answer {
    credentials::change(|who| {
        let old = who.fs_user;
        who.set_fs_user(choose(r.rdi as u32, old, &who.users(), who.may(CAP_SETUID)).unwrap_or(old));
        Ok(old.into())
    })
}

/// Returns the old group, whether or not it changes.
pub fn setfsgid(r: &mut Registers) -> Answer {
    credentials::change(|who| {
        let old = who.fs_group;
        who.fs_group = choose(r.rdi as u32, old, &who.primary_groups(), who.may(CAP_SETGID)).unwrap_or(old);
        Ok(old.into())
    })
}

fn put_three(r: &Registers, ids: [u32; 3]) -> Answer {
    r.arguments().into_iter().zip(ids).try_for_each(|(at, id)| user::put(at, id)).map(|()| 0)
}

pub fn getresuid(r: &mut Registers) -> Answer {
    put_three(r, credentials::current().users())
}

pub fn getresgid(r: &mut Registers) -> Answer {
    put_three(r, credentials::current().primary_groups())
}

pub fn getgroups(r: &mut Registers) -> Answer {
    let (room, groups) = (r.rdi as i32, credentials::current().groups.clone());
    if room != 0 {
        if room < groups.len() as i32 {
            return Err(EINVAL);
        }
        for (place, group) in user::output(r.rsi, 4 * groups.len())?.chunks_exact_mut(4).zip(&*groups) {
            place.copy_from_slice(&group.to_le_bytes());
        }
    }
    Ok(groups.len() as u64)
}

pub fn setgroups(r: &mut Registers) -> Answer {
    credentials::require(CAP_SETGID)?;
    let count = r.rdi as u32;
    if count > NGROUPS_MAX {
        return Err(EINVAL);
    }
    let (words, _) = user::input(r.rsi, 4 * count as usize)?.as_chunks();
    let mut groups: Vec<u32> = words.iter().copied().map(u32::from_le_bytes).collect();
    if groups.contains(&KEEP) {
        return Err(EINVAL);
    }
    groups.sort_unstable();
    credentials::change(|who| {
        who.groups = groups.into();
        Ok(0)
    })
}

/// How many 32-bit parts each set has in the version of this header. Tells the program a version that is known.
fn capability_parts(header: u64) -> Answer<usize> {
    match user::get(header)? {
        _LINUX_CAPABILITY_VERSION_1 => Ok(1),
        _LINUX_CAPABILITY_VERSION_2 | _LINUX_CAPABILITY_VERSION_3 => Ok(2),
        _ => user::put(header, _LINUX_CAPABILITY_VERSION_3).and(Err(EINVAL)),
    }
}

pub fn capget(r: &mut Registers) -> Answer {
    let [header, data, ..] = r.arguments();
    let parts = match capability_parts(header) {
        Ok(_) | Err(EINVAL) if data == 0 => return Ok(0), // The program asks for the version only.
        parts => parts?,
    };
    let sets = match user::get::<i32>(header + 4)? {
        ..0 => return Err(EINVAL),
        0 => credentials::current().capabilities,
        id => process::find_thread(meant(id as u32))?.credentials.borrow().capabilities,
    };
    for part in 0..parts {
        let words = [sets.effective, sets.permitted, sets.inheritable].map(|set| (set >> (32 * part)) as u32);
        user::put(data + 12 * part as u64, words)?;
    }
    Ok(0)
}

pub fn capset(r: &mut Registers) -> Answer {
    let [header, data, ..] = r.arguments();
    let parts = capability_parts(header)?;
    if ![0, shown(thread::current().id)].contains(&user::get::<u32>(header + 4)?) {
        return Err(EPERM);
    }
    let low: [u32; 3] = user::get(data)?;
    let high: [u32; 3] = if parts == 2 { user::get(data + 12)? } else { [0; 3] };
    let sets = [0, 1, 2].map(|set| u64::from(low[set]) | u64::from(high[set]) << 32);
    credentials::change(|who| who.set_capabilities(sets)).map(|()| 0)
}
