//! Volumes: ext4 file systems on the machine's disk. Data that a program has synced survive the end of all hosts.
//!
//! The contents of files are in the page cache. They are written to the disk when they are synced, when there are many,
//! and every few seconds. One thread at a time uses the file system. Other threads run while it waits for the disk.
//!
//! Many programs replace a file without a sync: by a rename, or by a truncation. As with ext4's `auto_da_alloc`, the new
//! contents are then written before the next commit, so that a crash does not leave the file empty.

use alloc::rc::{Rc, Weak};
use alloc::vec;
use alloc::vec::Vec;
use core::any::Any;
use core::cell::{Cell, RefCell};
use core::ops::Range;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use lockstep_ext4::{Changes, Error, FileSystem, LOST_AND_FOUND, ROOT, RenameMode};
use lockstep_heap::for_cache;
use lockstep_runtime::report;
use lockstep_runtime::single::Single;

use super::inode_cache::InodeCache;
use super::{
    Attributes, Change, Condition, Dentry, Entry, Extended, New, Node, Positioned, Space, TYPE, group_commit, is_dots,
    mode,
};
use crate::clock;
use crate::errno::{Answer, EINVAL, EIO, ENOSPC, EXDEV, Errno};
use crate::fs::disk::{self, Disk, FailedInodes};
use crate::memory::frames::{self, PAGE};
use crate::memory::pages::{self, Pages, Source, Store, Stored, Waiting};
use crate::sched::{self, Lock, Locked, WaitQueue};

/// How long written data stay only in memory, unless a program syncs them.
const WRITE_BACK_NS: u64 = 5_000_000_000;
/// The same after the power button: the power is cut when the programs' time to end is over.
const LAST_WRITE_BACK_NS: u64 = 50_000_000;
/// Pages per read when a file is read sequentially.
const READ_AHEAD: u64 = 64;
/// Maximum number of pages in one read.
const MOST_READ: u64 = 64;
/// So many cached files stay even when memory is short.
const MIN_CACHED_FILES: usize = 4096;
/// Each write-back visits all cached files.
const MAX_CACHED_FILES: usize = 128 << 10;
/// Between these bounds, a volume caches one file for this many pages of memory, rounded up to a power of two.
const PAGES_PER_CACHED_FILE: usize = 8;

pub(super) type System = FileSystem<Disk>;

