//! Guest-physical memory: where each page lies in this process and in the files that stubs map, and which pages of RAM
//! the guest has written.

use std::collections::BTreeMap;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::Arc;

use lockstep_abi::root_image;
use vm_memory::{Bytes, MmapRegion, VolatileSlice};

use super::storm::{Opened, Storm};
use crate::machine::ram::{Bank, Ram};
use crate::machine::root_image::RootImage;
use crate::machine::safepoint::PAGE;

/// The files that a stub has open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Ram,
    RootImage,
    /// The debugger's pages, and the stubs' mailboxes behind them.
    Extra,
    /// The image in this slot.
    Attached(u8),
}

impl Source {
    /// The file's descriptor in a stub.
    pub const fn descriptor(self) -> u32 {
        match self {
            Source::Ram => 0,
            Source::RootImage => 1,
            Source::Extra => 2,
            // The stubs' parent has its socket in between, and the files that it is receiving.
            Source::Attached(slot) => 16 + slot as u32,
        }
    }
}

/// The bytes of [`Source::Extra`] for the debugger's own memory, and for its copies of pages of images.
const DEBUGGER: Range<u64> = 0..1 << 20;
const COPIES: Range<u64> = DEBUGGER.end..256 << 20;
/// Where the debugger's part of [`Source::Extra`] ends.
pub const EXTRA_BYTES: u64 = COPIES.end;

/// A page of guest-physical memory.
#[derive(Clone, Copy)]
pub struct Frame {
    pub source: Source,
    /// Its offset in that file.
    pub offset: u64,
    pub is_writable: bool,
    host: *mut u8,
}

impl Frame {
    /// Its number, if it is RAM.
    pub fn page(&self) -> Option<usize> {
        (self.source == Source::Ram).then_some((self.offset / PAGE) as usize)
    }

    /// Its address in this process, as long as its [`Physical`] lives.
    pub fn as_ptr(&self) -> *const u8 {
        self.host
    }
}

/// The memory of one guest.
pub struct Physical {
    /// Keeps the `banks` mapped.
    ram: Ram,
    banks: Vec<Bank>,
    /// The root image and the attached ones, each with its address.
    images: Vec<(Source, u64, Arc<RootImage>)>,
    extra: Arc<MmapRegion>,
    /// The addresses of the debugger's memory.
    debugger: Range<u64>,
    /// The pages of images that have breakpoints: their addresses, and the offsets of their copies.
    copies: BTreeMap<u64, u64>,
    /// The written pages, one bit each, while they are logged.
    written: Option<Vec<u64>>,
    pub storm: Storm,
    pub opened: Arc<Opened>,
    /// The pages that the guest must not write.
    pub protected: Vec<usize>,
}

// SAFETY: the pointers in `banks` lead into the RAM, which all threads may use.
unsafe impl Send for Physical {}

impl Physical {
    /// `extra` maps at least [`EXTRA_BYTES`].
    pub fn new(ram: &Ram, root: Option<Arc<RootImage>>, extra: Arc<MmapRegion>) -> Self {
        assert!(extra.size() as u64 >= EXTRA_BYTES);
        Physical {
            ram: ram.clone(),
            banks: ram.banks().collect(),
            images: Vec::from_iter(root.map(|root| (Source::RootImage, root_image::BASE, root))),
            extra,
            debugger: 0..0,
            copies: BTreeMap::new(),
            written: None,
            storm: Storm::default(),
            opened: Arc::default(),
            protected: Vec::new(),
        }
    }

    /// The page with this address. `None`: a device or nothing is there.
    pub fn frame(&self, address: u64) -> Option<Frame> {
        let address = address & !(PAGE - 1);
        for bank in &self.banks {
            if let Some(offset) = address.checked_sub(bank.start).filter(|&offset| offset < bank.bytes) {
                let (host, offset) = (bank.host.wrapping_add(offset as usize), bank.first_page as u64 * PAGE + offset);
                return Some(Frame { source: Source::Ram, offset, is_writable: true, host });
            }
        }
        if self.debugger.contains(&address) {
            return Some(self.extra(DEBUGGER.start + address - self.debugger.start, true));
        }
        self.copies.get(&address).map(|&copy| self.extra(copy, false)).or_else(|| self.frame_of_image(address))
    }

    fn frame_of_image(&self, address: u64) -> Option<Frame> {
        self.images.iter().find_map(|(source, start, image)| {
            let offset = address.checked_sub(*start).filter(|&offset| offset < image.id().bytes)?;
            Some(Frame { source: *source, offset, is_writable: false, host: (image.address() + offset) as *mut u8 })
        })
    }

    pub fn add_image(&mut self, source: Source, start: u64, image: Arc<RootImage>) {
        self.images.push((source, start, image));
    }

