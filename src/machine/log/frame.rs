//! Frames: the common format of everything that lockstep writes to a log file, the logging channel or the control port.
//!
//! A frame is a fixed header with two checksums, then the payload.
//!
//! ```text
//!  0      4        6     7   8          12       16       24           28          32
//!  +------+--------+-----+---+----------+--------+--------+------------+-----------+-- - -
//!  | magic| version| kind| 0 | length   | count  | number | payload CRC| header CRC| payload
//!  +------+--------+-----+---+----------+--------+--------+------------+-----------+-- - -
//! ```
//!
//! The header has its own checksum, so that a reader can check it before the payload arrives. Otherwise a flipped bit
//! in the length could make the reader wait for bytes that never come.

use zerocopy::byteorder::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::machine::Revision;

/// Version of the frame header, of the entry format, and of all payloads. Files of earlier releases are also read: see
/// [`Revision`].
pub const VERSION: u16 = 4;

/// The first four bytes of every frame, and so of every log file.
pub const MAGIC: [u8; 4] = *b"lkst";

/// Bytes of a frame's header.
pub const HEADER_BYTES: usize = size_of::<Raw>();

/// The kind of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// What the log starts from (see [`super::boot`]): the first frame of a file.
    Boot = 1,
    /// `count` entries, the first of which has this `number`.
    Entries = 2,
    /// The end of a complete file; `number` is how many entries it has.
    Close = 3,

    /// Channel: the backup introduces itself.
    Hello = 16,
    /// Channel: the peer is accepted.
    Welcome = 17,
    /// Channel and control port: the peer is rejected, with the reason.
    Refuse = 18,
    /// Channel: the backup has all entries below `number`.
    Ack = 19,
    /// Channel: no further entry comes up to and including an execution point.
    Horizon = 20,
    /// Channel and control port: a heartbeat.
    Heartbeat = 21,
    /// Channel: the backup's execution differs from the primary's.
    Diverged = 22,
    /// Channel: the sender disconnects, with the reason.
    Goodbye = 23,
    /// Channel and snapshots: the boot of the machine whose state follows.
    Transfer = 24,
    /// Channel and snapshots: pages of memory and parts of the disk (see `migration::chunk`).
    Chunk = 25,
    /// Channel and snapshots: the rest of the state, as it is before entry `number`.
    State = 26,
    /// Channel: the log ends at `number`, and the other host shall take over.
    Handover = 27,
    /// Channel: the other host has taken over, in generation `number`.
    Took = 28,
    /// Channel: packets for the guest, forwarded by the host that handed it over (see `net::forwarded`).
    Forwarded = 29,
    /// Channel: an operator's command (`count` says which), forwarded by the host that handed the machine over.
    Operate = 30,

    /// Control port: a console client requests the guest's console.
    Attach = 32,
    /// Control port: the console is attached.
    Attached = 33,
    /// Control port: keyboard input; `number` is the position of the first byte.
    Input = 34,
    /// Control port: keyboard input below `number` cannot be lost any more.
    InputAck = 35,
    /// Control port: console output; `number` is the position of the first byte.
    Output = 36,
    /// Control port: this output is no longer stored.
    Gap = 37,
    /// Control port: a request for the status.
    StatusRequest = 38,
    /// Control port: the status.
    Status = 39,
    /// Control port: a command, such as stop.
    Control = 40,
    /// Control port: the result of a command.
    Answer = 41,
    /// Control port: this host is not the one that runs the machine now.
    NotLive = 42,
    /// Control port: the guest has ended.
    Ended = 43,
}

