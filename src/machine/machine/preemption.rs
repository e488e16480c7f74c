//! What the log says about a guest that was stopped between two execution points.
//!
//! A replay cannot find such a place. So the log has the state there: the pages that the guest has written since its
//! last execution point (or more), its processor, and its interrupt controller. No other device can change without an
//! exit. A replay runs up to that execution point, and takes this state instead of running the stretch after it.
//! In [safe mode](super::safe_mode), every stretch is logged in this way.

use bincode::{Decode, Encode};

use super::devices::pic::Pic;
use super::safepoint::PAGE;
use super::vcpu::RepeatedExit;
use super::vcpu_state::{VcpuState, XSAVE_BYTES};

/// A page in a part: its number, then its bytes.
const RECORD: usize = size_of::<u32>() + PAGE as usize;
/// The most bytes of an encoded [`Processor`] and [`Arrival`]. The data of an exit are at most a page.
const PROCESSOR_BYTES: usize = 2 * XSAVE_BYTES + PAGE as usize;

/// Precedes the digest of the other pages. No encoded [`Arrival`] begins with it.
const DIGEST_TAG: u8 = 0xff;

/// The state of a preempted guest, or a part of it: one entry of the log. A state counts only when its last part is
/// there, because a log may end after any entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// Its place among the parts of its state, from 0.
    pub index: u32,
    /// It is the last one, and has the processor after its pages.
    pub is_last: bool,
    /// How many pages it has, at most [`Part::MAX_PAGES`].
    pub pages: u8,
    /// Its contents, as a block of LZ4; at most [`Part::MAX_BYTES`].
    pub bytes: Vec<u8>,
}

/// The state of a preempted guest without its memory.
#[derive(Clone, Debug, Encode, Decode)]
pub(super) struct Processor {
    pub vcpu: VcpuState,
    pub pic: Pic,
}

/// In safe mode: where the guest has stopped. It follows the processor.
#[derive(Clone, Debug, Encode, Decode)]
pub(super) struct Arrival {
    /// The safepoints that it has passed since its boot.
    pub polls: u64,
    pub stop: Stop,
    /// A host has forced the safe mode.
    pub is_forced: bool,
}

/// Why a guest in safe mode has stopped.
#[derive(Clone, Debug, Encode, Decode)]
pub(super) enum Stop {
    /// It was preempted.
    Preempted,
    /// Its next instruction reads from a device. A replay executes that one, to put the answer where it belongs.
    BeforeRead,
    /// It has completed the instruction that has made this exit.
    After(RepeatedExit),
}

