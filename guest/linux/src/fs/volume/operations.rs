//! What system calls do with a file of a volume.

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::any::Any;
use core::ops::Range;

use lockstep_ext4::{Changes, LOST_AND_FOUND, ROOT, RenameMode};

use super::node::{VolumeNode, new_inode};
use super::{System, errno, has_only};
use crate::clock;
use crate::errno::{Answer, EINVAL, EIO, EXDEV};
use crate::fs::{Attributes, Change, Condition, Entry, Extended, New, Node, Positioned, Space, disk, group_commit};
use crate::memory::frames::PAGE;
use crate::memory::pages::{Pages, Store};

impl VolumeNode {
    /// Converts a node to one of this volume, and fails for other file systems.
    fn own<'a>(&self, node: &'a Rc<dyn Node>) -> Answer<&'a VolumeNode> {
        let node: Option<&VolumeNode> = node.as_any().downcast_ref();
        node.filter(|node| Rc::ptr_eq(&node.volume, &self.volume)).ok_or(EXDEV)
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
        let number = self.volume.with_room(&mut system, 0, |system| system.create(self.number, name, &new))?;
        self.refresh(&mut system);
        Ok(self.volume.node(&mut system, number)?)
    }

    fn link(&self, name: &[u8], target: &Rc<dyn Node>) -> Answer<()> {
        let target = self.own(target)?;
        let mut system = self.volume.lock_to_change();
        self.volume.with_room(&mut system, 0, |system| system.link(target.number, self.number, name))?;
        self.volume.set_orphan(target.number, false);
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
        let replaced = self
            .volume
            .with_room(&mut system, 0, |system| system.rename((self.number, name), (to.number, new_name), how))?;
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
        system.ensure_space().map_err(errno)?;
        self.write_back(&mut system, false);
        system.ensure_space().map_err(errno)?;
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
        self.volume
            .with_room(&mut system, 0, |system| system.set_extended_attribute(self.number, name, value, condition))?;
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
        self.volume.space().map(Some)
    }
}
