//! File systems in memory, optionally on top of the root image. A directory is read from the image at its first access.
//! A file uses the image's pages until they are written.

pub mod difference;

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;
use core::any::Any;
use core::cell::{Cell, RefCell};
use core::ops::Range;

use linux_raw_sys::general::{F_SEAL_FUTURE_WRITE, F_SEAL_GROW, F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_WRITE, TMPFS_MAGIC};

use super::image::Image;
use super::{
    Attributes, Change, Condition, Entry, Extended, New, Node, Positioned, RenameMode, Space, TYPE, hidden, mode,
};
use crate::clock;
use crate::errno::{
    ABSENT, Answer, EBUSY, EEXIST, ENODATA, ENOENT, ENOMEM, ENOSPC, ENOTDIR, ENOTEMPTY, EPERM, EXDEV, Errno,
};
use crate::memory::frames::{self, PAGE};
use crate::memory::pages::spill::Owner;
use crate::memory::pages::{Pages, Quota, Source};

/// The most bytes of names and values in the extended attributes of one file.
const MOST_EXTENDED: usize = 256 << 10;

/// A file system in memory.
struct System {
    number: u64,
    next_node: Cell<u64>,
    image: Option<Image>,
    quota: Option<Rc<Quota>>,
    /// Files of the image that have several names, by inode number in the image. Their changes must last even while
    /// all remaining names are in directories that were not read yet.
    linked: RefCell<BTreeMap<u64, Rc<MemoryNode>>>,
    /// Only a container's layer has one. Its pages spill.
    owner: Option<Rc<Owner>>,
    /// Where the image has the directories that were met, by inode number.
    directories: RefCell<BTreeMap<u64, Origin>>,
}

/// Where the image has a file.
#[derive(Clone, Copy)]
struct Origin {
    number: u64,
    /// The inode number of its directory.
    directory: u64,
    name: &'static [u8],
}

type Entries = super::entries::Entries<Rc<MemoryNode>>;

enum Content {
    /// `None`: not read yet from this inode of the image.
    Directory(RefCell<Option<Entries>>, u64),
    File(Rc<Pages>),
    Link(Vec<u8>),
    Special,
}

/// A file in memory.
pub struct MemoryNode {
    this: Weak<MemoryNode>,
    system: Rc<System>,
    attributes: Cell<Attributes>,
    extended: RefCell<Extended>,
    seals: Cell<u32>,
    read_only: Cell<bool>,
    /// `None`: it is not from the image.
    origin: Option<Origin>,
    /// Whether its attributes or names have changed since it was loaded or made.
    has_changed: Cell<bool>,
    content: Content,
}

/// Creates a file system from an image, or an empty one. Returns its root directory.
pub fn new(number: u64, image: Option<Image>, permissions: u32) -> Rc<dyn Node> {
    System::new(number, image, None, None).root(permissions)
}

/// The same for a container's layer, whose pages spill.
pub fn layer(number: u64, image: Option<Image>, owner: Rc<Owner>) -> Rc<dyn Node> {
    System::new(number, image, None, Some(owner)).root(0o755)
}

/// Creates an empty one whose files may have so many bytes.
pub fn limited(number: u64, permissions: u32, bytes: u64) -> Rc<dyn Node> {
    System::new(number, None, Some(Rc::new(Quota::new(bytes.div_ceil(PAGE)))), None).root(permissions)
}

/// Frees all below a directory. A loop does it, because programs can nest them deeper than a kernel stack allows.
pub fn empty(node: &Rc<dyn Node>) {
    let mut ahead = Vec::from_iter(own(node).ok().and_then(|node| node.this.upgrade()));
    while let Some(node) = ahead.pop() {
        node.system.linked.take();
        if let Content::Directory(entries, _) = &node.content {
            ahead.extend(entries.replace(Some(Entries::new())).into_iter().flat_map(Entries::into_values));
        }
    }
}

/// About the memory that the files of a node's file system take, without their pages.
pub fn bytes_of_names(node: &Rc<dyn Node>) -> u64 {
    own(node).map_or(0, |node| Rc::strong_count(&node.system) as u64 * hidden::BYTES_PER_FILE)
}

