//! Remembers the last write to a volume, so that the next one can leave out what it repeats. A database writes the last
//! page of its log again with each commit, and only its end has changed.
//!
//! This relies on two rules: changes that overlap are never made at the same time, and nobody else changes a volume
//! while the client that has claimed it is accepted.

use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use lockstep_store::chain::storage::BLOCK_BYTES;

use super::lock;

const BLOCK: usize = BLOCK_BYTES as usize;

/// The last write that is stable, if no change has begun since: its client `C`, its position and its data.
pub struct LastWrite<C>(Mutex<Option<(Weak<C>, u64, Bytes)>>);

impl<C> Default for LastWrite<C> {
    fn default() -> Self {
        LastWrite(Mutex::default())
    }
}

impl<C> LastWrite<C> {
    /// A write has become stable.
    pub fn set(&self, client: Weak<C>, at: u64, data: Bytes) {
        *lock(&self.0) = Some((client, at, data));
    }

    /// Another change begins.
    pub fn forget(&self) {
        *lock(&self.0) = None;
    }

    /// A write begins. Returns the bytes at its start that the volume has already, in whole blocks. That is never all
    /// of them, so the nodes still say whether the client is accepted.
    pub fn take_same(&self, client: &Arc<C>, at: u64, data: &[u8]) -> usize {
        let last = lock(&self.0).take().filter(|(writer, ..)| writer.as_ptr() == Arc::as_ptr(client));
        let Some((_, last_at, last)) = last else { return 0 };
        let Some(old) = at.checked_sub(last_at).and_then(|from| last.get(from as usize..)) else { return 0 };
        let new = &data[..data.len().saturating_sub(1)];
        BLOCK * old.as_chunks::<BLOCK>().0.iter().zip(new.as_chunks().0).take_while(|(old, new)| old == new).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(fills: &[u8]) -> Bytes {
        fills.iter().flat_map(|fill| [*fill; BLOCK]).collect()
    }

    #[test]
    fn a_write_leaves_out_the_first_blocks_that_it_repeats() {
        let (last, client) = (LastWrite::default(), Arc::new(()));
        let same = |first: u64, fills: &[u8]| {
            last.set(Arc::downgrade(&client), 10 * BLOCK_BYTES, blocks(&[1, 2, 3]));
            last.take_same(&client, first * BLOCK_BYTES, &blocks(fills)) / BLOCK
        };
        assert_eq!([same(10, &[1, 2, 9]), same(11, &[2, 3, 4, 5]), same(10, &[9, 2, 3])], [2, 2, 0]);
        assert_eq!([same(9, &[1, 2]), same(13, &[1, 2]), same(20, &[1, 2])], [0; 3]);
        assert_eq!([same(10, &[1, 2, 3]), same(10, &[1])], [2, 0], "something is always written");
    }

    #[test]
    fn nothing_is_left_out_after_another_change_or_another_claim() {
        let (last, client, data) = (LastWrite::default(), Arc::new(()), blocks(&[1, 2]));
        let set = || last.set(Arc::downgrade(&client), 0, data.clone());
        set();
        assert_eq!(last.take_same(&Arc::new(()), 0, &data), 0);
        set();
        last.forget();
        assert_eq!(last.take_same(&client, 0, &data), 0);
        set();
        assert_eq!([(); 2].map(|()| last.take_same(&client, 0, &data)), [BLOCK, 0], "the first one may have failed");
    }
}
