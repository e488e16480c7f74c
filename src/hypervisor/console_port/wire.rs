//! The messages of the console port, and a reader for them.
//!
//! A client sends [`ClientMessage`]s and a server [`ServerMessage`]s, each in one [`frame`]. Console bytes are sent
//! raw, and the frame's number is their position or offset. All other messages are bincode, with a size limit and
//! without trailing bytes.
//!
//! What older peers may ignore is in header fields that they do not read: a frame's *count* marks it, and a
//! client's keep-alive has its position as the number.

use crate::status::Role;
use bincode::{Decode, Encode};
use lockstep_machine::log::frame::{self, Frame, FrameError, FrameKind, HEADER_BYTES, Header};
use lockstep_machine::machine::interface::Stream;
use lockstep_machine::machine::snapshot::RootImageId;
use std::io;
use std::ops::Range;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The longest payload on the console port.
pub const PAYLOAD_MAX: usize = FrameKind::Output.max_payload();
/// The most console bytes that are sent in one frame. It is small, so that a whole frame arrives over a slow link
/// before the receiver's timeout.
pub(crate) const DATA_MAX: usize = 8 << 10;

/// Marks an Output as standard error, an empty Input as the end of the input, an Attached as being from a guest
/// that takes such an end, and a StatusRequest as the beginning or the end of a hold of disk writes.
const MARKED: u32 = 1;
/// Marks an Attach, and the Attached that answers it, as being for [`Purpose::Exec`].
const EXEC: u32 = 2;

/// What a client attaches for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Console,
    Exec,
}

const CONFIG: bincode::config::Configuration<
    bincode::config::LittleEndian,
    bincode::config::Varint,
    bincode::config::Limit<{ PAYLOAD_MAX }>,
> = bincode::config::standard().with_limit();

/// Where a client wants its output to begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Start {
    /// At this position.
    At(u64),
    /// So many bytes before the end.
    Tail(u64),
}

/// A client's request to attach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Attach {
    /// A random number that identifies the client across its connections.
    pub session: u64,
    /// Where output begins.
    pub start: Start,
    /// The lowest input offset that was not acknowledged.
    pub unacknowledged: u64,
    /// No byte from this input offset on was ever sent.
    pub sent: u64,
    /// [`Attached::entries`] of the session's first attach; `u64::MAX` at that first attach.
    pub born: u64,
    /// Counts the client's searches for a host. A later search takes the session over from an earlier one. Two calls of
    /// the same search (two names of one host) do not take it from each other.
    pub search: u64,
    /// The highest generation the client was attached to. A host of a lower generation has lost the machine.
    pub generation: u64,
}

/// A server has attached a client.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Attached {
    /// The VM's name.
    pub vm: String,
    /// The host's name.
    pub host: String,
    /// The generation in which the host is live.
    pub generation: u64,
    /// Position of the first output byte that follows.
    pub output_position: u64,
    /// Position after the newest output that may leave now.
    pub output_end: u64,
    /// Offset of the first input byte that the server does not have.
    pub input_offset: u64,
    /// Number of log entries that survive every failover. A session that begins now has no input in them.
    pub entries: u64,
    /// Console port of the other host, in case this one fails.
    pub peer: Option<String>,
}

/// The server does not run the machine now. The connection stays open: [`Attached`] follows when the server goes live.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NotLive {
    /// The host's role for the machine.
    pub role: Role,
    /// Console port of the other host.
    pub peer: Option<String>,
}

/// What a client can ask a host to do with its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Command {
    /// Stop the machine.
    Stop,
    /// Pause the guest.
    Pause,
    /// Resume the guest.
    Resume,
    /// Reboot the guest.
    Reset,
    /// Let the other host of the pair run it from now on.
    Switch,
    /// Send a snapshot. After the answer come the frames of a log that starts from the snapshot. The last one is a
    /// close frame, and nothing follows it.
    Snapshot,
    /// End this process, if it does not run the machine: a backup, or a primary that still waits for its first backup.
    /// A host that runs the machine, or may have to, refuses.
    Leave,
    /// Ask the guest to shut down. A guest that cannot do so is stopped.
    PowerButton,
    /// Save the stretch of the run that this host keeps. A backup does that too.
    Save,
    /// Make this connection a tunnel for the guest's packets. The answer's text is the VM's name.
    Tunnel,
    /// Open a root image that is about to be attached. A backup does that too.
    OpenImage(RootImageId),
    /// Attach a root image to the guest. The answer comes when it would survive a failover.
    AttachImage(RootImageId),
}