impl FrameKind {
    /// All kinds.
    pub const ALL: [FrameKind; 30] = [
        FrameKind::Boot,
        FrameKind::Entries,
        FrameKind::Close,
        FrameKind::Hello,
        FrameKind::Welcome,
        FrameKind::Refuse,
        FrameKind::Ack,
        FrameKind::Horizon,
        FrameKind::Heartbeat,
        FrameKind::Diverged,
        FrameKind::Goodbye,
        FrameKind::Transfer,
        FrameKind::Chunk,
        FrameKind::State,
        FrameKind::Handover,
        FrameKind::Took,
        FrameKind::Forwarded,
        FrameKind::Operate,
        FrameKind::Attach,
        FrameKind::Attached,
        FrameKind::Input,
        FrameKind::InputAck,
        FrameKind::Output,
        FrameKind::Gap,
        FrameKind::StatusRequest,
        FrameKind::Status,
        FrameKind::Control,
        FrameKind::Answer,
        FrameKind::NotLive,
        FrameKind::Ended,
    ];

    /// The most bytes of payload that a frame of this kind may have.
    pub const fn max_payload(self) -> usize {
        match self {
            FrameKind::Boot | FrameKind::Transfer => 64 << 20,
            FrameKind::State => 16 << 20,
            FrameKind::Entries | FrameKind::Chunk | FrameKind::Forwarded => 1 << 20,
            _ => 64 << 10,
        }
    }

    /// The kind with this number in the header.
    pub fn from_byte(byte: u8) -> Option<FrameKind> {
        FrameKind::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// Why bytes are not a valid frame. The reader cannot continue after one: a file ends here, a connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Not a lockstep frame; these are its first four bytes.
    #[error("not a lockstep frame (it starts with \"{}\")", .0.escape_ascii())]
    Magic([u8; 4]),
    /// Written in this other version of the format.
    #[error("format version {0}; this program reads and writes version {VERSION}")]
    Version(u16),
    /// The header was damaged.
    #[error("the frame header's checksum is wrong")]
    HeaderChecksum,
    /// No kind of frame has this number.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// The reserved byte is not 0 but this.
    #[error("the reserved byte of the frame header is {0}")]
    Reserved(u8),
    /// More payload than a frame of this kind may have.
    #[error("{kind:?} frame of {length} bytes (at most {max})", max = .kind.max_payload())]
    TooLong {
        /// The frame's kind.
        kind: FrameKind,
        /// Bytes of payload that the frame has, or claims to have.
        length: usize,
    },
    /// The payload was damaged.
    #[error("the checksum of a {0:?} frame's payload is wrong")]
    PayloadChecksum(FrameKind),
}

/// The header as it is stored.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Raw {
    magic: [u8; 4],
    version: U16,
    kind: u8,
    reserved: u8,
    length: U32,
    count: U32,
    number: U64,
    payload_crc: U32,
    header_crc: U32,
}

/// Offset of the header's own checksum, which covers everything before it.
const HEADER_CRC_AT: usize = HEADER_BYTES - size_of::<U32>();

/// A valid header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The kind of the frame.
    pub kind: FrameKind,
    /// Number of the first entry for [`FrameKind::Entries`]; for other kinds see there.
    pub number: u64,
    /// How many entries for [`FrameKind::Entries`]; for other kinds see there, mostly 0.
    pub count: u32,
    /// Bytes of payload, not more than [`FrameKind::max_payload`].
    pub length: usize,
    payload_crc: u32,
}

impl Header {
    /// Reads and checks the first [`HEADER_BYTES`] of a frame.
    pub fn parse(bytes: &[u8; HEADER_BYTES]) -> Result<Header, FrameError> {
        Self::parse_if(bytes, |version| (version == VERSION).then_some(())).map(|(header, ())| header)
    }

    /// The same for a frame of a file, which may be of an earlier release. Also returns which revision wrote it.
    pub(super) fn parse_stored(bytes: &[u8; HEADER_BYTES]) -> Result<(Header, Revision), FrameError> {
        Self::parse_if(bytes, Revision::of_log_version)
    }

