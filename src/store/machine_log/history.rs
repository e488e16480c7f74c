//! Says which generation wrote which entries of a log.
//!
//! One host writes in a generation, and it appends only. So if two logs have an entry of the same number and the same
//! generation, they are equal up to and including that entry.

use serde::{Deserialize, Serialize};

/// The entries from `first` to the next span were written in this generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Span {
    /// The generation.
    pub generation: u64,
    /// Number of its first entry.
    pub first: u64,
}

/// The generations of a log. Entries below its start may be missing here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Generations {
    /// In ascending order, both by generation and by number.
    spans: Vec<Span>,
}

impl Generations {
    /// The generation of the entry with this number, or the one that would write it next. `None`: nobody has written.
    pub fn generation_at(&self, entry: u64) -> Option<u64> {
        let after = self.spans.partition_point(|span| span.first <= entry);
        Some(self.spans.get(after.checked_sub(1)?)?.generation)
    }

    /// This history cut off at `end`, where `generation` goes on. Spans that end at or before `start` are left out.
    pub fn continued(&self, start: u64, end: u64, generation: u64) -> Generations {
        let mut spans: Vec<Span> = self.spans.iter().copied().filter(|span| span.first < end).collect();
        spans.push(Span { generation, first: end });
        let mut history = Generations { spans };
        history.forget_below(start);
        history
    }

    /// Forgets the generations whose last entry is below `start`.
    pub(crate) fn forget_below(&mut self, start: u64) {
        let kept = self.spans.partition_point(|span| span.first <= start).saturating_sub(1);
        self.spans.drain(..kept);
    }

    /// The newest generation, and the number of its first entry.
    pub fn newest(&self) -> Option<Span> {
        self.spans.last().copied()
    }

    /// How far two logs with these histories are equal, if both have the entries from `from` to `end`.
    pub(crate) fn agrees_until(&self, other: &Generations, from: u64, end: u64) -> u64 {
        let mut at = from;
        while at < end && self.generation_at(at).is_some() && self.generation_at(at) == other.generation_at(at) {
            let later = self.spans.iter().chain(&other.spans).map(|span| span.first).filter(|first| *first > at);
            at = later.min().unwrap_or(end).min(end);
        }
        at
    }

    /// Whether a log that starts at `start` can have this history. Received bytes may say anything.
    pub fn is_valid(&self, start: u64) -> bool {
        self.spans.is_sorted_by(|a, b| a.generation < b.generation && a.first < b.first)
            && self.spans.first().is_some_and(|span| span.first <= start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(spans: &[(u64, u64)]) -> Generations {
        Generations {
            spans: spans.iter().map(|(generation, first)| Span { generation: *generation, first: *first }).collect(),
        }
    }

    #[test]
    fn it_goes_on_where_it_was_cut_off_and_forgets_who_wrote_nothing_that_is_left() {
        let log = Generations::default().continued(0, 0, 1);
        assert_eq!(log, history(&[(1, 0)]));
        assert_eq!(log.continued(0, 7, 3), history(&[(1, 0), (3, 7)]));
        assert_eq!(log.continued(0, 7, 3).continued(0, 7, 4), history(&[(1, 0), (4, 7)]), "generation 3 wrote nothing");
        assert_eq!(log.continued(0, 7, 3).continued(8, 9, 5), history(&[(3, 7), (5, 9)]));
        assert_eq!([6, 7].map(|entry| log.continued(0, 7, 3).generation_at(entry)), [Some(1), Some(3)]);
        assert_eq!(Generations::default().generation_at(5), None);
    }

    #[test]
    fn logs_are_equal_while_the_generations_are() {
        let long = history(&[(1, 0), (3, 7), (5, 12)]);
        for (other, until) in [
            (history(&[(1, 0)]), 7),
            (history(&[(1, 0), (2, 5)]), 5),
            (history(&[(1, 0), (3, 7)]), 12),
            (history(&[(3, 7), (5, 12)]), 0),
            (long.clone(), 20),
            (Generations::default(), 0),
        ] {
            assert_eq!(
                (long.agrees_until(&other, 0, 20), other.agrees_until(&long, 0, 20)),
                (until, until),
                "{other:?}"
            );
        }
        assert_eq!(long.agrees_until(&history(&[(3, 7), (6, 9)]), 8, 20), 9);
    }

    #[test]
    fn spans_out_of_order_are_found() {
        assert!(history(&[(1, 0), (3, 7)]).is_valid(0));
        for wrong in [vec![], vec![(1, 1)], vec![(3, 0), (1, 7)], vec![(1, 0), (3, 0)]] {
            assert!(!history(&wrong).is_valid(0), "{wrong:?}");
        }
    }
}