/// A mounted file system.
pub struct Volume {
    /// File system number.
    number: u64,
    read_only: bool,
    /// Whether listings leave out an empty `lost+found`.
    hides_lost_and_found: Cell<bool>,
    system: Lock<System>,
    /// The files that were accessed, by inode.
    nodes: RefCell<InodeCache<Rc<VolumeNode>>>,
    /// Files without a name. Their space is freed when they are closed.
    unlinked: RefCell<Vec<u32>>,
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

static IS_ENDING: AtomicBool = AtomicBool::new(false);

pub(super) fn volumes() -> Vec<Rc<Volume>> {
    VOLUMES.borrow_mut().clone()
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
    let (read_only, failed) = (read_only || disk.is_read_only(), disk.failed_inodes());
    let system = FileSystem::mount(disk, read_only).map_err(|error| {
        report!("linux: cannot mount the disk: {error}");
        errno(error)
    })?;
    let others = volumes();
    let volume = Rc::new(Volume {
        number: super::system::FIRST_VOLUME + others.len() as u64,
        read_only,
        hides_lost_and_found: Cell::new(false),
        system: Lock::new(system),
        nodes: RefCell::new(InodeCache::new()),
        unlinked: RefCell::default(),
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

/// Makes all earlier changes durable.
pub fn sync() -> Answer<()> {
    // Sync all volumes, even if one fails.
    volumes().iter().map(|volume| volume.sync()).fold(Ok(()), Answer::and)
}

/// Writes dirty pages back if they use too much memory.
pub fn limit_dirty() {
    if pages::dirty() > frames::usage().1 / 8 {
        write_back();
    }
}

/// Writes all dirty pages back, so that they can be freed.
pub fn write_back() {
    for volume in volumes() {
        volume.write_back();
    }
}

/// Frees cached pages that can be read from the disk again, and metadata too unless that leaves much memory free. Returns
/// false if some pages were borrowed.
pub fn reclaim() -> bool {
    let Some(volumes) = VOLUMES.try_borrow_mut() else { return false };
    let mut is_complete = true;
    for nodes in volumes.iter().map(|volume| volume.nodes.try_borrow()) {
        is_complete &= nodes.is_ok();
        for pages in nodes.iter().flat_map(|nodes| nodes.after(0)).filter_map(|node| node.pages.as_ref()) {
            is_complete &= pages.evict();
        }
    }
    let (free, total) = frames::usage();
    if is_complete && free < total / 8 {
        volumes.iter().for_each(|volume| volume.shrink_metadata());
    }
    is_complete
}

/// Writes everything back, and unmounts the file systems, so that they need no recovery.
pub fn unmount() {
    for volume in volumes() {
        volume.write_back();
        let mut system = volume.lock();
        volume.release_unlinked(&mut system, true);
        if let Err(error) = system.unmount() {
            report!("linux: volume: {error}");
        }
    }
    super::discard::finish();
}

/// From now on, changes are written back almost at once.
pub fn expect_the_end() {
    IS_ENDING.store(true, Relaxed);
    volumes().iter().take(1).for_each(|volume| volume.changes.wake());
}

/// A kernel thread that writes changes back every few seconds.
pub extern "C" fn write_back_regularly() -> ! {
    let volumes = volumes();
    let nobody = WaitQueue::new();
    loop {
        let has_changed = || volumes.iter().any(|volume| volume.changed.get()).then_some(());
        sched::wait_uninterrupted(&volumes[0].changes, has_changed);
        let due_ns = clock::now_ns() + WRITE_BACK_NS;
        sched::sleep(&nobody, Some(clock::now_ns() + LAST_WRITE_BACK_NS));
        while !IS_ENDING.load(Relaxed) && clock::now_ns() < due_ns {
            sched::sleep(&volumes[0].changes, Some(due_ns));
        }
        for volume in volumes.iter().filter(|volume| volume.changed.get()) {
            volume.changed.set(volume.write_back());
            let mut system = volume.lock_to_commit();
            if let Err(error) = system.commit() {
                report!("linux: volume: {error}");
            }
            if system.waits_for_space() {
                volume.changed.set(true);
            }
        }
    }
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
        self.release_unlinked(&mut system, false);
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

    /// Evicts the older half of the files, and the file system's blocks that were not used recently.
    fn shrink_metadata(&self) {
        self.system.if_unlocked(System::shrink_cache);
        let Ok(mut nodes) = self.nodes.try_borrow_mut() else { return };
        let limit = MIN_CACHED_FILES.max(if frames::is_exhausted() { 0 } else { nodes.len() / 2 });
        // Rewriting a program again would take more memory than this frees.
        nodes.shrink_to(limit, |node| node.is_pinned() || node.pages.as_ref().is_some_and(|pages| pages.has_derived()));
    }

    fn cached(&self, number: u32) -> Option<Rc<VolumeNode>> {
        self.nodes.borrow().get(number).cloned()
    }

    fn change(&self) {
        if !self.changed.replace(true) {
            self.changes.wake();
        }
    }

    /// Frees files without a name that are no longer in use, or `all` of them.
    fn release_unlinked(&self, system: &mut System, all: bool) {
        let unlinked = self.unlinked.take();
        for number in unlinked {
            let used = self.nodes.borrow().get(number).is_some_and(|node| node.is_used());
            if (used && !all) || system.waits_for_space() {
                self.unlinked.borrow_mut().push(number);
                continue;
            }
            let node = self.nodes.borrow_mut().remove(number);
            drop(node);
            self.failed.borrow_mut().remove(&number);
            match system.release(number) {
                // Its blocks can be discarded only after a commit.
                Ok(()) => self.change(),
                Err(_) if system.waits_for_space() => self.unlinked.borrow_mut().push(number),
                Err(error) => report!("linux: volume: {error}"),
            }
        }
    }

    /// The node for this inode.
    fn node(self: &Rc<Self>, system: &mut System, number: u32) -> Answer<Rc<VolumeNode>> {
        if let Some(known) = self.nodes.borrow_mut().touch(number) {
            return Ok(known.clone());
        }
        let attributes = self.attributes(system, number)?;
        let make = |this: &Weak<VolumeNode>| {
            let stored = Stored::new(this.clone());
            let regular = attributes.mode & TYPE == mode::REGULAR;
            VolumeNode {
                volume: self.clone(),
                number,
                attributes: Cell::new(attributes),
                times_changed: Cell::new(false),
                was_emptied: Cell::new(false),
                pages: regular.then(|| Rc::new(Pages::new(Source::Stored(stored, attributes.size)))),
                error: Cell::new(None),
            }
        };
        let node = for_cache(|| Rc::new_cyclic(make));
        let limit = (frames::usage().1 as usize / PAGES_PER_CACHED_FILE).clamp(MIN_CACHED_FILES, MAX_CACHED_FILES);
        self.nodes.borrow_mut().insert(number, node.clone(), limit.next_power_of_two(), VolumeNode::is_pinned);
        Ok(node)
    }

    fn attributes(&self, system: &mut System, inode: u32) -> Answer<Attributes> {
        let a = system.attributes(inode).map_err(errno)?;
        Ok(Attributes {
            system: self.number,
            number: inode.into(),
            mode: u32::from(a.file_type.mode() | a.permissions),
            links: a.links.into(),
            user: a.uid,
            group: a.gid,
            device: device_number(a.device),
            size: a.size,
            blocks: a.sectors,
            times_ns: [a.accessed, a.modified, a.changed].map(|time| time as u64),
        })
    }

    /// Writes all files back. Returns whether programs still have mappings through which they can write without a
    /// system call.
    fn write_back(&self) -> bool {
        let mut system = self.system.lock();
        if system.waits_for_space() {
            // While this fails, the pages stay dirty.
            let _ = system.commit();
        }
        drop(system);
        let pinned_after = |inode| self.nodes.borrow().after(inode).find(|node| node.is_pinned()).cloned();
        let (mut last, mut mapped) = (0, false);
        // Files with higher numbers are new, and a program may create them as fast as they are written.
        let highest = self.nodes.borrow().after(0).next_back().map_or(0, |node| node.number);
        while let Some(node) = pinned_after(last).filter(|node| node.number <= highest) {
            last = node.number;
            mapped |= node.pages.as_ref().is_some_and(|pages| pages.look_at_mapped());
            if node.must_be_written() {
                node.write_most_back();
                node.write_back(&mut self.lock(), true);
            }
        }
        mapped
    }

    fn sync(&self) -> Answer<()> {
        self.write_back();
        let mut system = self.lock_to_commit();
        // Some pages were not written then.
        if system.waits_for_space() { Err(ENOSPC) } else { system.commit().map_err(errno) }
    }

    /// Updates a file after one of its names was removed.
    fn removed(&self, system: &mut System, removed: lockstep_ext4::Removed) {
        if let Some(node) = self.cached(removed.inode) {
            node.refresh(system);
        }
        if removed.last {
            self.unlinked.borrow_mut().push(removed.inode);
        }
    }
}

/// Converts a device number to the encoding of `dev_t`.
fn device_number((major, minor): (u32, u32)) -> u64 {
    let (major, minor) = (u64::from(major), u64::from(minor));
    minor & 0xff | (major & 0xfff) << 8 | (minor & !0xff) << 12
}

/// A new file in the terms of ext4.
pub(super) fn new_inode(new: &New) -> Answer<lockstep_ext4::New<'_>> {
    use lockstep_ext4::Node as Kind;
    let (major, minor) = ((new.device >> 8) as u32 & 0xfff, (new.device & 0xff | new.device >> 12 & 0xfff_ff00) as u32);
    let node = match new.mode & TYPE {
        mode::REGULAR => Kind::Regular,
        mode::DIRECTORY => Kind::Directory,
        mode::LINK => Kind::Symlink(&new.target),
        mode::FIFO => Kind::Fifo,
        mode::SOCKET => Kind::Socket,
        mode::CHARACTER => Kind::CharacterDevice(major, minor),
        mode::BLOCK => Kind::BlockDevice(major, minor),
        _ => return Err(EINVAL),
    };
    Ok(lockstep_ext4::New { node, permissions: (new.mode & !TYPE) as u16, uid: new.user, gid: new.group })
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

/// A file of a volume.
struct VolumeNode {
    volume: Rc<Volume>,
    number: u32,
    /// For regular files, size and times may be newer than on the disk.
    attributes: Cell<Attributes>,
    times_changed: Cell<bool>,
    /// Whether it has lost its contents by a truncation since it was last closed.
    was_emptied: Cell<bool>,
    /// The contents of a regular file.
    pages: Option<Rc<Pages>>,
    /// An error while data were written back, which no program has been told yet.
    error: Cell<Option<Errno>>,
}

impl VolumeNode {
    /// Converts a node to one of this volume, and fails for other file systems.
    fn own<'a>(&self, node: &'a Rc<dyn Node>) -> Answer<&'a VolumeNode> {
        let node: Option<&VolumeNode> = node.as_any().downcast_ref();
        node.filter(|node| Rc::ptr_eq(&node.volume, &self.volume)).ok_or(EXDEV)
    }

    /// Whether the file is open or mapped.
    fn is_used(self: &Rc<Self>) -> bool {
        Rc::strong_count(self) > 1 || self.pages.as_ref().is_some_and(|pages| Rc::strong_count(pages) > 1)
    }

    fn must_be_written(&self) -> bool {
        self.times_changed.get() || self.pages.as_ref().is_some_and(|pages| pages.dirty_runs() > 0)
    }

    /// Whether it has state that is not on the disk.
    fn is_needed(&self) -> bool {
        self.must_be_written()
            || self.pages.as_ref().is_some_and(|pages| pages.may_have_mapped_writes())
            || self.error.get().is_some()
            || self.attributes.get().links == 0
    }

    /// Whether it must stay in the cache.
    fn is_pinned(self: &Rc<Self>) -> bool {
        self.is_used() || self.is_needed()
    }

    /// Updates the attributes after an operation has changed them on the disk.
    fn refresh(&self, system: &mut System) {
        let Ok(mut new) = self.volume.attributes(system, self.number) else { return };
        let old = self.attributes.get();
        if self.pages.is_some() {
            new.size = old.size;
            if self.times_changed.get() {
                new.times_ns = old.times_ns;
            }
        }
        self.attributes.set(new);
    }

    /// See [`Node::entries_from`].
    fn read_directory(&self, system: &mut System, mut position: u64) -> Answer<Vec<Positioned>> {
        let hides = self.number == ROOT && self.volume.hides_lost_and_found.get();
        let convert = |lockstep_ext4::Entry { name, inode, file_type, cookie }| {
            (Entry { name, number: inode.into(), kind: file_type.mode().into() }, cookie)
        };
        loop {
            let mut part = system.read_directory(self.number, position).map_err(errno)?;
            let Some(last) = part.last() else { return Ok(Vec::new()) };
            position = last.cookie;
            part.retain(|entry| !(hides && entry.name == LOST_AND_FOUND && has_only(system, entry.inode, &[])));
            if !part.is_empty() {
                return Ok(part.into_iter().map(convert).collect());
            }
        }
    }

    /// Writes one run of dirty pages. Returns false if there are none, or if they must wait for space.
    fn write_run(&self, system: &mut System) -> bool {
        let Some(pages) = self.pages.as_ref().filter(|_| !system.waits_for_space()) else { return false };
        let Some((offset, bytes)) = pages.take_dirty(self.attributes.get().size) else { return false };
        if let Err(error) = system.write(self.number, offset, &bytes) {
            report!("linux: volume: cannot write inode {}: {error}", self.number);
            self.error.set(Some(errno(error)));
        }
        true
    }

    /// Writes most dirty pages. Releases the lock after each run, so that other threads can use the file system.
    fn write_most_back(&self) {
        for _ in 1..self.pages.as_ref().map_or(0, |pages| pages.dirty_runs()) {
            self.write_run(&mut self.volume.lock());
        }
    }

    /// Writes all dirty pages, and the times if `times`.
    fn write_back(&self, system: &mut System, times: bool) {
        let Some(pages) = &self.pages else { return };
        pages.look_at_mapped();
        while self.write_run(system) {}
        if times && !system.waits_for_space() && self.times_changed.replace(false) {
            let [accessed, modified, changed] = self.attributes.get().times_ns.map(|time| Some(time as i64));
            let changes = Changes { accessed, modified, changed, ..Changes::default() };
            if let Err(error) = system.set_attributes(self.number, &changes) {
                self.error.set(Some(errno(error)));
            }
        }
        self.refresh(system);
    }

    /// The error that the next sync will report.
    fn write_error(&self) -> Option<Errno> {
        self.error.get().or(self.volume.failed.borrow().contains(&self.number).then_some(EIO))
    }

    /// Writes a file that is about to replace another one. After an error, that one must stay.
    fn write_before_rename(&self, system: &mut System) -> Answer<()> {
        system.make_room().map_err(errno)?;
        self.write_back(system, true);
        self.write_error().or(system.waits_for_space().then_some(ENOSPC)).map_or(Ok(()), Err)
    }

    fn make_durable(&self, data: bool) -> Answer<()> {
        self.write_most_back();
        let mut system = self.volume.lock_to_commit();
        // If the storage runs full after this, the run that fails leaves an error.
        system.make_room().map_err(errno)?;
        self.write_back(&mut system, !data);
        let committed = system.commit().map_err(errno);
        let has_failed = self.volume.failed.borrow_mut().remove(&self.number);
        let failed = has_failed.then(|| if system.device().was_full() { ENOSPC } else { EIO });
        self.error.take().or(failed).map_or(committed, Err)
    }
}

impl Store for VolumeNode {
    fn load(&self, wanted: Range<u64>, waiting: Waiting) -> Answer<()> {
        if waiting == Waiting::Alone {
            return sched::alone(disk::poll, disk::sleep, || self.load(wanted, Waiting::WithOthers));
        }
        let Some(pages) = &self.pages else { return Ok(()) };
        if pages.absent(wanted.start, wanted.end, 1).is_none() {
            return Ok(());
        }
        let mut system = self.volume.lock();
        while let Some(absent) = pages.absent(wanted.start, wanted.end, MOST_READ) {
            let in_order = absent.start == 0 || pages.is_cached(absent.start - 1);
            let ahead = if in_order { READ_AHEAD } else { 1 };
            let end = absent.end.min(wanted.end.max(absent.start + ahead));
            let mut bytes = vec![0; ((end - absent.start) * PAGE) as usize];
            system.read(self.number, absent.start * PAGE, &mut bytes).map_err(errno)?;
            pages.fill(absent.start, &bytes)?;
        }
        Ok(())
    }

    fn modified(&self) {
        let _ = self.written(0);
    }

    fn reserve(&self, pages: Range<u64>) -> Answer<()> {
        let mut system = self.volume.lock_to_change();
        system.allocate(self.number, pages.start * PAGE, (pages.end - pages.start) * PAGE).map_err(errno)?;
        self.refresh(&mut system);
        Ok(())
    }

    fn sync(&self) -> Answer<()> {
        self.make_durable(true)
    }
}

impl Node for VolumeNode {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn attributes(&self) -> Attributes {
        self.attributes.get()
    }

    fn change(&self, change: Change) -> Answer<()> {
        let mut system = self.volume.lock_to_change();
        let size = change.size.filter(|&size| !change.grows_only || size > self.attributes.get().size);
        if let (Some(size), Some(pages)) = (size, &self.pages) {
            let shrinks = size < self.attributes.get().size;
            if shrinks {
                // The cache must not be cut if the file cannot be.
                system.make_room().map_err(errno)?;
                pages.truncate(size)?;
                self.was_emptied.set(self.was_emptied.get() || size == 0);
                self.attributes.set(Attributes { size, ..self.attributes.get() });
            }
            system.truncate(self.number, size).map_err(errno)?;
            // Another thread may have written after the new end meanwhile.
            let now = self.attributes.get();
            self.attributes.set(Attributes { size: now.size.max(size), ..now });
        }
        // Write times that are only in memory, too.
        let pending = self.times_changed.replace(false).then(|| self.attributes.get().times_ns[1]);
        let changes = Changes {
            permissions: change.permissions.map(|bits| bits as u16),
            uid: change.user,
            gid: change.group,
            accessed: change.accessed_ns.map(|time| time as i64),
            modified: change.modified_ns.or(pending).map(|time| time as i64),
            changed: None,
        };
        system.set_attributes(self.number, &changes).map_err(errno)?;
        self.refresh(&mut system);
        Ok(())
    }

    fn lookup(&self, name: &[u8]) -> Answer<Rc<dyn Node>> {
        let mut system = self.volume.lock();
        let number = system.lookup(self.number, name).map_err(errno)?;
        Ok(self.volume.node(&mut system, number)?)
    }

    fn create(&self, name: &[u8], new: New) -> Answer<Rc<dyn Node>> {
        let new = new_inode(&new)?;
        let mut system = self.volume.lock_to_change();
        let number = system.create(self.number, name, &new).map_err(errno)?;
        self.refresh(&mut system);
        Ok(self.volume.node(&mut system, number)?)
    }

    fn link(&self, name: &[u8], target: &Rc<dyn Node>) -> Answer<()> {
        let target = self.own(target)?;
        let mut system = self.volume.lock_to_change();
        system.link(target.number, self.number, name).map_err(errno)?;
        self.volume.unlinked.borrow_mut().retain(|&number| number != target.number);
        target.refresh(&mut system);
        self.refresh(&mut system);
        Ok(())
    }

    fn unlink(&self, name: &[u8], directory: bool) -> Answer<()> {
        let mut system = self.volume.lock_to_change();
        let removed = match directory {
            true => system.remove_directory(self.number, name),
            false => system.unlink(self.number, name),
        };
        self.volume.removed(&mut system, removed.map_err(errno)?);
        self.refresh(&mut system);
        Ok(())
    }

    fn rename(&self, name: &[u8], to: &Rc<dyn Node>, new_name: &[u8], how: RenameMode) -> Answer<()> {
        let to = self.own(to)?;
        let mut system = self.volume.lock_to_change();
        if let (Ok(moved), Ok(other)) = (system.lookup(self.number, name), system.lookup(to.number, new_name)) {
            let replacing = [moved].into_iter().chain(matches!(how, RenameMode::Exchange).then_some(other));
            for node in replacing.filter_map(|number| self.volume.cached(number)) {
                node.write_before_rename(&mut system)?;
            }
        }
        let replaced = system.rename((self.number, name), (to.number, new_name), how).map_err(errno)?;
        if let Some(replaced) = replaced {
            self.volume.removed(&mut system, replaced);
        }
        // The files have a new time of change.
        for (directory, name) in [(self.number, name), (to.number, new_name)] {
            let inode = system.lookup(directory, name).ok();
            let moved = inode.and_then(|inode| self.volume.cached(inode));
            moved.inspect(|moved| moved.refresh(&mut system));
        }
        self.refresh(&mut system);
        to.refresh(&mut system);
        Ok(())
    }

    fn entries_from(&self, position: u64, _wanted: usize) -> Answer<Vec<Positioned>> {
        self.read_directory(&mut self.volume.lock(), position)
    }

    fn lists_dots(&self) -> bool {
        true
    }

    fn target(&self) -> Answer<Vec<u8>> {
        self.volume.lock().read_link(self.number).map_err(errno)
    }

    fn pages(&self) -> Option<Rc<Pages>> {
        self.pages.clone()
    }

    fn written(&self, end: u64) -> Answer<()> {
        let mut attributes = self.attributes.get();
        attributes.size = attributes.size.max(end);
        let now = clock::wall_ns();
        (attributes.times_ns[1], attributes.times_ns[2]) = (now, now);
        self.attributes.set(attributes);
        self.times_changed.set(true);
        self.volume.change();
        Ok(())
    }

    fn allocate(&self, bytes: Range<u64>) -> Answer<()> {
        self.reserve(bytes.start / PAGE..bytes.end.div_ceil(PAGE))
    }

    fn punch_hole(&self, bytes: Range<u64>) -> Answer<()> {
        let mut system = self.volume.lock_to_change();
        system.make_room().map_err(errno)?;
        self.write_back(&mut system, false);
        system.make_room().map_err(errno)?;
        // The cache comes first: from now on, writes reserve their space again, and so wait for the lock.
        self.pages.as_ref().ok_or(EINVAL)?.punch_hole(bytes.clone())?;
        system.punch_hole(self.number, bytes.start, bytes.end - bytes.start).map_err(errno)?;
        self.refresh(&mut system);
        Ok(())
    }

    fn extended(&self) -> Answer<Extended> {
        Ok(self.volume.lock().extended_attributes(self.number).map_err(errno)?.into_iter().collect())
    }

    fn set_extended(&self, name: &[u8], value: Option<&[u8]>, condition: Condition) -> Answer<()> {
        let mut system = self.volume.lock_to_change();
        system.set_extended_attribute(self.number, name, value, condition).map_err(errno)?;
        self.refresh(&mut system);
        Ok(())
    }

    fn is_read_only(&self) -> bool {
        self.volume.read_only
    }

    fn closed(&self) {
        if self.was_emptied.take() {
            self.volume.rewritten.borrow_mut().push(self.number);
        }
    }

    fn write_out(&self) {
        self.write_most_back();
        self.write_back(&mut self.volume.lock(), false);
    }

    fn sync(&self, data: bool) -> Answer<()> {
        if disk::writes_early() {
            group_commit::join();
        }
        self.make_durable(data)
    }

    fn sync_system(&self, files: &[u64]) -> Answer<()> {
        self.volume.sync()?;
        let error = |number: u32| match self.volume.cached(number) {
            Some(node) => node.write_error(),
            None => self.volume.failed.borrow().contains(&number).then_some(EIO),
        };
        files.iter().find_map(|number| error(*number as u32)).map_or(Ok(()), Err)
    }

    fn space(&self) -> Answer<Option<Space>> {
        let s = self.volume.lock().statistics().map_err(errno)?;
        Ok(Some(Space {
            magic: 0xef53, // EXT4_SUPER_MAGIC
            block_bytes: s.block_bytes.into(),
            blocks: [s.blocks, s.free_blocks, s.available_blocks],
            files: [s.inodes.into(), s.free_inodes.into()],
        }))
    }
}
