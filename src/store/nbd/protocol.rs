//! The bytes of the protocol: numbers, headers and replies. All integers are big-endian.

use std::io;

/// The port of servers that name none.
pub const PORT: u16 = 10809;
/// The most bytes that one request may read or write.
pub const MAX_REQUEST: u32 = 32 << 20;
/// The most bytes of an option or of its reply. The protocol limits names to 4096.
pub(crate) const MAX_OPTION: u32 = 16 << 10;

/// The first bytes of a server.
pub(crate) const SERVER_MAGIC: u64 = u64::from_be_bytes(*b"NBDMAGIC");
/// Begins each option. In the server's greeting it says that the server knows options.
pub(crate) const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
/// Begins each reply to an option.
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
/// Begins each request.
const REQUEST_MAGIC: u32 = 0x2560_9513;
/// Begins a simple reply.
const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
/// Begins a chunk of a structured reply.
const CHUNK_MAGIC: u32 = 0x668e_33ef;

/// Handshake flags, of both sides.
pub mod greeting {
    /// Unknown options get an error, and the handshake goes on.
    pub const FIXED_NEWSTYLE: u16 = 1;
    /// The reply to `EXPORT_NAME` does not end with 124 zeros.
    pub const NO_ZEROES: u16 = 2;
}

/// Options of a client.
pub mod option {
    /// Chooses an export. Cannot be refused, except by closing the connection.
    pub const EXPORT_NAME: u32 = 1;
    /// Ends the connection.
    pub const ABORT: u32 = 2;
    /// Asks for the names of all exports.
    pub const LIST: u32 = 3;
    /// Begins TLS. The handshake starts again after that.
    pub const START_TLS: u32 = 5;
    /// Asks about an export.
    pub const INFO: u32 = 6;
    /// Chooses an export.
    pub const GO: u32 = 7;
    /// Asks for structured replies.
    pub const STRUCTURED_REPLY: u32 = 8;
    /// Asks which metadata contexts an export has.
    pub const LIST_META_CONTEXT: u32 = 9;
    /// Chooses the metadata contexts that `BLOCK_STATUS` reports.
    pub const SET_META_CONTEXT: u32 = 10;
}

/// Types of replies to options.
pub mod answer {
    /// The option is done.
    pub const ACK: u32 = 1;
    /// The name of an export.
    pub const SERVER: u32 = 2;
    /// A fact about an export.
    pub const INFO: u32 = 3;
    /// The number and the name of a metadata context.
    pub const META_CONTEXT: u32 = 4;
    /// This bit marks an error.
    pub const ERROR: u32 = 1 << 31;
    /// The server does not know the option.
    pub const UNSUPPORTED: u32 = ERROR + 1;
    /// The option's data is malformed.
    pub const INVALID: u32 = ERROR + 3;
    /// The client must begin TLS before it uses this option.
    pub const TLS_NEEDED: u32 = ERROR + 5;
    /// There is no such export.
    pub const UNKNOWN: u32 = ERROR + 6;
}

/// Types of facts about an export.
pub mod info {
    /// Size and transmission flags.
    pub const EXPORT: u16 = 0;
    /// The export's own name.
    pub const NAME: u16 = 1;
    /// Smallest, preferred and largest size of a request.
    pub const BLOCK_SIZE: u16 = 3;
}

/// Transmission flags: what an export can do.
pub mod export {
    /// The other flags are valid.
    pub const HAS_FLAGS: u16 = 1;
    /// Writes are refused.
    pub const READ_ONLY: u16 = 1 << 1;
    /// `FLUSH` is supported.
    pub const FLUSH: u16 = 1 << 2;
    /// The command flag `FUA` is supported.
    pub const FUA: u16 = 1 << 3;
    /// `TRIM` is supported.
    pub const TRIM: u16 = 1 << 5;
    /// `WRITE_ZEROES` is supported.
    pub const WRITE_ZEROES: u16 = 1 << 6;
    /// The command flag `DF` is supported.
    pub const DF: u16 = 1 << 7;
    /// A flush covers completed writes of all connections.
    pub const MULTI_CONN: u16 = 1 << 8;
}