/// The answer to a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Answer {
    /// Whether the command is being executed.
    pub accepted: bool,
    /// What is being done, or why not.
    pub text: String,
}

/// The guest has ended. All its output was sent before.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Ended {
    /// Why, in words.
    pub reason: String,
    /// An exit code.
    pub code: u8,
}

/// Why a server closes a connection.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum Refusal {
    /// A frame or message was wrong.
    #[error("it does not understand this program's messages: {0}")]
    BadMessage(String),
    /// Too many connections.
    #[error("it has its {0} connections already; close one")]
    Busy(u32),
    /// The client was attached to another machine.
    #[error("it runs a different machine than the one this console was attached to")]
    OtherMachine,
    /// The session was evicted.
    #[error("it no longer knows this session, and cannot tell whether the last input reached the guest; attach anew")]
    Forgotten,
    /// The same session has attached on another connection.
    #[error("the same session has attached again")]
    Superseded,
    /// The client may only read the status. The text says who may do more.
    #[error("{0}")]
    Denied(String),
}

/// From client to server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientMessage<'a> {
    /// Attach to the console.
    Attach(Attach),
    /// Typed bytes, and the offset of the first.
    Input {
        /// Offset in the session's stream.
        offset: u64,
        /// The bytes.
        bytes: &'a [u8],
    },
    /// Ask for a [`crate::status::Status`].
    StatusRequest,
    /// Ask for something to be done.
    Control(Command),
    /// Keeps the connection alive.
    KeepAlive,
}

/// From server to client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerMessage<'a> {
    /// Attached.
    Attached(Attached),
    /// Not the live host (yet).
    NotLive(NotLive),
    /// Output, and the position of the first byte.
    Output {
        /// Position in the machine's output.
        position: u64,
        /// The bytes.
        bytes: &'a [u8],
    },
    /// Output below this position is no longer kept. The next output begins there.
    Gap(u64),
    /// Input below this offset is safe.
    InputAck(u64),
    /// A [`crate::status::Status`] as JSON.
    Status(&'a [u8]),
    /// The answer to a command.
    Answer(Answer),
    /// The guest has ended.
    Ended(Ended),
    /// The server closes the connection.
    Refused(Refusal),
    /// Keeps the connection alive.
    KeepAlive,
}

/// Errors of a console connection.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The bytes are not a valid frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// This kind of frame is not used on the console port, or not in this direction.
    #[error("a {0:?} frame is not expected here")]
    Kind(FrameKind),
    /// The frame's payload is not a message of its kind.
    #[error("a {kind:?} message cannot be decoded")]
    Payload {
        /// The message's kind.
        kind: FrameKind,
        /// Why.
        #[source]
        source: bincode::error::DecodeError,
    },
    /// The payload is longer than the message.
    #[error("a {kind:?} message has {bytes} trailing bytes")]
    Trailing {
        /// The message's kind.
        kind: FrameKind,
        /// How many.
        bytes: usize,
    },
    /// The stream ended within a frame.
    #[error("the connection was cut within a message")]
    Cut,
    /// The stream failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl<'a> ClientMessage<'a> {
    /// Appends the message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            ClientMessage::Attach(attach) => encode(FrameKind::Attach, attach, out),
            ClientMessage::Input { offset, bytes } => put(FrameKind::Input, *offset, bytes, out),
            ClientMessage::StatusRequest => put(FrameKind::StatusRequest, 0, &[], out),
            ClientMessage::Control(command) => encode(FrameKind::Control, command, out),
            ClientMessage::KeepAlive => put(FrameKind::Heartbeat, 0, &[], out),
        }
    }

    fn decode(kind: FrameKind, number: u64, payload: &'a [u8]) -> Result<Self, WireError> {
        Ok(match kind {
            FrameKind::Attach => ClientMessage::Attach(decode(kind, payload)?),
            FrameKind::Input => ClientMessage::Input { offset: number, bytes: payload },
            FrameKind::StatusRequest => ClientMessage::StatusRequest,
            FrameKind::Control => ClientMessage::Control(decode(kind, payload)?),
            FrameKind::Heartbeat => ClientMessage::KeepAlive,
            other => return Err(WireError::Kind(other)),
        })
    }
}

