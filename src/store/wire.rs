//! The bytes between nodes, and between clients and nodes.
//!
//! ```text
//! frame = length u32 (of the payload) · XXH3 of the payload u64 · payload
//! ```
//!
//! The first frame of a connection is the caller's [`Hello`]. It says what follows:
//!
//! | caller | sends | gets |
//! | --- | --- | --- |
//! | another node | [`NodeFrame`]s; the extension says whether it has room to spare, and for which writes, and may have its lineage | nothing |
//! | a client | [`Request`](crate::chain::message::Request)s; the extension says whether it relies on a promise of room, and may have a [`LogMark`](crate::chain::lineage::LogMark) | [`Answer`]s; the extension renews or ends that promise |
//! | the same, with another node's number as the extension | the same, which is passed on to that node | that node's answers |
//! | a host or node that uses the log of a machine | [`Request`](crate::machine_log::message::Request)s | [`Reply`](crate::machine_log::message::Reply)s |
//! | a host or node that uses the snapshots of a machine; the extension qualifies its request | the content of one | [answers](crate::machine_log::snapshots) |
//! | whoever asks for the state | | one [`NodeState`], with its [`DiskHealth`], its logs' new copies, its `CopyState`s and its room for growth as the extension |
//! | the same, with a volume's number as the extension | | one [`NodeState`], with the number of that volume's clients as the extension |
//! | whoever asks for the program's version | | a text, with the node's features as the extension |
//! | the same, with `true` as the extension | then the questions of trials | the same, and then their answers |
//! | a node on which a block is damaged | | its content, or `None` |
//!
//! A payload may have an *extension* behind its value. A release that does not know the extension ignores it.

use std::collections::BTreeMap;
use std::{fmt, io};

use bytes::Bytes;
use lockstep_transport::accept::TAKING_TIME;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use crate::chain::config::{Config, NodeId};
use crate::chain::lineage::{Doubt, Lineage};
use crate::chain::message::{Envelope, Reply};
use crate::chain::node::Status;
use crate::chain::storage::Version;
use crate::machine_log;
use crate::machine_log::snapshots::SnapshotRequest;

/// The version of these formats. Format 1 had no snapshots of volumes: its copies and reports look different.
pub const FORMAT: u32 = 2;
/// The formats that a node accepts from callers. A new one is accepted one release before it is sent.
pub const ACCEPTED: std::ops::RangeInclusive<u32> = 2..=2;
/// The most bytes that one request reads or writes.
pub const MAX_DATA: u32 = 1 << 20;
/// The most bytes of a payload. The longest one has a change with [`MAX_DATA`] bytes.
const MAX_PAYLOAD: usize = 2 * MAX_DATA as usize;
/// The padding of a message that tests a link. It fills a jumbo frame.
pub(crate) const PADDING: usize = 10 << 10;
const HEADER: usize = 12;

/// Who calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`FORMAT`].
    pub format: u32,
    /// The caller.
    pub caller: Caller,
}

/// See [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// Another node.
    Node {
        /// Its number.
        node: NodeId,
        /// The random number of its process.
        process: u64,
        /// Grows with each connection of this process. The highest one counts.
        connection: u64,
    },
    /// A client of this volume.
    Client {
        /// See [`VolumeRecord::number`](crate::catalogue::VolumeRecord::number).
        volume: u64,
    },
    /// A host that writes or reads the log of a virtual machine, or another node that sends what this one has missed.
    MachineLog {
        /// The node that the caller wants.
        node: machine_log::NodeId,
        /// The log's number.
        log: u64,
    },
    /// Asks for the state of the node.
    State,
    /// Asks for the content of a block in a version that is damaged on the caller's disk.
    Block {
        /// See [`VolumeRecord::number`](crate::catalogue::VolumeRecord::number).
        volume: u64,
        /// The number of the block.
        block: u64,
        /// The version.
        version: Version,
    },
    /// Stores, reads or deletes snapshots of a virtual machine.
    Snapshots {
        /// The node that the caller wants.
        node: machine_log::NodeId,
        /// The number of the machine's log.
        log: u64,
        /// What the node is to do.
        request: SnapshotRequest,
    },
    /// Asks for the version of the node's program.
    Version,
}

/// What a node tells another one about a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFrame {
    /// The volume's number.
    pub volume: u64,
    /// What it tells.
    pub content: Content,
}

