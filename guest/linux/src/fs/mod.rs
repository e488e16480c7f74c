//! The file tree: the interface of file systems, and the files in use. Nothing here knows the running process.

pub mod block_device;
mod dentry;
pub mod discard;
pub mod disk;
mod entries;
pub mod files;
pub mod group_commit;
pub mod hidden;
pub mod image;
mod inode_cache;
pub mod locks;
pub mod memory;
pub mod named;
pub mod notify;
pub mod users;
pub mod volume;

use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::any::Any;
use core::cell::{Cell, RefCell};
use core::ops::Range;

pub use lockstep_ext4::{Condition, RenameMode};

pub use self::dentry::Dentry;
use lockstep_heap::TryGrow;

use crate::clock;
use crate::errno::{Answer, EINVAL, ENOMEM, ENOTDIR, EOPNOTSUPP, EPERM, EROFS};
use crate::memory::pages::Pages;
use crate::memory::{MappedFile, frames};

/// The bits of a mode that contain a file's type.
pub const TYPE: u32 = 0o170000;
pub mod mode {
    pub const FIFO: u32 = 0o010000;
    pub const CHARACTER: u32 = 0o020000;
    pub const DIRECTORY: u32 = 0o040000;
    pub const BLOCK: u32 = 0o060000;
    pub const REGULAR: u32 = 0o100000;
    pub const LINK: u32 = 0o120000;
    pub const SOCKET: u32 = 0o140000;
}

/// The numbers of file systems.
pub mod system {
    pub const ROOT: u64 = 1;
    pub const DEVICES: u64 = 2;
    pub const PROC: u64 = 3;
    /// The other volumes follow it.
    pub const FIRST_VOLUME: u64 = 4;
    /// The file systems of `tmpfs=`.
    pub const TMPFS: core::ops::Range<u64> = 150..250;
    pub const SYS: u64 = 250;
    /// The files of `memfd_create`.
    pub const NAMELESS: u64 = 251;
    pub const CGROUP: u64 = 252;
    /// From here on, those of [`unique`].
    pub const FIRST_UNIQUE: u64 = 256;

    /// A number for a file system in memory that no other one has had.
    pub fn unique() -> u64 {
        use core::sync::atomic::{AtomicU64, Ordering::Relaxed};
        static NEXT: AtomicU64 = AtomicU64::new(FIRST_UNIQUE);
        NEXT.fetch_add(1, Relaxed)
    }

    /// The names of their types.
    pub const KINDS: [&str; 5] = ["sysfs", "tmpfs", "proc", "cgroup2", "ext4"];
}

/// A file's attributes, as for `stat`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attributes {
    /// Number of its file system.
    pub system: u64,
    /// Its inode number.
    pub number: u64,
    /// Type and permissions.
    pub mode: u32,
    /// Number of names.
    pub links: u32,
    /// Owner.
    pub user: u32,
    /// Group.
    pub group: u32,
    /// The device number of a device file.
    pub device: u64,
    /// Size in bytes.
    pub size: u64,
    /// Allocated space, in units of 512 bytes.
    pub blocks: u64,
    /// Times of the last access, modification and attribute change, in nanoseconds since 1970 UTC. Earlier ones are
    /// in two's complement.
    pub times_ns: [u64; 3],
}

/// What tells a file from all others: the numbers of its file system and of its inode.
pub type FileId = (u64, u64);

impl Attributes {
    /// The identity of the file.
    pub fn id(&self) -> FileId {
        (self.system, self.number)
    }
}

/// Extended attributes, by their names.
pub type Extended = BTreeMap<Vec<u8>, Vec<u8>>;

/// New attributes. `None` keeps the old value.
#[derive(Clone, Copy, Debug, Default)]
pub struct Change {
    pub permissions: Option<u32>,
    pub user: Option<u32>,
    pub group: Option<u32>,
    pub size: Option<u64>,
    /// Whether a larger file keeps its size. It may have grown while the caller waited for a disk.
    pub grows_only: bool,
    pub accessed_ns: Option<u64>,
    pub modified_ns: Option<u64>,
}

