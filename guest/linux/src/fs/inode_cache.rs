//! The files of a volume that are in memory. The least recently used are evicted first.

use alloc::collections::BTreeMap;

use lockstep_heap::for_cache;

/// The files that one insertion looks at. That bounds its cost when most files are pinned.
const MAX_CANDIDATES: usize = 8;

pub struct InodeCache<T> {
    /// Each with its key in `by_use`.
    by_inode: BTreeMap<u32, (u64, T)>,
    by_use: BTreeMap<u64, u32>,
    uses: u64,
}

impl<T> InodeCache<T> {
    pub fn new() -> Self {
        InodeCache { by_inode: BTreeMap::new(), by_use: BTreeMap::new(), uses: 0 }
    }

    pub fn len(&self) -> usize {
        self.by_inode.len()
    }

    /// Finds a file. That does not count as a use.
    pub fn get(&self, inode: u32) -> Option<&T> {
        self.by_inode.get(&inode).map(|(_, file)| file)
    }

    pub fn get_mut(&mut self, inode: u32) -> Option<&mut T> {
        self.by_inode.get_mut(&inode).map(|(_, file)| file)
    }

    /// Finds a file, and makes it the most recently used.
    pub fn touch(&mut self, inode: u32) -> Option<&T> {
        let (last_use, file) = self.by_inode.get_mut(&inode)?;
        self.uses += 1;
        self.by_use.remove(&core::mem::replace(last_use, self.uses));
        for_cache(|| self.by_use.insert(self.uses, inode));
        Some(file)
    }

    /// The files with higher inode numbers, in ascending order.
    pub fn after(&self, inode: u32) -> impl DoubleEndedIterator<Item = &T> {
        self.by_inode.range(inode..).filter(move |(own, _)| **own != inode).map(|(_, (_, file))| file)
    }

    /// Adds a new file. Evicts others if there are `limit` or more.
    pub fn insert(&mut self, inode: u32, file: T, limit: usize, is_pinned: impl Fn(&T) -> bool) {
        for _ in 0..MAX_CANDIDATES {
            let Some((_, &oldest)) = self.by_use.first_key_value().filter(|_| self.len() >= limit) else { break };
            if !self.touch(oldest).is_some_and(&is_pinned) {
                self.remove(oldest);
            }
        }
        self.uses += 1;
        for_cache(|| (self.by_inode.insert(inode, (self.uses, file)), self.by_use.insert(self.uses, inode)));
    }

    pub fn remove(&mut self, inode: u32) -> Option<T> {
        let (last_use, file) = self.by_inode.remove(&inode)?;
        self.by_use.remove(&last_use);
        Some(file)
    }

    /// Evicts files until `limit` are left, or only pinned ones. Allocates nothing.
    pub fn shrink_to(&mut self, limit: usize, is_pinned: impl Fn(&T) -> bool) {
        self.by_use.retain(|_, inode| {
            let stays = self.by_inode.len() <= limit || is_pinned(&self.by_inode[inode].1);
            if !stays {
                self.by_inode.remove(inode);
            }
            stays
        });
    }
}
