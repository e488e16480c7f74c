//! System calls that read and change the attributes of files.

use alloc::rc::Rc;

use linux_raw_sys::general::{
    AT_EACCESS, AT_EMPTY_PATH, AT_FDCWD, AT_NO_AUTOMOUNT, AT_STATX_SYNC_TYPE, AT_SYMLINK_NOFOLLOW, CAP_CHOWN,
    IN_ACCESS, IN_ATTRIB, IN_MODIFY, O_WRONLY, S_ISGID, STATX__RESERVED, STATX_ATTR_MOUNT_ROOT, STATX_BASIC_STATS,
    STATX_MNT_ID, UTIME_NOW, UTIME_OMIT, stat, statx, statx_timestamp,
};

use crate::arch::entry::Registers;
use crate::clock;
use crate::errno::{Answer, EINVAL, EISDIR, EOPNOTSUPP, EPERM, EROFS};
use crate::event::lease;
use crate::fs::files::{MOST_BYTES, Regular};
use crate::fs::users::{Purpose, User};
use crate::fs::{Attributes, Change, Dentry, EXECUTE, READ, TYPE, WRITE, mode, notify};
use crate::memory::user;
use crate::paths::walk::Walk;
use crate::paths::{self, HERE, contents, permission};
use crate::process::credentials;
use crate::process::descriptors::Files;

/// `struct stat`
fn put_stat(at: u64, a: Attributes) -> Answer {
    // SAFETY: integers only.
    let mut s: stat = unsafe { core::mem::zeroed() };
    // The number is a minor one.
    let device = a.system & 0xff | (a.system & !0xff) << 12;
    (s.st_dev, s.st_ino, s.st_nlink, s.st_mode) = (device, a.number, a.links.into(), a.mode);
    (s.st_uid, s.st_gid, s.st_rdev) = (a.user, a.group, a.device);
    (s.st_size, s.st_blksize, s.st_blocks) = (a.size as i64, 4096, a.blocks as i64);
    let [accessed, modified, changed] = a.times_ns.map(|ns| split(ns).map(|part| part as u64));
    [s.st_atime, s.st_atime_nsec] = accessed;
    [s.st_mtime, s.st_mtime_nsec] = modified;
    [s.st_ctime, s.st_ctime_nsec] = changed;
    user::put(at, s).map(|()| 0)
}

fn check_flags(flags: u32, known: u32) -> Answer<()> {
    if flags & !known == 0 { Ok(()) } else { Err(EINVAL) }
}

/// The file that the arguments of `stat` and its relatives name.
fn described(directory: u64, path: u64, flags: u32) -> Answer<Rc<Dentry>> {
    check_flags(flags, AT_EMPTY_PATH | AT_SYMLINK_NOFOLLOW | AT_NO_AUTOMOUNT | AT_STATX_SYNC_TYPE)?;
    if path == 0 && flags & AT_EMPTY_PATH != 0 {
        paths::of_descriptor(directory)
    } else {
        paths::at(directory, path, flags)
    }
}

fn attributes_at(directory: u64, path: u64, flags: u32) -> Answer<Attributes> {
    described(directory, path, flags).map(|file| file.node.attributes())
}

pub fn stat(r: &mut Registers) -> Answer {
    let [path, result, ..] = r.arguments();
    put_stat(result, attributes_at(HERE, path, 0)?)
}

pub fn lstat(r: &mut Registers) -> Answer {
    let [path, result, ..] = r.arguments();
    put_stat(result, attributes_at(HERE, path, AT_SYMLINK_NOFOLLOW)?)
}

pub fn fstat(r: &mut Registers) -> Answer {
    let [descriptor, result, ..] = r.arguments();
    put_stat(result, Files::get_any(descriptor)?.attributes())
}

pub fn newfstatat(r: &mut Registers) -> Answer {
    let [directory, path, result, flags, ..] = r.arguments();
    put_stat(result, attributes_at(directory, path, flags as u32)?)
}