/// The attributes of a new file.
#[derive(Clone, Debug)]
pub struct New {
    /// Type and permissions.
    pub mode: u32,
    /// Owner.
    pub user: u32,
    /// Group.
    pub group: u32,
    /// The device number of a device file.
    pub device: u64,
    /// The target of a symbolic link.
    pub target: Vec<u8>,
}

/// The size of a file system.
#[derive(Clone, Copy, Debug)]
pub struct Space {
    /// The type of the file system, as for `statfs`.
    pub magic: i64,
    /// Bytes of a block.
    pub block_bytes: u64,
    /// Number of blocks: all, free, and free for unprivileged programs.
    pub blocks: [u64; 3],
    /// Number of files: the maximum, and how many more can be created.
    pub files: [u64; 2],
}

/// An entry of a directory.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The name.
    pub name: Vec<u8>,
    /// The inode number.
    pub number: u64,
    /// The type bits of its mode.
    pub kind: u32,
}

/// An entry, and the position after it. Positions ascend, but names with equal hashes share one.
pub type Positioned = (Entry, u64);

/// The position after `.` and `..`, in file systems that do not [list](Node::lists_dots) them.
pub const AFTER_DOTS: u64 = 2;

fn is_dots(name: &[u8]) -> bool {
    matches!(name, b"." | b"..")
}

/// A file of any type in a file system. Operations that the type does not support fail.
pub trait Node {
    /// For file systems that need the concrete type of their nodes.
    fn as_any(&self) -> &dyn Any;
    /// The attributes.
    fn attributes(&self) -> Attributes;
    /// Changes attributes. Only regular files have a size that can change.
    fn change(&self, _change: Change) -> Answer<()> {
        Err(EROFS)
    }
    /// Directory: finds the file with this name.
    fn lookup(&self, _name: &[u8]) -> Answer<Rc<dyn Node>> {
        Err(ENOTDIR)
    }
    /// Directory: creates a file.
    fn create(&self, _name: &[u8], _new: New) -> Answer<Rc<dyn Node>> {
        Err(EROFS)
    }
    /// Directory: adds a name for a file of the same file system.
    fn link(&self, _name: &[u8], _target: &Rc<dyn Node>) -> Answer<()> {
        Err(EPERM)
    }
    /// Directory: removes a name. `directory`: the name is a directory, which must be empty.
    fn unlink(&self, _name: &[u8], _directory: bool) -> Answer<()> {
        Err(EROFS)
    }
    /// Directory: moves a name to a directory of the same file system.
    fn rename(&self, _name: &[u8], _to: &Rc<dyn Node>, _new_name: &[u8], _how: RenameMode) -> Answer<()> {
        Err(EPERM)
    }
    /// Directory: all entries except `.` and `..`.
    fn entries(&self) -> Answer<Vec<Entry>> {
        let (mut all, mut position) = (Vec::new(), 0);
        loop {
            let part = self.entries_from(position, 256)?;
            let Some(&(_, next)) = part.last() else { return Ok(all) };
            position = next;
            // The caller needs room to convert the list.
            if all.try_grow(part.len()).is_err() || !frames::has_room(size_of_val(&all[..]) as u64) {
                return Err(ENOMEM);
            }
            all.extend(part.into_iter().map(|(entry, _)| entry).filter(|entry| !is_dots(&entry.name)));
        }
    }
    /// Directory: some entries from a position on; none at the end. Their `wanted` number is a hint. Positions stay valid
    /// when names change.
    fn entries_from(&self, _position: u64, _wanted: usize) -> Answer<Vec<Positioned>> {
        Err(ENOTDIR)
    }
    /// Directory: whether those entries include `.` and `..`.
    fn lists_dots(&self) -> bool {
        false
    }
    /// Symbolic link: its target.
    fn target(&self) -> Answer<Vec<u8>> {
        Err(EINVAL)
    }
    /// Symbolic link in `/proc`: the file that it stands for, even if that was renamed or removed.
    fn leads_to(&self) -> Option<Rc<Dentry>> {
        None
    }
    /// Regular file: its contents.
    fn pages(&self) -> Option<Rc<Pages>> {
        None
    }
    /// Regular file: updates size and times after a write to [`pages`](Self::pages) that ends at `end`. Does not wait.
    fn written(&self, end: u64) -> Answer<()> {
        let size = (end > self.attributes().size).then_some(end);
        self.change(Change { size, modified_ns: Some(clock::wall_ns()), ..Change::default() })
    }
    /// Regular file: makes sure that writes to these bytes find space. The size does not change.
    fn allocate(&self, _bytes: Range<u64>) -> Answer<()> {
        Err(EOPNOTSUPP)
    }
    /// Regular file: makes these bytes zero, and frees their space. The size does not change.
    fn punch_hole(&self, _bytes: Range<u64>) -> Answer<()> {
        Err(EOPNOTSUPP)
    }
    /// Regular file: its seals (`F_SEAL_…`), if its file system has them.
    fn seals(&self) -> Option<&Cell<u32>> {
        None
    }
    /// The extended attributes.
    fn extended(&self) -> Answer<Extended> {
        Err(EOPNOTSUPP)
    }
    /// Sets an extended attribute, or removes it.
    fn set_extended(&self, _name: &[u8], _value: Option<&[u8]>, _condition: Condition) -> Answer<()> {
        Err(EOPNOTSUPP)
    }
    /// Whether its file system refuses all changes.
    fn is_read_only(&self) -> bool {
        false
    }
    /// A program that could write to the file has closed it. Does not wait.
    fn closed(&self) {}
    /// Hands written data to the disk, without making them durable.
    fn write_out(&self) {}
    /// Makes the file durable, if it is on a disk. `data`: the times need not be written.
    fn sync(&self, _data: bool) -> Answer<()> {
        Ok(())
    }
    /// The same for all files of its file system. Reports write errors only of the files with these numbers.
    fn sync_system(&self, _files: &[u64]) -> Answer<()> {
        Ok(())
    }
    /// The size of its file system, or `None` if only memory limits it.
    fn space(&self) -> Answer<Option<Space>> {
        Ok(None)
    }
    /// Files whose contents are generated: opens the file.
    fn open(&self, _flags: u32) -> Option<Answer<Rc<dyn files::File>>> {
        None
    }
}

