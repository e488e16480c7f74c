//! Checks a client's request and says what it asks of the volume.

use super::protocol::{MAX_REQUEST, Request, command, flag};

/// What a request asks of a volume. The range lies within the volume and is not empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Reads.
    Read {
        /// Where it begins.
        at: u64,
        /// Its length, bytes.
        length: u32,
    },
    /// Writes the bytes that follow the request.
    Write {
        /// Where it begins.
        at: u64,
        /// Whether the data must be durable when the reply is sent.
        stable: bool,
    },
    /// Makes a range read as zeros.
    Clear {
        /// Where it begins.
        at: u64,
        /// Its length, bytes.
        length: u32,
        /// Whether its space may be given back.
        may_free: bool,
        /// Whether the zeros must be durable when the reply is sent.
        stable: bool,
    },
    /// Makes completed writes durable.
    Flush,
}

/// Why a request is refused. The connection goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The server does not have this command.
    #[error("the server does not have this command")]
    Command,
    /// The server does not have one of the flags.
    #[error("the server does not have this flag")]
    Flag,
    /// The export cannot be written.
    #[error("the export is read-only")]
    ReadOnly,
    /// The range is empty.
    #[error("the range is empty")]
    Empty,
    /// The range is longer than one request may be.
    #[error("the range is longer than one request may be")]
    TooLong,
    /// A read beyond the end.
    #[error("the range ends behind the end of the export")]
    BehindEnd,
    /// A change beyond the end.
    #[error("there is no space behind the end of the export")]
    NoSpace,
}

impl Refusal {
    /// The error code of the reply.
    pub fn code(self) -> u32 {
        match self {
            Refusal::ReadOnly => 1,
            Refusal::Command | Refusal::Flag | Refusal::Empty | Refusal::TooLong | Refusal::BehindEnd => 22,
            Refusal::NoSpace => 28,
        }
    }
}

/// Checks a request to an export of `size` bytes. [`command::DISCONNECT`] is not for the volume, and is refused.
pub fn check(request: &Request, size: u64, read_only: bool) -> Result<Operation, Refusal> {
    let Request { flags, command, at, length, cookie: _ } = *request;
    let stable = flags & flag::FUA != 0;
    // A client may set FUA with any command.
    let (known, operation) = match command {
        command::READ => (flag::DF, Operation::Read { at, length }),
        command::WRITE => (0, Operation::Write { at, stable }),
        command::FLUSH => (0, Operation::Flush),
        command::TRIM => (0, Operation::Clear { at, length, may_free: true, stable }),
        command::WRITE_ZEROES => {
            (flag::NO_HOLE, Operation::Clear { at, length, may_free: flags & flag::NO_HOLE == 0, stable })
        }
        _ => return Err(Refusal::Command),
    };
    if flags & !(known | flag::FUA) != 0 {
        return Err(Refusal::Flag);
    }
    let (changes, behind_end) = match operation {
        Operation::Flush => return Ok(operation),
        Operation::Read { .. } => (false, Refusal::BehindEnd),
        Operation::Write { .. } | Operation::Clear { .. } => (true, Refusal::NoSpace),
    };
    if changes && read_only {
        Err(Refusal::ReadOnly)
    } else if length == 0 {
        Err(Refusal::Empty)
    } else if command == command::READ && length > MAX_REQUEST {
        Err(Refusal::TooLong)
    } else if at.checked_add(length.into()).is_none_or(|end| end > size) {
        Err(behind_end)
    } else {
        Ok(operation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SIZE: u64 = 1 << 20;

    fn request(command: u16, flags: u16, at: u64, length: u32) -> Request {
        Request { flags, command, cookie: 0, at, length }
    }

    proptest! {
        #[test]
        fn what_is_accepted_lies_within_the_export(command in 0..9_u16, flags in 0..32_u16, at: u64, length: u32) {
            for at in [at, at % (2 * SIZE)] {
                match check(&request(command, flags, at, length), SIZE, false) {
                    Ok(Operation::Flush) => {}
                    Ok(_) => prop_assert!(length > 0 && at.checked_add(length.into()).unwrap() <= SIZE),
                    Err(refusal) => prop_assert!(refusal.code() != 0),
                }
            }
        }
    }

    #[test]
    fn each_refusal_has_its_reason() {
        use Refusal::{BehindEnd, Command, Empty, Flag, NoSpace, ReadOnly, TooLong};
        let refusal = |request, read_only| check(&request, SIZE, read_only).unwrap_err();
        assert_eq!(refusal(request(command::READ, 0, SIZE, 1), false), BehindEnd);
        assert_eq!(refusal(request(command::READ, 0, u64::MAX, 1), false), BehindEnd);
        assert_eq!(refusal(request(command::READ, 0, 0, MAX_REQUEST + 1), false), TooLong);
        assert_eq!(refusal(request(command::READ, flag::NO_HOLE, 0, 1), false), Flag);
        assert_eq!(refusal(request(command::WRITE, 0, SIZE - 1, 2), false), NoSpace);
        assert_eq!(refusal(request(command::WRITE, 0, 0, 0), false), Empty);
        assert_eq!(refusal(request(command::TRIM, 0, 0, 1), true), ReadOnly);
        assert_eq!(refusal(request(5, 0, 0, 1), false), Command);
        assert_eq!(check(&request(command::FLUSH, flag::FUA, 0, 0), SIZE, true), Ok(Operation::Flush));
    }
}
