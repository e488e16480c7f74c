//! Reads and writes the hidden volume, and replaces its list of saved layers in one step.
//!
//! Only the two headers are ever overwritten, in turn. Everything else goes to blocks that the newer header does not
//! lead to. So after a power failure at any moment, that header leads to whole layers.

use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::RefCell;

use lockstep_disk::SECTOR;
use lockstep_ext4::Device as _;
use lockstep_runtime::report;

use super::blocks::{BlockSet, Blocks, SEGMENT, SEGMENTS};
use super::stream::{Reader, Writer, checksum, word};
use crate::errno::{Answer, EIO, ENOSPC};
use crate::fs::disk::Disk;
use crate::memory::frames::PAGE;
use crate::vitals;

const MAGIC: u64 = u64::from_le_bytes(*b"LSLAYERS");
const FORMAT: u64 = 1;
/// A header allows for so many more segments than are needed, so that few spills have to write one.
const HEADROOM: u64 = 1024;

/// A saved layer.
#[derive(Clone)]
pub(super) struct Saved {
    pub instance: Vec<u8>,
    /// The first segment of its records.
    pub records: u64,
    /// The blocks of those, and of its pages.
    pub blocks: BlockSet,
}

#[derive(Clone, Copy, Default)]
struct Header {
    /// Counts the headers that were written.
    number: u64,
    /// No segment from this one on takes space.
    end: u64,
    /// The first segment of the list of layers. 0: there are none.
    list: u64,
}

impl Header {
    fn decode(sector: &[u8]) -> Answer<Header> {
        let [sum, magic, format, number, end, list] = core::array::from_fn(|index| word(sector, index));
        if magic != MAGIC || sum != checksum(&sector[8..SECTOR]) {
            return Ok(Header::default());
        }
        if format != FORMAT || end > SEGMENTS {
            report!("linux: the containers' files were saved in format {format}, and this kernel knows only {FORMAT}");
            return Err(EIO);
        }
        Ok(Header { number, end, list })
    }

    fn encode(self) -> Vec<u8> {
        let mut block = [0, MAGIC, FORMAT, self.number, self.end, self.list].map(u64::to_le_bytes).concat();
        block.resize(PAGE as usize, 0);
        let sum = checksum(&block[8..SECTOR]);
        block[..8].copy_from_slice(&sum.to_le_bytes());
        block
    }
}

/// The hidden volume, for the holder of its lock.
pub(super) struct Device {
    disk: Disk,
    blocks: Rc<RefCell<Blocks>>,
    /// `None`: it was not read yet.
    header: Option<Header>,
    /// By the names of their containers.
    pub saved: BTreeMap<Vec<u8>, Saved>,
    /// Whether the list on the disk differs from that.
    pub is_stale: bool,
}

impl Device {
    pub fn new(disk: Disk, blocks: Rc<RefCell<Blocks>>) -> Self {
        Device { disk, blocks, header: None, saved: BTreeMap::new(), is_stale: false }
    }

    /// Reads the list of layers, unless that was done. Nothing may be written before.
    pub fn open(&mut self) -> Answer<()> {
        if self.header.is_some() {
            return Ok(());
        }
        let mut bytes = alloc::vec![0; 2 * PAGE as usize];
        self.read(0, &mut bytes)?;
        let (one, other) = (Header::decode(&bytes)?, Header::decode(&bytes[PAGE as usize..])?);
        let header = if one.number > other.number { one } else { other };
        let (mut list, mut saved) = (Reader::new(self, header.list), BTreeMap::new());
        for _ in 0..if header.list == 0 { 0 } else { list.number()? } {
            let (name, instance, [records, segments]) = (list.string()?, list.string()?, list.numbers()?);
            let blocks = (0..segments).map(|_| list.numbers().map(|[segment, mask]| (segment, mask)));
            saved.insert(name, Saved { instance, records, blocks: BlockSet(blocks.collect::<Answer<_>>()?) });
        }
        let own = list.blocks;
        let sets = || saved.values().map(|layer| &layer.blocks).chain([&own]);
        if !sets().flat_map(|set| set.0.keys()).all(|segment| (1..header.end).contains(segment)) {
            return Err(EIO);
        }
        let mut blocks = Blocks::new(header.end);
        blocks.keep_only(sets());
        self.blocks.replace(blocks);
        (self.header, self.saved) = (Some(header), saved);
        Ok(())
    }

