//! Parses and checks the requests in the disk's queue (virtio 1.2, section 5.2.6).
//!
//! A chain begins with what the device reads: a header of 16 bytes, then the data to write. What the device writes
//! follows: the data that was read, and one byte for the status at the very end. The split into descriptors has no
//! meaning.

use bincode::{Decode, Encode};
use virtio_bindings::bindings::virtio_blk::{
    VIRTIO_BLK_ID_BYTES, VIRTIO_BLK_S_IOERR, VIRTIO_BLK_S_UNSUPP, VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_FLUSH,
    VIRTIO_BLK_T_GET_ID, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT, VIRTIO_BLK_T_WRITE_ZEROES,
    VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP,
};

use super::{DISCARD, FLUSH, MAX_DISCARD_SECTORS, MAX_ZEROES_SECTORS, WRITE_ZEROES};
use crate::machine::blocks::{MAX_REQUEST, Operation, SECTOR};
use crate::machine::devices::virtio::buffers::{self, Buffer};
use crate::machine::devices::virtio::misuse::Misuse;
use crate::machine::devices::virtio::reach::Reach;

/// Bytes of `struct virtio_blk_req` before the data: type, a reserved word, sector.
const HEADER: usize = 16;
/// Bytes of `struct virtio_blk_discard_write_zeroes`; each request has exactly one.
const SEGMENT: usize = 16;
/// Bytes of the disk's name.
pub(super) const NAME: usize = VIRTIO_BLK_ID_BYTES as usize;

const IO_ERROR: Verdict = Verdict::Refuse(VIRTIO_BLK_S_IOERR as u8);
const UNSUPPORTED: Verdict = Verdict::Refuse(VIRTIO_BLK_S_UNSUPP as u8);

/// A request that was handed out, with its buffers in guest memory.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) enum Kind {
    /// Read from `sector` on into these buffers.
    Read { sector: u64, into: Vec<Buffer> },
    /// Write the contents of these buffers from `sector` on.
    Write { sector: u64, from: Vec<Buffer> },
    /// Write everything to stable storage.
    Flush,
    /// Discard these sectors.
    Discard { sector: u64, sectors: u32 },
    /// Fill these sectors with zeros.
    WriteZeroes { sector: u64, sectors: u32, may_unmap: bool },
}

impl Kind {
    /// The request as it is handed out. Reads the data to write from guest memory.
    pub fn operation(&self, memory: &Reach) -> Result<Operation, Misuse> {
        Ok(match self {
            Kind::Read { sector, into } => Operation::Read { sector: *sector, bytes: buffers::length(into) as u32 },
            Kind::Write { sector, from } => {
                let mut data = Vec::with_capacity(buffers::length(from));
                buffers::gather(memory, from, &mut data)?;
                Operation::Write { sector: *sector, data }
            }
            Kind::Flush => Operation::Flush,
            &Kind::Discard { sector, sectors } => Operation::Discard { sector, sectors },
            &Kind::WriteZeroes { sector, sectors, may_unmap } => Operation::WriteZeroes { sector, sectors, may_unmap },
        })
    }

    /// Whether this is a valid request to a disk of `capacity` sectors. For states that come from outside.
    pub fn is_valid(&self, capacity: u64) -> bool {
        let (sector, sectors) = match self {
            Kind::Read { sector, into: buffers } | Kind::Write { sector, from: buffers } => {
                let length = buffers.iter().try_fold(0usize, |sum, buffer| sum.checked_add(buffer.length));
                let Some(length) = length.filter(|&length| is_valid_length(length)) else { return false };
                if buffers.iter().any(|buffer| buffer.address.checked_add(buffer.length as u64).is_none()) {
                    return false;
                }
                (*sector, length as u64 / SECTOR)
            }
            Kind::Flush => return true,
            Kind::Discard { sector, sectors } | Kind::WriteZeroes { sector, sectors, .. } => {
                (*sector, u64::from(*sectors))
            }
        };
        sectors > 0 && is_within(sector, sectors, capacity)
    }
}

/// How to handle a chain.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Hand the request out.
    Carry(Kind),
    /// Return the disk's name.
    Name,
    /// Return this status at once.
    Refuse(u8),
}

/// The parts of a chain.
pub(super) struct Parts {
    kind: u32,
    sector: u64,
    /// After the header: what the device reads.
    from: Vec<Buffer>,
    /// Before the status: what the device writes.
    pub into: Vec<Buffer>,
    /// Guest-physical address of the status byte.
    pub status: u64,
}

