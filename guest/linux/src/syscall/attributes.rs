//! System calls that read and change the attributes of files.

use linux_raw_sys::general::{
    AT_EACCESS, AT_EMPTY_PATH, AT_FDCWD, AT_NO_AUTOMOUNT, AT_STATX_SYNC_TYPE, AT_SYMLINK_NOFOLLOW, stat, statx,
    statx_timestamp,
};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EBADF, EINVAL, EISDIR};
use crate::fs::files::{self, MOST_BYTES};
use crate::fs::{Attributes, Change, EXECUTE, READ, TYPE, WRITE, mode};
use crate::memory::user;
use crate::paths::{self, permission};
use crate::process::descriptors::Files;
use crate::{clock, process};

const HERE: u64 = AT_FDCWD as u64;

/// `struct stat`
fn put_stat(at: u64, a: Attributes) -> Answer {
    // SAFETY: integers only.
    let mut s: stat = unsafe { core::mem::zeroed() };
    (s.st_dev, s.st_ino, s.st_nlink, s.st_mode) = (a.system, a.number, a.links.into(), a.mode);
    (s.st_uid, s.st_gid, s.st_rdev) = (a.user, a.group, a.device);
    (s.st_size, s.st_blksize, s.st_blocks) = (a.size as i64, 4096, a.blocks as i64);
    let [accessed, modified, changed] = a.times_ns.map(clock::timespec);
    [s.st_atime, s.st_atime_nsec] = accessed;
    [s.st_mtime, s.st_mtime_nsec] = modified;
    [s.st_ctime, s.st_ctime_nsec] = changed;
    user::put(at, s).map(|()| 0)
}

fn check_flags(flags: u32, known: u32) -> Answer<()> {
    if flags & !known == 0 { Ok(()) } else { Err(EINVAL) }
}

/// The attributes of a file that is named by directory, path and flags.
fn attributes_at(directory: u64, path: u64, flags: u32) -> Answer<Attributes> {
    check_flags(flags, AT_EMPTY_PATH | AT_SYMLINK_NOFOLLOW | AT_NO_AUTOMOUNT | AT_STATX_SYNC_TYPE)?;
    let path = if path == 0 && flags & AT_EMPTY_PATH != 0 { alloc::vec::Vec::new() } else { user::path(path)? };
    if path.is_empty() && flags & AT_EMPTY_PATH != 0 {
        return if directory as i32 == AT_FDCWD {
            Ok(paths::start(directory, &path)?.node.attributes())
        } else {
            Ok(Files::get(directory)?.attributes())
        };
    }
    Ok(paths::find(&paths::start(directory, &path)?, &path, flags & AT_SYMLINK_NOFOLLOW == 0)?.node.attributes())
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
    put_stat(result, Files::get(descriptor)?.attributes())
}

pub fn newfstatat(r: &mut Registers) -> Answer {
    let [directory, path, result, flags, ..] = r.arguments();
    put_stat(result, attributes_at(directory, path, flags as u32)?)
}

pub fn statx(r: &mut Registers) -> Answer {
    /// A bit of the mask that is reserved for future use.
    const RESERVED: u64 = 1 << 31;
    let [directory, path, flags, mask, result, _] = r.arguments();
    if mask & RESERVED != 0 {
        return Err(EINVAL);
    }
    let a = attributes_at(directory, path, flags as u32)?;
    // SAFETY: integers only.
    let mut s: statx = unsafe { core::mem::zeroed() };
    s.stx_mask = 0x7ff; // STATX_BASIC_STATS
    s.stx_blksize = 4096;
    (s.stx_nlink, s.stx_uid, s.stx_gid, s.stx_mode) = (a.links, a.user, a.group, a.mode as u16);
    (s.stx_ino, s.stx_size, s.stx_blocks) = (a.number, a.size, a.blocks);
    let time = |ns: u64| {
        // SAFETY: integers only.
        let zero: statx_timestamp = unsafe { core::mem::zeroed() };
        statx_timestamp { tv_sec: (ns / 1_000_000_000) as i64, tv_nsec: (ns % 1_000_000_000) as u32, ..zero }
    };
    [s.stx_atime, s.stx_mtime, s.stx_ctime] = a.times_ns.map(time);
    (s.stx_rdev_major, s.stx_rdev_minor) = ((a.device >> 8) as u32 & 0xfff, a.device as u32 & 0xff);
    s.stx_dev_minor = a.system as u32;
    user::put(result, s).map(|()| 0)
}

