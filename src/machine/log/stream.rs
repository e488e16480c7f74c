//! Decodes the entries of successive frames, from a file or from the logging channel.
//!
//! It checks that no entry is missing, repeated or invalid.

use super::codec::{CodecError, Decoder, Encoder};
use super::entry::Entry;

/// Why a frame's entries cannot follow those before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// The frame does not start at the next entry.
    #[error("a frame starts at entry {found}, but entry {expected} is the next")]
    Gap {
        /// Number of the next entry.
        expected: u64,
        /// Number of the frame's first entry.
        found: u64,
    },
    /// A frame without entries, at this entry number.
    #[error("an empty frame at entry {0}")]
    Empty(u64),
    /// An entry cannot be decoded. In a whole frame, that includes [`CodecError::CutShort`].
    #[error("entry {number} is damaged")]
    Entry {
        /// Its number.
        number: u64,
        /// What is wrong with it.
        #[source]
        source: CodecError,
    },
    /// The frame has more bytes than its entries.
    #[error("{bytes} bytes left over before entry {number}")]
    Leftover {
        /// Number of the entry after the frame.
        number: u64,
        /// How many bytes.
        bytes: usize,
    },
}

/// Decodes the payloads of successive frames, from entry 0 on.
#[derive(Clone, Debug, Default)]
pub struct EntryStream {
    decoder: Decoder,
    left_in_frame: u32,
}

impl EntryStream {
    /// A stream at the start of a log.
    pub fn new() -> Self {
        Self::default()
    }

    /// A stream that continues where `encoder` is.
    pub fn continuing(encoder: &Encoder) -> Self {
        EntryStream { decoder: Decoder::continuing(encoder), left_in_frame: 0 }
    }

    /// The decoder, which has the number of the next entry, the last execution point and the last clock value.
    pub fn decoder(&self) -> &Decoder {
        &self.decoder
    }

    /// Starts a frame of `count` entries from number `first` on. All entries of the previous frame must have been
    /// taken.
    pub fn begin(&mut self, first: u64, count: u32) -> Result<(), StreamError> {
        let expected = self.decoder.entries() + u64::from(self.left_in_frame);
        if first != expected || self.left_in_frame != 0 {
            return Err(StreamError::Gap { expected, found: first });
        }
        if count == 0 {
            return Err(StreamError::Empty(first));
        }
        self.left_in_frame = count;
        Ok(())
    }

    /// Decodes the frame's next entry from the front of `payload`, the rest of the frame; `None` at its end.
    #[inline]
    pub fn next(&mut self, payload: &mut &[u8]) -> Result<Option<Entry>, StreamError> {
        let number = self.decoder.entries();
        if self.left_in_frame == 0 {
            return if payload.is_empty() {
                Ok(None)
            } else {
                Err(StreamError::Leftover { number, bytes: payload.len() })
            };
        }
        let entry = self.decoder.decode(payload).map_err(|source| StreamError::Entry { number, source })?;
        self.left_in_frame -= 1;
        Ok(Some(entry))
    }
}