pub fn statx(r: &mut Registers) -> Answer {
    let [directory, path, flags, mask, result, _] = r.arguments();
    if mask as u32 & STATX__RESERVED != 0 || flags as u32 & AT_STATX_SYNC_TYPE == AT_STATX_SYNC_TYPE {
        return Err(EINVAL);
    }
    let file = described(directory, path, flags as u32)?;
    let a = file.node.attributes();
    // SAFETY: integers only.
    let mut s: statx = unsafe { core::mem::zeroed() };
    (s.stx_mask, s.stx_mnt_id) = (STATX_BASIC_STATS | STATX_MNT_ID, a.system);
    let parent = file.parent();
    let is_mount_root =
        file.is_directory() && (Rc::ptr_eq(&parent, &file) || parent.node.attributes().system != a.system);
    s.stx_attributes_mask = STATX_ATTR_MOUNT_ROOT.into();
    s.stx_attributes = if is_mount_root { s.stx_attributes_mask } else { 0 };
    s.stx_blksize = 4096;
    (s.stx_nlink, s.stx_uid, s.stx_gid, s.stx_mode) = (a.links, a.user, a.group, a.mode as u16);
    (s.stx_ino, s.stx_size, s.stx_blocks) = (a.number, a.size, a.blocks);
    let time = |ns: u64| {
        // SAFETY: integers only.
        let zero: statx_timestamp = unsafe { core::mem::zeroed() };
        let [seconds, rest] = split(ns);
        statx_timestamp { tv_sec: seconds, tv_nsec: rest as u32, ..zero }
    };
    [s.stx_atime, s.stx_mtime, s.stx_ctime] = a.times_ns.map(time);
    (s.stx_rdev_major, s.stx_rdev_minor) =
        ((a.device >> 8) as u32 & 0xfff, (a.device & 0xff | a.device >> 12 & 0xf_ff00) as u32);
    s.stx_dev_minor = a.system as u32;
    user::put(result, s).map(|()| 0)
}

fn access_at(directory: u64, path: u64, wanted: u64, flags: u64) -> Answer {
    let flags = flags as u32;
    check_flags(flags, AT_EACCESS | AT_SYMLINK_NOFOLLOW | AT_EMPTY_PATH)?;
    check_flags(wanted as u32, READ | WRITE | EXECUTE)?;
    let who = credentials::current();
    let who = if flags & AT_EACCESS == 0 { who.as_real().into() } else { who };
    let found = paths::at_by(Walk::new().by(who.clone()), directory, path, flags)?;
    permission::permit_for(&who, &found, wanted as u32).map(|()| 0)
}

pub fn access(r: &mut Registers) -> Answer {
    let [path, mode, ..] = r.arguments();
    access_at(HERE, path, mode, 0)
}

pub fn faccessat(r: &mut Registers) -> Answer {
    let [directory, path, mode, ..] = r.arguments();
    access_at(directory, path, mode, 0)
}

pub fn faccessat2(r: &mut Registers) -> Answer {
    let [directory, path, mode, flags, ..] = r.arguments();
    access_at(directory, path, mode, flags)
}

/// The file that the arguments of a change name.
fn named(directory: u64, path: u64, flags: u64) -> Answer<Rc<Dentry>> {
    check_flags(flags as u32, AT_EMPTY_PATH | AT_SYMLINK_NOFOLLOW)?;
    paths::at(directory, path, flags as u32)
}

/// Changes a file if `permitted` allows it, and reports the event.
fn change(file: &Dentry, permitted: Answer<()>, change: Change, event: u32) -> Answer {
    if file.is_read_only() {
        return Err(EROFS);
    }
    permitted?;
    file.node.change(change)?;
    notify::file(file, event);
    Ok(0)
}

fn change_mode(file: &Dentry, bits: u64) -> Answer {
    if file.kind() == mode::LINK {
        return Err(EOPNOTSUPP);
    }
    let allowed = if permission::may_set_group_id(file.node.attributes().group) { 0o7777 } else { 0o7777 & !S_ISGID };
    let new = Change { permissions: Some(bits as u32 & allowed), ..Change::default() };
    change(file, permission::permit_owner(&*file.node), new, IN_ATTRIB)
}

pub fn chmod(r: &mut Registers) -> Answer {
    change_mode(&*named(HERE, r.rdi, 0)?, r.rsi)
}

pub fn fchmod(r: &mut Registers) -> Answer {
    change_mode(&Files::get(r.rdi)?.place(), r.rsi)
}

pub fn fchmodat(r: &mut Registers) -> Answer {
    change_mode(&*named(r.rdi, r.rsi, 0)?, r.rdx)
}

pub fn fchmodat2(r: &mut Registers) -> Answer {
    let [directory, path, mode, flags, ..] = r.arguments();
    change_mode(&*named(directory, path, flags)?, mode)
}

/// Root may give files away. Others may only change the group of their own files to one of their groups.
fn change_owner(file: &Dentry, user: u64, group: u64) -> Answer {
    let [user, group] = [user, group].map(|id| Some(id as u32).filter(|&id| id != u32::MAX));
    let (old, who) = (file.node.attributes(), credentials::current());
    let owns = who.fs_user == old.user;
    let keeps = user.is_none_or(|user| owns && user == old.user)
        && group.is_none_or(|group| owns && (group == old.group || who.is_in(group)));
    // Otherwise everybody could run the program with the new owner's rights.
    let permissions = contents::without_set_id(old.mode).filter(|_| old.mode & TYPE != mode::DIRECTORY);
    let permitted = match permissions {
        _ if !keeps && !who.may(CAP_CHOWN) => Err(EPERM),
        Some(_) => permission::permit_owner(&*file.node),
        None => Ok(()),
    };
    let permitted = permitted.and_then(|()| contents::clear_capabilities(file));
    change(file, permitted, Change { user, group, permissions, ..Change::default() }, IN_ATTRIB)
}