/// Commands of requests.
pub mod command {
    /// Reads.
    pub const READ: u16 = 0;
    /// Writes the bytes that follow the request.
    pub const WRITE: u16 = 1;
    /// Ends the connection. Has no reply.
    pub const DISCONNECT: u16 = 2;
    /// Makes completed writes durable.
    pub const FLUSH: u16 = 3;
    /// Says that the contents of a range are not needed any more.
    pub const TRIM: u16 = 4;
    /// Makes a range read as zeros.
    pub const WRITE_ZEROES: u16 = 6;
    /// Asks for the extents of a range.
    pub const BLOCK_STATUS: u16 = 7;
}

/// Flags of requests.
pub mod flag {
    /// The change is durable when the reply is sent.
    pub const FUA: u16 = 1;
    /// The zeros keep their space.
    pub const NO_HOLE: u16 = 1 << 1;
    /// The reply to a read is one chunk.
    pub const DF: u16 = 1 << 2;
    /// The reply has only one extent.
    pub const REQ_ONE: u16 = 1 << 3;
}

/// Types of chunks of structured replies.
pub mod chunk {
    /// This flag marks the last chunk.
    pub const DONE: u16 = 1;
    /// An offset, and the bytes there.
    pub const DATA: u16 = 1;
    /// The number of a metadata context, and extents.
    pub const BLOCK_STATUS: u16 = 5;
    /// An error code and a message.
    pub const ERROR: u16 = (1 << 15) + 1;
}

/// Bytes that are not of the protocol. The connection cannot go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// Something else stands where a known number is due.
    #[error("{0} does not begin as the protocol says")]
    Magic(&'static str),
    /// A part is longer than its limit.
    #[error("{what} has {length} bytes, which is over the limit")]
    TooLong {
        /// The part.
        what: &'static str,
        /// Its length as announced, bytes.
        length: u32,
    },
    /// The other side does not know the fixed newstyle handshake.
    #[error("the other side does not know the fixed newstyle handshake")]
    OldHandshake,
    /// The client chose an export without encryption, with an option that cannot be refused.
    #[error("clients on other hosts must use TLS")]
    Plain,
    /// The client named an unknown export with an option that cannot be refused.
    #[error("the client wants an export that does not exist")]
    UnknownExport,
    /// The server sent something that does not answer the client.
    #[error("the server's reply does not fit the client's request")]
    Unexpected,
}

impl From<ProtocolError> for io::Error {
    fn from(error: ProtocolError) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

/// Takes integers from the front of a message.
pub(super) struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    pub fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    /// Bytes that follow their length.
    pub fn string(&mut self) -> Option<&'a [u8]> {
        let length = self.u32()?;
        self.take(length as usize)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }
}

/// The header of a client's option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OptionHeader {
    /// The option, of [`option`] or unknown.
    pub option: u32,
    /// The bytes of data that follow, at most `MAX_OPTION`.
    pub length: u32,
}

impl OptionHeader {
    /// Its length, bytes.
    pub const BYTES: usize = 16;

    /// The header's bytes.
    pub fn encode(self) -> [u8; Self::BYTES] {
        joined([&OPTION_MAGIC.to_be_bytes(), &self.option.to_be_bytes(), &self.length.to_be_bytes()])
    }

    /// Reads a header.
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Result<Self, ProtocolError> {
        let mut fields = Fields(bytes);
        let (magic, option, length) = (fields.u64(), fields.u32(), fields.u32());
        let (Some(OPTION_MAGIC), Some(option), Some(length)) = (magic, option, length) else {
            return Err(ProtocolError::Magic("an option"));
        };
        limited("an option", length, MAX_OPTION)?;
        Ok(OptionHeader { option, length })
    }
}

/// The header of a server's reply to an option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OptionReply {
    /// The option that it answers.
    pub option: u32,
    /// The type, of [`answer`] or unknown.
    pub kind: u32,
    /// The bytes of data that follow, at most [`MAX_OPTION`].
    pub length: u32,
}

impl OptionReply {
    /// Its length, bytes.
    pub const BYTES: usize = 20;

