//! The batches that the writer keeps: all that are not durable, and some of the newest durable ones.

use crate::machine_log::Batch;
use std::collections::VecDeque;

/// Batches in the order of the log, without holes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeptBatches {
    batches: VecDeque<Kept>,
    /// Bytes of all batches so far.
    bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Kept {
    batch: Batch,
    /// Bytes of all batches before this one.
    offset: u64,
}

impl KeptBatches {
    /// Appends a batch.
    pub fn push(&mut self, batch: Batch) {
        let offset = self.bytes;
        self.bytes += batch.bytes.len() as u64;
        self.batches.push_back(Kept { batch, offset });
    }

    fn position(&self, entry: u64) -> usize {
        self.batches.partition_point(|kept| kept.batch.end() <= entry)
    }

    /// Bytes of the kept batches from this entry on.
    pub fn bytes_from(&self, entry: u64) -> u64 {
        self.batches.get(self.position(entry)).map_or(0, |kept| self.bytes - kept.offset)
    }

    /// Batches from this entry on: at least one, and others while they have at most `bytes` bytes together. `None`: the
    /// entry is not kept any more.
    pub fn starting_at(&self, entry: u64, bytes: usize) -> Option<Vec<Batch>> {
        let first = self.position(entry);
        let start = self.batches.get(first).filter(|kept| kept.batch.first <= entry)?.offset;
        let fits =
            |kept: &&Kept| kept.offset == start || kept.offset + kept.batch.bytes.len() as u64 - start <= bytes as u64;
        Some(self.batches.range(first..).take_while(fits).map(|kept| kept.batch.clone()).collect())
    }

    /// Drops batches that are durable and that all nodes have (they have the entries below `everywhere`). If more than
    /// `most` bytes are left, drops older durable ones, whether all nodes have them or not.
    pub fn settle(&mut self, durable: u64, everywhere: u64, most: u64) {
        while let Some(Kept { batch, offset }) = self.batches.front()
            && batch.end() <= durable
            && (batch.end() <= everywhere || self.bytes - offset > most)
        {
            self.batches.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept() -> KeptBatches {
        let mut kept = KeptBatches::default();
        for first in [10, 12, 14, 16] {
            kept.push(Batch { first, count: 2, bytes: vec![0; 100].into() });
        }
        kept
    }

    #[test]
    fn messages_have_whole_batches_and_at_least_one() {
        let firsts =
            |entry, bytes| Some(kept().starting_at(entry, bytes)?.iter().map(|batch| batch.first).collect::<Vec<_>>());
        assert_eq!(firsts(10, 250), Some(vec![10, 12]));
        assert_eq!(firsts(13, 10), Some(vec![12]), "the batch with this entry");
        assert_eq!(firsts(14, 1000), Some(vec![14, 16]));
        assert_eq!((firsts(9, 1000), firsts(18, 1000)), (None, None));
    }

    #[test]
    fn what_is_not_durable_is_kept_and_of_the_rest_what_has_room() {
        let left = |durable, everywhere, most| {
            let mut kept = kept();
            kept.settle(durable, everywhere, most);
            kept.bytes_from(0)
        };
        assert_eq!(left(10, 18, 0), 400);
        assert_eq!(left(16, 12, 1000), 300);
        assert_eq!(left(16, 10, 200), 200);
        assert_eq!(left(16, 10, 0), 100);
        assert_eq!(kept().bytes_from(14), 200);
    }
}
