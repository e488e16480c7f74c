//! Creates, links, renames and removes files.

use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{CAP_MKNOD, IN_ATTRIB, IN_CREATE, IN_DELETE, S_ISGID, S_ISVTX, S_IXGRP};

use super::permission::{may_set_group_id, permit, permit_owner};
use super::walk::{Part, Target, Walk};
use crate::errno::{Answer, EBUSY, EEXIST, EINVAL, EISDIR, ENOENT, ENOTDIR, ENOTEMPTY, EPERM, EXDEV};
use crate::fs::{Dentry, EXECUTE, New, RenameMode, TYPE, WRITE, mode, notify};
use crate::process::{self, credentials};

/// The attributes of a new file of the running process: this mode without the umask.
pub fn new(mode: u32) -> New {
    let umask = process::current().context.borrow().umask.get();
    let who = credentials::current();
    New { mode: mode & !umask, user: who.fs_user, group: who.fs_group, device: 0, target: Vec::new() }
}

/// The file with this name, if there is one.
fn existing(parent: &Rc<Dentry>, name: &[u8]) -> Answer<Option<Rc<Dentry>>> {
    match parent.child(name) {
        Err(ENOENT) => Ok(None),
        found => found.map(Some),
    }
}

/// Checks that the running process may add a name to a directory.
fn permit_addition(parent: &Dentry) -> Answer<()> {
    if parent.node.attributes().links == 0 {
        return Err(ENOENT); // The directory was removed.
    }
    permit(parent, WRITE | EXECUTE)
}

/// Checks that the running process may create this file, and gives it the group of a set-group-ID directory.
fn prepare(parent: &Dentry, mut new: New) -> Answer<New> {
    permit_addition(parent)?;
    if matches!(new.mode & TYPE, mode::CHARACTER | mode::BLOCK) {
        credentials::require(CAP_MKNOD)?;
    }
    let directory = parent.node.attributes();
    if directory.mode & S_ISGID != 0 {
        new.group = directory.group;
        if new.mode & TYPE == mode::DIRECTORY {
            new.mode |= S_ISGID;
        } else if new.mode & S_IXGRP != 0 && !may_set_group_id(new.group) {
            new.mode &= !S_ISGID;
        }
    }
    Ok(new)
}

fn create_in(parent: &Rc<Dentry>, name: &[u8], new: New) -> Answer<Rc<Dentry>> {
    let made = parent.adopt(name, parent.node.create(name, prepare(parent, new)?)?);
    notify::name(parent, name, IN_CREATE, made.is_directory());
    Ok(made)
}

/// The directory and name for a new file at `path`.
fn free_place<'a>(from: &Rc<Dentry>, path: &'a [u8], is_directory: bool) -> Answer<(Rc<Dentry>, &'a [u8])> {
    let (parent, Part::Name(name)) = Walk::new().parent(from, path)? else { return Err(EEXIST) };
    match existing(&parent, name)? {
        Some(_) => Err(EEXIST),
        None if path.ends_with(b"/") && !is_directory => Err(ENOENT),
        None => Ok((parent, name)),
    }
}

/// Creates a file at `path`.
pub fn create(from: &Rc<Dentry>, path: &[u8], new: New) -> Answer<Rc<Dentry>> {
    let (parent, name) = free_place(from, path, new.mode & TYPE == mode::DIRECTORY)?;
    create_in(&parent, name, new)
}

/// Finds the file at `path`, or else creates it. Returns whether it is new. `follow`: if the last name is a symbolic
/// link, this applies to its target.
pub fn find_or_create(
    mut walk: Walk,
    mut from: Rc<Dentry>,
    mut path: Vec<u8>,
    follow: bool,
    new: &New,
) -> Answer<(Rc<Dentry>, bool)> {
    loop {
        let (parent, last) = walk.parent(&from, &path)?;
        let Part::Name(name) = last else { return Ok((walk.step(&parent, last, follow)?, false)) };
        if path.ends_with(b"/") {
            return Err(EISDIR);
        }
        match walk.step(&parent, last, false) {
            Err(ENOENT) => match create_in(&parent, name, new.clone()) {
                // Another thread has created it while this one waited for the disk.
                Err(EEXIST) => {}
                made => return Ok((made?, true)),
            },
            Ok(link) if follow && link.kind() == mode::LINK => match walk.target(&link)? {
                Target::Path(target) => (from, path) = (parent, target),
                Target::File(file) => return Ok((file, false)),
            },
            found => return Ok((found?, false)),
        }
    }
}

/// Creates a file without a name in the directory `parent`. It exists until it is closed.
pub fn create_nameless(parent: &Rc<Dentry>, new: New) -> Answer<Rc<Dentry>> {
    if !parent.is_directory() {
        return Err(ENOTDIR);
    }
    parent.create_nameless(None, prepare(parent, new)?)
}

