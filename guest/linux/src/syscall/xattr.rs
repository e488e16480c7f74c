//! System calls for extended attributes of files.

use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{
    AT_SYMLINK_NOFOLLOW, CAP_SETFCAP, CAP_SYS_ADMIN, IN_ATTRIB, S_ISVTX, XATTR_CREATE, XATTR_REPLACE,
};

use crate::arch::entry::Registers;
use crate::errno::{Answer, E2BIG, EINVAL, ENAMETOOLONG, ENODATA, EOPNOTSUPP, EPERM, ERANGE, EROFS};
use crate::fs::{Condition, Dentry, Extended, READ, WRITE, mode, notify};
use crate::memory::user;
use crate::paths::{self, HERE, permission};
use crate::process::credentials::{self, FileCapabilities, may};
use crate::process::descriptors::Files;

/// The longest name, and the largest value.
const MOST_NAME: usize = 255;
/// See [`MOST_NAME`].
const MOST_VALUE: u64 = 64 << 10;

fn at(path: u64, follow: bool) -> Answer<Rc<Dentry>> {
    paths::at(HERE, path, if follow { 0 } else { AT_SYMLINK_NOFOLLOW })
}

fn open(descriptor: u64) -> Answer<Rc<Dentry>> {
    Ok(Files::get(descriptor)?.place())
}

/// Reads the name of an attribute, and checks that the running process may access it.
fn name(at: u64, file: &Dentry, wanted: u32) -> Answer<Vec<u8>> {
    let name = user::path(at).map_err(|error| if error == ENAMETOOLONG { ERANGE } else { error })?;
    if name.is_empty() || name.len() > MOST_NAME {
        return Err(ERANGE);
    }
    let refused = if wanted == READ { ENODATA } else { EPERM };
    let dot = name.iter().position(|&byte| byte == b'.').ok_or(EOPNOTSUPP)?;
    match &name[..dot] {
        b"user" if !matches!(file.kind(), mode::REGULAR | mode::DIRECTORY) => return Err(refused),
        b"user" => {
            if wanted == WRITE && file.is_directory() && file.node.attributes().mode & S_ISVTX != 0 {
                permission::permit_owner(&*file.node)?;
            }
            permission::permit(file, wanted)?;
        }
        b"security" if wanted == READ => {}
        b"security" if name == FileCapabilities::NAME => credentials::require(CAP_SETFCAP)?,
        b"trusted" | b"security" if may(CAP_SYS_ADMIN) => {}
        b"trusted" | b"security" => return Err(refused),
        // Access control lists are not enforced, so none can be set.
        _ => return Err(EOPNOTSUPP),
    }
    if dot + 1 == name.len() { Err(EINVAL) } else { Ok(name) }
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
    if bytes > MOST_VALUE {
        return Err(E2BIG);
    }
    let (name, value) = (name(at, file, WRITE)?, user::input(value, bytes as usize)?.to_vec());
    if name == FileCapabilities::NAME && FileCapabilities::parse(&value).is_none() {
        return Err(EINVAL);
    }
    let condition = match flags as u32 {
        0 => Condition::Any,
        XATTR_CREATE => Condition::Absent,
        XATTR_REPLACE => Condition::Present,
        _ => return Err(EINVAL),
    };
    change(file, &name, Some(&value), condition)
}

fn change(file: &Dentry, name: &[u8], value: Option<&[u8]>, condition: Condition) -> Answer {
    if file.is_read_only() {
        return Err(EROFS);
    }
    file.node.set_extended(name, value, condition)?;
    notify::file(file, IN_ATTRIB);
    Ok(0)
}

fn get(file: &Dentry, r: &Registers) -> Answer {
    let [_, at, buffer, room, ..] = r.arguments();
    let name = name(at, file, READ)?;
    put(buffer, room, file.node.extended()?.get(&name).ok_or(ENODATA)?)
}

fn list(file: &Dentry, r: &Registers) -> Answer {
    let [_, buffer, room, ..] = r.arguments();
    let all =
        file.node.extended().or_else(|error| if error == EOPNOTSUPP { Ok(Extended::new()) } else { Err(error) })?;
    let names = all.keys().filter(|name| !name.starts_with(b"trusted.") || may(CAP_SYS_ADMIN));
    put(buffer, room, &names.flat_map(|name| name.iter().chain(&[0])).copied().collect::<Vec<u8>>())
}

fn remove(file: &Dentry, r: &Registers) -> Answer {
    change(file, &name(r.rsi, file, WRITE)?, None, Condition::Present)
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
