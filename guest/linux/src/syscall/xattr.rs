//! System calls for extended attributes of files.

use alloc::rc::Rc;

use linux_raw_sys::general::{AT_FDCWD, CAP_SYS_ADMIN, XATTR_CREATE, XATTR_REPLACE};

use crate::arch::entry::Registers;
use crate::errno::{Answer, E2BIG, EBADF, EEXIST, EINVAL, ENODATA, EOPNOTSUPP, EPERM, ERANGE};
use crate::fs::{Dentry, READ, TYPE, WRITE, mode};
use crate::memory::user;
use crate::paths::{self, permission};
use crate::process::credentials::may;
use crate::process::descriptors::Files;

/// The longest name, and the largest value.
const MOST_NAME: usize = 255;
/// See [`MOST_NAME`].
const MOST_VALUE: u64 = 64 << 10;

fn at(path: u64, follow: bool) -> Answer<Rc<Dentry>> {
    let path = user::path(path)?;
    paths::find(&paths::start(AT_FDCWD as u64, &path)?, &path, follow)
}

fn open(descriptor: u64) -> Answer<Rc<Dentry>> {
    Files::get(descriptor)?.dentry.clone().ok_or(EBADF)
}

/// Reads the name of an attribute, and checks that the running process may access it.
fn name(at: u64, file: &Dentry, wanted: u32) -> Answer<alloc::vec::Vec<u8>> {
    let name = user::path(at)?;
    if name.is_empty() || name.len() > MOST_NAME {
        return Err(ERANGE);
    }
    let refused = if wanted == READ { ENODATA } else { EPERM };
    if name.starts_with(b"user.") {
        if !matches!(file.node.attributes().mode & TYPE, mode::REGULAR | mode::DIRECTORY) {
            return Err(refused);
        }
        permission::permit(&*file.node, wanted)?;
    } else if name.starts_with(b"trusted.") && !may(CAP_SYS_ADMIN) {
        return Err(refused);
    } else if name.starts_with(b"security.") && wanted == WRITE && !may(CAP_SYS_ADMIN) {
        return Err(EPERM);
    } else if !name.starts_with(b"trusted.") && !name.starts_with(b"security.") {
        return Err(EOPNOTSUPP);
    }
    Ok(name)
}

/// Copies a result to the program. If `room` is 0, returns only its size.
fn put(buffer: u64, room: u64, bytes: &[u8]) -> Answer {
    if room != 0 {
        if (room as usize) < bytes.len() {
            return Err(ERANGE);
        }
        user::put_bytes(buffer, bytes.len(), bytes)?;
    }
    Ok(bytes.len() as u64)
}

fn set(file: &Dentry, r: &Registers) -> Answer {
    let [_, at, value, bytes, flags, _] = r.arguments();
    if flags as u32 & !(XATTR_CREATE | XATTR_REPLACE) != 0 {
        return Err(EINVAL);
    }
    if bytes > MOST_VALUE {
        return Err(E2BIG);
    }
    let (name, value) = (name(at, file, WRITE)?, user::input(value, bytes as usize)?.to_vec());
    let mut all = file.node.extended().ok_or(EOPNOTSUPP)?.borrow_mut();
    match all.contains_key(&name) {
        true if flags as u32 & XATTR_CREATE != 0 => return Err(EEXIST),
        false if flags as u32 & XATTR_REPLACE != 0 => return Err(ENODATA),
        _ => all.insert(name, value),
    };
    Ok(0)
}

fn get(file: &Dentry, r: &Registers) -> Answer {
    let [_, at, buffer, room, ..] = r.arguments();
    let name = name(at, file, READ)?;
    let all = file.node.extended().ok_or(EOPNOTSUPP)?.borrow();
    put(buffer, room, all.get(&name).ok_or(ENODATA)?)
}

fn list(file: &Dentry, r: &Registers) -> Answer {
    let [_, buffer, room, ..] = r.arguments();
    let Some(all) = file.node.extended() else { return Ok(0) };
    let (all, root) = (all.borrow(), may(CAP_SYS_ADMIN));
    let names = all.keys().filter(|name| root || !name.starts_with(b"trusted."));
    put(buffer, room, &names.flat_map(|name| name.iter().chain(&[0])).copied().collect::<alloc::vec::Vec<u8>>())
}

fn remove(file: &Dentry, r: &Registers) -> Answer {
    let name = name(r.rsi, file, WRITE)?;
    let removed = file.node.extended().ok_or(EOPNOTSUPP)?.borrow_mut().remove(&name);
    removed.map(|_| 0).ok_or(ENODATA)
}

pub fn setxattr(r: &mut Registers) -> Answer {
    set(&*at(r.rdi, true)?, r)
}

pub fn lsetxattr(r: &mut Registers) -> Answer {
    set(&*at(r.rdi, false)?, r)
}

pub fn fsetxattr(r: &mut Registers) -> Answer {
    set(&*open(r.rdi)?, r)
}

pub fn getxattr(r: &mut Registers) -> Answer {
    get(&*at(r.rdi, true)?, r)
}

pub fn lgetxattr(r: &mut Registers) -> Answer {
    get(&*at(r.rdi, false)?, r)
}

pub fn fgetxattr(r: &mut Registers) -> Answer {
    get(&*open(r.rdi)?, r)
}

pub fn listxattr(r: &mut Registers) -> Answer {
    list(&*at(r.rdi, true)?, r)
}

pub fn llistxattr(r: &mut Registers) -> Answer {
    list(&*at(r.rdi, false)?, r)
}

pub fn flistxattr(r: &mut Registers) -> Answer {
    list(&*open(r.rdi)?, r)
}

pub fn removexattr(r: &mut Registers) -> Answer {
    remove(&*at(r.rdi, true)?, r)
}

pub fn lremovexattr(r: &mut Registers) -> Answer {
    remove(&*at(r.rdi, false)?, r)
}

pub fn fremovexattr(r: &mut Registers) -> Answer {
    remove(&*open(r.rdi)?, r)
}