/// The names in a directory. One that was never read has none here, since nothing below it has changed.
pub fn loaded_names(directory: &Rc<dyn Node>) -> Vec<Rc<[u8]>> {
    let Ok(MemoryNode { content: Content::Directory(entries, _), .. }) = own(directory) else { return Vec::new() };
    entries.borrow().iter().flat_map(Entries::iter).map(|(name, _)| name.clone()).collect()
}

/// Visits the same names with their files, without a copy. `visit` must not change the directory.
pub fn visit_loaded(directory: &dyn Node, mut visit: impl FnMut(&[u8], &dyn Node)) {
    if let Some(MemoryNode { content: Content::Directory(entries, _), .. }) = directory.as_any().downcast_ref() {
        entries.borrow().iter().flatten().for_each(|(name, node)| visit(name, &**node));
    }
}

/// Takes [`make_read_only`] back for one file.
pub fn make_writable(node: &Rc<dyn Node>) -> Answer<()> {
    own(node).map(|node| node.read_only.set(false))
}

/// Makes a file, or a directory with all below it, like a read-only mount: it can be neither changed nor removed.
pub fn make_read_only(node: &Rc<dyn Node>) -> Answer<()> {
    let mut ahead = Vec::from_iter(own(node)?.this.upgrade());
    while let Some(node) = ahead.pop() {
        node.read_only.set(true);
        if node.is_directory() {
            node.with_entries(|entries| ahead.extend(entries.iter().map(|(_, node)| node.clone())))?;
        }
    }
    Ok(())
}

impl System {
    fn new(number: u64, image: Option<Image>, quota: Option<Rc<Quota>>, owner: Option<Rc<Owner>>) -> Rc<Self> {
        let (linked, directories) = Default::default();
        Rc::new(System { number, next_node: Cell::new(1 << 32), image, quota, linked, owner, directories })
    }

    /// `permissions`: those that it has without an image.
    fn root(self: &Rc<Self>, permissions: u32) -> Rc<MemoryNode> {
        match &self.image {
            Some(image) => self.load(image, Origin { number: image.root(), directory: image.root(), name: b"" }),
            None => {
                self.make(New { mode: mode::DIRECTORY | permissions, user: 0, group: 0, device: 0, target: Vec::new() })
            }
        }
    }

    fn pages(&self, source: Source) -> Rc<Pages> {
        match (&self.owner, source) {
            (Some(owner), source) => Pages::of_layer(source, owner),
            (None, Source::Zero) => Rc::new(Pages::within(self.quota.clone())),
            (None, source) => Rc::new(Pages::new(source)),
        }
    }

    /// The node for a file of the image.
    fn load(self: &Rc<Self>, image: &Image, origin: Origin) -> Rc<MemoryNode> {
        let number = origin.number;
        if let Some(known) = self.linked.borrow().get(&number) {
            return known.clone();
        }
        let inode = image.inode(number);
        let content = match inode.mode & TYPE {
            mode::DIRECTORY => Content::Directory(RefCell::new(None), number),
            mode::REGULAR => Content::File(self.pages(image.source(&inode))),
            mode::LINK => Content::Link(image.data(&inode).to_vec()),
            _ => Content::Special,
        };
        let attributes = Attributes {
            system: self.number,
            number: number + 1,
            mode: inode.mode,
            links: inode.links,
            user: inode.user,
            group: inode.group,
            device: image.device(&inode),
            size: inode.size,
            blocks: inode.size.div_ceil(PAGE) * 8,
            times_ns: [inode.modified_ns; 3],
        };
        let node = self.node(attributes, Some(origin), content);
        if self.owner.is_some() && node.is_directory() && !origin.name.is_empty() {
            self.directories.borrow_mut().insert(number, origin);
        }
        node.extended.replace(image.extended(number));
        if inode.links > 1 && inode.mode & TYPE != mode::DIRECTORY {
            self.linked.borrow_mut().insert(number, node.clone());
        }
        node
    }

    /// The entries of this directory of the image.
    fn load_directory(self: &Rc<Self>, directory: u64) -> Answer<Entries> {
        let image = self.image.as_ref().expect("a directory that is not made here is the image's");
        let mut entries = Entries::new();
        for (name, number) in image.entries(&image.inode(directory)).rev() {
            if !frames::admits(0) {
                return Err(ENOMEM);
            }
            entries.insert(name, self.load(image, Origin { number, directory, name }));
        }
        Ok(entries)
    }