impl MappedFile for Rc<dyn Node> {
    fn size(&self) -> u64 {
        self.attributes().size
    }

    fn identity(&self) -> (u64, u64) {
        let Attributes { system, number, .. } = self.attributes();
        (system, number)
    }
}

/// What a process uses to resolve paths, and to create files.
#[derive(Clone)]
pub struct Context {
    /// The root directory.
    pub root: RefCell<Rc<Dentry>>,
    /// The working directory.
    pub directory: RefCell<Rc<Dentry>>,
    /// The permissions that new files do not get.
    pub umask: Cell<u32>,
}

impl Context {
    /// One at this root directory.
    pub fn at(root: &Rc<Dentry>) -> Self {
        Context { root: RefCell::new(root.clone()), directory: RefCell::new(root.clone()), umask: Cell::new(0o022) }
    }
}

/// The root of a container's files. When it is dropped, its mounts go, and their files in memory are freed.
pub struct Tree {
    /// Its root directory.
    pub root: Rc<Dentry>,
    /// What keeps the files of that directory's file system.
    pub _owner: Rc<dyn Any>,
}

impl Drop for Tree {
    fn drop(&mut self) {
        let is_own = |root: &&Rc<Dentry>| root.node.attributes().system >= system::FIRST_UNIQUE;
        self.root.unmount_all().iter().filter(is_own).for_each(|root| memory::empty(&root.node));
    }
}

/// Kinds of access, as in the permission bits of a mode.
pub const READ: u32 = 4;
/// See [`READ`].
pub const WRITE: u32 = 2;
/// See [`READ`].
pub const EXECUTE: u32 = 1;