/// See [`NodeFrame`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// For the other node's part of the chain.
    Chain(Envelope),
    /// For the other node's manager: the report of this node, which is the sender or one that the sender hears.
    Status(NodeId, Status),
}

/// The answer to a client's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The number of the request.
    pub id: u64,
    /// The answer.
    pub result: Answered,
}

/// See [`Answer`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answered {
    /// The chain's answer.
    Reply(Reply),
    /// What a read has found.
    Data(Bytes),
}

/// The beginning of an [`Answer`]. A client reads the data behind it as a part of the extension, which needs no copy.
#[derive(Deserialize)]
pub(crate) struct AnswerHead {
    id: u64,
    result: AnsweredHead,
}

/// That of [`Answered`].
#[derive(Deserialize)]
enum AnsweredHead {
    Reply(Reply),
    /// The length of the data.
    Data(usize),
}

impl AnswerHead {
    /// The whole answer, and its extension. `None`: the frame is shorter than its data.
    pub(crate) fn complete(self, RawExtension(mut rest): RawExtension) -> Option<(Answer, RawExtension)> {
        let result = match self.result {
            AnsweredHead::Reply(reply) => Answered::Reply(reply),
            AnsweredHead::Data(length) => Answered::Data((length <= rest.len()).then(|| rest.split_to(length))?),
        };
        Some((Answer { id: self.id, result }, RawExtension(rest)))
    }
}

/// The state of a node, for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeState {
    /// Whether the node's disk has no room for writes.
    pub is_full: bool,
    /// Its volumes, by number.
    pub volumes: BTreeMap<u64, VolumeState>,
    /// What the logs of virtual machines know it by.
    pub log_node: machine_log::NodeId,
    /// The number of the newest catalogue whose volumes and snapshots it serves by NBD.
    pub catalogue: u64,
}

/// The condition of a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskHealth {
    /// It completes writes, however slowly, and has room.
    Ok,
    /// It has no room for volumes, or none for machine logs.
    Full,
    /// It has completed no write for seconds.
    Hung,
    /// Writes end with an error.
    Failing,
}

impl fmt::Display for DiskHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DiskHealth::Ok => "ok",
            DiskHealth::Full => "full",
            DiskHealth::Hung => "hung",
            DiskHealth::Failing => "failing",
        })
    }
}

/// A node's part of a volume, for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeState {
    /// The chain, as the node knows it.
    pub chain: Config,
    /// Its part.
    pub status: Status,
    /// Reads that it has answered.
    pub reads: u64,
}

/// The history of a node's copy of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyState {
    /// `None` while all the volume's nodes are in its chain.
    pub lineage: Option<Lineage>,
    /// Why it waits for an operator.
    pub doubt: Option<Doubt>,
    /// The newest record that this node has told a client is flushed.
    pub confirmed: Version,
}