    fn make(self: &Rc<Self>, new: New) -> Rc<MemoryNode> {
        let number = self.next_node.get();
        self.next_node.set(number + 1);
        let (size, content) = match new.mode & TYPE {
            mode::DIRECTORY => (0, Content::Directory(RefCell::new(Some(Entries::new())), 0)),
            mode::LINK => (new.target.len(), Content::Link(new.target)),
            mode::REGULAR => (0, Content::File(self.pages(Source::Zero))),
            _ => (0, Content::Special),
        };
        let attributes = Attributes {
            system: self.number,
            number,
            mode: new.mode,
            links: if new.mode & TYPE == mode::DIRECTORY { 2 } else { 1 },
            user: new.user,
            group: new.group,
            device: new.device,
            size: size as u64,
            blocks: 0,
            times_ns: [clock::wall_ns(); 3],
        };
        self.node(attributes, None, content)
    }

    fn node(self: &Rc<Self>, attributes: Attributes, origin: Option<Origin>, content: Content) -> Rc<MemoryNode> {
        Rc::new_cyclic(|this| MemoryNode {
            this: this.clone(),
            system: self.clone(),
            attributes: Cell::new(attributes),
            extended: RefCell::default(),
            seals: Cell::new(F_SEAL_SEAL),
            read_only: Cell::new(false),
            origin,
            has_changed: Cell::new(false),
            content,
        })
    }
}

impl MemoryNode {
    fn with_entries<T>(&self, with: impl FnOnce(&mut Entries) -> T) -> Answer<T> {
        let Content::Directory(entries, number) = &self.content else { return Err(ENOTDIR) };
        let mut entries = entries.borrow_mut();
        match &mut *entries {
            Some(entries) => Ok(with(entries)),
            unread => Ok(with(unread.insert(self.system.load_directory(*number)?))),
        }
    }

    fn update(&self, with: impl FnOnce(&mut Attributes)) {
        let mut attributes = self.attributes.get();
        with(&mut attributes);
        attributes.times_ns[2] = clock::wall_ns();
        self.attributes.set(attributes);
        self.has_changed.set(true);
        self.system.owner.iter().for_each(|owner| owner.has_changed.set(true));
    }

    /// Fails if this name is like a mount point: see [`make_read_only`].
    fn permit_removal(&self, name: &[u8]) -> Answer<()> {
        let is_fixed = self.with_entries(|entries| entries.get(name).is_some_and(|node| node.read_only.get()))?;
        if is_fixed { Err(EBUSY) } else { Ok(()) }
    }

    fn get(&self, name: &[u8]) -> Answer<Option<Rc<MemoryNode>>> {
        self.with_entries(|entries| entries.get(name).cloned())
    }

    /// Gives a name to another file, or removes it.
    fn set(&self, name: &[u8], node: Option<Rc<MemoryNode>>) -> Answer<()> {
        let links = |node: &Option<Rc<MemoryNode>>| u32::from(node.as_ref().is_some_and(|node| node.is_directory()));
        let gained = links(&node);
        let old = self.with_entries(|entries| match node {
            Some(node) => entries.insert(name, node),
            None => entries.remove(name),
        })?;
        self.update(|attributes| {
            attributes.links = attributes.links + gained - links(&old);
            attributes.times_ns[1] = clock::wall_ns();
        });
        Ok(())
    }

    /// The same, with nothing to do if the name has that file already.
    fn put(&self, name: &[u8], node: Option<Rc<MemoryNode>>) -> Answer<()> {
        if self.get(name)?.as_ref().map(Rc::as_ptr) == node.as_ref().map(Rc::as_ptr) {
            Ok(())
        } else {
            self.set(name, node)
        }
    }

    /// Called before it loses a name. Fails for a directory that is not empty.
    fn drop_link(&self) -> Answer<()> {
        if self.is_directory() && self.with_entries(|entries| !entries.is_empty())? {
            return Err(ENOTEMPTY);
        }
        self.update(|attributes| attributes.links -= if self.is_directory() { 2 } else { 1 });
        if let Attributes { links: 0, number, .. } = self.attributes.get() {
            self.system.linked.borrow_mut().remove(&(number - 1));
        }
        Ok(())
    }

