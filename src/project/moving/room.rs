//! Adds up what a move out writes to each of the file systems of Docker's host.

use std::collections::BTreeMap;

use anyhow::ensure;
use indicatif::HumanBytes;
use lockstep_tree::walk::Disk;

#[derive(Clone, Default)]
struct Need {
    free_bytes: u64,
    /// What is written there, for the user.
    parts: Vec<String>,
    /// The bytes of what is new, such as the copies of the older data.
    added: u64,
    /// The bytes of the current data, and of the older ones that they replace.
    current: u64,
    older: u64,
    /// A file is replaced only when its successor is complete.
    largest: u64,
}

/// By the numbers of the file systems.
#[derive(Clone, Default)]
pub struct Room(BTreeMap<u64, Need>);

impl Room {
    fn on(&mut self, disk: &Disk, what: Option<String>) -> &mut Need {
        let need = self.0.entry(disk.device).or_default();
        need.free_bytes = disk.free_bytes;
        need.parts.extend(what);
        need
    }

    /// Counts something new.
    pub fn add(&mut self, disk: &Disk, bytes: u64, what: String) {
        self.on(disk, (bytes > 0).then_some(what)).added += bytes;
    }

    /// Counts files that take the place of those which were measured on the `disk`.
    pub fn replace(&mut self, disk: &Disk, bytes: u64, what: String) {
        let need = self.on(disk, Some(what));
        need.current += bytes;
        need.older += disk.stored_bytes;
        need.largest = need.largest.max(disk.largest_bytes.min(bytes));
    }

    pub fn check(&self) -> anyhow::Result<()> {
        for Need { free_bytes, parts, added, current, older, largest } in self.0.values() {
            let bytes = added + (current.saturating_sub(*older) + largest).min(*current);
            ensure!(
                bytes <= *free_bytes,
                "a file system of Docker's host needs {}, and has {}. It is to get {}",
                HumanBytes(bytes),
                HumanBytes(*free_bytes),
                parts.join(", ")
            );
        }
        Ok(())
    }
}
