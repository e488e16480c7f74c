//! The compressions of archives: gzip and zstd.

use std::io::{self, BufRead, BufReader, Read};

use flate2::read::MultiGzDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// How data is compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compression {
    Gzip,
    Zstd,
}

impl Compression {
    /// The number of bytes that [`of`](Self::of) needs.
    pub(crate) const MAGIC_BYTES: u64 = 10;

    /// The compression of data with this beginning, if it has one. The error is the name of an unsupported one.
    pub(crate) fn of(start: &[u8]) -> Result<Option<Self>, &'static str> {
        match start {
            [0x1f, 0x8b, ..] => Ok(Some(Compression::Gzip)),
            // The second is a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Ok(Some(Compression::Zstd)),
            [0xfd, b'7', b'z', b'X', b'Z', ..] => Err("xz"),
            [b'B', b'Z', b'h', b'1'..=b'9', b'1', b'A', b'Y', ..] => Err("bzip2"),
            _ => Ok(None),
        }
    }

    /// A reader of the original data.
    pub(crate) fn decoder<'a>(self, packed: impl Read + 'a) -> Box<dyn Read + 'a> {
        match self {
            Compression::Gzip => Box::new(MultiGzDecoder::new(packed)),
            Compression::Zstd => Box::new(Zstd { packed: BufReader::new(packed), frame: FrameDecoder::new() }),
        }
    }
}

/// Reads all frames of a zstd stream. The crate's own reader ends after the first, but a `zstd:chunked` layer has one
/// for each file, and skippable ones with its index.
struct Zstd<R> {
    packed: BufReader<R>,
    frame: FrameDecoder,
}

impl<R: Read> Read for Zstd<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let damaged = |error| io::Error::new(io::ErrorKind::InvalidData, format!("invalid zstd data: {error}"));
        while self.frame.can_collect() == 0 {
            if !self.frame.is_finished() {
                self.frame.decode_blocks(&mut self.packed, BlockDecodingStrategy::UptoBlocks(1)).map_err(damaged)?;
                continue;
            }
            if self.packed.fill_buf()?.is_empty() {
                return Ok(0);
            }
            match self.frame.reset(&mut self.packed) {
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                    if io::copy(&mut self.packed.by_ref().take(length.into()), &mut io::sink())? < length.into() {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
                begun => begun.map_err(damaged)?,
            }
        }
        self.frame.read(buffer)
    }
}