    fn parse_if<T>(bytes: &[u8; HEADER_BYTES], known: fn(u16) -> Option<T>) -> Result<(Header, T), FrameError> {
        let raw: Raw = zerocopy::transmute!(*bytes);
        if raw.magic != MAGIC {
            return Err(FrameError::Magic(raw.magic));
        }
        // Before the checksum, which may be elsewhere in other versions.
        let version = known(raw.version.get()).ok_or(FrameError::Version(raw.version.get()))?;
        if raw.header_crc != crc32fast::hash(&bytes[..HEADER_CRC_AT]) {
            return Err(FrameError::HeaderChecksum);
        }
        let kind = FrameKind::from_byte(raw.kind).ok_or(FrameError::Kind(raw.kind))?;
        if raw.reserved != 0 {
            return Err(FrameError::Reserved(raw.reserved));
        }
        let length = raw.length.get() as usize;
        if length > kind.max_payload() {
            return Err(FrameError::TooLong { kind, length });
        }
        let (number, count, payload_crc) = (raw.number.get(), raw.count.get(), raw.payload_crc.get());
        Ok((Header { kind, number, count, length, payload_crc }, version))
    }

    /// Checks the frame's payload, all [`Header::length`] bytes of it.
    pub fn check(&self, payload: &[u8]) -> Result<(), FrameError> {
        if payload.len() == self.length && crc32fast::hash(payload) == self.payload_crc {
            Ok(())
        } else {
            Err(FrameError::PayloadChecksum(self.kind))
        }
    }
}

/// A frame in a buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The kind of the frame.
    pub kind: FrameKind,
    /// Number of the first entry for [`FrameKind::Entries`]; for other kinds see there.
    pub number: u64,
    /// How many entries for [`FrameKind::Entries`]; for other kinds see there, mostly 0.
    pub count: u32,
    /// The payload.
    pub payload: &'a [u8],
}

impl Frame<'_> {
    /// Appends this frame to `out`.
    pub fn encode_into(&self, out: &mut Vec<u8>) -> Result<(), FrameError> {
        encode(self.kind, self.number, self.count, self.payload, out)
    }
}

/// Appends a frame to `out`. If the payload is too long for [`parse`], writes nothing and returns
/// [`FrameError::TooLong`].
pub fn encode(kind: FrameKind, number: u64, count: u32, payload: &[u8], out: &mut Vec<u8>) -> Result<(), FrameError> {
    out.extend_from_slice(&header(kind, number, count, [payload, &[]])?);
    out.extend_from_slice(payload);
    Ok(())
}

/// The header of a frame whose payload is given in two parts.
pub fn header(kind: FrameKind, number: u64, count: u32, payload: [&[u8]; 2]) -> Result<[u8; HEADER_BYTES], FrameError> {
    let length = payload[0].len() + payload[1].len();
    if length > kind.max_payload() {
        return Err(FrameError::TooLong { kind, length });
    }
    let mut crc = crc32fast::Hasher::new();
    payload.iter().for_each(|part| crc.update(part));
    let mut raw = Raw {
        magic: MAGIC,
        version: U16::new(VERSION),
        kind: kind as u8,
        reserved: 0,
        length: U32::new(length as u32),
        count: U32::new(count),
        number: U64::new(number),
        payload_crc: U32::new(crc.finalize()),
        header_crc: U32::ZERO,
    };
    raw.header_crc = U32::new(crc32fast::hash(&raw.as_bytes()[..HEADER_CRC_AT]));
    Ok(zerocopy::transmute!(raw))
}