    /// The header's bytes.
    pub fn encode(self) -> [u8; Self::BYTES] {
        let numbers = [self.option.to_be_bytes(), self.kind.to_be_bytes(), self.length.to_be_bytes()];
        joined([&OPTION_REPLY_MAGIC.to_be_bytes(), numbers.as_flattened()])
    }

    /// Reads a header.
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Result<Self, ProtocolError> {
        let mut fields = Fields(bytes);
        let (magic, option, kind, length) = (fields.u64(), fields.u32(), fields.u32(), fields.u32());
        let (Some(OPTION_REPLY_MAGIC), Some(option), Some(kind), Some(length)) = (magic, option, kind, length) else {
            return Err(ProtocolError::Magic("a reply to an option"));
        };
        limited("a reply to an option", length, MAX_OPTION)?;
        Ok(OptionReply { option, kind, length })
    }
}

/// A client's request. The bytes of a write follow it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// Of [`flag`].
    pub flags: u16,
    /// Of [`command`], or unknown.
    pub command: u16,
    /// The client's number for this request. The reply repeats it.
    pub cookie: u64,
    /// Where the range begins, bytes.
    pub at: u64,
    /// The length of the range, bytes.
    pub length: u32,
}

impl Request {
    /// Its length, bytes.
    pub const BYTES: usize = 28;

    /// The request's bytes.
    pub fn encode(self) -> [u8; Self::BYTES] {
        joined([
            &REQUEST_MAGIC.to_be_bytes(),
            [self.flags.to_be_bytes(), self.command.to_be_bytes()].as_flattened(),
            [self.cookie.to_be_bytes(), self.at.to_be_bytes()].as_flattened(),
            &self.length.to_be_bytes(),
        ])
    }

    /// Reads a request.
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Result<Self, ProtocolError> {
        let mut fields = Fields(bytes);
        let (magic, flags, command) = (fields.u32(), fields.u16(), fields.u16());
        let (cookie, at, length) = (fields.u64(), fields.u64(), fields.u32());
        let (Some(REQUEST_MAGIC), Some(flags), Some(command), Some(cookie), Some(at), Some(length)) =
            (magic, flags, command, cookie, at, length)
        else {
            return Err(ProtocolError::Magic("a request"));
        };
        if command == command::WRITE {
            limited("a write", length, MAX_REQUEST)?;
        }
        Ok(Request { flags, command, cookie, at, length })
    }
}

/// A simple reply: the error code (0: none), after which the bytes of a read follow.
fn simple_reply(cookie: u64, error: u32) -> [u8; 16] {
    joined([&SIMPLE_REPLY_MAGIC.to_be_bytes(), &error.to_be_bytes(), &cookie.to_be_bytes()])
}

/// The cookie and the error code of a simple reply.
pub(crate) fn decode_simple_reply(bytes: &[u8; 16]) -> Result<(u64, u32), ProtocolError> {
    let mut fields = Fields(bytes);
    match (fields.u32(), fields.u32(), fields.u64()) {
        (Some(SIMPLE_REPLY_MAGIC), Some(error), Some(cookie)) => Ok((cookie, error)),
        _ => Err(ProtocolError::Magic("a reply")),
    }
}

/// The reply to a request, without the `length` bytes that follow if it was a read. An error has a code and a message.
pub fn reply(request: &Request, structured: bool, result: Result<u32, (u32, &str)>) -> Vec<u8> {
    let chunk = |kind, length| chunk_header(request, kind, length);
    match result {
        Ok(length) if structured && request.command == command::READ => {
            [&chunk(chunk::DATA, 8 + length), &request.at.to_be_bytes()[..]].concat()
        }
        Ok(_) => simple_reply(request.cookie, 0).into(),
        Err((code, why)) if structured => {
            let header = chunk(chunk::ERROR, 6 + why.len() as u32);
            [&header, &code.to_be_bytes()[..], &(why.len() as u16).to_be_bytes(), why.as_bytes()].concat()
        }
        Err((code, _)) => simple_reply(request.cookie, code).into(),
    }
}

