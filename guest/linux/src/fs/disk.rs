//! The machine's disk. Threads wait for it while others run.
//!
//! The data of files is written behind: nobody waits for it before the next flush. A write may take a round trip to the
//! backup and a flush of the host's storage, and those in flight together share both. The disk keeps the order of
//! requests that overlap.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use lockstep_abi::volumes::{IS_FULL, RESERVED_WRITE};
use lockstep_disk::{DiskError, Operation, SECTOR};
use lockstep_ext4::{Device, DeviceError};
use lockstep_runtime::single::Single;
use lockstep_runtime::{gate, pv, report};

use super::block_device::BlockDevice;
use super::group_commit;
use crate::memory::disk_use::{self, DiskUse};
use crate::memory::{frames, heap};
use crate::sched::{self, WaitQueue};
use crate::vitals;

/// The most writes that are in flight behind their threads, and their bytes.
const MOST_BEHIND: (usize, usize) = (32, 2 << 20);

/// The most discards that are in flight.
pub const MAX_DISCARDS: usize = 16;

/// After so many changes in a row that were complete at once, the disk is taken to write early.
const EARLY_STREAK: u8 = 8;

/// The inodes of a file system with data that could not be written.
pub type FailedInodes = Rc<RefCell<BTreeSet<u32>>>;

/// A write that no thread waits for.
struct Behind {
    bytes: usize,
    inode: u32,
    failed: FailedInodes,
}

struct Requests {
    disk: RefCell<lockstep_disk::Disk>,
    /// The requests in flight, each with its part and the time of its submission.
    submitted: RefCell<BTreeMap<u64, (Rc<BlockDevice>, u64)>>,
    /// Completed requests, for the threads that have submitted them.
    done: RefCell<BTreeMap<u64, Result<Operation, DiskError>>>,
    behind: RefCell<BTreeMap<u64, Behind>>,
    /// The discards in flight, and the number of those that have failed.
    discards: RefCell<BTreeSet<u64>>,
    failed_discards: Cell<u64>,
    discarded_bytes: Cell<u64>,
    flushes: Cell<u64>,
    completed: WaitQueue,
    /// Whether there are new requests that the disk was not notified of. It checks for them by itself when the
    /// processor sleeps.
    unseen: Cell<bool>,
    /// See [`EARLY_STREAK`]. It counts only while other threads are ready.
    streak: Cell<u8>,
}

static REQUESTS: Single<Option<Rc<Requests>>> = Single::new(None);

/// A part of the disk.
pub struct Disk {
    requests: Rc<Requests>,
    first: u64,
    device: Rc<BlockDevice>,
    failed: FailedInodes,
    /// The status sector, if this part is a named volume.
    status: Option<u64>,
    /// See [`Device::lacked_space`].
    lacked_space: Cell<bool>,
}

/// Finds the machine's disk, if it has one.
pub fn find() -> Option<Disk> {
    let known = REQUESTS.borrow_mut().clone();
    let requests = known.or_else(start)?;
    let sectors = requests.disk.borrow().shape().sectors;
    Some(Disk::new(requests, 0, sectors))
}

fn start() -> Option<Rc<Requests>> {
    let disk = RefCell::new(lockstep_disk::Disk::find()?);
    let (submitted, done, behind, discards, failed_discards, discarded_bytes, flushes, completed, unseen, streak) =
        Default::default();
    let requests = Rc::new(Requests {
        disk,
        submitted,
        done,
        behind,
        discards,
        failed_discards,
        discarded_bytes,
        flushes,
        completed,
        unseen,
        streak,
    });
    *REQUESTS.borrow_mut() = Some(requests.clone());
    Some(requests)
}

/// Whether writes complete before they are stable, so that outputs wait for a flush instead of its thread.
pub fn writes_early() -> bool {
    REQUESTS.borrow_mut().as_ref().is_some_and(|requests| requests.streak.get() >= EARLY_STREAK)
}

/// The number of flushes so far.
pub fn flushes() -> u64 {
    REQUESTS.borrow_mut().as_ref().map_or(0, |requests| requests.flushes.get())
}

