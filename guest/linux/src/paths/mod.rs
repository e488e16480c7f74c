//! Paths: finds, creates, renames and removes the files that they name, for the running process.

pub mod permission;

use alloc::rc::Rc;
use alloc::vec::Vec;

use lockstep_runtime::single::Single;

use self::permission::{permit, permit_owner};
use crate::errno::{Answer, EBUSY, EEXIST, EINVAL, EISDIR, ELOOP, ENAMETOOLONG, ENOENT, ENOTDIR, EXDEV};
use crate::fs::{Dentry, EXECUTE, New, TYPE, WRITE, mode};
use crate::process;
use crate::process::descriptors::Files;

/// Maximum number of symbolic links in a path.
const MOST_LINKS: u32 = 40;

/// The running process's working directory.
pub fn here() -> Rc<Dentry> {
    process::current().context.borrow().directory.borrow().clone()
}

/// The directory where a path begins. An absolute path ignores the descriptor.
pub fn start(directory: u64, path: &[u8]) -> Answer<Rc<Dentry>> {
    if directory as i32 == linux_raw_sys::general::AT_FDCWD || path.starts_with(b"/") {
        return Ok(here());
    }
    let open = Files::get(directory)?;
    open.dentry.clone().ok_or(ENOTDIR)
}

/// Finds the file at `path`. `follow`: if the last name is a symbolic link, returns its target.
pub fn find(from: &Rc<Dentry>, path: &[u8], follow: bool) -> Answer<Rc<Dentry>> {
    let (parent, name) = walk(from, path, follow, &mut 0)?;
    let Some(name) = name else { return Ok(parent) };
    let found = parent.child(&name)?;
    if path.ends_with(b"/") && !found.is_directory() { Err(ENOTDIR) } else { Ok(found) }
}

/// Splits `path` into its last name, which need not exist, and the directory of that name.
pub fn find_parent(from: &Rc<Dentry>, path: &[u8]) -> Answer<(Rc<Dentry>, Vec<u8>)> {
    let (parent, name) = walk(from, path, false, &mut 0)?;
    Ok((parent, name.ok_or(EEXIST)?))
}

/// Follows a path up to its last name. The name is `None` if the path ends with `.` or `..` or is the root.
fn walk(from: &Rc<Dentry>, path: &[u8], follow: bool, links: &mut u32) -> Answer<(Rc<Dentry>, Option<Vec<u8>>)> {
    if path.is_empty() {
        return Err(ENOENT);
    }
    let context = process::current().context.borrow().clone();
    let root = context.root.borrow().clone();
    let mut at = if path[0] == b'/' { root.clone() } else { from.clone() };
    let mut names = path.split(|&byte| byte == b'/').filter(|name| !name.is_empty()).peekable();
    while let Some(name) = names.next() {
        if name.len() > 255 {
            return Err(ENAMETOOLONG);
        }
        if !at.is_directory() {
            return Err(ENOTDIR);
        }
        permit(&*at.node, EXECUTE)?;
        match name {
            b"." => continue,
            b".." => {
                if !Rc::ptr_eq(&at, &root) {
                    at = at.parent();
                }
                continue;
            }
            _ => {}
        }
        let last = names.peek().is_none();
        let next = match at.child(name) {
            Ok(next) => next,
            Err(ENOENT) if last => return Ok((at, Some(name.to_vec()))),
            Err(error) => return Err(error),
        };
        let is_link = next.node.attributes().mode & TYPE == mode::LINK;
        if is_link && (!last || follow || path.ends_with(b"/")) {
            *links += 1;
            if *links > MOST_LINKS {
                return Err(ELOOP);
            }
            // Links to open files lead to the file itself, even if it was renamed or removed.
            if let Some(file) = next.node.leads_to() {
                at = file;
                if last {
                    return Ok((at, None));
                }
                continue;
            }
            let (parent, name) = walk(&at, &next.node.target()?, true, links)?;
            at = match name {
                Some(name) if last => return Ok((parent, Some(name))),
                Some(name) => parent.child(&name)?,
                None => parent,
            };
            continue;
        }
        if last {
            return Ok((at, Some(name.to_vec())));
        }
        at = next;
    }
    Ok((at, None))
}

/// The attributes of a new file of the running process: this mode without the umask.
pub fn new(mode: u32) -> New {
    let process = process::current();
    let umask = process.context.borrow().umask.get();
    let who = process::credentials::current();
    New { mode: mode & !umask, user: who.fs_user, group: who.fs_group, device: 0, target: Vec::new() }
}

