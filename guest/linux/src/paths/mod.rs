//! Paths: finds the files that they name, and changes them with the rights of the running thread.

pub mod contents;
pub mod exclusive;
pub mod names;
pub mod permission;
pub mod walk;

use alloc::rc::Rc;

use linux_raw_sys::general::{AT_EMPTY_PATH, AT_FDCWD, AT_SYMLINK_NOFOLLOW};

pub use self::names::{create, new};
use self::walk::Walk;
use crate::errno::{Answer, ENOENT, ENOTDIR};
use crate::fs::Dentry;
use crate::memory::user;
use crate::process;
use crate::process::descriptors::Files;

/// Instead of the descriptor of a directory: the working directory.
pub const HERE: u64 = AT_FDCWD as u64;

/// The running process's working directory.
pub fn here() -> Rc<Dentry> {
    process::current().context.borrow().directory.borrow().clone()
}

/// The running process's root directory.
pub fn root() -> Rc<Dentry> {
    process::current().context.borrow().root.borrow().clone()
}

/// The file of a descriptor, or the working directory for [`HERE`].
pub fn of_descriptor(descriptor: u64) -> Answer<Rc<Dentry>> {
    if descriptor as i32 == AT_FDCWD { Ok(here()) } else { Ok(Files::get_any(descriptor)?.place()) }
}

/// The directory where a path begins. An absolute path ignores the descriptor.
pub fn start(directory: u64, path: &[u8]) -> Answer<Rc<Dentry>> {
    match path.first() {
        None => Err(ENOENT),
        Some(b'/') => Ok(here()),
        Some(_) => Some(of_descriptor(directory)?).filter(|start| start.is_directory()).ok_or(ENOTDIR),
    }
}

/// Finds the file at `path`. `follow`: if the last name is a symbolic link, returns its target.
pub fn find(from: &Rc<Dentry>, path: &[u8], follow: bool) -> Answer<Rc<Dentry>> {
    Walk::new().find(from, path, follow)
}

/// Finds the file that the arguments of a system call name. Of `flags`, `AT_EMPTY_PATH` and `AT_SYMLINK_NOFOLLOW` count.
pub fn at(directory: u64, path: u64, flags: u32) -> Answer<Rc<Dentry>> {
    at_by(Walk::new(), directory, path, flags)
}

/// The same with a walk of the caller.
pub fn at_by(mut walk: Walk, directory: u64, path: u64, flags: u32) -> Answer<Rc<Dentry>> {
    let path = user::path(path)?;
    if path.is_empty() && flags & AT_EMPTY_PATH != 0 {
        return of_descriptor(directory);
    }
    walk.find(&start(directory, &path)?, &path, flags & AT_SYMLINK_NOFOLLOW == 0)
}
