//! The *marks*: for each volume and machine log, a recent position that clients were told is durable. The arbiter
//! holds them, so a disk that was restored from an earlier image is recognized as old.
//!
//! They are one small value beside the catalogue, whose every change all processes would read. A log's mark has the
//! generation in place of the epoch, and the number after its last durable entry.
//!
//! Each node has a mark too, under the identity of its disk: epoch 0, and the progress counter that the disk holds. The
//! other marks show only that *some* node is recent. This one tells a node that has gone back from one that lags.

use std::collections::{BTreeMap, VecDeque};

use crate::catalogue::{CatalogueError, Known};
use crate::chain::storage::Version;

/// The name of their value.
const NAME: &str = "marks";
/// A mark that has risen in so many seconds is written. Its own flushes then cost far more than this write.
const BUSY_SECONDS: usize = 5;
/// Any other one is written after this time, ns.
const MAX_DELAY_NS: u64 = 60_000_000_000;
/// The epoch of a node's mark. Those of volumes and logs begin at 1.
pub(crate) const NODE_EPOCH: u64 = 0;

/// Marks by the number of their volume or log, or by the identity of their node.
pub type Marks = BTreeMap<u64, Version>;

/// Decides when the marks of one node are written.
#[derive(Clone, Debug, Default)]
pub struct Batching {
    written: Marks,
    /// The newer ones, oldest first, each with the time at which it was reached, ns.
    waiting: BTreeMap<u64, VecDeque<(Version, u64)>>,
}

impl Batching {
    /// Takes the present marks, once a second. Returns those to write now. They are returned again until
    /// [`on_written`](Self::on_written).
    pub fn on_second(&mut self, now: u64, present: &Marks) -> Option<Marks> {
        self.written.retain(|number, _| present.contains_key(number));
        for (number, mark) in present {
            if *mark > self.written.get(number).copied().unwrap_or_default() {
                let rises = self.waiting.entry(*number).or_default();
                if rises.back().is_none_or(|(newest, _)| mark > newest) {
                    rises.truncate(BUSY_SECONDS - 1);
                    rises.push_back((*mark, now));
                }
            }
        }
        let is_due = |rises: &VecDeque<(Version, u64)>| {
            rises.len() >= BUSY_SECONDS || rises.front().is_some_and(|(_, since)| now >= since + MAX_DELAY_NS)
        };
        self.waiting.values().any(is_due).then(|| self.newest())
    }

    /// The marks that are not written yet.
    pub(crate) fn newest(&self) -> Marks {
        self.waiting.iter().filter_map(|(number, rises)| Some((*number, rises.back()?.0))).collect()
    }

    /// The arbiter has the marks that were returned last.
    pub fn on_written(&mut self) {
        self.written.extend(self.newest());
        self.waiting.clear();
    }
}

impl Known {
    /// Reads the mark of a volume or log. [`Version::ZERO`]: it has none.
    pub async fn mark(&self, number: u64) -> Result<Version, CatalogueError> {
        Ok(self.held_marks().await?.get(&number).copied().unwrap_or_default())
    }

    /// Reads all marks.
    pub(crate) async fn held_marks(&self) -> Result<Marks, CatalogueError> {
        self.read_sibling(NAME).await
    }

    /// Raises marks, and removes those of deleted volumes and logs, and of removed nodes.
    pub async fn raise_marks(&self, raised: Marks) -> Result<(), CatalogueError> {
        let newest = self.newest();
        let raise = move |marks: &mut Marks| {
            for (of, mark) in &raised {
                let held = marks.entry(*of).or_default();
                *held = *mark.max(held);
            }
            let is_node = |of: &u64| newest.catalogue.nodes.values().any(|node| node.log_node.0 == *of);
            marks.retain(|of, mark| match mark.epoch {
                NODE_EPOCH => is_node(of),
                _ => !newest.catalogue.deleted.contains(of),
            });
        };
        self.change_sibling(NAME, raise).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds in which marks are written, if one rises every `period` seconds.
    fn writes(period: u64) -> Vec<u64> {
        let mut batching = Batching::default();
        let is_written = |second: &u64| {
            let present = Marks::from([(7, Version { epoch: 1, number: 1 + second / period })]);
            let due = batching.on_second(second * 1_000_000_000, &present);
            due.inspect(|due| assert_eq!(*due, present)).map(|_| batching.on_written()).is_some()
        };
        (0..150).filter(is_written).take(3).collect()
    }

    #[test]
    fn a_busy_mark_is_written_every_five_seconds_a_quiet_one_after_a_minute_and_an_idle_one_never() {
        assert_eq!([writes(1), writes(40), writes(1000)], [vec![4, 9, 14], vec![60, 140], vec![60]]);
    }
}
