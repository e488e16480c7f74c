//! The places of the files that are in use.

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::PATH_MAX;
use lockstep_runtime::single::Single;

use super::{New, Node, TYPE, mode, notify};
use crate::errno::{Answer, EEXIST, ENAMETOOLONG, ENOMEM};
use crate::memory::frames;

/// A file at its place in the tree. While a dentry is in use, there is only one for its path in its mount.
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
    mount: Rc<Mount>,
}

/// What the dentries of one mount have in common.
#[derive(Default)]
struct Mount {
    read_only: Cell<bool>,
    /// If [`Dentry::bind`] has made it: the directory that it shows, in the original mount.
    source: Option<Rc<Dentry>>,
    /// The roots of all such mounts of one original. Each has dentries of its own, so a name that changes in one must
    /// change in all.
    bound: Rc<RefCell<Vec<Weak<Dentry>>>>,
}

/// The roots of the mounted file systems, each with the dentry that it covers. They stay even if nothing uses them.
static MOUNTS: Single<Vec<(Rc<Dentry>, Rc<Dentry>)>> = Single::new(Vec::new());

impl Dentry {
    /// The root of a file system.
    pub fn root(node: Rc<dyn Node>) -> Rc<Self> {
        Self::at(node, None, Rc::default())
    }

    fn at(node: Rc<dyn Node>, place: Option<(Rc<Dentry>, Vec<u8>)>, mount: Rc<Mount>) -> Rc<Self> {
        Rc::new(Dentry {
            node,
            linkable: Cell::new(false),
            place: RefCell::new(place),
            removed: Cell::new(false),
            children: RefCell::default(),
            mounted: RefCell::new(None),
            mount,
        })
    }

    /// Mounts a file system here, and returns its root.
    pub fn mount(self: &Rc<Self>, node: Rc<dyn Node>) -> Rc<Dentry> {
        self.cover(node, Mount::default())
    }

    /// Shows here a directory of a mount that [`mount`](Self::mount) has made.
    pub fn bind(self: &Rc<Self>, source: &Rc<Dentry>) -> Rc<Dentry> {
        let mount = Mount { source: Some(source.clone()), bound: source.mount.bound.clone(), ..Mount::default() };
        let (root, mut bound) = (self.cover(source.node.clone(), mount), source.mount.bound.borrow_mut());
        bound.retain(|other| other.strong_count() > 0);
        bound.push(Rc::downgrade(&root));
        root
    }

    fn cover(self: &Rc<Self>, node: Rc<dyn Node>, mount: Mount) -> Rc<Dentry> {
        let root = Self::at(node, self.place(), Rc::new(mount));
        self.mounted.replace(Some(root.clone()));
        MOUNTS.borrow_mut().push((root.clone(), self.clone()));
        root
    }

    /// The root of what is mounted here.
    pub fn covering(&self) -> Option<Rc<Dentry>> {
        self.mounted.borrow().clone()
    }

    /// Removes all mounts below it, and returns their roots.
    pub(super) fn unmount_all(self: &Rc<Self>) -> Vec<Rc<Dentry>> {
        let removed: Vec<_> = MOUNTS.borrow_mut().extract_if(.., |(root, _)| root.is_within(self)).collect();
        removed.into_iter().filter_map(|(_, covered)| covered.mounted.take()).collect()
    }

    /// Makes its mount refuse all changes.
    pub fn make_read_only(&self) {
        self.mount.read_only.set(true);
    }

    /// Whether its mount or its file system refuses all changes.
    pub fn is_read_only(&self) -> bool {
        self.mount.read_only.get() || self.node.is_read_only()
    }

    /// Whether both are in one mount.
    pub fn shares_mount(&self, other: &Dentry) -> bool {
        Rc::ptr_eq(&self.mount, &other.mount)
    }

    /// This directory in each of the other mounts of its file system. `None` for one that does not show it.
    fn aliases(self: &Rc<Self>) -> Vec<Option<Rc<Dentry>>> {
        let bound = Vec::from_iter(self.mount.bound.borrow().iter().filter_map(Weak::upgrade));
        let original = match &self.mount.source {
            Some(source) => {
                bound.iter().find(|root| root.shares_mount(self)).and_then(|root| self.mirrored(root, source))
            }
            None => Some(self.clone()),
        };
        let others = bound.iter().filter(|root| !root.shares_mount(self));
        let others = others.map(|root| original.as_ref()?.mirrored(root.mount.source.as_ref()?, root));
        others.chain(self.mount.source.as_ref().map(|_| original.clone())).collect()
    }

    /// The dentry that has below `to` the path that this one has below `from`.
    fn mirrored(self: &Rc<Self>, from: &Rc<Dentry>, to: &Rc<Dentry>) -> Option<Rc<Dentry>> {
        let way = Vec::from_iter(self.ancestors().take_while(|above| !Rc::ptr_eq(above, from)));
        if !self.is_within(from) || way.iter().any(|step| step.is_removed()) {
            return None;
        }
        way.iter().rev().try_fold(to.clone(), |at, step| {
            let (_, name) = step.place()?;
            let is_known = at.children.borrow().contains_key(&name);
            (is_known || frames::admits(0)).then(|| at.uncovered(&name, step.node.clone()))
        })
    }

