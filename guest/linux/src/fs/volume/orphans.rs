//! Files without a name. Their space is freed when they are no longer in use.

use lockstep_runtime::report;

use super::{System, Volume};

impl Volume {
    /// Frees files without a name that are no longer in use, or `all` of them.
    pub(super) fn release_unlinked(&self, system: &mut System, all: bool) {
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

    /// Updates a file after one of its names was removed.
    pub(super) fn removed(&self, system: &mut System, removed: lockstep_ext4::Removed) {
        if let Some(node) = self.cached(removed.inode) {
            node.refresh(system);
        }
        if removed.last {
            self.unlinked.borrow_mut().push(removed.inode);
        }
    }
}