/// Creates a file at `path`.
pub fn create(from: &Rc<Dentry>, path: &[u8], new: New) -> Answer<Rc<Dentry>> {
    let (parent, name) = find_parent(from, path)?;
    if new.mode & TYPE != mode::DIRECTORY && path.ends_with(b"/") {
        return Err(EISDIR);
    }
    if parent.child(&name).is_ok() {
        return Err(EEXIST);
    }
    if parent.node.attributes().links == 0 {
        return Err(ENOENT); // The directory was removed.
    }
    permit(&*parent.node, WRITE | EXECUTE)?;
    parent.node.create(&name, new)?;
    parent.child(&name)
}

/// Creates a regular file at `path`, or at the target if `path` is a symbolic link.
pub fn create_at_target(from: &Rc<Dentry>, path: &[u8], new: New) -> Answer<Rc<Dentry>> {
    let (parent, name) = walk(from, path, true, &mut 0)?;
    let name = name.filter(|_| !path.ends_with(b"/")).ok_or(EISDIR)?;
    create(&parent, &name, new)
}

/// Creates a file without a name in the directory `parent`. It exists until it is closed.
pub fn create_nameless(parent: &Rc<Dentry>, permissions: u32) -> Answer<Rc<Dentry>> {
    static NEXT: Single<u64> = Single::new(0);
    let next = &mut *NEXT.borrow_mut();
    *next += 1;
    let name = alloc::format!(".nameless-{next}").into_bytes();
    let made = create(parent, &name, new(mode::REGULAR | permissions & 0o7777))?;
    unlink(parent, &name, false)?;
    Ok(made)
}

/// Checks that the running process may remove a name from a directory.
fn permit_removal(parent: &Dentry, child: &Dentry) -> Answer<()> {
    permit(&*parent.node, WRITE | EXECUTE)?;
    if parent.node.attributes().system != child.node.attributes().system {
        return Err(EBUSY); // a mounted file system
    }
    // In a sticky directory, users may only remove their own files.
    if parent.node.attributes().mode & 0o1000 != 0 {
        permit_owner(&*child.node).or_else(|_| permit_owner(&*parent.node))?;
    }
    Ok(())
}

/// Removes the name at `path`.
pub fn unlink(from: &Rc<Dentry>, path: &[u8], directory: bool) -> Answer<()> {
    let (parent, name) = walk(from, path, false, &mut 0)?;
    let name = name.ok_or(if directory { EINVAL } else { EISDIR })?;
    let child = parent.child(&name)?;
    permit_removal(&parent, &child)?;
    match (child.is_directory(), directory) {
        (true, false) => return Err(EISDIR),
        (false, true) => return Err(ENOTDIR),
        _ => {}
    }
    parent.node.unlink(&name, directory)?;
    parent.forget(&name);
    Ok(())
}

/// Moves a file. `replace`: an existing file with the new name may be replaced.
pub fn rename(from: (&Rc<Dentry>, &[u8]), to: (&Rc<Dentry>, &[u8]), replace: bool) -> Answer<()> {
    // The last name must not be `.` or `/`.
    let place = |(from, path): (&Rc<Dentry>, &[u8])| {
        let (parent, name) = walk(from, path, false, &mut 0)?;
        Ok((parent, name.ok_or(EBUSY)?))
    };
    let (parent, name) = place(from)?;
    let (new_parent, new_name) = place(to)?;
    let child = parent.child(&name)?;
    permit_removal(&parent, &child)?;
    permit(&*new_parent.node, WRITE | EXECUTE)?;
    if parent.node.attributes().system != new_parent.node.attributes().system {
        return Err(EXDEV);
    }
    if let Ok(old) = new_parent.child(&new_name) {
        let (a, b) = (old.node.attributes(), child.node.attributes());
        if !replace {
            return Err(EEXIST);
        }
        if a.number == b.number {
            return Ok(());
        }
        match (old.is_directory(), child.is_directory()) {
            (true, false) => return Err(EISDIR),
            (false, true) => return Err(ENOTDIR),
            _ => {}
        }
    }
    // A directory cannot be moved into itself.
    let mut above = new_parent.clone();
    while !above.is_root() {
        if Rc::ptr_eq(&above, &child) {
            return Err(EINVAL);
        }
        let next = above.parent();
        above = next;
    }
    parent.node.rename(&name, &new_parent.node, &new_name)?;
    parent.move_child(&name, &new_parent, new_name);
    Ok(())
}