impl<'a> ServerMessage<'a> {
    /// Appends the message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            ServerMessage::Attached(attached) => encode(FrameKind::Attached, attached, out),
            ServerMessage::NotLive(not_live) => encode(FrameKind::NotLive, not_live, out),
            ServerMessage::Output { position, bytes } => put(FrameKind::Output, *position, bytes, out),
            ServerMessage::Gap(to) => put(FrameKind::Gap, *to, &[], out),
            ServerMessage::InputAck(offset) => put(FrameKind::InputAck, *offset, &[], out),
            ServerMessage::Status(json) => put(FrameKind::Status, 0, json, out),
            ServerMessage::Answer(answer) => encode(FrameKind::Answer, answer, out),
            ServerMessage::Ended(ended) => encode(FrameKind::Ended, ended, out),
            ServerMessage::Refused(refusal) => encode(FrameKind::Refuse, refusal, out),
            ServerMessage::KeepAlive => put(FrameKind::Heartbeat, 0, &[], out),
        }
    }

    fn decode(kind: FrameKind, number: u64, payload: &'a [u8]) -> Result<Self, WireError> {
        Ok(match kind {
            FrameKind::Attached => ServerMessage::Attached(decode(kind, payload)?),
            FrameKind::NotLive => ServerMessage::NotLive(decode(kind, payload)?),
            FrameKind::Output => ServerMessage::Output { position: number, bytes: payload },
            FrameKind::Gap => ServerMessage::Gap(number),
            FrameKind::InputAck => ServerMessage::InputAck(number),
            FrameKind::Status => ServerMessage::Status(payload),
            FrameKind::Answer => ServerMessage::Answer(decode(kind, payload)?),
            FrameKind::Ended => ServerMessage::Ended(decode(kind, payload)?),
            FrameKind::Refuse => ServerMessage::Refused(decode(kind, payload)?),
            FrameKind::Heartbeat => ServerMessage::KeepAlive,
            other => return Err(WireError::Kind(other)),
        })
    }
}

fn encode(kind: FrameKind, message: impl Encode, out: &mut Vec<u8>) {
    encode_counted(kind, message, 0, out);
}

fn encode_counted(kind: FrameKind, message: impl Encode, count: u32, out: &mut Vec<u8>) {
    // These messages contain only names and numbers, far below the limit.
    let payload = bincode::encode_to_vec(message, CONFIG).expect("a message of ours is encodable");
    frame::encode(kind, 0, count, &payload, out).expect("it is below the limit");
}

fn put(kind: FrameKind, number: u64, payload: &[u8], out: &mut Vec<u8>) {
    put_marked(kind, number, false, payload, out);
}

/// Appends an Output with its stream.
pub(crate) fn encode_output(position: u64, stream: Stream, bytes: &[u8], out: &mut Vec<u8>) {
    put_marked(FrameKind::Output, position, stream == Stream::Error, bytes, out);
}

/// Appends an Attached that says whether the guest takes the end of its input.
pub(crate) fn encode_attached(attached: &Attached, takes_eof: bool, out: &mut Vec<u8>) {
    encode_counted(FrameKind::Attached, attached, if takes_eof { MARKED } else { 0 }, out);
}

/// Appends an Attach.
pub(crate) fn encode_attach(attach: &Attach, purpose: Purpose, out: &mut Vec<u8>) {
    encode_counted(FrameKind::Attach, attach, if purpose == Purpose::Exec { EXEC } else { 0 }, out);
}

/// Appends the Attached of a host that knows [`Purpose::Exec`].
pub(crate) fn encode_exec_attached(attached: &Attached, out: &mut Vec<u8>) {
    encode_counted(FrameKind::Attached, attached, EXEC, out);
}

/// Appends the beginning or the end of a hold of disk writes.
pub(crate) fn encode_hold(out: &mut Vec<u8>) {
    put_marked(FrameKind::StatusRequest, 0, true, &[], out);
}

/// Appends the end of the input.
pub(crate) fn encode_end(offset: u64, out: &mut Vec<u8>) {
    put_marked(FrameKind::Input, offset, true, &[], out);
}

/// Appends the keep-alive of a client that has the output up to `position`.
pub(crate) fn encode_received(position: u64, out: &mut Vec<u8>) {
    put(FrameKind::Heartbeat, position.wrapping_add(1), &[], out);
}

fn put_marked(kind: FrameKind, number: u64, is_marked: bool, payload: &[u8], out: &mut Vec<u8>) {
    let count = if is_marked { MARKED } else { 0 };
    frame::encode(kind, number, count, payload, out).expect("payloads are split before they are framed");
}

