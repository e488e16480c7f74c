//! Handles, which name a file without a path. Only files in memory have them: the handles of a disk would have to
//! outlast the machine.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};

use linux_raw_sys::general::{AT_EMPTY_PATH, AT_SYMLINK_FOLLOW, AT_SYMLINK_NOFOLLOW, CAP_DAC_READ_SEARCH};
use lockstep_runtime::single::Single;

use super::open;
use crate::arch::entry::Registers;
use crate::errno::{Answer, EINVAL, ENOMEM, EOPNOTSUPP, EOVERFLOW, ESTALE};
use crate::fs::memory::MemoryNode;
use crate::fs::{Dentry, FileId, Node};
use crate::memory::{frames, user};
use crate::paths;
use crate::process::credentials;

/// `MAX_HANDLE_SZ`
const MOST_BYTES: u32 = 128;
/// A handle is the inode number. Numbers in memory are never used again.
const BYTES: u32 = 8;
const KIND: u32 = 1;

enum Named {
    /// A directory must keep its place, for `..`.
    Directory(Rc<Dentry>),
    Other(Weak<dyn Node>),
}

/// The files for which programs have got handles.
static NAMED: Single<BTreeMap<FileId, Named>> = Single::new(BTreeMap::new());

impl Named {
    fn file(&self) -> Option<Rc<Dentry>> {
        match self {
            Named::Directory(directory) => Some(directory.clone()).filter(|directory| !directory.is_removed()),
            Named::Other(node) => node.upgrade().map(Dentry::root),
        }
    }
}

pub fn name_to_handle_at(r: &mut Registers) -> Answer {
    let [directory, path, handle, mount, flags, _] = r.arguments();
    if flags as u32 & !(AT_SYMLINK_FOLLOW | AT_EMPTY_PATH) != 0 {
        return Err(EINVAL);
    }
    let follow = if flags as u32 & AT_SYMLINK_FOLLOW != 0 { 0 } else { AT_SYMLINK_NOFOLLOW };
    let file = paths::at(directory, path, flags as u32 | follow)?;
    if !file.node.as_any().is::<MemoryNode>() {
        return Err(EOPNOTSUPP);
    }
    let (id, room) = (file.node.attributes().id(), user::get::<u32>(handle)?);
    if room > MOST_BYTES {
        return Err(EINVAL);
    }
    user::put(mount, id.0 as u32)?;
    user::put(handle, [BYTES, KIND])?;
    if room < BYTES {
        return Err(EOVERFLOW);
    }
    user::put(handle + 8, id.1)?;
    let all = &mut *NAMED.borrow_mut();
    if all.len().is_power_of_two() {
        all.retain(|_, named| named.file().is_some());
    }
    if !frames::has_room(0) {
        return Err(ENOMEM);
    }
    all.insert(id, if file.is_directory() { Named::Directory(file) } else { Named::Other(Rc::downgrade(&file.node)) });
    Ok(0)
}

pub fn open_by_handle_at(r: &mut Registers) -> Answer {
    let [mount, handle, flags, ..] = r.arguments();
    credentials::require(CAP_DAC_READ_SEARCH)?;
    let [bytes, kind]: [u32; 2] = user::get(handle)?;
    if !(1..=MOST_BYTES).contains(&bytes) {
        return Err(EINVAL);
    }
    let system = paths::of_descriptor(mount)?.node.attributes().system;
    if [bytes, kind] != [BYTES, KIND] {
        return Err(ESTALE);
    }
    let id = (system, user::get(handle + 8)?);
    let file = NAMED.borrow_mut().get(&id).and_then(Named::file).ok_or(ESTALE)?;
    open::open_existing(file, open::valid(flags))
}