/// The bytes of all discards that have begun.
pub fn discarded_bytes() -> u64 {
    REQUESTS.borrow_mut().as_ref().map_or(0, |requests| requests.discarded_bytes.get())
}

/// Waits until no discard is in flight. Returns how many have failed since the boot.
pub fn await_discards() -> u64 {
    let Some(requests) = REQUESTS.borrow_mut().clone() else { return 0 };
    let failures = || requests.discards.borrow().is_empty().then(|| requests.failed_discards.get());
    sched::wait_for_disk(&requests.completed, failures)
}

/// Wakes the threads whose requests are complete.
pub fn poll() {
    let Some(requests) = REQUESTS.borrow_mut().clone() else { return };
    let mut any = false;
    while let Some(done) = requests.disk.borrow_mut().poll() {
        if let Some((device, submitted_ns)) = requests.submitted.borrow_mut().remove(&done.number) {
            device.complete(&done.operation, submitted_ns);
        }
        match (requests.behind.borrow_mut().remove(&done.number), done.result) {
            (None, result) if requests.discards.borrow_mut().remove(&done.number) => {
                if let Err(error) = result {
                    report!("linux: volume: cannot discard free blocks: {error}");
                    requests.failed_discards.update(|count| count + 1);
                }
            }
            (None, result) => drop(requests.done.borrow_mut().insert(done.number, result.map(|()| done.operation))),
            (Some(_), Ok(())) => {}
            (Some(Behind { inode, failed, .. }), Err(error)) => {
                report!("linux: volume: cannot write inode {inode}: {error}");
                failed.borrow_mut().insert(inode);
            }
        }
        any = true;
    }
    if any {
        requests.completed.wake();
    }
}

/// Called before the processor sleeps. Returns true if a request is complete: the processor must not sleep then.
pub fn before_sleep() -> bool {
    let requests = REQUESTS.borrow_mut();
    // No thread can run, and only the disk could wake the holder of a lock.
    if sched::has_locks() && requests.as_ref().is_none_or(|requests| requests.disk.borrow().in_flight() == 0) {
        vitals::on_deadlock();
    }
    requests.as_ref().is_some_and(|requests| {
        requests.unseen.set(false);
        requests.disk.borrow_mut().before_sleep()
    })
}

/// Sleeps until an event, unless a request is complete or there was an interrupt since their number was `seen`.
pub fn sleep(seen: u64) {
    if !before_sleep() {
        if pv::present() { gate::wait(seen) } else { gate::idle(seen) }
    }
}

/// Called before a thread continues. Notifies the disk of new requests, so that it works meanwhile.
pub fn before_run() {
    if let Some(requests) = &*REQUESTS.borrow_mut()
        && requests.unseen.replace(false)
    {
        requests.disk.borrow_mut().sync();
    }
}

impl Disk {
    fn new(requests: Rc<Requests>, first: u64, sectors: u64) -> Disk {
        let device = Rc::new(BlockDevice::default());
        device.sectors.set(sectors);
        Disk { requests, first, device, failed: Rc::default(), status: None, lacked_space: Cell::new(false) }
    }

    /// The part that has this many sectors from `first` on.
    pub fn part(&self, first: u64, sectors: u64) -> Disk {
        Disk::new(self.requests.clone(), self.first + first, sectors)
    }

    /// This part as monitors see it.
    pub fn block_device(&self) -> Rc<BlockDevice> {
        self.device.clone()
    }

    /// Makes this part a named volume with this status sector.
    pub fn with_status(self, status: &Disk) -> Disk {
        Disk { status: Some(status.first), ..self }
    }

    /// Whether the last write that has failed found no space. The disk has one error for all causes, so only a named
    /// volume can tell.
    pub fn was_full(&self) -> bool {
        self.read_status().is_ok_and(|(_, status)| status[IS_FULL] != 0)
    }

    /// The number and the contents of a named volume's status sector.
    fn read_status(&self) -> Result<(u64, Vec<u8>), DeviceError> {
        let sector = self.status.ok_or(DeviceError)?;
        match self.carry_out(Operation::Read { sector, buffer: self.buffer_to_read(SECTOR) })? {
            Operation::Read { buffer, .. } => Ok((sector, buffer)),
            _ => Err(DeviceError),
        }
    }

