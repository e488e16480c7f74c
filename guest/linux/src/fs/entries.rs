//! The entries of a directory in memory. Each keeps its position, so a reader needs no other state.
//!
//! As in Linux's tmpfs, the newest come first. So a reader that adds or renames files still reaches the end.

use alloc::collections::{BTreeMap, btree_map};
use alloc::rc::Rc;
use core::iter::Map;
use core::ops::Bound;

/// Positions count down from here.
const END: u64 = 1 << 62;

type Name = Rc<[u8]>;

pub struct Entries<T> {
    by_name: BTreeMap<Name, (u64, T)>,
    by_position: BTreeMap<u64, Name>,
    newest: u64,
}

impl<T> Entries<T> {
    pub fn new() -> Self {
        Entries { by_name: BTreeMap::new(), by_position: BTreeMap::new(), newest: END }
    }

    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    pub fn get(&self, name: &[u8]) -> Option<&T> {
        self.by_name.get(name).map(|(_, value)| value)
    }

    /// Returns what had the name. That keeps its position, so that readers do not miss a file that is replaced.
    pub fn insert(&mut self, name: &[u8], value: T) -> Option<T> {
        match self.by_name.entry(name.into()) {
            btree_map::Entry::Occupied(mut old) => Some(core::mem::replace(&mut old.get_mut().1, value)),
            btree_map::Entry::Vacant(new) => {
                self.newest -= 1;
                self.by_position.insert(self.newest, new.key().clone());
                new.insert((self.newest, value));
                None
            }
        }
    }

    pub fn remove(&mut self, name: &[u8]) -> Option<T> {
        let (position, value) = self.by_name.remove(name)?;
        self.by_position.remove(&position);
        Some(value)
    }

    /// The entries from a position on, each with the position after it.
    pub fn starting_at(&self, position: u64) -> impl Iterator<Item = (&[u8], &T, u64)> {
        self.by_position.range(position..).map(|(position, name)| (&**name, &self.by_name[name].1, position + 1))
    }

    /// All entries, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&Name, &T)> {
        self.into_iter()
    }

    /// The entry with the next name, or else with the first.
    pub fn after(&self, name: Option<&[u8]>) -> Option<(&Name, &T)> {
        let bounds = (name.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.by_name.range::<[u8], _>(bounds).next().map(|(name, (_, value))| (name, value))
    }

    pub fn into_values(self) -> impl Iterator<Item = T> {
        self.by_name.into_values().map(|(_, value)| value)
    }
}

impl<'a, T> IntoIterator for &'a Entries<T> {
    type Item = (&'a Name, &'a T);
    type IntoIter = Map<btree_map::Iter<'a, Name, (u64, T)>, fn((&'a Name, &'a (u64, T))) -> Self::Item>;

    fn into_iter(self) -> Self::IntoIter {
        self.by_name.iter().map(|(name, (_, value))| (name, value))
    }
}
