//! The console's part of a machine's state. A host that did not replay the guest from its boot needs it, so that
//! clients can continue there.

use std::ops::Range;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

/// The most bytes of output that are transferred.
pub(crate) const MAX_OUTPUT: usize = 256 << 10;

/// The console's state at an execution point. It depends on the log alone, except for how much of the output is kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsoleState {
    /// Position of the first byte of `output` in the guest's stream.
    pub(super) start: u64,
    /// The newest output.
    pub(super) output: Vec<u8>,
    /// Session, offset and last entry of each keyboard stream that the log knows.
    pub(super) sessions: Vec<(u64, u64, u64)>,
    /// The highest last entry of the sessions that were evicted.
    pub(super) evicted_entry: Option<u64>,
    /// The positions of `output` that belong to standard error, in order. Released formats have no place for them, so
    /// they are not part of this encoding, but follow the whole [state](crate::migration::state::GuestState).
    pub(crate) errors: Vec<Range<u64>>,
}

impl Encode for ConsoleState {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        (self.start, &self.output, &self.sessions, self.evicted_entry).encode(encoder)
    }
}

impl<Context> Decode<Context> for ConsoleState {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let (start, output, sessions, evicted_entry) = Decode::decode(decoder)?;
        Ok(ConsoleState { start, output, sessions, evicted_entry, errors: Vec::new() })
    }
}
bincode::impl_borrow_decode!(ConsoleState);

impl ConsoleState {
    /// The position after the newest output.
    pub fn end(&self) -> u64 {
        self.start + self.output.len() as u64
    }

    /// Puts the output of the state `earlier` before that of this one, if nothing is missing in between.
    pub(crate) fn continue_from(&mut self, mut earlier: ConsoleState) {
        if earlier.end() != self.start {
            return;
        }
        earlier.output.append(&mut self.output);
        if earlier.output.len() > 2 * MAX_OUTPUT {
            earlier.start += (earlier.output.len() - MAX_OUTPUT) as u64;
            earlier.output.drain(..earlier.output.len() - MAX_OUTPUT);
        }
        earlier.errors.append(&mut self.errors);
        earlier.errors.retain(|error| error.end > earlier.start);
        (self.start, self.output, self.errors) = (earlier.start, earlier.output, earlier.errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_continues_that_of_an_earlier_state_unless_some_is_missing() {
        let state = |start, output: &[u8]| ConsoleState { start, output: output.into(), ..ConsoleState::default() };
        let mut console = state(0, b"ab");
        for (next, whole) in [(state(2, b"cd"), state(0, b"abcd")), (state(9, b"x"), state(9, b"x"))] {
            let earlier = std::mem::replace(&mut console, next);
            console.continue_from(earlier);
            assert_eq!(console, whole);
        }
        let much = state(10, &[7; 2 * MAX_OUTPUT]);
        let earlier = std::mem::replace(&mut console, much);
        console.continue_from(earlier);
        assert_eq!((console.end(), console.output.len()), (10 + 2 * MAX_OUTPUT as u64, MAX_OUTPUT));
    }
}