    /// Also forgets the copies of the pages of all images, so there must be no breakpoints, and no stub may map them.
    pub fn remove_image(&mut self, source: Source) {
        self.images.retain(|(other, ..)| *other != source);
        self.copies.clear();
    }

    fn extra(&self, offset: u64, is_writable: bool) -> Frame {
        Frame { source: Source::Extra, offset, is_writable, host: self.extra.as_ptr().wrapping_add(offset as usize) }
    }

    fn slice(&self, frame: &Frame) -> VolatileSlice<'_> {
        // SAFETY: `frame` returns only pages of mappings that `self` keeps. The guest's accesses are as good as volatile.
        unsafe { VolatileSlice::new(frame.host, PAGE as usize) }
    }

    /// Reads bytes of one page. Returns false if there is no memory.
    pub fn read(&self, address: u64, bytes: &mut [u8]) -> bool {
        self.frame(address).is_some_and(|frame| self.slice(&frame).read_slice(bytes, (address % PAGE) as usize).is_ok())
    }

    /// Reads the aligned word with this address.
    pub fn word(&self, address: u64) -> Option<u64> {
        let frame = self.frame(address)?;
        // SAFETY: an aligned word in that page.
        Some(unsafe { frame.host.cast::<u64>().add((address % PAGE / 8) as usize).read_volatile() })
    }

    /// Writes bytes of one page. Returns false if there is no writable memory.
    pub fn write(&mut self, address: u64, bytes: &[u8]) -> bool {
        let Some(frame) = self.frame(address).filter(|frame| frame.is_writable) else { return false };
        self.mark(&frame);
        self.slice(&frame).write_slice(bytes, (address % PAGE) as usize).is_ok()
    }

    pub fn is_protected(&self, frame: &Frame) -> bool {
        frame.page().is_some_and(|page| self.protected.contains(&page))
    }

    pub fn is_logged(&self) -> bool {
        self.written.is_some()
    }

    /// Whether a stub may write this page without telling.
    pub fn is_open(&self, frame: &Frame) -> bool {
        let is_known = match (&self.written, frame.page()) {
            (Some(written), Some(page)) => written.get(page / 64).is_some_and(|word| word >> (page % 64) & 1 == 1),
            (None, _) | (_, None) => true,
        };
        frame.is_writable && is_known && !self.is_protected(frame)
    }

    /// Notes that the guest writes this page, or may do so.
    pub fn mark(&mut self, frame: &Frame) {
        if let (Some(written), Some(page)) = (&mut self.written, frame.page()) {
            written.resize(written.len().max(page / 64 + 1), 0);
            written[page / 64] |= 1 << (page % 64);
        }
    }

    /// Lets the guest write a page without telling, although it may never do so. The guest must not run.
    pub fn open(&mut self, frame: &Frame) {
        if let Some(page) = frame.page().filter(|_| !self.is_open(frame) && !self.is_protected(frame)) {
            self.opened.insert(page, self.ram.page(page).expect("it is RAM"));
            self.mark(frame);
        }
    }

    /// Those of the [opened](Self::open) pages that have not changed. The guest must not run.
    pub fn take_unchanged(&self) -> Vec<usize> {
        self.opened.take_unchanged(|page| self.ram.page(page).expect("it is RAM"))
    }

    pub fn log_written_pages(&mut self, log: bool) {
        self.written = log.then(|| self.written.take().unwrap_or_default());
    }

    pub fn written_pages(&self) -> Vec<u64> {
        self.written.clone().unwrap_or_default()
    }

    pub fn take_written_pages(&mut self) -> Vec<u64> {
        self.storm.restart();
        self.written.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Puts memory for the debugger at `address`. Returns its offset in [`Source::Extra`].
    pub fn add_debugger_memory(&mut self, address: u64, bytes: u64) -> Option<u64> {
        (bytes <= DEBUGGER.end - DEBUGGER.start).then(|| {
            self.debugger = address..address + bytes;
            DEBUGGER.start
        })
    }

    /// Replaces a page of an image by a copy. Returns where the copy has the byte at `address`, and whether it is new.
    pub fn copy_of_image(&mut self, address: u64) -> Option<(NonNull<u8>, bool)> {
        let (page, known) = (address & !(PAGE - 1), self.copies.len() as u64);
        let is_new = !self.copies.contains_key(&page);
        if is_new {
            let copy = Some(COPIES.start + known * PAGE).filter(|copy| COPIES.contains(copy))?;
            self.slice(&self.frame_of_image(page)?).copy_to_volatile_slice(self.slice(&self.extra(copy, true)));
            self.copies.insert(page, copy);
        }
        Some((NonNull::new(self.extra(self.copies[&page] + address % PAGE, true).host)?, is_new))
    }
}