    pub fn read(&mut self, block: u64, to: &mut [u8]) -> Answer<()> {
        self.disk.read(block * PAGE, to).map_err(|_| EIO)
    }

    /// Begins to write blocks. The next [`flush`](Self::flush) tells whether that has worked.
    pub fn write(&mut self, block: u64, bytes: &[u8]) -> Answer<()> {
        vitals::touch_watchdog();
        let header = self.header.ok_or(EIO)?;
        // The next boot discards what this one leaves behind, and must know how far that goes.
        if block / SEGMENT >= header.end {
            self.write_header(Header { end: (block / SEGMENT + HEADROOM).min(SEGMENTS), ..header })?;
        }
        self.disk.write_data(0, block * PAGE, bytes).map_err(|_| EIO)
    }

    /// The disk has one error for all causes, and the usual one is a lack of space.
    pub fn flush(&mut self) -> Answer<()> {
        let flushed = self.disk.flush();
        if self.disk.failed_inodes().take().is_empty() && flushed.is_ok() { Ok(()) } else { Err(ENOSPC) }
    }

    fn write_header(&mut self, header: Header) -> Answer<()> {
        let header = Header { number: header.number + 1, ..header };
        self.disk.write(header.number % 2 * PAGE, &header.encode()).map_err(|_| ENOSPC)?;
        self.disk.flush().map_err(|_| ENOSPC)?;
        self.header = Some(header);
        Ok(())
    }

    /// A segment that stays taken until the next commit.
    pub fn take_for_stream(&mut self) -> Answer<u64> {
        let mut blocks = self.blocks.borrow_mut();
        let segment = blocks.free_segment()?;
        blocks.keep(&BlockSet([(segment, u64::MAX)].into()));
        Ok(segment)
    }

    /// Makes [`saved`](Self::saved) what the next boot finds.
    pub fn commit(&mut self) -> Answer<()> {
        let saved = core::mem::take(&mut self.saved);
        // A header whose write fails may still arrive.
        saved.values().for_each(|layer| self.blocks.borrow_mut().keep(&layer.blocks));
        let written = if saved.is_empty() { Ok(Default::default()) } else { self.write_list(&saved) };
        self.saved = saved;
        let (list, own) = self.flush().and(written)?;
        let end = self.blocks.borrow().end();
        self.write_header(Header { end, list, ..self.header.ok_or(EIO)? })?;
        self.blocks.borrow_mut().keep_only(self.saved.values().map(|layer| &layer.blocks).chain([&own]));
        self.is_stale = false;
        Ok(())
    }

    fn write_list(&mut self, saved: &BTreeMap<Vec<u8>, Saved>) -> Answer<(u64, BlockSet)> {
        let mut list = Writer::new(self)?;
        list.number(saved.len() as u64)?;
        for (name, Saved { instance, records, blocks }) in saved {
            list.string(name)?;
            list.string(instance)?;
            list.numbers([*records, blocks.0.len() as u64])?;
            list.numbers(blocks.0.iter().flat_map(|(segment, mask)| [*segment, *mask]))?;
        }
        list.finish()
    }

    /// Frees the space of the next run of unused blocks from `from` on. Returns its end, if there is one.
    pub fn discard_unused(&mut self, from: u64) -> Option<u64> {
        let unused = self.blocks.borrow_mut().take_unused(from)?;
        self.disk.discard(unused.start * PAGE, (unused.end - unused.start) * PAGE).ok().map(|()| unused.end)
    }
}