fn access_at(directory: u64, path: u64, wanted: u64, flags: u64) -> Answer {
    let flags = flags as u32;
    check_flags(flags, AT_EACCESS | AT_SYMLINK_NOFOLLOW | AT_EMPTY_PATH)?;
    if wanted & !7 != 0 {
        return Err(EINVAL);
    }
    let path = user::path(path)?;
    let found = paths::find(&paths::start(directory, &path)?, &path, flags & AT_SYMLINK_NOFOLLOW == 0)?;
    let who = process::credentials::current();
    let who = if flags & AT_EACCESS == 0 { who.as_real().into() } else { who };
    permission::permits(&who, &found.node.attributes(), wanted as u32 & (READ | WRITE | EXECUTE)).map(|()| 0)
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

/// Changes a file that is named by directory, path and flags.
fn change_at(directory: u64, path: u64, flags: u32, change: Change) -> Answer {
    check_flags(flags, AT_EMPTY_PATH | AT_SYMLINK_NOFOLLOW)?;
    let dentry = if path == 0 {
        Files::get(directory)?.dentry.clone().ok_or(EBADF)?
    } else {
        let path = user::path(path)?;
        if path.is_empty() && flags & AT_EMPTY_PATH != 0 {
            paths::start(directory, &path)?
        } else {
            paths::find(&paths::start(directory, &path)?, &path, flags & AT_SYMLINK_NOFOLLOW == 0)?
        }
    };
    let attributes = dentry.node.attributes();
    let mut change = change;
    if change.size.is_some() {
        if attributes.mode & TYPE == mode::DIRECTORY {
            return Err(EISDIR);
        }
        permission::permit(&*dentry.node, WRITE)?;
    } else {
        permission::permit_owner(&*dentry.node)?;
    }
    if change.user.is_some() || change.group.is_some() {
        permission::permit_giving(&attributes, &change)?;
        // A change of owner or group clears the set-user-ID and set-group-ID bits. Otherwise everybody could run the
        // program with the new owner's rights.
        if attributes.mode & TYPE == mode::REGULAR {
            change.permissions = Some(attributes.mode & 0o1777);
        }
    }
    dentry.node.change(change).map(|()| 0)
}

fn permissions(mode: u64) -> Change {
    Change { permissions: Some(mode as u32 & 0o7777), ..Change::default() }
}

fn owner(user: u64, group: u64) -> Change {
    let id = |id: u64| (id as u32 != u32::MAX).then_some(id as u32);
    Change { user: id(user), group: id(group), ..Change::default() }
}

pub fn chmod(r: &mut Registers) -> Answer {
    let [path, mode, ..] = r.arguments();
    change_at(HERE, path, 0, permissions(mode))
}

pub fn fchmod(r: &mut Registers) -> Answer {
    let [descriptor, mode, ..] = r.arguments();
    change_at(descriptor, 0, 0, permissions(mode))
}

pub fn fchmodat(r: &mut Registers) -> Answer {
    let [directory, path, mode, ..] = r.arguments();
    change_at(directory, path, 0, permissions(mode))
}

pub fn chown(r: &mut Registers) -> Answer {
    let [path, user, group, ..] = r.arguments();
    change_at(HERE, path, 0, owner(user, group))
}

pub fn lchown(r: &mut Registers) -> Answer {
    let [path, user, group, ..] = r.arguments();
    change_at(HERE, path, AT_SYMLINK_NOFOLLOW, owner(user, group))
}

pub fn fchown(r: &mut Registers) -> Answer {
    let [descriptor, user, group, ..] = r.arguments();
    change_at(descriptor, 0, 0, owner(user, group))
}

pub fn fchownat(r: &mut Registers) -> Answer {
    let [directory, path, user, group, flags, _] = r.arguments();
    change_at(directory, path, flags as u32, owner(user, group))
}

pub fn utimensat(r: &mut Registers) -> Answer {
    let [directory, path, times, flags, ..] = r.arguments();
    /// `UTIME_NOW`, `UTIME_OMIT`
    const NOW: u64 = (1 << 30) - 1;
    const OMIT: u64 = (1 << 30) - 2;
    let time = |at: u64| -> Answer<Option<u64>> {
        let [_, ns]: [u64; 2] = user::get(at)?;
        match ns {
            NOW => Ok(Some(clock::wall_ns())),
            OMIT => Ok(None),
            _ => user::get_timespec(at).map(Some),
        }
    };
    let now = Some(clock::wall_ns());
    let (accessed_ns, modified_ns) = if times == 0 { (now, now) } else { (time(times)?, time(times + 16)?) };
    change_at(directory, path, flags as u32, Change { accessed_ns, modified_ns, ..Change::default() })
}

pub fn utimes(r: &mut Registers) -> Answer {
    let now = clock::wall_ns();
    let times: Option<[[u64; 2]; 2]> = user::get_option(r.rsi)?;
    let ns = |[s, us]: [u64; 2]| s.saturating_mul(1_000_000_000).saturating_add(us.saturating_mul(1000));
    let [accessed, modified] = times.map_or([now; 2], |times| times.map(ns));
    let change = Change { accessed_ns: Some(accessed), modified_ns: Some(modified), ..Change::default() };
    change_at(HERE, r.rdi, 0, change)
}

pub fn size(bytes: u64) -> Answer<Change> {
    if bytes > MOST_BYTES {
        return Err(EINVAL);
    }
    Ok(Change { size: Some(bytes), modified_ns: Some(clock::wall_ns()), ..Change::default() })
}

pub fn truncate(r: &mut Registers) -> Answer {
    let [path, bytes, ..] = r.arguments();
    change_at(HERE, path, 0, size(bytes)?)
}

pub fn ftruncate(r: &mut Registers) -> Answer {
    let [descriptor, bytes, ..] = r.arguments();
    let open = Files::get(descriptor)?;
    let is_regular = open.file.as_any().is::<files::Regular>();
    if !is_regular || open.flags.get() & 3 == 0 {
        return Err(EINVAL);
    }
    open.dentry.as_ref().ok_or(EINVAL)?.node.change(size(bytes)?).map(|()| 0)
}