/// The contents of a part are not what it says.
#[derive(Debug, thiserror::Error)]
#[error("the log has an invalid state for a preempted guest: {0}")]
pub(crate) struct InvalidPart(pub(super) &'static str);

/// A part's contents.
pub(super) struct Contents {
    records: Vec<u8>,
    /// In the last part.
    pub processor: Option<Processor>,
    /// Likewise, for a pair that verifies its outputs: the digest of the pages that no part has.
    pub other_pages: Option<u128>,
    /// Likewise, in safe mode.
    pub arrival: Option<Arrival>,
}

impl Contents {
    /// The numbers and the bytes of the pages.
    pub fn pages(&self) -> impl Iterator<Item = (u32, &[u8])> {
        let records = self.records.chunks_exact(RECORD).filter_map(|record| record.split_first_chunk());
        records.map(|(number, bytes)| (u32::from_le_bytes(*number), bytes))
    }
}

impl Part {
    /// The most pages in one part.
    pub const MAX_PAGES: usize = 48;
    /// The most bytes of a part's contents. LZ4 makes random data slightly longer.
    pub const MAX_BYTES: usize = 224 << 10;

    /// Compresses these pages, and in the last part the processor.
    pub(super) fn pack<'a>(
        index: u32,
        pages: impl ExactSizeIterator<Item = (u32, &'a [u8])>,
        last: Option<(&Processor, Option<u128>, Option<&Arrival>)>,
    ) -> Part {
        let count = pages.len();
        let mut plain = Vec::with_capacity(count * RECORD + PROCESSOR_BYTES);
        for (number, bytes) in pages {
            plain.extend_from_slice(&number.to_le_bytes());
            plain.extend_from_slice(bytes);
        }
        if let Some((processor, other_pages, arrival)) = last {
            bincode::encode_into_std_write(processor, &mut plain, config()).expect("a Vec takes everything");
            if let Some(digest) = other_pages {
                plain.extend([DIGEST_TAG].into_iter().chain(digest.to_le_bytes()));
            }
            if let Some(arrival) = arrival {
                bincode::encode_into_std_write(arrival, &mut plain, config()).expect("a Vec takes everything");
            }
        }
        let mut bytes = vec![0; lz4_flex::block::get_maximum_output_size(plain.len())];
        let length = lz4_flex::block::compress_into(&plain, &mut bytes).expect("there is room for the worst case");
        bytes.truncate(length);
        Part { index, is_last: last.is_some(), pages: count as u8, bytes }
    }

    /// Decompresses and decodes the contents.
    pub(super) fn unpack(&self) -> Result<Contents, InvalidPart> {
        let pages = usize::from(self.pages) * RECORD;
        let mut records = vec![0; pages + PROCESSOR_BYTES];
        let length = lz4_flex::block::decompress_into(&self.bytes, &mut records).map_err(|_| InvalidPart("no LZ4"))?;
        let mut rest = records.get(pages..length).ok_or(InvalidPart("too few pages"))?;
        let processor = self.is_last.then(|| bincode::decode_from_std_read(&mut rest, config()));
        let processor = processor.transpose().map_err(|_| InvalidPart("no processor"))?;
        let tagged = rest.strip_prefix(&[DIGEST_TAG]).filter(|_| self.is_last).and_then(<[u8]>::split_first_chunk);
        let other_pages = tagged.map(|(digest, _)| u128::from_le_bytes(*digest));
        rest = tagged.map_or(rest, |(_, after)| after);
        let arrival = (self.is_last && !rest.is_empty()).then(|| bincode::decode_from_std_read(&mut rest, config()));
        let arrival = arrival.transpose().map_err(|_| InvalidPart("no exit"))?;
        if !rest.is_empty() {
            return Err(InvalidPart("too many bytes"));
        }
        records.truncate(pages);
        Ok(Contents { records, processor, other_pages, arrival })
    }
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<{ 2 * PROCESSOR_BYTES }>()
}

/// What the machine remembers for preemptions. It is part of the state of its devices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct PreemptionState {
    /// The guest's value for [`NO_PREEMPTION`](lockstep_abi::pv::NO_PREEMPTION).
    pub excluded: u64,
    /// The guest stands where it was preempted. That may be inside a safepoint, and the guest may not look at its
    /// interrupts there. So it stops at its next safepoint, on every host: otherwise the limit would leave a trace.
    pub is_preempted: bool,
}

impl PreemptionState {
    /// Whether the guest may be preempted at this instruction.
    pub fn allows(&self, address: u64) -> bool {
        !(self.excluded & 0xffff_ffff..self.excluded >> 32).contains(&address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_that_do_not_compress_fit_and_come_back() {
        let random = |at: usize| xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()) as u8;
        let memory: Vec<u8> = (0..Part::MAX_PAGES * PAGE as usize).map(random).collect();
        let pages: Vec<(u32, &[u8])> = (7..).zip(memory.chunks(PAGE as usize)).collect();
        let part = Part::pack(3, pages.iter().copied(), None);
        assert!(part.bytes.len() + PROCESSOR_BYTES * 2 <= Part::MAX_BYTES);
        assert!(part.unpack().unwrap().pages().eq(pages));
    }

    #[test]
    fn a_part_that_is_not_what_it_says_is_refused() {
        let part = Part::pack(0, [(1, &[5; PAGE as usize][..]); 2].into_iter(), None);
        let cut = part.bytes[..part.bytes.len() - 1].to_vec();
        for wrong in [
            Part { pages: 1, ..part.clone() },
            Part { pages: 3, ..part.clone() },
            Part { is_last: true, ..part.clone() },
            Part { bytes: cut, ..part },
        ] {
            assert!(wrong.unpack().is_err(), "{wrong:?}");
        }
    }
}
