//! How a client asks a node where a volume has holes.
//!
//! The question is a read of no bytes at the second byte of a block, so it is ordered and repeated like any read. The
//! answer is a list of numbers (u64), which count the blocks of a hole and of data in turn, from that block on. If it
//! is empty, everything counts as data.

use crate::chain::storage::BLOCK_BYTES;
use crate::volume::Extent;

/// The offset of the read that asks for the extents from byte `at` on.
pub fn question(at: u64) -> u64 {
    at - at % BLOCK_BYTES + 1
}

/// Whether this read asks for extents.
pub fn is_question(at: u64, length: u32) -> bool {
    length == 0 && at == question(at)
}

/// The answer that has these counts of blocks.
#[cfg(feature = "node")]
pub fn encode(counts: Vec<u64>) -> bytes::Bytes {
    counts.into_iter().flat_map(u64::to_le_bytes).collect()
}

/// The extents that an answer has of the `length` bytes from `at` on.
pub fn decode(answer: &[u8], at: u64, length: u64) -> Vec<Extent> {
    let (mut start, end) = (at - at % BLOCK_BYTES, at.saturating_add(length));
    let mut extents = Vec::new();
    for (index, count) in answer.as_chunks().0.iter().enumerate() {
        let next = u64::from_le_bytes(*count).saturating_mul(BLOCK_BYTES).saturating_add(start).min(end);
        if next > start.max(at) {
            extents.push(Extent { length: next - start.max(at), is_hole: index % 2 == 0 });
        }
        start = next;
    }
    if extents.is_empty() {
        extents.push(Extent { length, is_hole: false });
    }
    extents
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_cut_to_the_range_and_an_empty_one_means_data() {
        let [hole, data] = [true, false].map(|is_hole| move |length| Extent { length, is_hole });
        let answer = [0_u64, 2, 1, u64::MAX].map(u64::to_le_bytes).concat();
        assert_eq!(decode(&answer, 4100, 20_000), [data(8188), hole(4096), data(7716)]);
        assert_eq!(decode(&answer, 4100, 1), [data(1)]);
        assert_eq!(decode(&[], 4100, 20_000), [data(20_000)]);
    }
}
