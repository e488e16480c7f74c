//! Records: what the files of a log consist of.
//!
//! ```text
//!  0      4     5        6    8        12      16      24        32           36          40
//!  +------+-----+--------+----+--------+-------+-------+---------+------------+-----------+-- - -
//!  | magic| kind| version| 0  | length | count | first | flushed | payload CRC| header CRC| payload
//!  +------+-----+--------+----+--------+-------+-------+---------+------------+-----------+-- - -
//! ```
//!
//! All numbers are little endian. *Flushed* is the length of the file that was stable when the record was written. So a
//! later record shows that an earlier one was complete, and that it is damaged if it cannot be read.

use crate::machine_log::node::NodeState;

/// Bytes of a record's header.
pub const HEADER_BYTES: usize = 40;

const MAGIC: [u8; 4] = *b"lkml";
const VERSION: u8 = 1;

/// The most bytes that a record may have: a longer one is damaged.
const MAX_LENGTH: u32 = 64 << 20;

/// The kind of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind {
    /// The node's state: the first record of a segment.
    State = 1,
    /// Entries of the log.
    Entries = 2,
}

/// Why bytes are not a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    /// The file ends in the record.
    #[error("the file ends too early")]
    Short,
    /// The header is not one, or was damaged.
    #[error("this is not the header of a record")]
    Header,
    /// Written in this other version of the format.
    #[error("format version {0}; this program reads and writes version {VERSION}")]
    Version(u8),
    /// The payload was damaged.
    #[error("the record's checksum is wrong")]
    Payload,
    /// The record is not the node's state.
    #[error("the segment does not begin with a valid state")]
    State,
    /// An entry is missing.
    #[error("entry {entry} is missing")]
    Missing {
        /// Its number.
        entry: u64,
    },
}

/// A valid header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The kind of the record.
    pub kind: RecordKind,
    /// Bytes of payload.
    pub length: u32,
    /// How many entries.
    pub count: u32,
    /// Number of the first entry.
    pub first: u64,
    /// Bytes of the file that were stable when this record was written.
    pub flushed: u64,
    payload_crc: u32,
}

impl Header {
    /// The number after that of the last entry.
    pub fn end(&self) -> u64 {
        self.first.saturating_add(u64::from(self.count))
    }

    /// Reads a header.
    pub fn parse(bytes: &[u8; HEADER_BYTES]) -> Result<Header, Flaw> {
        let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let long = |at: usize| u64::from(word(at)) | u64::from(word(at + 4)) << 32;
        if bytes[..4] != MAGIC || word(36) != crc32fast::hash(&bytes[..36]) || word(8) > MAX_LENGTH {
            return Err(Flaw::Header);
        }
        if bytes[5] != VERSION {
            return Err(Flaw::Version(bytes[5]));
        }
        let kind = match bytes[4] {
            1 => RecordKind::State,
            2 => RecordKind::Entries,
            _ => return Err(Flaw::Header),
        };
        let (length, count, first, flushed) = (word(8), word(12), long(16), long(24));
        Ok(Header { kind, length, count, first, flushed, payload_crc: word(32) })
    }

    /// Checks the payload.
    pub fn check(&self, payload: &[u8]) -> Result<(), Flaw> {
        if crc32fast::hash(payload) == self.payload_crc { Ok(()) } else { Err(Flaw::Payload) }
    }
}

/// A record, with the number of its first entry and how many it has.
pub fn encode(kind: RecordKind, (first, count): (u64, u32), flushed: u64, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + payload.len());
    bytes.extend(MAGIC);
    bytes.extend([kind as u8, VERSION, 0, 0]);
    bytes.extend((payload.len() as u32).to_le_bytes());
    bytes.extend(count.to_le_bytes());
    bytes.extend(first.to_le_bytes());
    bytes.extend(flushed.to_le_bytes());
    bytes.extend(crc32fast::hash(payload).to_le_bytes());
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    bytes.extend_from_slice(payload);
    bytes
}

/// The record of a node's state.
pub(crate) fn encode_state(state: &NodeState) -> Vec<u8> {
    // Encoding to memory fails for no value of these types.
    let payload = bincode::serde::encode_to_vec(state, bincode::config::standard()).unwrap_or_default();
    encode(RecordKind::State, (state.log.end, 0), 0, &payload)
}

/// The state in a record's payload.
pub(crate) fn decode_state(payload: &[u8]) -> Result<NodeState, Flaw> {
    let limited = bincode::config::standard().with_limit::<{ MAX_LENGTH as usize }>();
    match bincode::serde::decode_from_slice(payload, limited) {
        Ok((state, read)) if read == payload.len() => Ok(state),
        Ok(_) | Err(_) => Err(Flaw::State),
    }
}