pub fn chown(r: &mut Registers) -> Answer {
    change_owner(&*named(HERE, r.rdi, 0)?, r.rsi, r.rdx)
}

pub fn lchown(r: &mut Registers) -> Answer {
    change_owner(&*named(HERE, r.rdi, AT_SYMLINK_NOFOLLOW.into())?, r.rsi, r.rdx)
}

pub fn fchown(r: &mut Registers) -> Answer {
    change_owner(&Files::get(r.rdi)?.place(), r.rsi, r.rdx)
}

pub fn fchownat(r: &mut Registers) -> Answer {
    let [directory, path, user, group, flags, _] = r.arguments();
    change_owner(&*named(directory, path, flags)?, user, group)
}

/// A file's time in seconds and nanoseconds.
fn split(ns: u64) -> [i64; 2] {
    [(ns as i64).div_euclid(1_000_000_000), (ns as i64).rem_euclid(1_000_000_000)]
}

/// The times of access and modification as `utimensat` takes them.
type Times = [[i64; 2]; 2];

/// `None` stands for the present.
fn change_times(directory: u64, path: u64, times: Option<Times>, flags: u64) -> Answer {
    const NOW: i64 = UTIME_NOW as i64;
    const OMIT: i64 = UTIME_OMIT as i64;
    let times = times.unwrap_or([[0, NOW]; 2]);
    if matches!(times, [[_, OMIT], [_, OMIT]]) {
        return Ok(0);
    }
    let file = match path {
        0 if directory as i32 != AT_FDCWD => check_flags(flags as u32, 0).and_then(|()| Files::get(directory))?.place(),
        _ => named(directory, path, flags)?,
    };
    let now = clock::wall_ns();
    let [accessed, modified] = times.map(|[s, ns]| match ns {
        NOW => Ok(Some(now)),
        OMIT => Ok(None),
        0..1_000_000_000 => Ok(Some(s.saturating_mul(1_000_000_000).saturating_add(ns) as u64)),
        _ => Err(EINVAL),
    });
    let new = Change { accessed_ns: accessed?, modified_ns: modified?, ..Change::default() };
    // Whoever may write a file could give it the present time by that.
    let permitted = permission::permit_owner(&*file.node).or_else(|error| match times {
        [[_, NOW], [_, NOW]] => permission::permit(&file, WRITE),
        _ => Err(error),
    });
    let event = match times {
        [_, [_, OMIT]] => IN_ACCESS,
        [[_, OMIT], _] => IN_MODIFY,
        _ => IN_ATTRIB,
    };
    change(&file, permitted, new, event)
}

pub fn utimensat(r: &mut Registers) -> Answer {
    let [directory, path, times, flags, ..] = r.arguments();
    change_times(directory, path, user::get_option(times)?, flags)
}

/// Reads two `struct timeval`s.
fn microseconds(at: u64) -> Answer<Option<Times>> {
    let Some(times) = user::get_option::<Times>(at)? else { return Ok(None) };
    if times.iter().all(|[_, us]| (0..1_000_000).contains(us)) {
        Ok(Some(times.map(|[s, us]| [s, us * 1000])))
    } else {
        Err(EINVAL)
    }
}

pub fn futimesat(r: &mut Registers) -> Answer {
    change_times(r.rdi, r.rsi, microseconds(r.rdx)?, 0)
}

pub fn utimes(r: &mut Registers) -> Answer {
    change_times(HERE, r.rdi, microseconds(r.rsi)?, 0)
}

pub fn utime(r: &mut Registers) -> Answer {
    let seconds: Option<[i64; 2]> = user::get_option(r.rsi)?;
    change_times(HERE, r.rdi, seconds.map(|times| times.map(|s| [s, 0])), 0)
}

pub fn truncate(r: &mut Registers) -> Answer {
    let [path, bytes, ..] = r.arguments();
    if bytes > MOST_BYTES {
        return Err(EINVAL);
    }
    let file = named(HERE, path, 0)?;
    match file.kind() {
        mode::REGULAR => permission::permit(&file, WRITE)?,
        kind => return Err(if kind == mode::DIRECTORY { EISDIR } else { EINVAL }),
    }
    let id = file.node.attributes().id();
    let _writer = User::new(id, Purpose::Write)?;
    lease::break_all(id, true, true)?;
    contents::truncate(&file, bytes).map(|()| 0)
}

pub fn ftruncate(r: &mut Registers) -> Answer {
    let [descriptor, bytes, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    if bytes > MOST_BYTES || !open.file.as_any().is::<Regular>() || open.permit(O_WRONLY).is_err() {
        return Err(EINVAL);
    }
    contents::truncate(&open.place(), bytes).map(|()| 0)
}