fn decode<T: Decode<()>>(kind: FrameKind, payload: &[u8]) -> Result<T, WireError> {
    let (message, used) =
        bincode::decode_from_slice(payload, CONFIG).map_err(|source| WireError::Payload { kind, source })?;
    if used < payload.len() {
        return Err(WireError::Trailing { kind, bytes: payload.len() - used });
    }
    Ok(message)
}

/// Reads messages from a stream. Buffers at most one frame and one read.
#[derive(Debug)]
pub struct Reader<R> {
    stream: R,
    buffer: Vec<u8>,
    /// Bytes at the start of `buffer` that belong to the message returned last.
    consumed: usize,
    /// The number and the count of that message.
    last: (u64, u32),
}

struct Raw {
    kind: FrameKind,
    number: u64,
    payload: Range<usize>,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    const READ_BYTES: usize = 16 << 10;

    /// A reader of `stream`.
    pub fn new(stream: R) -> Self {
        Reader { stream, buffer: Vec::new(), consumed: 0, last: (0, 0) }
    }

    /// The next message of a client; `None` if the stream ends between two messages. Cancellation safe.
    pub async fn client_message(&mut self) -> Result<Option<ClientMessage<'_>>, WireError> {
        let Some(raw) = self.raw().await? else { return Ok(None) };
        ClientMessage::decode(raw.kind, raw.number, &self.buffer[raw.payload]).map(Some)
    }

    /// The next message of a server; `None` if the stream ends between two messages. Cancellation safe.
    pub async fn server_message(&mut self) -> Result<Option<ServerMessage<'_>>, WireError> {
        let Some(raw) = self.raw().await? else { return Ok(None) };
        ServerMessage::decode(raw.kind, raw.number, &self.buffer[raw.payload]).map(Some)
    }

    /// The next message of a server, with the stream that an Output belongs to.
    pub(crate) async fn server_message_with_stream(
        &mut self,
    ) -> Result<Option<(ServerMessage<'_>, Stream)>, WireError> {
        let Some(raw) = self.raw().await? else { return Ok(None) };
        let stream = if self.was_marked() { Stream::Error } else { Stream::Output };
        Ok(Some((ServerMessage::decode(raw.kind, raw.number, &self.buffer[raw.payload])?, stream)))
    }

    /// Whether the last message was [marked](MARKED).
    pub(crate) fn was_marked(&self) -> bool {
        self.last.1 == MARKED
    }

    /// What the last message, an Attach or an Attached, is for.
    pub(crate) fn purpose(&self) -> Purpose {
        if self.last.1 == EXEC { Purpose::Exec } else { Purpose::Console }
    }

    /// The position in the last message, a client's keep-alive, if it has one.
    pub(crate) fn position_received(&self) -> Option<u64> {
        self.last.0.checked_sub(1)
    }

    /// The next frame of any kind, with all its bytes; `None` if the stream ends between two frames. Cancellation safe.
    pub async fn frame(&mut self) -> Result<Option<(Frame<'_>, &[u8])>, WireError> {
        let Some(raw) = self.raw_up_to(usize::MAX).await? else { return Ok(None) };
        let (whole, (number, count)) = (&self.buffer[..raw.payload.end], self.last);
        Ok(Some((Frame { kind: raw.kind, number, count, payload: &whole[raw.payload] }, whole)))
    }

    /// Reads and discards everything until the stream ends.
    pub async fn discard(&mut self) -> io::Result<()> {
        loop {
            self.buffer.clear();
            self.consumed = 0;
            self.buffer.reserve(Self::READ_BYTES);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Ok(());
            }
        }
    }

    async fn raw(&mut self) -> Result<Option<Raw>, WireError> {
        self.raw_up_to(PAYLOAD_MAX).await
    }

    async fn raw_up_to(&mut self, payload_max: usize) -> Result<Option<Raw>, WireError> {
        self.buffer.drain(..self.consumed);
        self.consumed = 0;
        loop {
            // Frames of files and of the logging channel can be large. They are refused after their header, before the
            // payload arrives.
            if let Some(header) = self.buffer.first_chunk::<HEADER_BYTES>() {
                let kind = Header::parse(header)?.kind;
                if kind.max_payload() > payload_max {
                    return Err(WireError::Kind(kind));
                }
            }
            if let Some((frame, consumed)) = frame::parse(&self.buffer)? {
                let payload = consumed - frame.payload.len()..consumed;
                let raw = Raw { kind: frame.kind, number: frame.number, payload };
                (self.consumed, self.last) = (consumed, (frame.number, frame.count));
                return Ok(Some(raw));
            }
            self.buffer.reserve(Self::READ_BYTES.max(payload_max.min(256 << 10)));
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return if self.buffer.is_empty() { Ok(None) } else { Err(WireError::Cut) };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn not_live() -> NotLive {
        NotLive { role: Role::Backup, peer: Some("a:1".into()) }
    }

    #[tokio::test]
    async fn messages_come_back_however_the_stream_is_cut_up() {
        let attach =
            Attach { session: 1, start: Start::Tail(9), unacknowledged: 2, sent: 3, born: 5, search: 6, generation: 4 };
        let sent = [
            ClientMessage::Attach(attach),
            ClientMessage::Input { offset: 77, bytes: b"typed" },
            ClientMessage::StatusRequest,
            ClientMessage::Control(Command::Stop),
            ClientMessage::KeepAlive,
        ];
        let mut bytes = Vec::new();
        sent.iter().for_each(|message| message.encode(&mut bytes));
        for cut in 0..bytes.len() {
            let mut reader = Reader::new(bytes[..cut].chain(&bytes[cut..]));
            for message in &sent {
                assert_eq!(reader.client_message().await.unwrap().as_ref(), Some(message));
            }
            assert_eq!(reader.client_message().await.unwrap(), None);
        }
    }

    #[tokio::test]
    async fn server_messages_come_back() {
        let sent = [
            ServerMessage::Attached(Attached {
                vm: "v".into(),
                host: "h".into(),
                generation: 1,
                output_position: 2,
                output_end: 5,
                input_offset: 3,
                entries: 4,
                peer: None,
            }),
            ServerMessage::NotLive(not_live()),
            ServerMessage::Output { position: u64::MAX, bytes: b"out" },
            ServerMessage::Gap(5),
            ServerMessage::InputAck(6),
            ServerMessage::Status(b"{}"),
            ServerMessage::Answer(Answer { accepted: true, text: "stopping".into() }),
            ServerMessage::Ended(Ended { reason: "done".into(), code: 3 }),
            ServerMessage::Refused(Refusal::Busy(64)),
            ServerMessage::KeepAlive,
        ];
        let mut bytes = Vec::new();
        sent.iter().for_each(|message| message.encode(&mut bytes));
        let mut reader = Reader::new(&bytes[..]);
        for message in &sent {
            assert_eq!(reader.server_message().await.unwrap().as_ref(), Some(message));
        }
    }

    #[tokio::test]
    async fn wrong_messages_are_named() {
        let mut wrong_way = Vec::new();
        ServerMessage::NotLive(not_live()).encode(&mut wrong_way);
        assert!(matches!(Reader::new(&wrong_way[..]).client_message().await, Err(WireError::Kind(FrameKind::NotLive))));

        let mut cut = Vec::new();
        ClientMessage::Input { offset: 0, bytes: b"abc" }.encode(&mut cut);
        cut.pop();
        assert!(matches!(Reader::new(&cut[..]).client_message().await, Err(WireError::Cut)));

        let mut trailing = Vec::new();
        let mut payload = bincode::encode_to_vec(Command::Stop, CONFIG).unwrap();
        payload.push(0);
        put(FrameKind::Control, 0, &payload, &mut trailing);
        let mut reader = Reader::new(&trailing[..]);
        assert!(matches!(
            reader.client_message().await,
            Err(WireError::Trailing { kind: FrameKind::Control, bytes: 1 })
        ));

        // A frame that may be 64 MiB long elsewhere is refused by its header.
        let mut boot = Vec::new();
        frame::encode(FrameKind::Boot, 0, 0, &[0; 1 << 20], &mut boot).unwrap();
        let mut reader = Reader::new(&boot[..HEADER_BYTES]);
        assert!(matches!(reader.client_message().await, Err(WireError::Kind(FrameKind::Boot))));

        // A string that claims to be 4 GiB long is refused before anything is allocated for it.
        let mut huge = Vec::new();
        put(FrameKind::Answer, 0, &[1, 252, 255, 255, 255, 255], &mut huge);
        assert!(matches!(
            Reader::new(&huge[..]).server_message().await,
            Err(WireError::Payload { kind: FrameKind::Answer, .. })
        ));
    }
}
