//! Volumes: ext4 file systems on the machine's disk. Data that a program has synced survive the end of all hosts.
//!
//! One thread at a time uses a file system. Other threads run while it waits for the disk.

mod cache;
mod growth;
mod node;
mod operations;
mod orphans;
mod write_back;

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::{Cell, OnceCell, RefCell};

use lockstep_ext4::{Error, FileSystem, LOST_AND_FOUND, ROOT};
use lockstep_runtime::report;
use lockstep_runtime::single::Single;

use super::block_device::BlockDevice;
use super::disk::{Disk, FailedInodes};
use super::inode_cache::InodeCache;
use super::{Attributes, Change, Dentry, Node, TYPE, is_dots};
use crate::clock;
use crate::errno::{Answer, Errno};
use crate::sched::{Lock, Locked, WaitQueue};

use cache::Cached;
pub use cache::reclaim;
pub(super) use growth::Status;
use node::VolumeNode;
pub(super) use node::new_inode;
pub use write_back::{expect_the_end, limit_dirty, sync, write_back, write_back_regularly};

pub(super) type System = FileSystem<Disk>;

/// A mounted file system.
pub struct Volume {
    /// File system number.
    number: u64,
    /// Its part of the disk.
    pub device: Rc<BlockDevice>,
    read_only: bool,
    /// Whether listings leave out an empty `lost+found`.
    hides_lost_and_found: Cell<bool>,
    system: Lock<System>,
    /// Only a named volume has one.
    status: OnceCell<Status>,
    /// The files that were accessed, by inode.
    nodes: RefCell<InodeCache<Cached>>,
    /// Files that have neither a name nor a user. The next holder of the lock frees their space.
    closed_orphans: RefCell<Vec<u32>>,
    /// Files that were emptied, written again and closed, and whose new contents are not on the disk yet.
    rewritten: RefCell<Vec<u32>>,
    /// Files whose data the disk could not write, which no program has been told yet.
    failed: FailedInodes,
    /// Whether there is something to write back.
    changed: Cell<bool>,
    /// Woken when `changed` is set, in any volume.
    changes: Rc<WaitQueue>,
}

static VOLUMES: Single<Vec<Rc<Volume>>> = Single::new(Vec::new());

pub(super) fn volumes() -> Vec<Rc<Volume>> {
    VOLUMES.borrow_mut().clone()
}

/// The devices of all volumes, by their indexes.
pub fn devices() -> Vec<Rc<BlockDevice>> {
    VOLUMES.borrow_mut().iter().map(|volume| volume.device.clone()).collect()
}

/// The volume that a file is on.
pub fn of(node: &dyn Node) -> Option<Rc<Volume>> {
    node.as_any().downcast_ref::<VolumeNode>().map(|node| node.volume.clone())
}

pub(super) fn errno(error: Error) -> Errno {
    if let Error::Corrupt { .. } = error {
        report!("linux: volume: {error}");
    }
    Errno(error.errno() as u32)
}

/// Mounts a file system.
pub fn mount(disk: Disk, place: &Rc<Dentry>, read_only: bool) -> Answer<Rc<Volume>> {
    let (read_only, failed, device) = (read_only || disk.is_read_only(), disk.failed_inodes(), disk.block_device());
    let system = FileSystem::mount(disk, read_only).map_err(|error| {
        report!("linux: cannot mount the disk: {error}");
        errno(error)
    })?;
    let others = volumes();
    device.index.set(others.len() as u64);
    device.is_read_only.set(read_only);
    let volume = Rc::new(Volume {
        number: super::system::FIRST_VOLUME + others.len() as u64,
        device,
        read_only,
        hides_lost_and_found: Cell::new(false),
        system: Lock::new(system),
        status: OnceCell::new(),
        nodes: RefCell::new(InodeCache::new()),
        closed_orphans: RefCell::default(),
        rewritten: RefCell::default(),
        failed,
        changed: Cell::new(false),
        changes: others.first().map(|first| first.changes.clone()).unwrap_or_default(),
    });
    VOLUMES.borrow_mut().push(volume.clone());
    let root = volume.node(&mut volume.system.lock(), ROOT)?;
    place.mount(root);
    Ok(volume)
}

/// Writes everything back, and unmounts the file systems, so that they need no recovery.
pub fn unmount() {
    for volume in volumes() {
        volume.write_back();
        let mut system = volume.lock();
        volume.release_all_orphans(&mut system);
        if let Err(error) = system.unmount() {
            report!("linux: volume: {error}");
        }
    }
    super::discard::finish();
}

impl Volume {
    /// Programs such as `initdb` refuse a directory that is not empty, and `e2fsck` wants this one to exist.
    pub(super) fn hide_lost_and_found(&self) {
        self.hides_lost_and_found.set(true);
    }

    /// Gives a file system that is as `mke2fs` has left it the owner and the mode of the directory that it covers.
    pub fn inherit_owner_if_new(self: &Rc<Self>, covered: &Attributes) -> Answer<()> {
        let is_as_made = |it: &Attributes| (it.user, it.group, it.mode & !TYPE) == (0, 0, 0o755);
        let root = self.node(&mut self.system.lock(), ROOT)?;
        if self.read_only || is_as_made(covered) || !is_as_made(&root.attributes()) {
            return Ok(());
        }
        if !has_only(&mut self.lock(), ROOT, &[LOST_AND_FOUND]) {
            return Ok(());
        }
        let (permissions, user, group) = (Some(covered.mode & !TYPE), Some(covered.user), Some(covered.group));
        root.change(Change { permissions, user, group, ..Change::default() })
    }

    /// Locks the file system for the running thread.
    pub(super) fn lock(&self) -> Locked<'_, System> {
        let mut system = self.system.lock();
        system.set_time(clock::wall_ns() as i64);
        self.release_closed_orphans(&mut system);
        system
    }

    /// Locks the file system for a change.
    fn lock_to_change(&self) -> Locked<'_, System> {
        self.change();
        // Any change may fill the journal.
        self.lock_to_commit()
    }

    /// Locks the file system, and writes what must precede a commit.
    pub(super) fn lock_to_commit(&self) -> Locked<'_, System> {
        let mut system = self.lock();
        while !self.rewritten.borrow().is_empty() {
            for node in self.rewritten.take().into_iter().filter_map(|number| self.cached(number)) {
                node.write_back(&mut system, false);
            }
        }
        system
    }

    fn change(&self) {
        if !self.changed.replace(true) {
            self.changes.wake();
        }
    }
}

/// Whether this is a directory with no other names than these.
fn has_only(system: &mut System, inode: u32, names: &[&[u8]]) -> bool {
    let mut cookie = 0;
    while let Ok(part) = system.read_directory(inode, cookie) {
        let Some(last) = part.last() else { return true };
        if part.iter().any(|entry| !is_dots(&entry.name) && !names.contains(&&entry.name[..])) {
            break;
        }
        cookie = last.cookie;
    }
    false
}