/// Gives a file another name.
pub fn link(file: &Dentry, from: &Rc<Dentry>, path: &[u8]) -> Answer<()> {
    let (parent, name) = free_place(from, path, false)?;
    let attributes = file.node.attributes();
    if parent.node.attributes().system != attributes.system {
        return Err(EXDEV);
    }
    permit_addition(&parent)?;
    if file.is_directory() {
        return Err(EPERM);
    }
    if attributes.links == 0 && !file.linkable.get() {
        return Err(ENOENT);
    }
    parent.node.link(name, &file.node)?;
    file.linkable.set(false);
    notify::itself(file, IN_ATTRIB);
    notify::name(&parent, name, IN_CREATE, false);
    Ok(())
}

/// Checks that the running process may remove a name from a directory. `directory`: it must be that of a directory.
fn permit_removal(parent: &Dentry, child: &Dentry, directory: bool) -> Answer<()> {
    permit(parent, WRITE | EXECUTE)?;
    // In a sticky directory, users may only remove their own files.
    if parent.node.attributes().mode & S_ISVTX != 0 {
        permit_owner(&*child.node).or_else(|_| permit_owner(&*parent.node))?;
    }
    match (child.is_directory(), directory) {
        (true, false) => Err(EISDIR),
        (false, true) => Err(ENOTDIR),
        _ if !parent.shares_mount(child) => Err(EBUSY),
        _ => Ok(()),
    }
}

/// Removes the name at `path`.
pub fn unlink(from: &Rc<Dentry>, path: &[u8], directory: bool) -> Answer<()> {
    let (parent, name) = match Walk::new().parent(from, path)? {
        (parent, Part::Name(name)) => (parent, name),
        _ if !directory => return Err(EISDIR),
        (_, Part::Same) => return Err(EINVAL),
        (_, Part::Parent) => return Err(ENOTEMPTY),
        (_, Part::Root) => return Err(EBUSY),
    };
    let child = parent.child(name)?;
    if path.ends_with(b"/") && !child.is_directory() {
        return Err(ENOTDIR);
    }
    permit_removal(&parent, &child, directory)?;
    parent.node.unlink(name, directory)?;
    parent.forget(name);
    if !directory {
        notify::itself(&child, IN_ATTRIB);
    }
    drop(child);
    notify::name(&parent, name, IN_DELETE, directory);
    Ok(())
}

/// Moves a file.
pub fn rename(from: (&Rc<Dentry>, &[u8]), to: (&Rc<Dentry>, &[u8]), how: RenameMode) -> Answer<()> {
    let ((parent, name), (new_parent, new_name)) =
        (Walk::new().parent(from.0, from.1)?, Walk::new().parent(to.0, to.1)?);
    if !parent.shares_mount(&new_parent) {
        return Err(EXDEV);
    }
    let (name, new_name) = match (name, new_name) {
        (Part::Name(name), Part::Name(new_name)) => (name, new_name),
        (Part::Name(_), _) if how == RenameMode::NoReplace => return Err(EEXIST),
        _ => return Err(EBUSY),
    };
    let (file, other) = (parent.child(name)?, existing(&new_parent, new_name)?);
    let exchanges = how == RenameMode::Exchange;
    // What will be at the old place: for all but an exchange, the checks treat it like the file.
    let counterpart = match (&other, how) {
        (Some(_), RenameMode::NoReplace) => return Err(EEXIST),
        (None, RenameMode::Exchange) => return Err(ENOENT),
        (Some(other), RenameMode::Exchange) => other,
        _ => &file,
    };
    if from.1.ends_with(b"/") && !file.is_directory() || to.1.ends_with(b"/") && !counterpart.is_directory() {
        return Err(ENOTDIR);
    }
    if new_parent.is_within(&file) {
        return Err(EINVAL);
    }
    match &other {
        Some(other) if parent.is_within(other) => return Err(if exchanges { EINVAL } else { ENOTEMPTY }),
        Some(other) if other.node.attributes().id() == file.node.attributes().id() => return Ok(()),
        _ => permit_removal(&parent, &file, file.is_directory())?,
    }
    match &other {
        Some(other) => permit_removal(&new_parent, other, counterpart.is_directory())?,
        None => permit_addition(&new_parent)?,
    }
    // The `..` of a directory changes with its parent.
    for moved in [&file, counterpart].into_iter().filter(|file| file.is_directory()) {
        if !Rc::ptr_eq(&parent, &new_parent) {
            permit(moved, WRITE)?;
        }
    }
    parent.node.rename(name, &new_parent.node, new_name, how)?;
    parent.move_child(name, &new_parent, new_name, exchanges);
    notify::moved(&file, (&parent, name), (&new_parent, new_name));
    match other {
        Some(other) if exchanges => notify::moved(&other, (&new_parent, new_name), (&parent, name)),
        Some(other) => notify::itself(&other, IN_ATTRIB),
        None => {}
    }
    Ok(())
}
