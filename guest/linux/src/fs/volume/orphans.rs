//! Files without a name. Their space is freed when they are no longer in use.

use alloc::rc::Rc;

use lockstep_ext4::Removed;
use lockstep_runtime::report;

use super::cache::Cached;
use super::node::VolumeNode;
use super::{System, Volume};

impl Drop for VolumeNode {
    fn drop(&mut self) {
        // Its last user may be unable to wait for the lock.
        if self.is_orphan.get() {
            self.volume.closed_orphans.borrow_mut().push(self.number);
        }
    }
}

impl Volume {
    /// Updates a file after one of its names was removed.
    pub(super) fn removed(&self, system: &mut System, Removed { inode, last }: Removed) {
        match self.cached(inode) {
            Some(node) => {
                node.refresh(system);
                self.set_orphan(inode, last);
            }
            None => self.closed_orphans.borrow_mut().extend(last.then_some(inode)),
        }
    }

    /// Notes whether a cached file lacks a name.
    pub(super) fn set_orphan(&self, number: u32, is_orphan: bool) {
        if let Some(entry) = self.nodes.borrow_mut().get_mut(number)
            && let Some(node) = entry.node()
        {
            node.is_orphan.set(is_orphan);
            *entry = if is_orphan { Cached::Orphan(Rc::downgrade(&node)) } else { Cached::Named(node) };
        }
    }

    pub(super) fn release_closed_orphans(&self, system: &mut System) {
        if system.waits_for_space() {
            return;
        }
        let mut closed = self.closed_orphans.take().into_iter();
        while let Some(number) = closed.next() {
            self.nodes.borrow_mut().remove(number);
            self.failed.borrow_mut().remove(&number);
            match system.release(number) {
                // Its blocks can be discarded only after a commit.
                Ok(()) => self.change(),
                Err(_) if system.waits_for_space() => {
                    return self.closed_orphans.borrow_mut().extend(closed.chain([number]));
                }
                Err(error) => report!("linux: volume: {error}"),
            }
        }
    }

    /// Also frees those that are in use.
    pub(super) fn release_all_orphans(&self, system: &mut System) {
        for node in self.nodes.borrow().after(0).filter_map(Cached::node) {
            if node.is_orphan.take() {
                self.closed_orphans.borrow_mut().push(node.number);
            }
        }
        self.release_closed_orphans(system);
    }
}
