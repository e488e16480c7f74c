//! Why bytes are not a valid entry.

use super::EXTENDED;
use crate::log::bytes::Cut;
use crate::machine::digest::Digest;
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::interface::ConsoleInput;
use crate::machine::packets::Packets;

/// Why bytes are not a valid entry, or why an entry cannot follow those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The bytes end inside an entry. Nothing was consumed: the same call succeeds once the rest has arrived.
    #[error("the bytes end inside an entry")]
    CutShort,
    /// No extended kind of entry has this number.
    #[error("unknown entry kind {EXTENDED}.{0}")]
    UnknownKind(u8),
    /// No reason for a guest's end has this number.
    #[error("unknown end reason {0}")]
    UnknownEnd(u8),
    /// This field is not encoded in the one way that the format prescribes for its value.
    #[error("{0} is not in its canonical form")]
    NotCanonical(Field),
    /// The execution point is before that of the previous entry.
    #[error("execution point {at} is before {last}, that of the previous entry")]
    InstantBackwards {
        /// Execution point of the previous entry.
        last: ExecutionPoint,
        /// The offending execution point.
        at: ExecutionPoint,
    },
    /// The clock shows less than at the previous read.
    #[error("the clock goes back from {last_ns} ns to {ns} ns")]
    ClockBackwards {
        /// The previous value, in nanoseconds.
        last_ns: u64,
        /// The offending value, in nanoseconds.
        ns: u64,
    },
    /// A delta makes this field overflow.
    #[error("{0} overflows")]
    Overflow(Field),
    /// Console input of this many bytes; there are at most [`ConsoleInput::STREAM_MAX`].
    #[error("console input of {0} bytes (at most {max})", max = ConsoleInput::STREAM_MAX)]
    ConsoleLength(usize),
    /// A batch of this many packets; there are 1 to [`Packets::MAX_COUNT`].
    #[error("{0} packets in one batch (must be 1 to {max})", max = Packets::MAX_COUNT)]
    PacketCount(u64),
    /// A frame of this many bytes: not a valid length, or too long for the rest of its batch.
    #[error("a frame of {0} bytes is invalid, or does not fit into its batch")]
    PacketLength(u64),
    /// This many bytes of sent packets, headers included: too few or too many for the number of packets.
    #[error("{0} bytes are too few or too many for the packets that were sent")]
    SentBytes(u32),
    /// A batch of this many disk requests or completions; there are 1 to
    /// [`MAX_COUNT`](crate::machine::blocks::MAX_COUNT).
    #[error("{0} disk requests in one batch (must be 1 to {max})", max = crate::machine::blocks::MAX_COUNT)]
    RequestCount(u64),
    /// A disk read of this many bytes: not a valid length, or too long for the rest of its batch.
    #[error("a disk read of {0} bytes is invalid, or does not fit into its batch")]
    ReadLength(u64),
    /// No operator's command has this number.
    #[error("unknown control operation {0}")]
    UnknownControl(u8),
    /// A digest that lists this many pages, more than [`Digest::MAX_PAGES`].
    #[error("a digest with {0} pages (at most {max})", max = Digest::MAX_PAGES)]
    PageCount(u64),
    /// The pages of a digest are not in strictly ascending order; the offending page number.
    #[error("page {0:#x} of a digest is out of order")]
    PageOrder(u32),
    /// The guest has ended, and another entry follows.
    #[error("an entry after the guest's end")]
    AfterEnd,
}

impl From<Cut> for CodecError {
    fn from(_: Cut) -> Self {
        CodecError::CutShort
    }
}

/// The fields that [`CodecError`] names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each is named after what it is, and Display spells it out")]
pub enum Field {
    Exits,
    Polls,
    Clock,
    Console,
    ConsoleOffset,
    OutputLength,
    PacketCount,
    PacketLength,
    PacketHeader,
    Request,
    ReadLength,
    Registers,
    Pages,
    Preemption,
    Dependency,
}

impl std::fmt::Display for Field {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Field::Exits => "the exit count",
            Field::Polls => "the poll count",
            Field::Clock => "the clock",
            Field::Console => "the form of console input",
            Field::ConsoleOffset => "the offset of console input",
            Field::OutputLength => "the length of an output",
            Field::PacketCount => "the number of packets",
            Field::PacketLength => "the length of a packet",
            Field::PacketHeader => "the header of a packet",
            Field::Request => "a disk request",
            Field::ReadLength => "the length of a disk read",
            Field::Registers => "the register mask of a digest",
            Field::Pages => "the page list of a digest",
            Field::Preemption => "the state of a preempted guest",
            Field::Dependency => "the position of a dependency",
        })
    }
}