    fn is_directory(&self) -> bool {
        matches!(self.content, Content::Directory(..))
    }
}

/// Fails if files must take no more memory.
fn permit_growth() -> Answer<()> {
    if frames::has_room_for_files() { Ok(()) } else { Err(ENOSPC) }
}

/// Whether a change has failed only because a page has spilled.
fn is_absent(error: Errno) -> Answer<bool> {
    if error == ABSENT { Ok(true) } else { Err(error) }
}

/// Converts a node to the type of this module, and fails for other file systems.
fn own(node: &Rc<dyn Node>) -> Answer<&MemoryNode> {
    node.as_any().downcast_ref().ok_or(EXDEV)
}

impl Node for MemoryNode {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn attributes(&self) -> Attributes {
        let mut attributes = self.attributes.get();
        if let Content::File(pages) = &self.content {
            attributes.blocks = attributes.blocks.max(pages.allocated_bytes() / 512);
        }
        attributes
    }

    fn change(&self, change: Change) -> Answer<()> {
        let (old, seals) = (self.attributes.get().size, self.seals.get());
        let is_sealed = |new: u64| new < old && seals & F_SEAL_SHRINK != 0 || new > old && seals & F_SEAL_GROW != 0;
        if change.size.is_some_and(is_sealed) {
            return Err(EPERM);
        }
        if let Some(size) = change.size
            && let Content::File(pages) = &self.content
            && size <= old
        {
            while pages.truncate(size).map(|()| false).or_else(is_absent)? {
                pages.prepare(size, 0, true)?;
            }
        }
        self.update(|attributes| {
            attributes.mode = attributes.mode & TYPE | change.permissions.unwrap_or(attributes.mode) & !TYPE;
            attributes.user = change.user.unwrap_or(attributes.user);
            attributes.group = change.group.unwrap_or(attributes.group);
            attributes.size = change.size.unwrap_or(attributes.size);
            attributes.times_ns[0] = change.accessed_ns.unwrap_or(attributes.times_ns[0]);
            attributes.times_ns[1] = change.modified_ns.unwrap_or(attributes.times_ns[1]);
        });
        Ok(())
    }

    fn lookup(&self, name: &[u8]) -> Answer<Rc<dyn Node>> {
        self.get(name)?.map(|node| node as Rc<dyn Node>).ok_or(ENOENT)
    }

    fn create(&self, name: &[u8], new: New) -> Answer<Rc<dyn Node>> {
        if self.system.owner.is_some() {
            hidden::make_room(0);
            // It may have been removed while pages spilled.
            if self.attributes.get().links == 0 {
                return Err(ENOENT);
            }
        }
        permit_growth()?;
        if self.get(name)?.is_some() {
            return Err(EEXIST);
        }
        let node = self.system.make(new);
        self.set(name, Some(node.clone()))?;
        Ok(node)
    }

    fn link(&self, name: &[u8], target: &Rc<dyn Node>) -> Answer<()> {
        permit_growth()?;
        let target = own(target)?;
        if target.is_directory() {
            return Err(EPERM);
        }
        if !Rc::ptr_eq(&self.system, &target.system) {
            return Err(EXDEV);
        }
        let target = target.this.upgrade().ok_or(ENOENT)?;
        if self.get(name)?.is_some() {
            return Err(EEXIST);
        }
        target.update(|attributes| attributes.links += 1);
        self.set(name, Some(target))
    }

    fn unlink(&self, name: &[u8], _directory: bool) -> Answer<()> {
        self.permit_removal(name)?;
        self.get(name)?.ok_or(ENOENT)?.drop_link()?;
        self.set(name, None)
    }