impl Parts {
    /// Splits a chain whose first `readable` buffers are for the device to read.
    pub fn of(memory: &Reach, chain: &[Buffer], readable: usize) -> Result<Self, Misuse> {
        let (from, into) = chain.split_at(readable);
        let Some((last, before)) = into.split_last() else { return Err(Misuse::Request) };
        if buffers::length(from) < HEADER {
            return Err(Misuse::Request);
        }
        let mut header = [0; HEADER];
        buffers::peek(memory, from, &mut header)?;
        let mut into = before.to_vec();
        if last.length > 1 {
            into.push(Buffer { length: last.length - 1, ..*last });
        }
        let [kind, _, low, high] = words(&header);
        Ok(Parts {
            kind,
            sector: u64::from(high) << 32 | u64::from(low),
            from: buffers::skip(from, HEADER),
            into,
            status: last.address + last.length as u64 - 1,
        })
    }

    /// How to handle it, on a disk of `capacity` sectors with these negotiated `features`.
    pub fn judge(&mut self, memory: &Reach, capacity: u64, read_only: bool, features: u64) -> Result<Verdict, Misuse> {
        let (from, into) = (buffers::length(&self.from), buffers::length(&self.into));
        let transfer =
            |length: usize| is_valid_length(length) && is_within(self.sector, length as u64 / SECTOR, capacity);
        let sector = self.sector;
        Ok(match self.kind {
            VIRTIO_BLK_T_IN if from == 0 && transfer(into) => {
                Verdict::Carry(Kind::Read { sector, into: std::mem::take(&mut self.into) })
            }
            VIRTIO_BLK_T_OUT if into == 0 && transfer(from) && !read_only => {
                Verdict::Carry(Kind::Write { sector, from: std::mem::take(&mut self.from) })
            }
            VIRTIO_BLK_T_FLUSH if features & FLUSH == 0 => UNSUPPORTED,
            VIRTIO_BLK_T_FLUSH if from == 0 && into == 0 => Verdict::Carry(Kind::Flush),
            VIRTIO_BLK_T_GET_ID if from == 0 && into >= NAME => Verdict::Name,
            VIRTIO_BLK_T_DISCARD if features & DISCARD == 0 => UNSUPPORTED,
            VIRTIO_BLK_T_WRITE_ZEROES if features & WRITE_ZEROES == 0 => UNSUPPORTED,
            VIRTIO_BLK_T_DISCARD | VIRTIO_BLK_T_WRITE_ZEROES if from == SEGMENT && into == 0 => {
                let mut segment = [0; SEGMENT];
                buffers::peek(memory, &self.from, &mut segment)?;
                self.judge_segment(words(&segment), capacity)
            }
            VIRTIO_BLK_T_IN
            | VIRTIO_BLK_T_OUT
            | VIRTIO_BLK_T_FLUSH
            | VIRTIO_BLK_T_GET_ID
            | VIRTIO_BLK_T_DISCARD
            | VIRTIO_BLK_T_WRITE_ZEROES => IO_ERROR,
            _ => UNSUPPORTED,
        })
    }

    fn judge_segment(&self, [low, high, sectors, flags]: [u32; 4], capacity: u64) -> Verdict {
        let sector = u64::from(high) << 32 | u64::from(low);
        let discard = self.kind == VIRTIO_BLK_T_DISCARD;
        let known = if discard { 0 } else { VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP };
        let most = if discard { MAX_DISCARD_SECTORS } else { MAX_ZEROES_SECTORS };
        if flags & !known != 0 {
            UNSUPPORTED
        } else if sectors == 0 || sectors > most || !is_within(sector, sectors.into(), capacity) {
            IO_ERROR
        } else if discard {
            Verdict::Carry(Kind::Discard { sector, sectors })
        } else {
            Verdict::Carry(Kind::WriteZeroes { sector, sectors, may_unmap: flags != 0 })
        }
    }
}

/// Whether this is a valid length of a read or write, in bytes.
pub(super) fn is_valid_length(length: usize) -> bool {
    (1..=MAX_REQUEST).contains(&length) && length.is_multiple_of(SECTOR as usize)
}

pub(super) fn is_within(sector: u64, sectors: u64, capacity: u64) -> bool {
    sector.checked_add(sectors).is_some_and(|end| end <= capacity)
}

fn words(bytes: &[u8; 16]) -> [u32; 4] {
    std::array::from_fn(|i| u32::from_le_bytes([bytes[4 * i], bytes[4 * i + 1], bytes[4 * i + 2], bytes[4 * i + 3]]))
}
