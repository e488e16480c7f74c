//! Tells clients where an export has holes: the metadata context `base:allocation`.

use super::operation::Refusal;
use super::protocol::{Fields, Request, chunk, chunk_header, flag};
use crate::volume::Extent;

/// The name of the only context.
pub const CONTEXT: &str = "base:allocation";
/// Its number in replies.
pub const CONTEXT_ID: u32 = 1;
/// The flags of an extent that takes no space, and reads as zeros.
const HOLE_AND_ZERO: u32 = 3;

/// The export that `LIST_META_CONTEXT` or `SET_META_CONTEXT` names, and whether one of its queries matches
/// [`CONTEXT`]. `None`: the option's data is malformed.
pub fn asked_for(data: &[u8], is_list: bool) -> Option<(&str, bool)> {
    let mut fields = Fields(data);
    let name = std::str::from_utf8(fields.string()?).ok()?;
    let queries = fields.u32()?;
    let mut matches = is_list && queries == 0;
    for _ in 0..queries {
        let query = fields.string()?;
        matches |= query == CONTEXT.as_bytes() || (is_list && query == b"base:");
    }
    fields.0.is_empty().then_some((name, matches))
}

/// Checks a `BLOCK_STATUS` request to an export of `size` bytes.
pub fn check(request: &Request, size: u64) -> Result<(), Refusal> {
    if request.flags & !(flag::REQ_ONE | flag::FUA) != 0 {
        Err(Refusal::Flag)
    } else if request.length == 0 {
        Err(Refusal::Empty)
    } else if request.at.checked_add(request.length.into()).is_none_or(|end| end > size) {
        Err(Refusal::BehindEnd)
    } else {
        Ok(())
    }
}

/// The reply to that request. The extents lie within its range.
pub fn reply(request: &Request, extents: &[Extent]) -> Vec<u8> {
    let most = if request.flags & flag::REQ_ONE == 0 { extents.len() } else { 1 };
    let descriptor = |extent: &Extent| [extent.length as u32, if extent.is_hole { HOLE_AND_ZERO } else { 0 }];
    let words = [CONTEXT_ID].into_iter().chain(extents.iter().take(most).flat_map(descriptor));
    let payload: Vec<u8> = words.flat_map(u32::to_be_bytes).collect();
    [&chunk_header(request, chunk::BLOCK_STATUS, payload.len() as u32)[..], &payload].concat()
}
