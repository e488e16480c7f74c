//! Finds the blocks of zeros in data, so that they can become holes.

use std::io::Read;

/// Files are read and compared in such pieces.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;
const BLOCK_BYTES: usize = 4096;

/// Adjacent blocks that are all zeros, or all not.
pub(crate) struct Run<'a> {
    pub at: u64,
    pub data: &'a [u8],
    pub is_zeros: bool,
}

/// Splits data that begin at the offset `at`.
pub(crate) fn runs(mut at: u64, mut rest: &[u8]) -> impl Iterator<Item = Run<'_>> {
    let are_zeros = |block: &[u8]| *block == [0; BLOCK_BYTES][..block.len()];
    std::iter::from_fn(move || {
        let mut blocks = rest.chunks(BLOCK_BYTES);
        let is_zeros = are_zeros(blocks.next()?);
        let count = 1 + blocks.take_while(|block| are_zeros(block) == is_zeros).count();
        let run = Run { at, data: rest.split_off(..(count * BLOCK_BYTES).min(rest.len()))?, is_zeros };
        at += run.data.len() as u64;
        Some(run)
    })
}

/// Gives `write` each run of blocks that are not zeros, with its offset. Returns the stream's length. `progress` is told
/// of each number of bytes that was read.
pub fn copy(
    from: &mut dyn Read,
    progress: &dyn Fn(u64),
    mut write: impl FnMut(u64, &[u8]) -> anyhow::Result<()>,
) -> anyhow::Result<u64> {
    let (mut chunk, mut at) = (Vec::new(), 0);
    while Read::take(&mut *from, CHUNK_BYTES as u64).read_to_end(&mut chunk)? > 0 {
        runs(at, &chunk).filter(|run| !run.is_zeros).try_for_each(|run| write(run.at, run.data))?;
        at += chunk.len() as u64;
        progress(chunk.len() as u64);
        chunk.clear();
    }
    Ok(at)
}
