//! The snapshots at which the segments of a stretch begin. Each has only the pages that were written since the one
//! before. All pages lie in one temporary file, so dropping a snapshot moves none.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::Context;
use lockstep_machine::log::file::LogWriter;
use lockstep_machine::machine::pages::{DirtyLog, Pages, page_numbers};
use lockstep_machine::machine::vcpu::KvmError;

use crate::migration::chunk::{PAGE, Packer};
use crate::migration::state::GuestState;

/// The guest stops for the rest of a snapshot when so few pages are left, or when another round gains little.
const FEW_PAGES: u32 = 256;

/// What the guest has written since its memory was copied.
pub struct Changes {
    log: DirtyLog,
    /// Pages that `log` has reported, and that were not copied.
    left: Vec<u64>,
}

/// The pages that were read while the guest stood still.
pub struct LastPages {
    log: DirtyLog,
    pages: Result<Vec<(u32, [u8; PAGE])>, KvmError>,
}

impl Changes {
    /// Reads the changed pages. The guest must stand still.
    pub fn read(self, pages: &Pages) -> LastPages {
        let Changes { log, left } = self;
        let read = |number| {
            let mut bytes = [0; PAGE];
            pages.read(number, &mut bytes);
            (number, bytes)
        };
        let pages = log.take().map(|mut written| {
            written.iter_mut().zip(left).for_each(|(word, left)| *word |= left);
            // KVM does not log the host's writes to the safepoint page.
            page_numbers(&written).chain(pages.safepoint_page()).map(read).collect()
        });
        LastPages { log, pages }
    }
}

/// The slot in the file of each page that a snapshot has. `None`: the page is zero.
type Layer = BTreeMap<u32, Option<u32>>;

/// The snapshots of one machine.
pub struct Snapshots {
    file: File,
    /// How many slots the file has, and which of them are free.
    slots: u32,
    free: Vec<u32>,
    /// The complete snapshots with their numbers, the oldest first. The first has all pages that are not zero.
    complete: VecDeque<(u64, Layer, Box<GuestState>)>,
    /// The pages of the snapshot that is being taken.
    next: Layer,
    /// The pages that were written since the newest snapshot.
    log: Option<DirtyLog>,
}

impl Snapshots {
    /// No snapshots yet. Their file is in `directory`, and has no name.
    pub fn new(directory: &Path) -> io::Result<Self> {
        let (free, complete, next) = Default::default();
        Ok(Snapshots { file: tempfile::tempfile_in(directory)?, slots: 0, free, complete, next, log: None })
    }

    fn put(&mut self, number: u32, bytes: &[u8; PAGE]) -> io::Result<()> {
        self.free.extend(self.next.insert(number, None).flatten());
        if *bytes != [0; PAGE] {
            let slot = self.free.pop().unwrap_or(self.slots);
            self.slots = self.slots.max(slot + 1);
            self.file.write_all_at(bytes, u64::from(slot) * PAGE as u64)?;
            self.next.insert(number, Some(slot));
        }
        Ok(())
    }

    /// Copies the memory for the next snapshot in rounds, while the guest runs. `None`: it is no longer wanted.
    pub fn copy(&mut self, pages: &Pages, is_wanted: impl Fn() -> bool) -> anyhow::Result<Option<Changes>> {
        let log = self.log.take().map_or_else(|| pages.dirty_log(), Ok)?;
        let (mut bytes, mut before) = ([0; PAGE], u32::MAX);
        loop {
            let left = log.take()?;
            let count: u32 = left.iter().map(|word| word.count_ones()).sum();
            if count <= FEW_PAGES || count > before / 2 {
                return Ok(Some(Changes { log, left }));
            }
            for number in page_numbers(&left) {
                if !is_wanted() {
                    return Ok(None);
                }
                pages.read(number, &mut bytes);
                self.put(number, &bytes)?;
            }
            before = count;
        }
    }

    /// Completes that snapshot.
    pub fn complete(&mut self, number: u64, last: LastPages, state: Box<GuestState>) -> anyhow::Result<()> {
        last.pages?.iter().try_for_each(|(page, bytes)| self.put(*page, bytes))?;
        self.complete.push_back((number, std::mem::take(&mut self.next), state));
        self.log = Some(last.log);
        Ok(())
    }

    /// Drops the snapshots before the one with this number, which gets those of their pages that it lacks.
    pub fn start_at(&mut self, number: u64) {
        while self.complete.get(1).is_some_and(|(next, ..)| *next <= number)
            && let Some((_, mut all, _)) = self.complete.pop_front()
        {
            let newer = &mut self.complete[0].1;
            self.free.extend(newer.iter().filter_map(|(page, slot)| all.insert(*page, *slot).flatten()));
            *newer = all;
        }
    }

    /// Writes the oldest snapshot, which must have this number, to the start of a log.
    pub fn write(&self, number: u64, log: &mut LogWriter<impl Write>) -> anyhow::Result<()> {
        let oldest = self.complete.front().filter(|(oldest, ..)| *oldest == number);
        let (_, pages, state) = oldest.context("its snapshot is lost")?;
        let (mut packer, mut bytes) = (Packer::default(), [0; PAGE]);
        for (page, slot) in pages.iter().filter_map(|(page, slot)| Some((*page, (*slot)?))) {
            if packer.is_full() {
                log.put_chunk(&packer.take(true), 0)?;
            }
            self.file.read_exact_at(&mut bytes, u64::from(slot) * PAGE as u64)?;
            packer.page(page, Some(&bytes));
        }
        log.put_chunk(&packer.take(true), 0)?;
        Ok(log.put_state(&state.to_bytes(), &state.position, 0)?)
    }
}
