//! Makes the two messages of a step of a copy, from what the storage has.
//!
//! A copy skips the blocks that neither node has ever written. If the last block of a [`Message::Fetch`] is such a
//! block, its version is replaced by a *gap*: a version that no record has, and that says how many unwritten blocks
//! begin there. The [`Message::Piece`] counts as many of them as compared as are unwritten on its own node too.

use super::message::Message;
use super::storage::{Block, Version};

/// The blocks of data that a piece may always have.
pub(super) const MIN_BLOCKS: usize = 16;

/// The epoch of a gap. Its number is its length, in blocks.
const GAP: u64 = u64::MAX;

/// The question of a node that has these versions, from block `first` on. `unwritten` is
/// [`Storage::unwritten`](super::storage::Storage::unwritten).
pub fn fetch<E>(
    snapshot: Option<Version>,
    first: u64,
    mut versions: Vec<Version>,
    unwritten: impl FnOnce(u64) -> Result<u64, E>,
) -> Result<Message, E> {
    let end = first + versions.len() as u64;
    if let Some(last) = versions.last_mut().filter(|last| **last == Version::ZERO) {
        *last = Version { epoch: GAP, number: 1 + unwritten(end)? };
    }
    Ok(Message::Fetch { snapshot, first, versions })
}

/// The answer to that question. `differing` and `unwritten` are those of [`Storage`](super::storage::Storage), for the
/// state that is copied.
/// It has up to `window` blocks of data. Blocks of zeros take only a few bytes, and do not count.
pub fn piece<E>(
    window: usize,
    snapshot: Option<Version>,
    first: u64,
    mut versions: Vec<Version>,
    differing: impl Fn(u64, &[Version]) -> Result<Vec<Block>, E>,
    unwritten: impl FnOnce(u64) -> Result<u64, E>,
) -> Result<Message, E> {
    let gap = versions.last_mut().filter(|last| last.epoch == GAP).map(std::mem::take);
    let (mut count, mut blocks, mut room) = (0, Vec::new(), window.max(MIN_BLOCKS));
    while let Some(part) = versions[count as usize..].chunks(room.max(1)).next() {
        if room < MIN_BLOCKS {
            return Ok(Message::Piece { snapshot, first, count, blocks });
        }
        let found = differing(first + count, part)?;
        room = room.saturating_sub(found.iter().filter(|block| block.data.is_some()).count());
        blocks.extend(found);
        count += part.len() as u64;
    }
    if let Some(gap) = gap {
        count += unwritten(first + count)?.min(gap.number.saturating_sub(1));
    }
    Ok(Message::Piece { snapshot, first, count, blocks })
}
