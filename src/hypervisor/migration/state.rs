//! The state of a guest other than its memory and disk, as the payload of a State frame (bincode with a size limit).

use std::ops::Range;

use bincode::config::{Configuration, standard};
use bincode::{Decode, Encode};
use lockstep_machine::log::codec::Encoder;
use lockstep_machine::machine::snapshot::MachineState;

use crate::console::state::ConsoleState;

/// The state of a guest between two entries of its log, without memory and disk.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct GuestState {
    /// The state of the machine.
    pub machine: MachineState,
    /// The position in the log: an encoder that would write the next entry.
    pub position: Encoder,
    /// The guest's clock, nanoseconds since boot.
    pub guest_clock_ns: u64,
    /// The state of the console.
    pub console: ConsoleState,
}

/// Why bytes are not a valid state.
#[derive(Debug, thiserror::Error)]
pub enum StateBytesError {
    /// bincode cannot decode them.
    #[error("the state of a guest cannot be read")]
    Decode(#[source] bincode::error::DecodeError),
    /// There are extra bytes after the state.
    #[error("{0} bytes behind the state of a guest")]
    Trailing(usize),
}

/// Maximum number of bytes that decoding may allocate.
const LIMIT: usize = 8 << 20;
const CONFIG: Configuration = standard();

impl GuestState {
    /// Encodes the state.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = bincode::encode_to_vec(self, CONFIG).expect("encoding to memory");
        // Only guests with streams have these, and no earlier release runs such a guest.
        if !self.console.errors.is_empty() {
            bincode::encode_into_std_write(&self.console.errors, &mut bytes, CONFIG).expect("encoding to memory");
        }
        bytes
    }

    /// Decodes the state. Extra bytes are an error.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, StateBytesError> {
        let config = CONFIG.with_limit::<LIMIT>();
        let (mut state, used): (Self, _) =
            bincode::decode_from_slice(bytes, config).map_err(StateBytesError::Decode)?;
        let rest = &bytes[used..];
        match bincode::decode_from_slice::<Vec<Range<u64>>, _>(rest, config) {
            _ if rest.is_empty() => {}
            Ok((errors, used)) if used == rest.len() && are_in_order(&errors) => state.console.errors = errors,
            _ => return Err(StateBytesError::Trailing(rest.len())),
        }
        Ok(state)
    }
}

/// Whether there are ranges, none of which is empty or begins before the end of the one before.
fn are_in_order(ranges: &[Range<u64>]) -> bool {
    !ranges.is_empty()
        && !ranges.iter().any(Range::is_empty)
        && ranges.windows(2).all(|pair| pair[0].end <= pair[1].start)
}
