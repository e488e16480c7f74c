//! The places of the files that are in use.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use lockstep_runtime::single::Single;

use super::{New, Node, TYPE, mode, notify};
use crate::errno::{Answer, EEXIST};

/// A file at its place in the tree. While a dentry is in use, there is only one for its path.
pub struct Dentry {
    /// The file.
    pub node: Rc<dyn Node>,
    /// Whether it may get a name although it has none (`O_TMPFILE`).
    pub linkable: Cell<bool>,
    /// Its directory and its name there. `None` for the root.
    place: RefCell<Option<(Rc<Dentry>, Vec<u8>)>>,
    /// Whether its name was removed.
    removed: Cell<bool>,
    children: RefCell<BTreeMap<Vec<u8>, Weak<Dentry>>>,
    /// The root of the file system that is mounted here.
    mounted: RefCell<Option<Rc<Dentry>>>,
}

/// The roots of the mounted file systems, each with the dentry that it covers. They stay even if nothing uses them.
static MOUNTS: Single<Vec<(Rc<Dentry>, Rc<Dentry>)>> = Single::new(Vec::new());

impl Dentry {
    /// The root of a file system.
    pub fn root(node: Rc<dyn Node>) -> Rc<Self> {
        Self::at(node, None)
    }

    fn at(node: Rc<dyn Node>, place: Option<(Rc<Dentry>, Vec<u8>)>) -> Rc<Self> {
        Rc::new(Dentry {
            node,
            linkable: Cell::new(false),
            place: RefCell::new(place),
            removed: Cell::new(false),
            children: RefCell::default(),
            mounted: RefCell::new(None),
        })
    }

    /// Mounts a file system here.
    pub fn mount(self: &Rc<Self>, node: Rc<dyn Node>) {
        let root = Self::at(node, self.place());
        self.mounted.replace(Some(root.clone()));
        MOUNTS.borrow_mut().push((root, self.clone()));
    }

    /// The root of the file system with this number: this one, or a mounted one.
    pub fn file_system(self: &Rc<Self>, number: u64) -> Option<Rc<Dentry>> {
        [self.clone()].into_iter().chain(Self::mounts()).find(|root| root.node.attributes().system == number)
    }

    /// The roots of all that is mounted.
    pub fn mounts() -> Vec<Rc<Dentry>> {
        MOUNTS.borrow_mut().iter().map(|(root, _)| root.clone()).collect()
    }

    fn known_child(&self, name: &[u8]) -> Option<Rc<Dentry>> {
        let child = self.children.borrow().get(name)?.upgrade()?;
        let mounted = child.mounted.borrow().clone();
        Some(mounted.unwrap_or(child))
    }

    /// The file with this name. If a file system is mounted there, its root.
    pub fn child(self: &Rc<Self>, name: &[u8]) -> Answer<Rc<Dentry>> {
        match self.known_child(name) {
            Some(child) => Ok(child),
            None => Ok(self.adopt(name, self.node.lookup(name)?)),
        }
    }

    /// The dentry for a node that this directory has under this name.
    pub fn adopt(self: &Rc<Self>, name: &[u8], node: Rc<dyn Node>) -> Rc<Dentry> {
        // Another thread may have added the dentry while this one waited for a disk.
        self.known_child(name).unwrap_or_else(|| {
            let child = Self::at(node, Some((self.clone(), name.to_vec())));
            self.children.borrow_mut().insert(name.to_vec(), Rc::downgrade(&child));
            child
        })
    }

    /// Creates a file without a name in this directory. `/proc` shows it as `label`, or else by its number.
    pub fn create_nameless(self: &Rc<Self>, label: Option<Vec<u8>>, new: New) -> Answer<Rc<Dentry>> {
        let mut attempt = 0u64;
        let node = loop {
            let name = alloc::format!(".nameless-{attempt}").into_bytes();
            match self.node.create(&name, new.clone()) {
                Err(EEXIST) => attempt += 1,
                made => break made.and_then(|node| self.node.unlink(&name, false).map(|()| node))?,
            }
        };
        let label = label.unwrap_or_else(|| alloc::format!("#{}", node.attributes().number).into_bytes());
        let made = Self::at(node, Some((self.clone(), label)));
        made.removed.set(true);
        Ok(made)
    }

