//! Numbers and strings in a chain of segments. Each segment begins with three words: a checksum of the rest, the next
//! segment or 0, and the number of bytes that follow.

use alloc::vec::Vec;
use core::hash::Hasher;

use lockstep_runtime::safepoint;
use siphasher::sip::SipHasher13;

use super::Device;
use super::blocks::{BlockSet, SEGMENT, SEGMENT_BYTES, SEGMENTS};
use crate::errno::{Answer, EIO};
use crate::memory::frames::PAGE;

const HEAD: usize = 24;
const PAYLOAD: usize = SEGMENT_BYTES as usize - HEAD;
/// No name, path or attribute is longer.
const MAX_STRING: u64 = 1 << 20;

/// SipHash-1-3 with a key of zeros.
pub fn checksum(bytes: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(bytes);
    hasher.finish()
}

/// The word with this index.
pub(super) fn word(bytes: &[u8], index: usize) -> u64 {
    u64::from_le_bytes(bytes[8 * index..][..8].try_into().expect("8 bytes"))
}

/// Writes a stream.
pub struct Writer<'a> {
    device: &'a mut Device,
    first: u64,
    segment: u64,
    bytes: Vec<u8>,
    /// The blocks of the stream, and those to which it refers.
    pub blocks: BlockSet,
}

impl<'a> Writer<'a> {
    pub(super) fn new(device: &'a mut Device) -> Answer<Self> {
        let first = device.take_for_stream()?;
        Ok(Writer { device, first, segment: first, bytes: alloc::vec![0; HEAD], blocks: BlockSet::default() })
    }

    /// Writes a number as LEB128.
    pub fn number(&mut self, mut value: u64) -> Answer<()> {
        while value >= 0x80 {
            self.byte(value as u8 | 0x80)?;
            value >>= 7;
        }
        self.byte(value as u8)
    }

    pub fn numbers(&mut self, values: impl IntoIterator<Item = u64>) -> Answer<()> {
        values.into_iter().try_for_each(|value| self.number(value))
    }

    /// Writes the length of a string, and its bytes.
    pub fn string(&mut self, bytes: &[u8]) -> Answer<()> {
        self.number(bytes.len() as u64)?;
        bytes.iter().try_for_each(|byte| self.byte(*byte))
    }

    fn byte(&mut self, byte: u8) -> Answer<()> {
        if self.bytes.len() == HEAD + PAYLOAD {
            let next = self.device.take_for_stream()?;
            self.write_segment(next)?;
        }
        self.bytes.push(byte);
        Ok(())
    }

    fn write_segment(&mut self, next: u64) -> Answer<()> {
        let length = (self.bytes.len() - HEAD) as u64;
        self.bytes[8..HEAD].copy_from_slice([next, length].map(u64::to_le_bytes).as_flattened());
        let sum = checksum(&self.bytes[8..]);
        self.bytes[..8].copy_from_slice(&sum.to_le_bytes());
        self.bytes.resize(self.bytes.len().next_multiple_of(PAGE as usize), 0);
        let first = core::mem::replace(&mut self.segment, next) * SEGMENT;
        self.blocks.add(first..first + self.bytes.len() as u64 / PAGE);
        self.device.write(first, &self.bytes)?;
        self.bytes.truncate(HEAD);
        Ok(())
    }

    /// Returns its first segment, and its blocks. They are durable after the next flush.
    pub(super) fn finish(mut self) -> Answer<(u64, BlockSet)> {
        self.write_segment(0).map(|()| (self.first, self.blocks))
    }
}

/// Reads a stream. Whatever is wrong with it is `EIO`.
pub struct Reader<'a> {
    device: &'a mut Device,
    next: u64,
    bytes: Vec<u8>,
    position: usize,
    /// The blocks that were read.
    pub(super) blocks: BlockSet,
}

impl<'a> Reader<'a> {
    pub(super) fn new(device: &'a mut Device, first: u64) -> Self {
        Reader { device, next: first, bytes: Vec::new(), position: 0, blocks: BlockSet::default() }
    }

    pub fn number(&mut self) -> Answer<u64> {
        let mut value = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.byte()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(EIO)
    }

    pub fn numbers<const COUNT: usize>(&mut self) -> Answer<[u64; COUNT]> {
        let mut values = [0; COUNT];
        values.iter_mut().try_for_each(|value| self.number().map(|number| *value = number))?;
        Ok(values)
    }

    pub fn string(&mut self) -> Answer<Vec<u8>> {
        let length = Some(self.number()?).filter(|length| *length <= MAX_STRING).ok_or(EIO)?;
        (0..length).map(|_| self.byte()).collect()
    }

    fn byte(&mut self) -> Answer<u8> {
        while self.position == self.bytes.len() {
            self.read_segment()?;
        }
        self.position += 1;
        Ok(self.bytes[self.position - 1])
    }

    fn read_segment(&mut self) -> Answer<()> {
        safepoint();
        if !(1..SEGMENTS).contains(&self.next) || self.blocks.0.contains_key(&self.next) {
            return Err(EIO);
        }
        let (first, mut bytes) = (self.next * SEGMENT, alloc::vec![0; PAGE as usize]);
        self.device.read(first, &mut bytes)?;
        let end = HEAD + usize::try_from(word(&bytes, 2)).ok().filter(|length| *length <= PAYLOAD).ok_or(EIO)?;
        bytes.resize(end.next_multiple_of(PAGE as usize), 0);
        self.device.read(first + 1, &mut bytes[PAGE as usize..])?;
        self.blocks.add(first..first + bytes.len() as u64 / PAGE);
        bytes.truncate(end);
        if checksum(&bytes[8..]) != word(&bytes, 0) {
            return Err(EIO);
        }
        (self.next, self.bytes, self.position) = (word(&bytes, 1), bytes, HEAD);
        Ok(())
    }
}
