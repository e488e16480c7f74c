//! Encodes and decodes the parts of a preempted guest's state: the index with a flag for the last part, the number of
//! pages, the length of the contents, and the contents.

use super::{Bytes, CodecError, Field, Short};
use crate::machine::preemption::Part;

fn check(pages: u8, length: u64) -> Result<(), CodecError> {
    let fits = usize::from(pages) <= Part::MAX_PAGES && length <= Part::MAX_BYTES as u64;
    if fits { Ok(()) } else { Err(CodecError::Overflow(Field::Preemption)) }
}

/// Appends the part after the contents of `short`.
pub(super) fn encode(part: &Part, mut short: Short, out: &mut Vec<u8>) -> Result<(), CodecError> {
    check(part.pages, part.bytes.len() as u64)?;
    short.varint(u64::from(part.index) << 1 | u64::from(part.is_last));
    short.put(part.pages.into(), 1);
    short.varint(part.bytes.len() as u64);
    out.extend_from_slice(short.bytes());
    out.extend_from_slice(&part.bytes);
    Ok(())
}

/// Decodes a part from the front of `bytes`.
pub(super) fn decode(bytes: &mut Bytes<'_>) -> Result<Part, CodecError> {
    let word = bytes.varint()?.ok_or(CodecError::NotCanonical(Field::Preemption))?;
    let index = u32::try_from(word >> 1).map_err(|_| CodecError::Overflow(Field::Preemption))?;
    let pages = bytes.take(1)? as u8;
    let length = bytes.varint()?.ok_or(CodecError::NotCanonical(Field::Preemption))?;
    check(pages, length)?;
    Ok(Part { index, is_last: word & 1 == 1, pages, bytes: bytes.slice(length as usize)?.to_vec() })
}
