//! Remembers the pages that were sent last, so that a checkpoint needs only what has changed in them.

use std::collections::BTreeMap;

use crate::migration::chunk::{PAGE, Packer};

/// When so many different pages were sent, those that were not sent again since the last time are forgotten. So at most
/// twice as many are kept: 64 MiB.
pub const GENERATION: usize = 8192;

type Pages = BTreeMap<u32, Box<[u8; PAGE]>>;

/// Pages as the backup has them.
#[derive(Default)]
pub struct SentPages {
    newer: Pages,
    older: Pages,
}

impl SentPages {
    /// What the backup needs to have these pages. Each chunk is packed when it is asked for, and must be sent.
    pub fn chunks<'a>(
        &mut self,
        mut pages: impl Iterator<Item = (u32, &'a [u8; PAGE])>,
    ) -> impl Iterator<Item = Vec<u8>> {
        let mut packer = Packer::default();
        std::iter::from_fn(move || {
            while !packer.is_full()
                && let Some((number, page)) = pages.next()
            {
                self.pack(number, page, &mut packer);
            }
            (!packer.is_empty()).then(|| packer.take(false))
        })
    }

    fn pack(&mut self, number: u32, page: &[u8; PAGE], packer: &mut Packer) {
        let is_zero = *page == [0; PAGE];
        let known = self.newer.remove(&number).or_else(|| self.older.remove(&number));
        if is_zero || !known.as_ref().is_some_and(|known| packer.changes(number, known, page)) {
            packer.page(number, (!is_zero).then_some(page));
        }
        if !is_zero {
            if self.newer.len() >= GENERATION {
                self.older = std::mem::take(&mut self.newer);
            }
            let mut kept = known.unwrap_or_else(|| Box::new([0; PAGE]));
            *kept = *page;
            self.newer.insert(number, kept);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::migration::chunk::{ChunkError, Part, Unpacker};

    /// Sends a page to `backup`, and returns the bytes that this took.
    fn send(sent: &mut SentPages, number: u32, page: &[u8; PAGE], backup: &mut Pages) -> usize {
        let mut packer = Packer::default();
        sent.pack(number, page, &mut packer);
        let (chunk, before) = (packer.take(false), backup.get(&number).cloned());
        let read = |_, page: &mut [u8; PAGE]| before.as_ref().map(|before| *page = **before).is_some();
        let put = |part: Part<'_>| {
            let Part::Page { number, bytes } = part else { panic!("{part:?}") };
            backup.insert(number, Box::new(*bytes.unwrap_or(&[0; PAGE])));
            Ok::<(), ChunkError>(())
        };
        Unpacker::default().unpack_over(&chunk, read, put).unwrap();
        chunk.len()
    }

    #[test]
    fn only_what_has_changed_is_sent() {
        let (mut sent, mut backup, mut other) = (SentPages::default(), Pages::new(), [7; PAGE]);
        other[100] = 8;
        assert_eq!([[7; PAGE], [7; PAGE], other].map(|page| send(&mut sent, 5, &page, &mut backup)), [4104, 1, 20]);
    }

    #[test]
    fn its_memory_is_limited_and_keeps_the_pages_that_change_often() {
        let (mut sent, mut packer) = (SentPages::default(), Packer::default());
        for number in 1..3 * GENERATION as u32 {
            sent.pack(number, &[1; PAGE], &mut Packer::default());
            sent.pack(0, &[1; PAGE], &mut packer);
        }
        assert!(sent.newer.len() + sent.older.len() <= 2 * GENERATION);
        assert_eq!(packer.take(false).len(), 4104, "page 0 was sent once");
    }

    #[test]
    fn a_large_checkpoint_is_never_packed_as_a_whole() {
        let (mut sent, read) = (SentPages::default(), std::cell::Cell::new(0));
        let pages = (1..=4096).inspect(|number| read.set(*number)).map(|number| (number, &[1; PAGE]));
        let mut chunks = sent.chunks(pages);
        let first = chunks.next().unwrap().len();
        assert_eq!(read.get() as usize, first / PAGE);
        assert!(read.get() < 1024 && first + chunks.map(|chunk| chunk.len()).sum::<usize>() >= 4096 * PAGE);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 100,
            rng_seed: proptest::test_runner::RngSeed::Fixed(46),
            ..ProptestConfig::default()
        })]

        #[test]
        fn the_backup_gets_every_page_right(steps in vec((0..3u32, vec((0..PAGE, 0..2 * PAGE, 0..3u8), 0..5)), 1..30)) {
            let (mut sent, mut backup, mut memory) = (SentPages::default(), Pages::new(), [[0; PAGE]; 3]);
            for (number, writes) in steps {
                let page = &mut memory[number as usize];
                for (at, length, byte) in writes {
                    page[at..(at + (length >> (at % 13))).min(PAGE)].fill(byte);
                }
                send(&mut sent, number, page, &mut backup);
                prop_assert!(*backup[&number] == *page);
            }
        }
    }
}
