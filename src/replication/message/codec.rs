//! The encoding of messages: the parts of a frame other than length, version and checksum.

use super::*;
use crate::IdentityError;
use lockstep_arbiter::is_name;

/// Length of the fencing token at the beginning of a payload, in bytes.
pub const TOKEN_BYTES: usize = 8;

/// Bytes before the entries in the payload of `Entries`.
pub const ENTRIES_HEAD: usize = TOKEN_BYTES + 24;

/// The maximum number of bytes that the decoder may allocate for a bincode payload.
const MAX_COLD: usize = 4096;

/// The fields of a frame before its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The frame's kind.
    pub kind: Kind,
    /// The frame's number.
    pub number: u64,
    /// The frame's count.
    pub count: u32,
}

/// Why a frame is not a valid message.
#[derive(Debug, thiserror::Error)]
pub enum MessageError {
    /// The payload's length is wrong for its kind.
    #[error("{kind:?}: a payload of {length} bytes")]
    Length {
        /// The frame's kind.
        kind: Kind,
        /// The payload's length.
        length: usize,
    },
    /// The frame's number or count is wrong for its kind.
    #[error("{kind:?}: number {number}, count {count}")]
    Head {
        /// The frame's kind.
        kind: Kind,
        /// The frame's number.
        number: u64,
        /// The frame's count.
        count: u32,
    },
    /// The payload is not valid bincode for its kind.
    #[error("{kind:?}: unreadable payload")]
    Payload {
        /// The frame's kind.
        kind: Kind,
        /// The error of bincode.
        #[source]
        source: bincode::error::DecodeError,
    },
    /// A name in a hello is empty or too long.
    #[error("hello: {0}")]
    Name(#[from] IdentityError),
    /// A text is not UTF-8.
    #[error("{kind:?}: the text is not UTF-8")]
    Text {
        /// The frame's kind.
        kind: Kind,
        /// The error.
        #[source]
        source: std::str::Utf8Error,
    },
}

impl Envelope {
    /// Appends the payload without its bulk data (boot, state, entries) to `payload`. Returns the other fields of the
    /// frame, and the bulk data.
    pub fn encode(&self, payload: &mut Vec<u8>) -> (Head, &[u8]) {
        let foreign = matches!(self.message, Message::OtherVersion { .. } | Message::Refuse(_));
        if !foreign {
            words([self.generation], payload);
        }
        (self.message.encode(payload), self.message.bulk())
    }

    /// Reads a frame. Copies the bulk data once.
    pub fn decode(head: Head, payload: &[u8]) -> Result<Envelope, MessageError> {
        let foreign = match head.kind {
            Kind::Refuse => true,
            Kind::Hello => !u32::try_from(head.number).is_ok_and(|version| ACCEPTED.contains(&version)),
            _ => false,
        };
        let (generation, payload) = if foreign {
            (0, payload)
        } else {
            let short = MessageError::Length { kind: head.kind, length: payload.len() };
            let (token, rest) = payload.split_first_chunk::<TOKEN_BYTES>().ok_or(short)?;
            (u64::from_le_bytes(*token), rest)
        };
        Ok(Envelope { generation, message: Message::decode(head, payload)? })
    }
}

impl Message {
    /// The bulk data at the end of the payload.
    fn bulk(&self) -> &[u8] {
        match self {
            Message::Boot(bulk) | Message::Transfer(bulk) | Message::Chunk(bulk) | Message::Forwarded(bulk) => bulk,
            Message::State { rest, .. } => rest,
            Message::Entries { log, .. } => log,
            Message::Hello(_)
            | Message::OtherVersion { .. }
            | Message::Welcome
            | Message::Refuse(_)
            | Message::Horizon { .. }
            | Message::Ack { .. }
            | Message::Heartbeat { .. }
            | Message::Diverged { .. }
            | Message::Goodbye(_)
            | Message::Handover { .. }
            | Message::Took { .. }
            | Message::Operate(_) => &[],
        }
    }

