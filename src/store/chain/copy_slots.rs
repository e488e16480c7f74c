//! Bounds the number of volumes that a node copies at once: a state machine without I/O.
//!
//! A node that returns has left the chains of all its volumes. If it joined them all together, their copies would compete
//! with the writes, and none would end soon.

use std::collections::BTreeMap;

/// The most copies at once that lack few records, and that lack many. A new volume thus waits for no long copy.
pub const MAX_SHORT_COPIES: usize = 8;
const MAX_LONG_COPIES: usize = 4;
/// A copy is long if it lacks more records than this.
const SHORT_RECORDS: u64 = 10_000;

/// A copy that a node makes, or could begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyNeed {
    /// How many whole copies the volume has.
    pub copies: usize,
    /// How many of the volume's records the node lacks.
    pub missing_records: u64,
}

impl CopyNeed {
    fn is_long(self) -> bool {
        self.missing_records > SHORT_RECORDS
    }
}

/// See the module. Volumes are known by their numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopySlots {
    waiting: BTreeMap<u64, CopyNeed>,
    granted: BTreeMap<u64, CopyNeed>,
}

impl CopySlots {
    /// Takes the present need of a volume, and returns whether it has a slot. It keeps that until it needs none. The
    /// volumes with the fewest copies are first.
    pub fn request(&mut self, volume: u64, need: Option<CopyNeed>) -> bool {
        self.waiting.remove(&volume);
        let Some(need) = need else {
            self.granted.remove(&volume);
            return false;
        };
        if self.granted.contains_key(&volume) {
            return true;
        }
        let more_urgent = self.waiting.values().filter(|other| other.copies < need.copies);
        let ahead = self.granted.values().chain(more_urgent).filter(|other| other.is_long() == need.is_long());
        let is_granted = ahead.count() < if need.is_long() { MAX_LONG_COPIES } else { MAX_SHORT_COPIES };
        let list = if is_granted { &mut self.granted } else { &mut self.waiting };
        list.insert(volume, need);
        is_granted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_copy_is_doubled_first_and_a_short_copy_waits_for_no_long_one() {
        let mut slots = CopySlots::default();
        let long = |copies| Some(CopyNeed { copies, missing_records: u64::MAX });
        assert_eq!(Vec::from_iter((0..6).filter(|volume| slots.request(*volume, long(2)))), [0, 1, 2, 3]);
        assert!(!slots.request(6, long(1)));
        assert!(slots.request(7, Some(CopyNeed { copies: 2, missing_records: 1 })));
        assert!(!slots.request(0, None));
        assert_eq!(
            [(4, 2), (6, 1), (1, 2)].map(|(volume, copies)| slots.request(volume, long(copies))),
            [false, true, true]
        );
    }
}