    /// Writes at most [`most_bytes`](Self::most_bytes), which may use the reserve of full storage.
    fn write_piece_to_reserve(&mut self, offset: u64, piece: &[u8]) -> Result<(), DeviceError> {
        // The other fields go back as they came, because a host of release 0.8 takes them for news.
        let (sector, mut buffer) = self.read_status()?;
        buffer[RESERVED_WRITE..][..8].copy_from_slice(&(offset + piece.len() as u64).to_le_bytes());
        self.carry_out(Operation::Write { sector, buffer })?;
        self.write(offset, piece)
    }

    /// Waits until no data of this part's files are in flight.
    fn wait_for_own_writes(&self) {
        self.wait_for_writes(|behind| behind.values().all(|write| !Rc::ptr_eq(&write.failed, &self.failed)));
    }

    /// Changes the number of this part's sectors.
    pub fn resize(&mut self, sectors: u64) {
        self.device.sectors.set(sectors);
    }

    /// Where this part notes the files whose data it could not write. It is complete after a flush.
    pub fn failed_inodes(&self) -> FailedInodes {
        self.failed.clone()
    }

    /// Whether it is read-only.
    pub fn is_read_only(&self) -> bool {
        self.requests.disk.borrow().shape().read_only
    }

    /// Whether it is a named volume.
    pub fn is_named(&self) -> bool {
        self.status.is_some()
    }

    /// Whether it takes discards.
    pub fn can_discard(&self) -> bool {
        self.requests.disk.borrow().shape().most_discard > 0
    }

    fn most_bytes(&self) -> usize {
        self.requests.disk.borrow().shape().most_bytes as usize
    }

    /// An empty buffer. If memory is fragmented, this may wait for that of another request.
    fn buffer(&self, bytes: usize) -> Vec<u8> {
        self.wait(false, || heap::device_buffer(bytes))
    }

    fn buffer_to_read(&self, bytes: usize) -> Vec<u8> {
        let mut buffer = self.buffer(bytes);
        buffer.resize(bytes, 0);
        buffer
    }

    fn buffer_to_write(&self, data: &[u8]) -> Vec<u8> {
        let mut buffer = self.buffer(data.len());
        buffer.extend_from_slice(data);
        buffer
    }

    /// Waits for room in the queue, which all volumes share.
    fn submit(&self, operation: Operation) -> Result<u64, DeviceError> {
        self.wait(false, || (self.requests.disk.borrow().room() > 0).then_some(()));
        self.requests.unseen.set(true);
        if let Operation::Read { buffer, .. } = &operation {
            disk_use::note(DiskUse { read: buffer.len() as u64, ..DiskUse::NONE });
        }
        let number = self.requests.disk.borrow_mut().submit(operation).map_err(|(error, _)| fail(error))?;
        self.requests.submitted.borrow_mut().insert(number, (self.device.clone(), self.device.submit()));
        Ok(number)
    }

    /// Waits until `outcome` has a value. If the disk answers at once, as for early writes, the thread keeps its turn:
    /// others would only run into the locks that it holds.
    fn wait<T>(&self, is_change: bool, outcome: impl Fn() -> Option<T>) -> T {
        let mut at_once = outcome();
        if at_once.is_none() && sched::would_lose_turn() {
            before_run();
            poll();
            at_once = outcome();
            if is_change {
                self.requests.streak.update(|streak| if at_once.is_some() { streak.saturating_add(1) } else { 0 });
            }
        }
        at_once.unwrap_or_else(|| sched::wait_for_disk(&self.requests.completed, outcome))
    }

    /// Waits until `is_enough` holds of the writes behind.
    fn wait_for_writes(&self, is_enough: impl Fn(&BTreeMap<u64, Behind>) -> bool) {
        self.wait(true, || is_enough(&self.requests.behind.borrow()).then_some(()));
    }

