//! Finds out how many of some writes an image has, if it has a prefix of them.
//!
//! To repeat them all would take blocks back for a moment, and a power failure could keep them so. The image does not
//! say how far it has got, but its contents do. The true prefix matches in all sectors that it writes. If a longer one
//! matches too, the image is exactly as that one would have left it.

use std::collections::BTreeSet;

use lockstep_machine::machine::blocks::SECTOR;

/// The length of the longest prefix of `writes` (position and data) whose result the image has. `read` gets a position
/// and a length, and returns `None` for data that is lost.
pub(super) fn longest<E>(
    writes: &[(u64, &[u8])],
    mut read: impl FnMut(u64, usize) -> Result<Option<Vec<u8>>, E>,
) -> Result<usize, E> {
    let (mut different, mut longest) = (BTreeSet::new(), 0);
    for (count, &(at, data)) in (1..).zip(writes) {
        let found = read(at, data.len())?.unwrap_or_default();
        let mut found = found.chunks(SECTOR as usize);
        for (sector, written) in (at / SECTOR..).zip(data.chunks(SECTOR as usize)) {
            if found.next() == Some(written) {
                different.remove(&sector);
            } else {
                different.insert(sector);
            }
        }
        if different.is_empty() {
            longest = count;
        }
    }
    Ok(longest)
}

/// Joins each write with the one before it if it begins in that one or at its end, up to `most` bytes. A database
/// rewrites the last page of its log with each commit. A prefix of the result is a prefix of `writes`, on an image that
/// never has a part of a write.
pub(super) fn join(writes: &[(u64, &[u8])], most: usize) -> Vec<(u64, Vec<u8>)> {
    let mut joined: Vec<(u64, Vec<u8>)> = Vec::new();
    for &(at, data) in writes {
        let last = joined.last_mut().and_then(|(start, bytes)| Some((at.checked_sub(*start)? as usize, bytes)));
        match last {
            Some((offset, bytes)) if offset <= bytes.len() && offset + data.len() <= most => {
                let (inside, behind) = data.split_at(data.len().min(bytes.len() - offset));
                bytes[offset..][..inside.len()].copy_from_slice(inside);
                bytes.extend_from_slice(behind);
            }
            Some(_) | None => joined.push((at, data.to_vec())),
        }
    }
    joined
}
