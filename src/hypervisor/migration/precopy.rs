//! Live pre-copy (Clark et al., *Live Migration of Virtual Machines*, NSDI 2005). Memory is copied while the guest
//! runs. Then the pages that the guest has written meanwhile are copied, and so on, until so few are left that the
//! guest can be paused for them. The last pages and the rest of the state are captured during this pause, and the guest
//! continues at once.
//!
//! A new backup and a snapshot both receive their state this way, also at the same time. A backup that gets checkpoints
//! receives the last part again and again.

use std::sync::Arc;
use std::sync::mpsc::channel;

use lockstep_machine::log::file::LogError;
use lockstep_machine::machine::pages::{self, DirtyLog, Pages, RestingLog};
use lockstep_machine::machine::vcpu::KvmError;
use lockstep_machine::os::host_events::Captured;

use super::VmHandle;
use super::chunk::{PAGE, Packer};
use super::state::GuestState;
use crate::disk::DiskError;
use crate::disk::port::DiskPort;
use crate::disk::port::copying::DiskCopy;

/// Why a copy failed. The machine is not affected.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The thread for the copy could not be started.
    #[error("cannot start the copy thread")]
    Thread(#[source] std::io::Error),
    /// KVM does not report which pages the guest writes.
    #[error("cannot track the pages that the guest writes")]
    Pages(#[from] KvmError),
    /// The disk's image cannot be read.
    #[error("cannot copy the disk")]
    Disk(#[from] DiskError),
    /// The guest has ended, or continues on the other host.
    #[error("the guest no longer runs here")]
    Ended,
    /// The log that receives the snapshot cannot be written.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The copy was cancelled.
    #[error("the copy was cancelled")]
    Unwanted,
}

/// The receiver of a copy.
pub trait Destination {
    /// Whether to copy another round while the machine runs, after `rounds` rounds and with `left_bytes` to copy
    /// (again). The first round always runs.
    fn runs_on(&mut self, rounds: u32, left_bytes: u64) -> bool;
    /// Whether to compress chunks now.
    fn compresses(&self) -> bool;
    /// `_bytes` more were read.
    fn copied(&mut self, _bytes: u64) {}
    /// Receives a chunk. An error ends the copy.
    fn send(&mut self, chunk: Vec<u8>) -> Result<(), CopyError>;
}

/// Stores the last chunks until the guest runs again. They are not compressed, because the guest is paused.
impl Destination for Vec<Vec<u8>> {
    fn runs_on(&mut self, _: u32, _: u64) -> bool {
        false
    }

    fn compresses(&self) -> bool {
        false
    }

    fn send(&mut self, chunk: Vec<u8>) -> Result<(), CopyError> {
        self.push(chunk);
        Ok(())
    }
}

/// Tracks what the guest changes, until it is dropped.
pub struct Changes {
    pages: DirtyLog,
    disk: Option<DiskCopy>,
    /// Written pages that were not copied yet.
    left: Vec<u64>,
    /// The console output before this position was captured.
    console_from: u64,
}

impl Changes {
    /// For a receiver that lacks only the pages in this log.
    pub(crate) fn of(pages: DirtyLog) -> Self {
        Changes { pages, disk: None, left: Vec::new(), console_from: 0 }
    }

    /// Keeps the changes of the memory for [`copy_changes`], as long as that costs the guest nothing.
    pub(crate) fn rest(self) -> RestingLog {
        self.pages.rest()
    }
}

/// The machine while it is paused for the last part.
pub struct Still<'a> {
    vm: &'a VmHandle,
    disk: Option<&'a DiskPort>,
    captured: Captured,
    changes: &'a mut Changes,
}

/// The part of the state that is captured during the pause.
pub struct LastPart {
    /// The remaining pages and pieces of the disk.
    pub chunks: Vec<Vec<u8>>,
    /// The state other than memory and disk.
    pub state: GuestState,
}

impl Still<'_> {
    /// The number of log entries before this state.
    pub fn entries(&self) -> u64 {
        self.captured.position.entries()
    }

    /// Captures the rest of the state.
    pub fn take(mut self) -> Result<LastPart, CopyError> {
        let mut chunks = Vec::new();
        let mut copier = Copier::to(&mut chunks);
        copier.copy_pages(&self.vm.pages, &self.written()?, false)?;
        if let (Some(disk), Some(changes)) = (self.disk, &self.changes.disk) {
            disk.freeze();
            let copied = copier.copy_disk(changes);
            disk.thaw();
            copied?;
        }
        copier.flush()?;
        Ok(LastPart { chunks, state: self.state() })
    }

    /// The same without a disk, and with the least work: appends the pages to `bytes`, and returns their numbers.
    pub(crate) fn take_pages(mut self, bytes: &mut Vec<u8>) -> Result<(Vec<u32>, GuestState), CopyError> {
        let numbers: Vec<u32> = pages::page_numbers(&self.written()?).collect();
        bytes.reserve(numbers.len() * PAGE);
        numbers.iter().for_each(|number| self.vm.pages.append_to(*number, bytes));
        Ok((numbers, self.state()))
    }

    /// The pages that are left to copy, one bit each.
    fn written(&mut self) -> Result<Vec<u64>, KvmError> {
        let mut written = self.changes.pages.take()?;
        for (word, left) in written.iter_mut().zip(std::mem::take(&mut self.changes.left)) {
            *word |= left;
        }
        // KVM does not log the host's writes to this page.
        if let Some(page) = self.vm.pages.safepoint_page() {
            written[page as usize / 64] |= 1 << (page % 64);
        }
        Ok(written)
    }

    fn state(self) -> GuestState {
        let Captured { state: machine, position, guest_clock_ns } = self.captured;
        let console = self.vm.console.state(self.changes.console_from);
        self.changes.console_from = console.end();
        GuestState { machine: *machine, position, guest_clock_ns, console }
    }
}