    fn encode(&self, payload: &mut Vec<u8>) -> Head {
        let (number, count) = match self {
            Message::Hello(hello) => {
                to_bincode(hello.as_ref(), payload);
                (VERSION.into(), 0)
            }
            Message::OtherVersion { version } => ((*version).into(), 0),
            Message::Refuse(refusal) => (0, encode_refusal(refusal, payload)),
            Message::Welcome | Message::Boot(_) | Message::Transfer(_) | Message::Chunk(_) | Message::Forwarded(_) => {
                (0, 0)
            }
            Message::State { entries, .. } => (*entries, 0),
            Message::Entries { first, count, sent_at, released, is_awaited, .. } => {
                words([*sent_at, *released, (*is_awaited).into()], payload);
                (*first, *count)
            }
            Message::Horizon { entries, at, sent_at, released } => {
                words([at.exits, at.polls, *sent_at, *released], payload);
                (*entries, 0)
            }
            Message::Ack { received, executed, executed_sent_at, received_sent_at } => {
                words([*executed, *executed_sent_at, *received_sent_at], payload);
                (*received, 0)
            }
            Message::Heartbeat { sent_at, guest_clock_ns, released } => {
                words([*guest_clock_ns, *released], payload);
                (*sent_at, 0)
            }
            Message::Diverged { entry, text } => {
                payload.extend_from_slice(clip(text).as_bytes());
                (*entry, 0)
            }
            Message::Goodbye(Goodbye::Ended { entries }) => (*entries, 0),
            Message::Goodbye(Goodbye::Operator) => (0, 1),
            Message::Operate(operation) => (0, *operation as u32),
            Message::Handover { entries, released } => {
                words([*released], payload);
                (*entries, 0)
            }
            Message::Took { sent_at } => {
                words([*sent_at], payload);
                (0, 0)
            }
        };
        Head { kind: self.kind(), number, count }
    }

    fn decode(head: Head, payload: &[u8]) -> Result<Message, MessageError> {
        let Head { kind, number, count } = head;
        let wrong_length = || MessageError::Length { kind, length: payload.len() };
        let wrong_head = || MessageError::Head { kind, number, count };
        let counted = matches!(kind, Kind::Entries | Kind::Refuse | Kind::Goodbye | Kind::Operate);
        let numbered = matches!(
            kind,
            Kind::Hello
                | Kind::State
                | Kind::Entries
                | Kind::Horizon
                | Kind::Ack
                | Kind::Heartbeat
                | Kind::Diverged
                | Kind::Goodbye
                | Kind::Handover
        );
        if (count != 0 && !counted) || (number != 0 && !numbered) {
            return Err(wrong_head());
        }
        let empty = |message| if payload.is_empty() { Ok(message) } else { Err(wrong_length()) };
        let bulk = Bytes::copy_from_slice;
        match kind {
            Kind::Hello => match u32::try_from(number).map_err(|_| wrong_head())? {
                version if ACCEPTED.contains(&version) => {
                    let hello: Hello = from_bincode(kind, payload)?;
                    Identity::new(&hello.vm, hello.host, &hello.host_name, &hello.cpu)?;
                    if hello.control.as_deref().is_some_and(|control| !is_name(control)) {
                        return Err(IdentityError { which: "console address" }.into());
                    }
                    Ok(Message::Hello(Box::new(hello)))
                }
                version => Ok(Message::OtherVersion { version }),
            },
            Kind::Welcome => empty(Message::Welcome),
            Kind::Refuse => Ok(Message::Refuse(Box::new(decode_refusal(count, payload)?))),
            Kind::Boot => Ok(Message::Boot(bulk(payload))),
            Kind::Transfer => Ok(Message::Transfer(bulk(payload))),
            Kind::Chunk => Ok(Message::Chunk(bulk(payload))),
            Kind::Forwarded => Ok(Message::Forwarded(bulk(payload))),
            Kind::State => Ok(Message::State { entries: number, rest: bulk(payload) }),
            Kind::Entries => {
                let (head, log) =
                    payload.split_first_chunk::<{ ENTRIES_HEAD - TOKEN_BYTES }>().ok_or_else(wrong_length)?;
                let [sent_at, released, is_awaited] = words_back(head).ok_or_else(wrong_length)?;
                if count == 0 || number.checked_add(count.into()).is_none() {
                    return Err(wrong_head());
                }
                let is_awaited = is_awaited != 0;
                Ok(Message::Entries { first: number, count, log: bulk(log), sent_at, released, is_awaited })
            }
            Kind::Horizon => {
                let [exits, polls, sent_at, released] = words_back(payload).ok_or_else(wrong_length)?;
                Ok(Message::Horizon { entries: number, at: ExecutionPoint { exits, polls }, sent_at, released })
            }
            Kind::Ack => {
                let [executed, executed_sent_at, received_sent_at] = words_back(payload).ok_or_else(wrong_length)?;
                Ok(Message::Ack { received: number, executed, executed_sent_at, received_sent_at })
            }
            Kind::Heartbeat => {
                let [guest_clock_ns, released] = words_back(payload).ok_or_else(wrong_length)?;
                Ok(Message::Heartbeat { sent_at: number, guest_clock_ns, released })
            }
            Kind::Diverged => {
                if payload.len() > MAX_TEXT {
                    return Err(wrong_length());
                }
                let text = std::str::from_utf8(payload).map_err(|source| MessageError::Text { kind, source })?;
                Ok(Message::Diverged { entry: number, text: text.into() })
            }
            Kind::Goodbye => match (number, count) {
                (entries, 0) => empty(Message::Goodbye(Goodbye::Ended { entries })),
                (0, 1) => empty(Message::Goodbye(Goodbye::Operator)),
                (_, _) => Err(wrong_head()),
            },
            Kind::Operate => {
                let operation = Operation::ALL.into_iter().find(|operation| *operation as u32 == count);
                empty(Message::Operate(operation.ok_or_else(wrong_head)?))
            }
            Kind::Handover => {
                let [released] = words_back(payload).ok_or_else(wrong_length)?;
                Ok(Message::Handover { entries: number, released })
            }
            Kind::Took => {
                let [sent_at] = words_back(payload).ok_or_else(wrong_length)?;
                Ok(Message::Took { sent_at })
            }
        }
    }
}

/// The longest prefix of `text` that has at most [`MAX_TEXT`] bytes and ends between two characters.
pub(crate) fn clip(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT)]
}