/// A frame that cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The connection has ended or failed, or the peer is too slow.
    #[error("the connection has failed")]
    Connection(#[from] io::Error),
    /// It is too long.
    #[error("a frame has {0} bytes, and {MAX_PAYLOAD} are the most")]
    TooLong(u32),
    /// The checksum is wrong.
    #[error("a frame was damaged on its way")]
    Damaged,
    /// It is not what is expected here.
    #[error("a frame has no meaning here")]
    Meaning(#[from] bincode::error::DecodeError),
}

/// Appends a frame to `buffer`.
pub fn put(buffer: &mut Vec<u8>, value: &impl Serialize) {
    let start = buffer.len();
    buffer.extend([0; HEADER]);
    bincode::serde::encode_into_std_write(value, buffer, bincode::config::standard())
        .expect("a vector takes all, and these types have no state that cannot be encoded");
    let (header, payload) = buffer[start..].split_at_mut(HEADER);
    header[..4].copy_from_slice(&(payload.len() as u32).to_be_bytes());
    header[4..].copy_from_slice(&xxh3_64(payload).to_be_bytes());
}

/// Reads a frame, and returns the length of its payload too. Waits for its beginning as long as that takes.
pub async fn read<T: DeserializeOwned>(reader: &mut (impl AsyncRead + Unpin)) -> Result<(T, u32), FrameError> {
    let (value, _, length) = read_extended::<T, ()>(reader).await?;
    Ok((value, length))
}

/// Like [`read`], with the extension. It is `None` if the sender's release has none, or one that is not known here.
/// To send an extension, [`put`] a pair.
pub(crate) async fn read_extended<T: DeserializeOwned, E: DeserializeOwned>(
    reader: &mut (impl AsyncRead + Unpin),
) -> Result<(T, Option<E>, u32), FrameError> {
    let (value, extension, length) = read_with_raw_extension(reader).await?;
    Ok((value, extension.decode(), length))
}

/// An extension whose type depends on the value before it.
pub(crate) struct RawExtension(Bytes);

impl RawExtension {
    /// `None`: there is none, or one that is not known here.
    pub(crate) fn decode<E: DeserializeOwned>(&self) -> Option<E> {
        Some(decode(&self.0).ok()?.0)
    }
}

/// Like [`read_extended`], but the caller decodes the extension.
pub(crate) async fn read_with_raw_extension<T: DeserializeOwned>(
    reader: &mut (impl AsyncRead + Unpin),
) -> Result<(T, RawExtension, u32), FrameError> {
    let length = reader.read_u32().await?;
    if length as usize > MAX_PAYLOAD {
        return Err(FrameError::TooLong(length));
    }
    let mut payload = Vec::with_capacity(length as usize);
    let rest = async {
        let checksum = reader.read_u64().await?;
        // Unlike `read_exact`, this needs no zeros first.
        let mut unread = reader.take(length.into());
        while unread.limit() > 0 {
            if unread.read_buf(&mut payload).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok::<_, io::Error>(checksum)
    };
    if timeout(TAKING_TIME, rest).await.map_err(io::Error::from)?? != xxh3_64(&payload) {
        return Err(FrameError::Damaged);
    }
    let (value, used) = decode(&payload)?;
    Ok((value, RawExtension(Bytes::from(payload).slice(used..)), length))
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), bincode::error::DecodeError> {
    bincode::serde::decode_from_slice(bytes, bincode::config::standard().with_limit::<{ 2 * MAX_PAYLOAD }>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_come_as_they_were_sent_or_not_at_all() {
        let answer = Answer { id: 7, result: Answered::Data(vec![3; 100].into()) };
        let mut bytes = Vec::new();
        put(&mut bytes, &answer);
        put(&mut bytes, &Caller::State);
        let mut reader = &bytes[..];
        assert_eq!(read::<Answer>(&mut reader).await.unwrap().0, answer);
        assert_eq!(read::<Caller>(&mut reader).await.unwrap().0, Caller::State);
        assert!(matches!(read::<Caller>(&mut reader).await, Err(FrameError::Connection(_))));
        for (position, byte) in [(0, 1), (40, 4), (3, 1)] {
            let mut bytes = bytes.clone();
            bytes[position] ^= byte;
            let error = read::<Answer>(&mut &bytes[..]).await.unwrap_err();
            assert!(matches!(error, FrameError::TooLong(_) | FrameError::Damaged), "{error}");
        }
        assert!(matches!(read::<Caller>(&mut &bytes[..]).await, Err(FrameError::Meaning(_))));
    }

    #[tokio::test]
    async fn the_head_of_an_answer_and_the_rest_of_its_frame_are_that_answer() {
        for result in [Answered::Reply(Reply::Done), Answered::Data(Bytes::new()), Answered::Data(vec![3; 300].into())]
        {
            let (answer, mut frame) = (Answer { id: 7, result }, Vec::new());
            put(&mut frame, &(&answer, true));
            let (head, rest, _) = read_with_raw_extension::<AnswerHead>(&mut &frame[..]).await.unwrap();
            let (whole, extension) = head.complete(rest).unwrap();
            assert_eq!((whole, extension.decode()), (answer, Some(true)));
        }
        assert!(AnswerHead { id: 7, result: AnsweredHead::Data(1) }.complete(RawExtension(Bytes::new())).is_none());
    }

    #[tokio::test]
    async fn an_extension_may_be_missing_or_unknown() {
        let frames = [(); 3].map(|()| Vec::new());
        let [mut plain, mut extended, mut newer] = frames;
        put(&mut plain, &Caller::State);
        put(&mut extended, &(Caller::State, DiskHealth::Hung));
        put(&mut newer, &(Caller::State, 200_u32));
        for (frame, expected) in [(plain, None), (extended, Some(DiskHealth::Hung)), (newer, None)] {
            let (value, extension, _) = read_extended::<Caller, DiskHealth>(&mut &frame[..]).await.unwrap();
            assert_eq!((value, extension), (Caller::State, expected));
        }
    }
}