/// The first frame in a buffer that grows as bytes arrive, and how many bytes it takes up.
///
/// `None` means that the frame is not complete yet. Calling this again while bytes arrive is cheap: it checks only the
/// header, and allocates nothing.
pub fn parse(buffer: &[u8]) -> Result<Option<(Frame<'_>, usize)>, FrameError> {
    let Some((header, rest)) = buffer.split_first_chunk::<HEADER_BYTES>() else {
        // The first bytes show whether this is the start of a frame or another protocol.
        let shown = buffer.len().min(MAGIC.len());
        if buffer[..shown] != MAGIC[..shown] {
            let mut found = [0; 4];
            found[..shown].copy_from_slice(&buffer[..shown]);
            return Err(FrameError::Magic(found));
        }
        return Ok(None);
    };
    let header = Header::parse(header)?;
    let Some(payload) = rest.get(..header.length) else {
        return Ok(None);
    };
    header.check(payload)?;
    let frame = Frame { kind: header.kind, number: header.number, count: header.count, payload };
    Ok(Some((frame, HEADER_BYTES + header.length)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame() -> Vec<u8> {
        let mut bytes = Vec::new();
        encode(FrameKind::Entries, 7, 3, b"payload", &mut bytes).unwrap();
        bytes
    }

    /// Changes the header and updates its checksum.
    fn forged(change: impl Fn(&mut [u8])) -> Result<Option<(Frame<'static>, usize)>, FrameError> {
        let mut bytes = frame();
        change(&mut bytes);
        let crc = crc32fast::hash(&bytes[..HEADER_CRC_AT]);
        bytes[HEADER_CRC_AT..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
        parse(bytes.leak())
    }

    #[test]
    fn frames_of_every_kind_come_back_one_after_the_other() {
        let mut bytes = Vec::new();
        for kind in FrameKind::ALL {
            Frame { kind, number: u64::MAX, count: u32::MAX, payload: &[kind as u8; 9] }
                .encode_into(&mut bytes)
                .unwrap();
        }
        let mut rest = &bytes[..];
        for kind in FrameKind::ALL {
            let (frame, consumed) = parse(rest).unwrap().unwrap();
            assert_eq!(frame, Frame { kind, number: u64::MAX, count: u32::MAX, payload: &[kind as u8; 9] });
            rest = &rest[consumed..];
        }
        assert_eq!(parse(rest), Ok(None));
    }

    #[test]
    fn a_byte_is_at_most_one_kind() {
        let known: Vec<u8> = (0..=255).filter(|byte| FrameKind::from_byte(*byte).is_some()).collect();
        assert_eq!(known, FrameKind::ALL.map(|kind| kind as u8), "in ascending order, none twice, no others");
    }

    #[test]
    fn a_cut_frame_is_none_at_every_length() {
        let bytes = frame();
        for length in 0..bytes.len() {
            assert_eq!(parse(&bytes[..length]), Ok(None), "{length}");
        }
    }

    #[test]
    fn every_invalid_header_has_its_reason() {
        let kind = FrameKind::Entries;
        assert_eq!(parse(b"GET / HT"), Err(FrameError::Magic(*b"GET ")));
        assert_eq!(parse(b"lk?"), Err(FrameError::Magic(*b"lk?\0")));
        assert_eq!(forged(|bytes| bytes[0] = b'L'), Err(FrameError::Magic(*b"Lkst")));
        assert_eq!(forged(|bytes| bytes[4] = 9), Err(FrameError::Version(9)));
        assert_eq!(forged(|bytes| bytes[6] = 200), Err(FrameError::Kind(200)));
        assert_eq!(forged(|bytes| bytes[7] = 1), Err(FrameError::Reserved(1)));
        assert_eq!(forged(|bytes| bytes[11] = 1), Err(FrameError::TooLong { kind, length: 7 + (1 << 24) }));
        assert_eq!(forged(|bytes| bytes[HEADER_BYTES] ^= 1), Err(FrameError::PayloadChecksum(kind)));
        let mut bytes = frame();
        bytes[8] ^= 1;
        assert_eq!(parse(&bytes), Err(FrameError::HeaderChecksum), "a damaged length is not waited for");
    }

    #[test]
    fn payloads_are_capped_by_kind_on_the_way_out_as_well() {
        for kind in FrameKind::ALL {
            let mut out = Vec::new();
            let payload = vec![0; kind.max_payload() + 1];
            let length = payload.len();
            assert_eq!(encode(kind, 0, 0, &payload, &mut out), Err(FrameError::TooLong { kind, length }));
            assert!(out.is_empty());
            encode(kind, 0, 0, &payload[1..], &mut out).unwrap();
            assert_eq!(parse(&out).unwrap().unwrap().1, out.len());
        }
    }
}
