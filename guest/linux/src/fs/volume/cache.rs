//! Which files of a volume are in memory, and what is freed when that is short.

use alloc::rc::{Rc, Weak};

use lockstep_heap::for_cache;

use super::node::VolumeNode;
use super::{System, VOLUMES, Volume};
use crate::errno::{Answer, ENOENT};
use crate::memory::frames;
use crate::memory::pages::Pages;

/// So many cached files stay even when memory is short.
const MIN_CACHED_FILES: usize = 4096;
/// Each write-back visits all cached files.
const MAX_CACHED_FILES: usize = 128 << 10;
/// Between these bounds, a volume caches one file for this many pages of memory, rounded up to a power of two.
const PAGES_PER_CACHED_FILE: usize = 8;

/// An entry of the cache.
pub(super) enum Cached {
    Named(Rc<VolumeNode>),
    /// A file without a name, which only its users keep in memory.
    Orphan(Weak<VolumeNode>),
}

impl Cached {
    pub(super) fn node(&self) -> Option<Rc<VolumeNode>> {
        match self {
            Cached::Named(node) => Some(node.clone()),
            Cached::Orphan(node) => node.upgrade(),
        }
    }

    /// Whether it must stay in the cache.
    pub(super) fn is_pinned(&self) -> bool {
        match self {
            Cached::Named(node) => node.is_used() || node.is_needed(),
            Cached::Orphan(_) => true,
        }
    }

    fn pages(&self) -> Option<Rc<Pages>> {
        self.node()?.pages.clone()
    }
}

/// Frees cached pages that can be read from the disk again, and metadata too unless that leaves much memory free. Returns
/// false if some pages were borrowed.
pub fn reclaim() -> bool {
    let Some(volumes) = VOLUMES.try_borrow_mut() else { return false };
    let mut is_complete = true;
    for nodes in volumes.iter().map(|volume| volume.nodes.try_borrow()) {
        is_complete &= nodes.is_ok();
        for pages in nodes.iter().flat_map(|nodes| nodes.after(0)).filter_map(Cached::pages) {
            is_complete &= pages.evict(0..u64::MAX);
        }
    }
    let (free, total) = frames::usage();
    if is_complete && free < total / 8 {
        volumes.iter().for_each(|volume| volume.shrink_metadata());
    }
    is_complete
}

impl Volume {
    /// Evicts the older half of the files, and the file system's blocks that were not used recently.
    fn shrink_metadata(&self) {
        self.system.if_unlocked(System::shrink_cache);
        let Ok(mut nodes) = self.nodes.try_borrow_mut() else { return };
        let limit = MIN_CACHED_FILES.max(if frames::is_exhausted() { 0 } else { nodes.len() / 2 });
        // Rewriting a program again would take more memory than this frees.
        nodes.shrink_to(limit, |file| file.is_pinned() || file.pages().is_some_and(|pages| pages.has_derived()));
    }

    pub(super) fn cached(&self, number: u32) -> Option<Rc<VolumeNode>> {
        self.nodes.borrow().get(number)?.node()
    }

    /// The node for this inode.
    pub(super) fn node(self: &Rc<Self>, system: &mut System, number: u32) -> Answer<Rc<VolumeNode>> {
        if let Some(known) = self.nodes.borrow_mut().touch(number) {
            return known.node().ok_or(ENOENT);
        }
        let attributes = self.attributes(system, number)?;
        let node = for_cache(|| VolumeNode::new(self, number, attributes));
        let limit = (frames::usage().1 as usize / PAGES_PER_CACHED_FILE).clamp(MIN_CACHED_FILES, MAX_CACHED_FILES);
        self.nodes.borrow_mut().insert(
            number,
            Cached::Named(node.clone()),
            limit.next_power_of_two(),
            Cached::is_pinned,
        );
        Ok(node)
    }
}
