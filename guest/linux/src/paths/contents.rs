//! What every change of a regular file's contents by the running thread involves.

use linux_raw_sys::general::{CAP_FSETID, IN_MODIFY, RLIMIT_FSIZE, S_ISGID, S_ISUID, S_IXGRP, SIGXFSZ};

use crate::clock;
use crate::errno::{Answer, EFBIG};
use crate::fs::{Change, Condition, Dentry, mode, notify};
use crate::process::credentials::FileCapabilities;
use crate::process::{credentials, limits, thread};
use crate::signal::{self, Sent};

fn too_large<T>() -> Answer<T> {
    signal::send_to_thread(&thread::current(), Sent::by_kernel(SIGXFSZ));
    Err(EFBIG)
}

/// How many of these bytes the limit on the size of files allows to write at `at`.
pub fn allowed_bytes(at: u64, bytes: usize) -> Answer<usize> {
    match limits::soft(RLIMIT_FSIZE).saturating_sub(at) {
        0 if bytes > 0 => too_large(),
        room => Ok(room.min(bytes as u64) as usize),
    }
}

/// Checks that the limit on the size of files allows this size.
pub fn permit_size(file: &Dentry, size: u64) -> Answer<()> {
    if size > file.node.attributes().size && size > limits::soft(RLIMIT_FSIZE) { too_large() } else { Ok(()) }
}

/// The permissions without the bits that lend rights, if there are any. Without `S_IXGRP`, `S_ISGID` lends none.
pub fn without_set_id(mode: u32) -> Option<u32> {
    let lending = mode & if mode & S_IXGRP != 0 { S_ISUID | S_ISGID } else { S_ISUID };
    (lending != 0).then_some(mode & 0o7777 & !lending)
}

/// The capabilities that a program gets from its file.
pub fn capabilities(file: &Dentry) -> Option<FileCapabilities> {
    // Other files are written much, and on a disk, reading the attribute waits for the file system.
    let is_program = file.kind() == mode::REGULAR && file.node.attributes().mode & 0o111 != 0;
    FileCapabilities::parse(is_program.then(|| file.node.extended().ok())??.get(FileCapabilities::NAME)?)
}

/// Takes a program's capabilities away.
pub fn clear_capabilities(file: &Dentry) -> Answer<()> {
    capabilities(file).map_or(Ok(()), |_| file.node.set_extended(FileCapabilities::NAME, None, Condition::Any))
}

/// Called before a change. Who may write a program must not gain its rights by that.
pub fn clear_rights(file: &Dentry) -> Answer<()> {
    clear_capabilities(file)?;
    match without_set_id(file.node.attributes().mode) {
        permissions @ Some(_) if !credentials::may(CAP_FSETID) => {
            file.node.change(Change { permissions, ..Change::default() })
        }
        _ => Ok(()),
    }
}

/// Sets the size of a regular file.
pub fn truncate(file: &Dentry, size: u64) -> Answer<()> {
    super::exclusive::wait_for(file.node.attributes().id());
    permit_size(file, size)?;
    clear_rights(file)?;
    file.node.change(Change { size: Some(size), modified_ns: Some(clock::wall_ns()), ..Change::default() })?;
    notify::file(file, IN_MODIFY);
    Ok(())
}
