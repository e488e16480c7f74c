//! The newest entries of a machine log, which the nodes may lack when this host takes over.
//!
//! A quiet guest fills this with millions of batches of a few bytes, each of which keeps a larger buffer alive. So older
//! batches are copied together.

use std::collections::VecDeque;

use bytes::Bytes;
use lockstep_os::maxima::maximum;
use lockstep_store::machine_log::Batch;

/// A writer stalls its machine before so many bytes are not durable.
const MAX_BYTES: usize = 16 << 20;
/// Bulk data reaches [`MAX_BYTES`] with fewer batches, and is never copied.
const LOOSE_BATCHES: usize = 4096;
const BATCHES_PER_PACK: usize = 1024;
const BYTES_PER_PACK: usize = 16 << 10;
/// A backup relays only loose batches, so they include all that the primary may have held back.
const LOOSE_BYTES: usize = super::SEND_BYTES + 2 * BYTES_PER_PACK;

/// Batches in the order of the log.
#[derive(Default)]
pub(super) struct Recent {
    packs: VecDeque<Pack>,
    loose: VecDeque<Batch>,
    bytes: usize,
    packed_bytes: usize,
}

/// Consecutive batches in one buffer.
struct Pack {
    first: u64,
    end: u64,
    /// The entries and the bytes of each.
    sizes: Box<[(u32, u32)]>,
    bytes: Bytes,
}

impl Pack {
    /// Takes some of the oldest of `batches`, which must not be empty.
    fn take(batches: &mut VecDeque<Batch>) -> Self {
        let first = batches[0].first;
        let (mut end, mut sizes, mut bytes) = (first, Vec::new(), Vec::new());
        while sizes.len() < BATCHES_PER_PACK
            && bytes.len() < BYTES_PER_PACK
            && let Some(batch) = batches.pop_front_if(|batch| batch.first == end)
        {
            end = batch.end();
            sizes.push((batch.count, batch.bytes.len() as u32));
            bytes.extend_from_slice(&batch.bytes);
        }
        Pack { first, end, sizes: sizes.into(), bytes: bytes.into_boxed_slice().into() }
    }

    fn batches(&self) -> impl Iterator<Item = Batch> {
        let (mut first, mut rest) = (self.first, self.bytes.clone());
        self.sizes.iter().map(move |&(count, length)| {
            let batch = Batch { first, count, bytes: rest.split_to(length as usize) };
            first = batch.end();
            batch
        })
    }
}

impl Recent {
    pub fn push(&mut self, batch: Batch) {
        let max_bytes = maximum(MAX_BYTES, 2 << 20);
        self.bytes += batch.bytes.len();
        self.loose.push_back(batch);
        if self.loose.len() > maximum(LOOSE_BATCHES, 64) && self.bytes - self.packed_bytes > LOOSE_BYTES {
            let pack = Pack::take(&mut self.loose);
            self.packed_bytes += pack.bytes.len();
            self.packs.push_back(pack);
        }
        while let Some(old) = self.packs.pop_front_if(|pack| self.bytes - pack.bytes.len() >= max_bytes) {
            self.bytes -= old.bytes.len();
            self.packed_bytes -= old.bytes.len();
        }
        while self.packs.is_empty()
            && self.bytes > max_bytes
            && let Some(old) = self.loose.pop_front()
        {
            self.bytes -= old.bytes.len();
        }
    }

    /// The batches that begin at this entry or later.
    pub fn starting_at(&self, entry: u64) -> impl Iterator<Item = Batch> {
        let packs = self.packs.range(self.packs.partition_point(|pack| pack.end <= entry)..);
        let loose = self.loose.range(self.loose.partition_point(|batch| batch.first < entry)..);
        packs.flat_map(Pack::batches).skip_while(move |batch| batch.first < entry).chain(loose.cloned())
    }

    /// The batches that are not packed yet.
    pub fn newest(&self) -> &VecDeque<Batch> {
        &self.loose
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(number: u64, length: usize) -> Batch {
        Batch { first: 3 * number, count: 3, bytes: vec![number as u8; length].into() }
    }

    #[test]
    fn older_batches_stay_the_same_but_release_their_buffers() {
        let numbers = (0..10_000).filter(|number| *number != 1500);
        let all = Vec::from_iter(numbers.map(|number| batch(number, 1 + number as usize % 200)));
        let mut recent = Recent::default();
        all.iter().for_each(|batch| recent.push(batch.clone()));
        assert!(all[..all.len() - LOOSE_BATCHES].iter().all(|batch| batch.bytes.is_unique()));
        for entry in (0..31_000).step_by(701) {
            assert!(recent.starting_at(entry).eq(all.iter().filter(|batch| batch.first >= entry).cloned()), "{entry}");
        }
    }

    #[test]
    fn only_the_oldest_go_and_only_beyond_the_maximum() {
        let mut recent = Recent::default();
        for (numbers, length) in [(0..20_000, 1000), (20_000..20_008, 1 << 20), (20_008..20_030, 1 << 20)] {
            numbers.clone().for_each(|number| recent.push(batch(number, length)));
            let kept = Vec::from_iter(recent.starting_at(0));
            let bytes: usize = kept.iter().map(|batch| batch.bytes.len()).sum();
            assert!((MAX_BYTES..MAX_BYTES + 2 * BYTES_PER_PACK).contains(&bytes), "{bytes}");
            assert_eq!(kept[0].first, 3 * (numbers.end - kept.len() as u64));
        }
    }
}