/// The header of the only chunk of a structured reply, which `length` bytes follow.
pub(super) fn chunk_header(request: &Request, kind: u16, length: u32) -> [u8; 20] {
    let kinds = [chunk::DONE.to_be_bytes(), kind.to_be_bytes()];
    let (cookie, length) = (request.cookie.to_be_bytes(), length.to_be_bytes());
    joined([&CHUNK_MAGIC.to_be_bytes(), kinds.as_flattened(), &cookie, &length])
}

fn limited(what: &'static str, length: u32, most: u32) -> Result<(), ProtocolError> {
    if length > most { Err(ProtocolError::TooLong { what, length }) } else { Ok(()) }
}

fn joined<const PARTS: usize, const N: usize>(parts: [&[u8]; PARTS]) -> [u8; N] {
    let mut bytes = [0; N];
    let mut at = 0;
    for part in parts {
        bytes[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }
    assert_eq!(at, N, "the parts fill the header");
    bytes
}

/// Error codes of replies, which are those of Linux on x86.
const CODES: [(u32, io::ErrorKind); 7] = [
    (1, io::ErrorKind::PermissionDenied),
    (5, io::ErrorKind::Other),
    (12, io::ErrorKind::OutOfMemory),
    (22, io::ErrorKind::InvalidInput),
    (28, io::ErrorKind::StorageFull),
    (95, io::ErrorKind::Unsupported),
    (108, io::ErrorKind::NotConnected),
];

/// The error code for a volume's error. An error without one of its own is an I/O error (5).
pub fn error_code(error: &io::Error) -> u32 {
    let kind = match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem => io::ErrorKind::PermissionDenied,
        io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge => io::ErrorKind::StorageFull,
        kind => kind,
    };
    CODES.iter().find(|(_, known)| *known == kind).map_or(5, |(code, _)| *code)
}

/// The error that a server means by a code.
pub(crate) fn error_of(code: u32) -> io::Error {
    let kind = CODES.iter().find(|(known, _)| *known == code).map_or(io::ErrorKind::Other, |(_, kind)| *kind);
    io::Error::new(kind, format!("the NBD server reports error {code}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn headers_are_read_as_they_were_written(
            (flags, command, cookie, at) in any::<(u16, u16, u64, u64)>(),
            length in 0..=MAX_REQUEST, kind: u32, option: u32,
        ) {
            let request = Request { flags, command, cookie, at, length };
            prop_assert_eq!(Request::decode(&request.encode()), Ok(request));
            let length = length.min(MAX_OPTION);
            let header = OptionHeader { option, length };
            prop_assert_eq!(OptionHeader::decode(&header.encode()), Ok(header));
            let reply = OptionReply { option, kind, length };
            prop_assert_eq!(OptionReply::decode(&reply.encode()), Ok(reply));
        }

        #[test]
        fn other_bytes_are_refused(bytes: [u8; 28]) {
            prop_assume!(!bytes.starts_with(&REQUEST_MAGIC.to_be_bytes()));
            prop_assert_eq!(Request::decode(&bytes), Err(ProtocolError::Magic("a request")));
        }
    }

    #[test]
    fn lengths_over_the_limit_are_refused_before_memory_is_taken() {
        let write = Request { flags: 0, command: command::WRITE, cookie: 1, at: 0, length: MAX_REQUEST + 1 };
        assert!(matches!(Request::decode(&write.encode()), Err(ProtocolError::TooLong { .. })));
        let trim = Request { command: command::TRIM, length: u32::MAX, ..write };
        assert_eq!(Request::decode(&trim.encode()), Ok(trim), "nothing follows it");
        let option = OptionHeader { option: 1, length: u32::MAX };
        assert!(matches!(OptionHeader::decode(&option.encode()), Err(ProtocolError::TooLong { .. })));
    }

    #[test]
    fn an_error_reaches_the_client_as_its_kind() {
        for (code, kind) in CODES {
            assert_eq!((error_code(&kind.into()), error_of(code).kind()), (code, kind));
        }
        assert_eq!(error_code(&io::Error::from_raw_os_error(122)), 28, "a quota is a full disk");
        assert_eq!(error_code(&io::ErrorKind::UnexpectedEof.into()), 5);
    }
}