    /// Executes one request. Other threads run meanwhile.
    fn carry_out(&self, operation: Operation) -> Result<Operation, DeviceError> {
        self.lacked_space.set(false);
        let is_change = !matches!(operation, Operation::Read { .. });
        let number = self.submit(operation)?;
        let result = self.wait(is_change, || self.requests.done.borrow_mut().remove(&number));
        // Others may wait for its buffer, which the caller drops before they run.
        self.requests.completed.wake();
        result.map_err(fail)
    }
}

fn fail(error: DiskError) -> DeviceError {
    report!("linux: the disk failed: {error}");
    DeviceError
}

impl Device for Disk {
    fn read(&mut self, offset: u64, to: &mut [u8]) -> Result<(), DeviceError> {
        let mut sector = self.first + offset / SECTOR as u64;
        for piece in to.chunks_mut(self.most_bytes()) {
            if let Operation::Read { buffer, .. } =
                self.carry_out(Operation::Read { sector, buffer: self.buffer_to_read(piece.len()) })?
            {
                piece.copy_from_slice(&buffer);
            }
            sector += (piece.len() / SECTOR) as u64;
        }
        Ok(())
    }

    fn write(&mut self, offset: u64, from: &[u8]) -> Result<(), DeviceError> {
        let mut sector = self.first + offset / SECTOR as u64;
        for piece in from.chunks(self.most_bytes()) {
            let written = self.carry_out(Operation::Write { sector, buffer: self.buffer_to_write(piece) });
            written.inspect_err(|_| self.lacked_space.set(self.was_full()))?;
            sector += (piece.len() / SECTOR) as u64;
        }
        Ok(())
    }

    fn write_to_reserve(&mut self, offset: u64, from: &[u8]) -> Result<(), DeviceError> {
        // Storage nodes that refuse a write also refuse those behind it.
        self.wait_for_own_writes();
        let most = self.most_bytes();
        for (at, piece) in (offset..).step_by(most).zip(from.chunks(most)) {
            // A host that has taken over between the request and the write does not know of the request.
            self.write_piece_to_reserve(at, piece).or_else(|_| self.write_piece_to_reserve(at, piece))?;
        }
        Ok(())
    }

    fn write_data(&mut self, inode: u32, offset: u64, from: &[u8]) -> Result<(), DeviceError> {
        let (most, most_bytes) = MOST_BEHIND;
        let mut sector = self.first + offset / SECTOR as u64;
        for piece in from.chunks(self.most_bytes()) {
            self.wait_for_writes(|behind| {
                behind.len() < most && behind.values().map(|write| write.bytes).sum::<usize>() < most_bytes
            });
            let number = self.submit(Operation::Write { sector, buffer: self.buffer_to_write(piece) })?;
            let write = Behind { bytes: piece.len(), inode, failed: self.failed.clone() };
            self.requests.behind.borrow_mut().insert(number, write);
            sector += (piece.len() / SECTOR) as u64;
        }
        Ok(())
    }

    fn discard(&mut self, offset: u64, bytes: u64) -> Result<(), DeviceError> {
        let Requests { disk, discards, completed, .. } = &*self.requests;
        self.requests.discarded_bytes.update(|sum| sum + bytes);
        let [first, end] = [offset, offset + bytes].map(|at| self.first + at / SECTOR as u64);
        // A disk without discards refuses the first request.
        let most = u64::from(disk.borrow().shape().most_discard.max(1));
        for sector in (first..end).step_by(most as usize) {
            sched::wait_for_disk(completed, || (discards.borrow().len() < MAX_DISCARDS).then_some(()));
            let number = self.submit(Operation::Discard { sector, sectors: most.min(end - sector) as u32 })?;
            discards.borrow_mut().insert(number);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), DeviceError> {
        self.requests.flushes.update(|count| count + 1);
        group_commit::on_flush();
        // The disk's flush covers only writes that are complete.
        self.wait_for_own_writes();
        // A disk without a cache completes a write only when it is on stable storage.
        if self.requests.disk.borrow().shape().flush {
            self.carry_out(Operation::Flush)?;
        }
        Ok(())
    }

    fn is_memory_short(&self) -> bool {
        frames::is_short()
    }

    fn bytes(&self) -> u64 {
        self.device.sectors.get() * SECTOR as u64
    }

    fn lacked_space(&self) -> bool {
        self.lacked_space.get()
    }
}