fn words<const N: usize>(values: [u64; N], payload: &mut Vec<u8>) {
    for value in values {
        payload.extend_from_slice(&value.to_le_bytes());
    }
}

fn words_back<const N: usize>(payload: &[u8]) -> Option<[u64; N]> {
    let (words, rest) = payload.as_chunks::<8>();
    let words: &[[u8; 8]; N] = words.try_into().ok()?;
    rest.is_empty().then(|| words.map(u64::from_le_bytes))
}

fn to_bincode(value: &impl bincode::Encode, payload: &mut Vec<u8>) {
    // Writing to memory cannot fail, and no field contains a lock or a map.
    bincode::encode_into_std_write(value, payload, bincode::config::standard()).expect("a Vec takes everything");
}

fn from_bincode<T: bincode::Decode<()>>(kind: Kind, payload: &[u8]) -> Result<T, MessageError> {
    let config = bincode::config::standard().with_limit::<MAX_COLD>();
    let (value, used) =
        bincode::decode_from_slice(payload, config).map_err(|source| MessageError::Payload { kind, source })?;
    if used == payload.len() { Ok(value) } else { Err(MessageError::Length { kind, length: payload.len() }) }
}

/// The codes of refusals never change their meaning. Later versions only add codes.
fn encode_refusal(refusal: &Refusal, payload: &mut Vec<u8>) -> u32 {
    match refusal {
        Refusal::Version { ours, theirs } => {
            words([(*ours).into(), (*theirs).into()], payload);
            1
        }
        Refusal::Role(Role::Primary) => 2,
        Refusal::Role(Role::Backup) => 3,
        Refusal::Vm(names) => {
            to_bincode(names, payload);
            4
        }
        Refusal::Cpu(names) => {
            to_bincode(names, payload);
            5
        }
        Refusal::Times { heartbeat_ns, timeout_ns } => {
            words([*heartbeat_ns, *timeout_ns], payload);
            6
        }
        Refusal::Busy => 7,
        Refusal::Outdated(_) => encode_refusal(&Refusal::Version { ours: VERSION, theirs: VERSION }, payload),
        Refusal::Other { code } => *code,
    }
}

fn decode_refusal(code: u32, payload: &[u8]) -> Result<Refusal, MessageError> {
    let kind = Kind::Refuse;
    let wrong_length = || MessageError::Length { kind, length: payload.len() };
    let empty = |refusal| if payload.is_empty() { Ok(refusal) } else { Err(wrong_length()) };
    match code {
        1 => {
            let [ours, theirs] = words_back(payload).ok_or_else(wrong_length)?.map(|v| u32::try_from(v).ok());
            let wrong = || MessageError::Head { kind, number: 0, count: code };
            Ok(Refusal::Version { ours: ours.ok_or_else(wrong)?, theirs: theirs.ok_or_else(wrong)? })
        }
        2 => empty(Refusal::Role(Role::Primary)),
        3 => empty(Refusal::Role(Role::Backup)),
        4 => Ok(Refusal::Vm(from_bincode(kind, payload)?)),
        5 => Ok(Refusal::Cpu(from_bincode(kind, payload)?)),
        6 => {
            let [heartbeat_ns, timeout_ns] = words_back(payload).ok_or_else(wrong_length)?;
            Ok(Refusal::Times { heartbeat_ns, timeout_ns })
        }
        7 => empty(Refusal::Busy),
        // Up to version 2 there was code 8: the guest runs and accepts no new backup.
        code => Ok(Refusal::Other { code }),
    }
}
