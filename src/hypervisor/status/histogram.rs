//! A histogram of times that uses a fixed amount of memory.

use serde::{Deserialize, Serialize};

/// A distribution of times, nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Quantiles {
    /// How many were measured.
    pub count: u64,
    /// The median.
    pub p50: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The maximum.
    pub max: u64,
}

/// Buckets for each power of two: a value is known to within 1/16.
const FINE: u64 = 16;
const FINE_BITS: u32 = FINE.trailing_zeros();
/// Values from 2^48 on (three days in nanoseconds) share the last bucket.
const BUCKETS: usize = (FINE as usize) * (48 - FINE_BITS as usize + 1);

/// Counts values by size, in fixed memory.
#[derive(Debug)]
pub(crate) struct Histogram {
    buckets: Box<[u64; BUCKETS]>,
    count: u64,
    max: u64,
}

impl Default for Histogram {
    fn default() -> Self {
        Histogram { buckets: Box::new([0; BUCKETS]), count: 0, max: 0 }
    }
}

impl Histogram {
    /// Counts `value`.
    pub fn add(&mut self, value: u64) {
        self.buckets[bucket(value)] += 1;
        self.count += 1;
        self.max = self.max.max(value);
    }

    /// The distribution so far; quantiles are upper bounds, at most 1/16 above the true ones.
    pub fn quantiles(&self) -> Quantiles {
        Quantiles { count: self.count, p50: self.quantile(50), p99: self.quantile(99), max: self.max }
    }

    fn quantile(&self, percent: u64) -> u64 {
        let wanted = (self.count * percent).div_ceil(100);
        let mut seen = 0;
        for (index, count) in self.buckets.iter().enumerate() {
            seen += count;
            if seen >= wanted && seen > 0 {
                return last_of(index).min(self.max);
            }
        }
        self.max
    }
}

/// The bucket of a value. A small value has its own bucket; larger values share one if their leading bits are equal.
fn bucket(value: u64) -> usize {
    let power = u64::BITS - (value | (FINE - 1)).leading_zeros();
    let shift = power.saturating_sub(FINE_BITS + 1);
    let index = if value < FINE { value } else { u64::from(shift) * FINE + (value >> shift) };
    usize::try_from(index).unwrap_or(BUCKETS).min(BUCKETS - 1)
}

/// The largest value in a bucket.
fn last_of(index: usize) -> u64 {
    let index = index as u64;
    if index < 2 * FINE {
        return index;
    }
    let shift = index / FINE - 1;
    ((index % FINE + FINE + 1) << shift) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_upper_bounds_within_a_sixteenth() {
        for scale in [1u64, 37, 1_000, 999_983] {
            let mut histogram = Histogram::default();
            (1..=1000).for_each(|n| histogram.add(n * scale));
            let found = histogram.quantiles();
            for (found, exact) in [(found.p50, 500 * scale), (found.p99, 990 * scale)] {
                assert!(found >= exact && found - exact <= exact / 16 + 1, "{found} for {exact}");
            }
            assert_eq!((found.count, found.max), (1000, 1000 * scale));
        }
    }

    #[test]
    fn every_value_has_a_bucket_that_holds_it() {
        let mut before = 0;
        for value in (0..5000).chain((13..60).flat_map(|bit| [(1u64 << bit) - 1, 1 << bit, (1 << bit) + 1])) {
            let index = bucket(value);
            assert!(index < BUCKETS);
            assert!(last_of(index) >= value || index == BUCKETS - 1, "{value} lies above bucket {index}");
            if value < 5000 {
                assert!(index == before || index == before + 1, "a hole below {value}");
                before = index;
            }
        }
    }
}