    fn take_child(&self, name: &[u8]) -> Option<Rc<Dentry>> {
        self.children.borrow_mut().remove(name)?.upgrade()
    }

    fn put_child(self: &Rc<Self>, name: &[u8], child: &Rc<Dentry>) {
        child.place.replace(Some((self.clone(), name.to_vec())));
        self.children.borrow_mut().insert(name.to_vec(), Rc::downgrade(child));
    }

    /// Removes a child from the cache when its name is removed or reused.
    pub fn forget(&self, name: &[u8]) {
        if let Some(child) = self.take_child(name) {
            child.removed.set(true);
        }
    }

    /// Updates the cache after a child was renamed. `exchanged`: the file that had the new name has got the old one.
    pub fn move_child(self: &Rc<Self>, name: &[u8], new_parent: &Rc<Dentry>, new_name: &[u8], exchanged: bool) {
        let moved = self.take_child(name);
        if !exchanged {
            new_parent.forget(new_name);
        } else if let Some(other) = new_parent.take_child(new_name) {
            self.put_child(name, &other);
        }
        if let Some(moved) = moved {
            new_parent.put_child(new_name, &moved);
        }
    }

    /// Whether its name was removed.
    pub fn is_removed(&self) -> bool {
        self.removed.get()
    }

    /// Its directory and its name there. `None` for the root.
    pub fn place(&self) -> Option<(Rc<Dentry>, Vec<u8>)> {
        self.place.borrow().clone()
    }

    /// Its directory. The root is its own parent.
    pub fn parent(self: &Rc<Self>) -> Rc<Dentry> {
        self.place.borrow().as_ref().map_or_else(|| self.clone(), |(parent, _)| parent.clone())
    }

    /// Itself, its directory, and so on up to the root.
    pub fn ancestors(self: &Rc<Self>) -> impl Iterator<Item = Rc<Dentry>> {
        core::iter::successors(Some(self.clone()), |at| at.place.borrow().as_ref().map(|(parent, _)| parent.clone()))
    }

    /// Whether it is `other`, or below it.
    pub fn is_within(self: &Rc<Self>, other: &Rc<Dentry>) -> bool {
        self.ancestors().any(|above| Rc::ptr_eq(&above, other))
    }

    /// Its absolute path.
    pub fn path(&self) -> Vec<u8> {
        self.path_from(None)
    }

    /// Its path for a process with this root directory.
    pub fn path_from(&self, root: Option<&Dentry>) -> Vec<u8> {
        let above = |at: &Dentry| at.place().filter(|_| root.is_none_or(|root| !core::ptr::eq(at, root)));
        let places: Vec<_> = core::iter::successors(above(self), |(parent, _)| above(parent)).collect();
        let path: Vec<u8> = places.iter().rev().flat_map(|(_, name)| b"/".iter().chain(name)).copied().collect();
        if path.is_empty() { b"/".to_vec() } else { path }
    }

    /// Its path as the links in `/proc` show it.
    pub fn shown_path(&self) -> Vec<u8> {
        [self.path().as_slice(), if self.is_removed() { b" (deleted)" } else { b"" }].concat()
    }

    /// The type bits of its mode.
    pub fn kind(&self) -> u32 {
        self.node.attributes().mode & TYPE
    }

    /// Whether it is a directory.
    pub fn is_directory(&self) -> bool {
        self.kind() == mode::DIRECTORY
    }
}

impl Drop for Dentry {
    fn drop(&mut self) {
        if self.removed.get() && self.node.attributes().links == 0 {
            notify::gone(self);
        }
        // A loop frees the directories above it, because programs can nest them deeper than a kernel stack allows.
        let mut place = self.place.take();
        while let Some((parent, name)) = place.take() {
            let mut children = parent.children.borrow_mut();
            if children.get(&name).is_some_and(|child| child.strong_count() == 0) {
                children.remove(&name);
            }
            if Rc::strong_count(&parent) == 1 {
                place = parent.place.take();
            }
        }
    }
}
