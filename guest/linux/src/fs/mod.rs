//! The file tree: the interface of file systems, and the files in use. Nothing here knows the running process.

pub mod disk;
pub mod files;
pub mod image;
pub mod locks;
pub mod memory;
pub mod volume;

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::any::Any;
use core::cell::{Cell, RefCell};

use crate::clock;
use crate::errno::{Answer, EINVAL, ENOTDIR, EPERM, EROFS};
use crate::memory::MappedFile;
use crate::memory::pages::Pages;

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
    pub const SYS: u64 = 250;
    /// The files of `memfd_create`.
    pub const NAMELESS: u64 = 251;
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
    /// Times of the last access, modification and attribute change, in nanoseconds since 1970 UTC.
    pub times_ns: [u64; 3],
}

/// New attributes. `None` keeps the old value.
#[derive(Clone, Copy, Debug, Default)]
pub struct Change {
    pub permissions: Option<u32>,
    pub user: Option<u32>,
    pub group: Option<u32>,
    pub size: Option<u64>,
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
    /// Directory: moves a name to a directory of the same file system, and replaces an existing file there.
    fn rename(&self, _name: &[u8], _to: &Rc<dyn Node>, _new_name: &[u8]) -> Answer<()> {
        Err(EROFS)
    }
    /// Directory: all entries except `.` and `..`.
    fn entries(&self) -> Answer<Vec<Entry>> {
        Err(ENOTDIR)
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
    /// The extended attributes, if the file system supports them.
    fn extended(&self) -> Option<&RefCell<BTreeMap<Vec<u8>, Vec<u8>>>> {
        None
    }
    /// Makes the file durable, if it is on a disk. `data`: the times need not be written.
    fn sync(&self, _data: bool) -> Answer<()> {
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

/// A file at its place in the tree. While a dentry is in use, there is only one for its path.
pub struct Dentry {
    /// The file.
    pub node: Rc<dyn Node>,
    /// Its directory and its name there. `None` for the root.
    place: RefCell<Option<(Rc<Dentry>, Vec<u8>)>>,
    children: RefCell<BTreeMap<Vec<u8>, Weak<Dentry>>>,
    /// The root of the file system that is mounted here.
    mounted: RefCell<Option<Rc<Dentry>>>,
    /// Children with a mounted file system. They are kept even if nothing uses them.
    mount_points: RefCell<Vec<Rc<Dentry>>>,
}

impl Dentry {
    /// The root of a file system.
    pub fn root(node: Rc<dyn Node>) -> Rc<Self> {
        Self::at(node, None)
    }

    fn at(node: Rc<dyn Node>, place: Option<(Rc<Dentry>, Vec<u8>)>) -> Rc<Self> {
        Rc::new(Dentry {
            node,
            place: RefCell::new(place),
            children: RefCell::default(),
            mounted: RefCell::new(None),
            mount_points: RefCell::default(),
        })
    }

    /// Mounts a file system here.
    pub fn mount(self: &Rc<Self>, node: Rc<dyn Node>) {
        let place = self.place.borrow().clone();
        if let Some((parent, _)) = &place {
            parent.mount_points.borrow_mut().push(self.clone());
        }
        *self.mounted.borrow_mut() = Some(Self::at(node, place));
    }

    /// The file with this name. If a file system is mounted there, its root.
    pub fn child(self: &Rc<Self>, name: &[u8]) -> Answer<Rc<Dentry>> {
        let known = self.children.borrow().get(name).and_then(Weak::upgrade);
        if let Some(child) = known {
            return Ok(child.mounted.borrow().clone().unwrap_or(child.clone()));
        }
        let node = self.node.lookup(name)?;
        // The lookup may have waited for a disk, and another thread may have added the dentry meanwhile.
        let known = self.children.borrow().get(name).and_then(Weak::upgrade);
        if let Some(child) = known {
            return Ok(child.mounted.borrow().clone().unwrap_or(child.clone()));
        }
        let child = Self::at(node, Some((self.clone(), name.to_vec())));
        let mut children = self.children.borrow_mut();
        children.retain(|_, child| child.strong_count() > 0);
        children.insert(name.to_vec(), Rc::downgrade(&child));
        Ok(child)
    }

    /// Removes a child from the cache when its name is removed or reused.
    pub fn forget(&self, name: &[u8]) -> Option<Rc<Dentry>> {
        self.children.borrow_mut().remove(name).and_then(|child| child.upgrade())
    }

    /// Updates the cache after a child was renamed.
    pub fn move_child(&self, name: &[u8], new_parent: &Rc<Dentry>, new_name: Vec<u8>) {
        new_parent.forget(&new_name);
        if let Some(moved) = self.forget(name) {
            *moved.place.borrow_mut() = Some((new_parent.clone(), new_name.clone()));
            new_parent.children.borrow_mut().insert(new_name, Rc::downgrade(&moved));
        }
    }

    /// Whether it has no parent.
    pub fn is_root(&self) -> bool {
        self.place.borrow().is_none()
    }

    /// Its directory. The root is its own parent.
    pub fn parent(self: &Rc<Self>) -> Rc<Dentry> {
        self.place.borrow().as_ref().map_or_else(|| self.clone(), |(parent, _)| parent.clone())
    }

    /// Its absolute path.
    pub fn path(&self) -> Vec<u8> {
        let Some((parent, name)) = &*self.place.borrow() else { return b"/".to_vec() };
        let mut path = parent.path();
        if path.len() > 1 {
            path.push(b'/');
        }
        path.extend_from_slice(name);
        path
    }

    /// Whether it is a directory.
    pub fn is_directory(&self) -> bool {
        self.node.attributes().mode & TYPE == mode::DIRECTORY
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

/// Kinds of access, as in the permission bits of a mode.
pub const READ: u32 = 4;
/// See [`READ`].
pub const WRITE: u32 = 2;
/// See [`READ`].
pub const EXECUTE: u32 = 1;