/// Copies the state of `vm` and the contents of `disk`. `at_stop` is called on the vCPU thread while the machine is
/// paused, to capture the rest. Returns its result, and what the guest changes after that.
pub fn copy<T: Send + 'static>(
    vm: &VmHandle,
    disk: Option<Arc<DiskPort>>,
    to: &mut impl Destination,
    at_stop: impl FnOnce(Still<'_>) -> T + Send + 'static,
) -> Result<(T, Changes), CopyError> {
    let disk_copy = disk.as_ref().map(DiskPort::begin_copy);
    let mut changes = Changes { pages: vm.pages.dirty_log()?, disk: disk_copy, left: Vec::new(), console_from: 0 };
    copy_in_rounds(vm, &mut changes, true, to)?;
    stop(vm, disk, changes, at_stop)
}

/// Like [`copy`] without a disk, for a receiver that has the memory of the copy from which `pages` remains.
pub(crate) fn copy_changes<T: Send + 'static>(
    vm: &VmHandle,
    pages: DirtyLog,
    to: &mut impl Destination,
    at_stop: impl FnOnce(Still<'_>) -> T + Send + 'static,
) -> Result<(T, Changes), CopyError> {
    let mut changes = Changes::of(pages);
    copy_in_rounds(vm, &mut changes, false, to)?;
    stop(vm, None, changes, at_stop)
}

/// Copies while the guest runs. `is_blank`: the receiver's memory is all zeros.
fn copy_in_rounds(
    vm: &VmHandle,
    changes: &mut Changes,
    is_blank: bool,
    to: &mut impl Destination,
) -> Result<(), CopyError> {
    let mut copier = Copier::to(to);
    let (mut rounds, mut written) = (0, changes.pages.take()?);
    while copier.to.runs_on(rounds, bytes_of(&written) + changes.disk.as_ref().map_or(0, DiskCopy::left_bytes)) {
        copier.copy_pages(&vm.pages, &written, is_blank && rounds == 0)?;
        if let Some(disk) = &changes.disk {
            copier.copy_disk(disk)?;
        }
        copier.flush()?;
        (rounds, written) = (rounds + 1, changes.pages.take()?);
    }
    changes.left = written;
    Ok(())
}

/// Calls `at_stop` as [`copy`] does, to capture `changes`.
pub fn stop<T: Send + 'static>(
    vm: &VmHandle,
    disk: Option<Arc<DiskPort>>,
    mut changes: Changes,
    at_stop: impl FnOnce(Still<'_>) -> T + Send + 'static,
) -> Result<(T, Changes), CopyError> {
    let (say, said) = channel();
    let here = vm.clone();
    vm.events.request_capture(Box::new(move |captured| {
        let result = at_stop(Still { vm: &here, disk: disk.as_deref(), captured, changes: &mut changes });
        // `changes` is sent along so that it is dropped on the other thread, and the guest does not wait for that.
        let _ = say.send((result, changes));
    }));
    // When the machine ends, its `HostEvents` drop the request and with it the sender.
    said.recv().map_err(|_| CopyError::Ended)
}

/// Copies the whole memory of a machine that stands still.
pub(crate) fn copy_still(pages: &Pages, to: &mut impl Destination) -> Result<(), CopyError> {
    let used = pages.dirty_log()?.take()?;
    let mut copier = Copier::to(to);
    copier.copy_pages(pages, &used, true)?;
    copier.flush()
}

fn bytes_of(written: &[u64]) -> u64 {
    written.iter().map(|word| u64::from(word.count_ones())).sum::<u64>() * PAGE as u64
}

/// Encodes pages and pieces of the disk into chunks.
struct Copier<'a, D> {
    packer: Packer,
    to: &'a mut D,
}

impl<'a, D: Destination> Copier<'a, D> {
    fn to(to: &'a mut D) -> Self {
        Copier { packer: Packer::default(), to }
    }

    /// Copies the pages whose bits are set in `written`. With `first`, pages of zeros are skipped, because the
    /// receiver's memory is still all zeros.
    fn copy_pages(&mut self, pages: &Pages, written: &[u64], first: bool) -> Result<(), CopyError> {
        let mut page = [0; PAGE];
        for number in pages::page_numbers(written) {
            pages.read(number, &mut page);
            let zero = page == [0; PAGE];
            if !(zero && first) {
                self.packer.page(number, (!zero).then_some(&page));
            }
            self.copied(PAGE as u64)?;
        }
        Ok(())
    }

    /// Copies the part of the disk that is left now. Changes during the copy are left for the next round, because the
    /// guest may write as fast as they are copied.
    fn copy_disk(&mut self, disk: &DiskCopy) -> Result<(), CopyError> {
        let mut left = disk.left_bytes();
        while left > 0
            && let Some(piece) = disk.next_piece()?
        {
            left = left.saturating_sub(piece.length.into());
            self.packer.piece(piece.at, piece.length, &piece.bytes);
            self.copied(piece.length.into())?;
        }
        Ok(())
    }

    fn copied(&mut self, bytes: u64) -> Result<(), CopyError> {
        self.to.copied(bytes);
        if self.packer.is_full() { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), CopyError> {
        if self.packer.is_empty() {
            return Ok(());
        }
        self.to.send(self.packer.take(self.to.compresses()))
    }
}