    fn rename(&self, name: &[u8], to: &Rc<dyn Node>, new_name: &[u8], how: RenameMode) -> Answer<()> {
        let to = own(to)?;
        self.permit_removal(name)?;
        to.permit_removal(new_name)?;
        let moved = self.get(name)?.ok_or(ENOENT)?;
        let exchanged = match (how, to.get(new_name)?) {
            (RenameMode::Exchange, other) => Some(other.ok_or(ENOENT)?),
            (RenameMode::NoReplace, Some(_)) => return Err(EEXIST),
            (RenameMode::Replace, Some(replaced)) => replaced.drop_link().map(|()| None)?,
            (_, None) => None,
        };
        exchanged.iter().chain([&moved]).for_each(|node| node.update(|_| ()));
        self.set(name, exchanged)?;
        to.set(new_name, Some(moved))
    }

    fn entries_from(&self, position: u64, wanted: usize) -> Answer<Vec<Positioned>> {
        let entry = |(name, node, next): (&[u8], &Rc<MemoryNode>, u64)| {
            let attributes = node.attributes.get();
            (Entry { name: name.to_vec(), number: attributes.number, kind: attributes.mode & TYPE }, next)
        };
        self.with_entries(|entries| entries.starting_at(position).take(wanted).map(entry).collect())
    }

    fn target(&self) -> Answer<Vec<u8>> {
        match &self.content {
            Content::Link(target) => Ok(target.clone()),
            _ => Err(crate::errno::EINVAL),
        }
    }

    fn allocate(&self, bytes: Range<u64>) -> Answer<()> {
        if self.seals.get() & F_SEAL_GROW != 0 && bytes.end > self.attributes.get().size {
            return Err(EPERM);
        }
        let (pages, range) = (self.pages().ok_or(EPERM)?, bytes.start / PAGE..bytes.end.div_ceil(PAGE));
        let count = range.end - range.start;
        let fits_on_disk = || self.space().ok().flatten().is_some_and(|space| space.blocks[2] >= count);
        match pages.allocate(range) {
            // Pages of zeros would only spill, and the storage reserves nothing.
            Err(ENOSPC) if pages.can_spill() && fits_on_disk() => Ok(()),
            allocated => allocated,
        }
    }

    fn punch_hole(&self, bytes: Range<u64>) -> Answer<()> {
        if self.seals.get() & (F_SEAL_WRITE | F_SEAL_FUTURE_WRITE) != 0 {
            return Err(EPERM);
        }
        let pages = self.pages().ok_or(EPERM)?;
        while pages.punch_hole(bytes.clone()).map(|()| false).or_else(is_absent)? {
            pages.prepare(bytes.start, (bytes.end - bytes.start) as usize, true)?;
        }
        Ok(())
    }

    fn is_read_only(&self) -> bool {
        self.read_only.get()
    }

    fn space(&self) -> Answer<Option<Space>> {
        if self.system.owner.is_some() {
            return Ok(hidden::get().and_then(|hidden| hidden.space()));
        }
        let (free, total) = frames::usage();
        Ok(self.system.quota.as_ref().map(|quota| Space {
            magic: TMPFS_MAGIC.into(),
            block_bytes: PAGE,
            blocks: [quota.pages, quota.left(), quota.left()],
            files: [total, free],
        }))
    }

    fn seals(&self) -> Option<&Cell<u32>> {
        matches!(self.content, Content::File(_)).then_some(&self.seals)
    }

    fn extended(&self) -> Answer<Extended> {
        Ok(self.extended.borrow().clone())
    }

    fn set_extended(&self, name: &[u8], value: Option<&[u8]>, condition: Condition) -> Answer<()> {
        let mut all = self.extended.borrow_mut();
        match (all.contains_key(name), condition, value) {
            (true, Condition::Absent, _) => return Err(EEXIST),
            (false, Condition::Present, _) => return Err(ENODATA),
            (.., None) => drop(all.remove(name)),
            (.., Some(value)) => {
                let others =
                    all.iter().filter(|(other, _)| *other != name).map(|(name, value)| name.len() + value.len());
                if others.sum::<usize>() + name.len() + value.len() > MOST_EXTENDED {
                    return Err(ENOSPC);
                }
                permit_growth()?;
                all.insert(name.to_vec(), value.to_vec());
            }
        }
        self.update(|_| ());
        Ok(())
    }

    fn pages(&self) -> Option<Rc<Pages>> {
        match &self.content {
            Content::File(pages) => Some(pages.clone()),
            _ => None,
        }
    }
}