    /// The root of the file system with this number: this one, or a mounted one.
    pub fn file_system(self: &Rc<Self>, number: u64) -> Option<Rc<Dentry>> {
        [self.clone()].into_iter().chain(self.mounts()).find(|root| root.node.attributes().system == number)
    }

    /// The roots of all that is mounted below it.
    pub fn mounts(self: &Rc<Self>) -> Vec<Rc<Dentry>> {
        MOUNTS.borrow_mut().iter().map(|(root, _)| root.clone()).filter(|root| root.is_within(self)).collect()
    }

    fn known_child(&self, name: &[u8]) -> Option<Rc<Dentry>> {
        let child = self.children.borrow().get(name)?.upgrade()?;
        Some(child.covering().unwrap_or(child))
    }

    /// The file with this name. If a file system is mounted there, its root.
    pub fn child(self: &Rc<Self>, name: &[u8]) -> Answer<Rc<Dentry>> {
        match self.known_child(name) {
            Some(child) => Ok(child),
            // Through symbolic links, one path can have 80,000 names.
            None if !frames::admits(0) => Err(ENOMEM),
            None => Ok(self.adopt(name, self.node.lookup(name)?)),
        }
    }

    /// The dentry for a node that this directory has under this name.
    pub fn adopt(self: &Rc<Self>, name: &[u8], node: Rc<dyn Node>) -> Rc<Dentry> {
        // Another thread may have added the dentry while this one waited for a disk.
        self.known_child(name).unwrap_or_else(|| self.uncovered(name, node))
    }

    /// The same, whatever is mounted there.
    fn uncovered(self: &Rc<Self>, name: &[u8], node: Rc<dyn Node>) -> Rc<Dentry> {
        let known = self.children.borrow().get(name).and_then(Weak::upgrade);
        known.unwrap_or_else(|| {
            let child = Self::at(node, Some((self.clone(), name.to_vec())), self.mount.clone());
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
        let made = Self::at(node, Some((self.clone(), label)), self.mount.clone());
        made.removed.set(true);
        Ok(made)
    }

    fn take_child(&self, name: &[u8]) -> Option<Rc<Dentry>> {
        self.children.borrow_mut().remove(name)?.upgrade()
    }

    fn put_child(self: &Rc<Self>, name: &[u8], child: &Rc<Dentry>) {
        // It may be a mount point here, if it was renamed in another mount.
        for moved in child.covering().iter().chain([child]) {
            moved.place.replace(Some((self.clone(), name.to_vec())));
        }
        self.children.borrow_mut().insert(name.to_vec(), Rc::downgrade(child));
    }

    /// Removes a child from the cache when its name is removed or reused.
    pub fn forget(self: &Rc<Self>, name: &[u8]) {
        self.aliases().iter().flatten().chain([self]).for_each(|directory| directory.forget_here(name));
    }

    fn forget_here(&self, name: &[u8]) {
        if let Some(child) = self.take_child(name) {
            child.removed.set(true);
        }
    }

    /// Updates the cache after a child was renamed. `exchanged`: the file that had the new name has got the old one.
    pub fn move_child(self: &Rc<Self>, name: &[u8], new_parent: &Rc<Dentry>, new_name: &[u8], exchanged: bool) {
        for aliases in self.aliases().into_iter().zip(new_parent.aliases()) {
            match aliases {
                (Some(parent), Some(new_parent)) => parent.move_here(name, &new_parent, new_name, exchanged),
                (Some(parent), None) => parent.forget_here(name),
                (None, Some(new_parent)) => new_parent.forget_here(new_name),
                (None, None) => {}
            }
        }
        self.move_here(name, new_parent, new_name, exchanged);
    }

    fn move_here(self: &Rc<Self>, name: &[u8], new_parent: &Rc<Dentry>, new_name: &[u8], exchanged: bool) {
        let moved = self.take_child(name);
        if !exchanged {
            new_parent.forget_here(new_name);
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

    /// Its path for a process with this root directory. Of one beyond `PATH_MAX`, only the last names that exceed that.
    pub fn path_from(&self, root: Option<&Dentry>) -> Vec<u8> {
        let above = |at: &Dentry| at.place().filter(|_| root.is_none_or(|root| !core::ptr::eq(at, root)));
        let (mut names, mut bytes, mut next) = (Vec::new(), 0, above(self));
        while let Some((parent, name)) = next.filter(|_| bytes < PATH_MAX as usize) {
            (next, bytes) = (above(&parent), bytes + 1 + name.len());
            names.push(name);
        }
        let path: Vec<u8> = names.iter().rev().flat_map(|name| b"/".iter().chain(name)).copied().collect();
        if path.is_empty() { b"/".to_vec() } else { path }
    }

    /// The path that the root of its mount has in its file system.
    pub fn bound_path(&self) -> Vec<u8> {
        let Some(source) = &self.mount.source else { return b"/".to_vec() };
        let root = source.ancestors().take_while(|above| above.shares_mount(source)).last();
        source.path_from(root.as_deref())
    }

    /// Its path as the links in `/proc` show it.
    pub fn shown_path(&self) -> Answer<Vec<u8>> {
        let path = [self.path().as_slice(), if self.is_removed() { b" (deleted)" } else { b"" }].concat();
        if path.len() < PATH_MAX as usize { Ok(path) } else { Err(ENAMETOOLONG) }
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
