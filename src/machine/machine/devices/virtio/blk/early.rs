//! The writes that are complete for the guest, and not stable yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use bincode::{Decode, Encode};

use super::request::{is_valid_length, is_within};
use crate::machine::blocks::{MAX_EARLY, Operation, Request, SECTOR};

/// First sector and data of each write, by its number. Each digest clones this, so the data is shared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct EarlyWrites(BTreeMap<u64, (u64, Arc<Vec<u8>>)>);

impl EarlyWrites {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    /// Keeps a write. Hosts keep to [`MAX_EARLY`], so only an invalid log has one that does not fit.
    pub fn insert(&mut self, id: u64, sector: u64, data: Vec<u8>) {
        let bytes: usize = self.0.values().map(|(_, data)| data.len()).sum();
        if self.0.len() < MAX_EARLY.0 && bytes + data.len() <= MAX_EARLY.1 {
            self.0.insert(id, (sector, Arc::new(data)));
        }
    }

    /// Forgets a write. False if there is none with this number.
    pub fn remove(&mut self, id: u64) -> bool {
        self.0.remove(&id).is_some()
    }

    pub fn requests(&self) -> impl Iterator<Item = Request> {
        self.0.iter().map(|(&id, (sector, data))| Request {
            id,
            operation: Operation::Write { sector: *sector, data: data.to_vec() },
        })
    }

    /// Checks a state from outside, for a disk of `capacity` sectors. The error is the number of an invalid write.
    pub fn check(&self, capacity: u64, is_valid_id: impl Fn(u64) -> bool) -> Result<(), u64> {
        let mut bytes = 0;
        for (count, (&id, (sector, data))) in self.0.iter().enumerate() {
            bytes += data.len();
            let is_on_disk = is_valid_length(data.len()) && is_within(*sector, data.len() as u64 / SECTOR, capacity);
            if !is_valid_id(id) || !is_on_disk || count >= MAX_EARLY.0 || bytes > MAX_EARLY.1 {
                return Err(id);
            }
        }
        Ok(())
    }
}
