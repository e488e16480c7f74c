//! Encodes the frames between members.
//!
//! ```text
//! frame = length u32 (of what follows the check) · CRC-32 of that, u32 · kind u8 · number u64 · payload
//! ```

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

/// The most bytes of a frame. There must be room for the entries that are sent at a time to a member that is behind,
/// and one more batch.
pub const MAX_BYTES: usize = 8 << 20;

const HEAD: usize = 8;
const PREFIX: usize = 9;

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Kind {
    /// The caller's greeting.
    Hello = 1,
    /// The greeting is accepted.
    Welcome = 2,
    /// The greeting is refused, with the reason.
    Refuse = 3,
    /// Log entries or a heartbeat. Needs a reply.
    Append = 10,
    /// A request for a vote. Needs a reply.
    Vote = 11,
    /// A pre-vote request: would the member vote for the sender? Needs a reply.
    PreVote = 12,
    /// Proposals for the leader.
    Propose = 13,
    /// Sessions whose clients have sent something.
    Heard = 14,
    /// The start of a snapshot. Chunks follow.
    Snapshot = 15,
    /// A chunk of the snapshot.
    Chunk = 16,
    /// The end of the snapshot. Needs a reply.
    SnapshotEnd = 17,
    /// Checks that the peer is alive, and may be about the members' progress. Needs a reply.
    Ping = 18,
    /// The reply to the frame with the same number.
    Reply = 20,
    /// The frame with the same number failed, with the reason.
    Failure = 21,
    /// Asks for a member's identity and group. Needs a reply.
    Who = 30,
    /// Asks to be added to the group. Needs a reply.
    Join = 31,
    /// Asks to remove a member from the group. Needs a reply.
    Remove = 32,
}

impl Kind {
    const ALL: [Kind; 17] = [
        Kind::Hello,
        Kind::Welcome,
        Kind::Refuse,
        Kind::Append,
        Kind::Vote,
        Kind::PreVote,
        Kind::Propose,
        Kind::Heard,
        Kind::Snapshot,
        Kind::Chunk,
        Kind::SnapshotEnd,
        Kind::Ping,
        Kind::Reply,
        Kind::Failure,
        Kind::Who,
        Kind::Join,
        Kind::Remove,
    ];

    fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == byte)
    }
}

/// Why a frame cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The connection ended between two frames.
    #[error("the connection was closed")]
    Closed,
    /// The connection failed, or ended within a frame.
    #[error("the connection failed")]
    Io(#[from] io::Error),
    /// The length is invalid.
    #[error("a frame of {0} bytes")]
    Length(usize),
    /// The checksum is wrong.
    #[error("a frame's checksum is wrong")]
    Check,
    /// This version does not know the type of the frame.
    #[error("a frame of kind {0}, which this version does not know")]
    Kind(u8),
}

/// A frame.
#[derive(Clone, Debug)]
pub struct Frame {
    /// Its type.
    pub kind: Kind,
    /// Its number. A reply has the number of its request.
    pub number: u64,
    /// Its content.
    pub payload: Bytes,
}

/// Appends a frame.
pub fn write(out: &mut BytesMut, kind: Kind, number: u64, payload: &[u8]) {
    let mut prefix = [0; PREFIX];
    prefix[0] = kind as u8;
    prefix[1..].copy_from_slice(&number.to_be_bytes());
    let mut check = crc32fast::Hasher::new();
    check.update(&prefix);
    check.update(payload);
    out.reserve(HEAD + PREFIX + payload.len());
    out.put_u32((PREFIX + payload.len()) as u32);
    out.put_u32(check.finalize());
    out.put_slice(&prefix);
    out.put_slice(payload);
}

/// Takes the next frame out of `buffer`, if it is complete. It may have up to `most` bytes.
pub fn parse(buffer: &mut BytesMut, most: usize) -> Result<Option<Frame>, FrameError> {
    let Some(head) = buffer.first_chunk::<HEAD>() else { return Ok(None) };
    let length = u32::from_be_bytes([head[0], head[1], head[2], head[3]]) as usize;
    let check = u32::from_be_bytes([head[4], head[5], head[6], head[7]]);
    if !(PREFIX..=most).contains(&length) {
        return Err(FrameError::Length(length));
    }
    if buffer.len() < HEAD + length {
        return Ok(None);
    }
    let mut body = buffer.split_to(HEAD + length).freeze().slice(HEAD..);
    if crc32fast::hash(&body) != check {
        return Err(FrameError::Check);
    }
    let prefix = body.split_to(PREFIX);
    let kind = Kind::from_byte(prefix[0]).ok_or(FrameError::Kind(prefix[0]))?;
    let number = u64::from_be_bytes(prefix[1..].try_into().expect("eight bytes"));
    Ok(Some(Frame { kind, number, payload: body }))
}

/// How much a full buffer grows. It grows step by step, so a false length in a frame cannot allocate much memory.
const READ_BYTES: usize = 64 << 10;

/// Reads the next frame, of up to `most` bytes. Cancelling it loses nothing: the data stays in `buffer`.
pub async fn read(
    stream: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
    most: usize,
) -> Result<Frame, FrameError> {
    loop {
        if let Some(frame) = parse(buffer, most)? {
            return Ok(frame);
        }
        buffer.reserve(READ_BYTES);
        if stream.read_buf(buffer).await? == 0 {
            return Err(match buffer.is_empty() {
                true => FrameError::Closed,
                false => FrameError::Io(io::ErrorKind::UnexpectedEof.into()),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_taken_when_they_are_whole_and_damaged_ones_refused() {
        let mut bytes = BytesMut::new();
        write(&mut bytes, Kind::Append, 7, b"payload");
        let good = bytes.clone();
        for cut in 0..good.len() {
            assert!(parse(&mut BytesMut::from(&good[..cut]), MAX_BYTES).unwrap().is_none());
        }
        assert!(matches!(parse(&mut bytes, 10), Err(FrameError::Length(_))));
        let frame = parse(&mut bytes, MAX_BYTES).unwrap().unwrap();
        assert_eq!((frame.kind, frame.number, &frame.payload[..], bytes.len()), (Kind::Append, 7, &b"payload"[..], 0));
        for at in 4..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert!(matches!(parse(&mut bad, MAX_BYTES), Err(FrameError::Check)), "byte {at}");
        }
        assert!(matches!(parse(&mut BytesMut::from(&[0xff; 8][..]), MAX_BYTES), Err(FrameError::Length(_))));
        assert!(matches!(parse(&mut BytesMut::from(&[0; 8][..]), MAX_BYTES), Err(FrameError::Length(0))));
    }
}
