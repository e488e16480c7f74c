//! Grows a named volume with its part of the disk, and asks the host for more before a program would get `ENOSPC`.
//!
//! Both go through the volume's status sector (`lockstep_abi::volumes`), so a backup and a replay see the same answers.

use core::cell::Cell;

use lockstep_abi::volumes::{BYTES_PER_INODE, LIMIT, SIZE, USAGE, WANTED};
use lockstep_disk::SECTOR;
use lockstep_ext4::{Device, Error};
use lockstep_runtime::report;

use super::{System, Volume, errno};
use crate::clock;
use crate::errno::{Answer, EIO};
use crate::fs::Space;
use crate::fs::disk::Disk;
use crate::sched::{Lock, WaitQueue};

/// The most that an operation needs for its metadata.
const METADATA_BYTES: u64 = 1 << 20;
/// A request that was refused is not repeated for so long. Programs may retry in a loop.
const REFUSAL_NS: u64 = 1_000_000_000;
/// While programs ask for the free space, the host is asked for the limit this often.
const LIMIT_NS: u64 = 70_000_000_000;

/// The values of [`USAGE`].
type Usage = [u64; 4];

/// The sector by which the host tells a volume's size, and hears of its use.
pub struct Status {
    /// A thread that waits alone may need the buffer of its request, and lets only the holders of locks run. It is locked
    /// after the file system.
    sector: Lock<Disk>,
    /// The largest size so far, in bytes. A host that has just taken over may tell an older one.
    size: Cell<u64>,
    /// Whether the file system has not taken that size yet.
    must_grow: Cell<bool>,
    /// See [`LIMIT`].
    limit: Cell<u64>,
    /// Whether a program has read the free space since the last write, and the time of that write.
    was_asked: Cell<bool>,
    written_ns: Cell<u64>,
    /// The bytes that the host has last refused, and until when that holds.
    refusal: Cell<(u64, u64)>,
}

fn usage(system: &mut System) -> Answer<Usage> {
    let s = system.statistics().map_err(errno)?;
    let blocks = [s.blocks.saturating_sub(s.free_blocks), s.available_blocks];
    let [used, available] = blocks.map(|count| count * u64::from(s.block_bytes));
    Ok([used, available, s.inodes.into(), s.free_inodes.into()])
}

/// A host of release 0.6 would never know the inodes.
fn is_known(usage @ [used, available, ..]: Usage, known: Usage) -> bool {
    known == usage || known == [used, available, 0, 0]
}

impl Status {
    /// Reads it for the first time.
    pub fn open(sector: Disk) -> Answer<Self> {
        let (size, must_grow, limit, was_asked, written_ns, refusal) = Default::default();
        let status = Status { sector: Lock::new(sector), size, must_grow, limit, was_asked, written_ns, refusal };
        status.read(&mut status.sector.lock())?;
        Ok(status)
    }

    /// The volume's size in bytes.
    pub fn size(&self) -> u64 {
        self.size.get()
    }

    /// Returns the usage as the host knows it.
    fn read(&self, disk: &mut Disk) -> Answer<Usage> {
        let mut sector = [0; SECTOR];
        disk.read(0, &mut sector).map_err(|_| EIO)?;
        let field = |at: usize| u64::from_le_bytes(sector[at..at + 8].try_into().expect("8 bytes"));
        if field(SIZE) > self.size.get() {
            self.size.set(field(SIZE));
            self.must_grow.set(true);
        }
        // A host that has just taken over knows neither.
        let known = USAGE.map(field);
        if known != Usage::default() {
            self.limit.set(field(LIMIT));
        }
        Ok(known)
    }

    fn write(&self, disk: &mut Disk, usage: Usage, wanted: u64) -> Answer<()> {
        let mut sector = [0; SECTOR];
        for (at, value) in USAGE.into_iter().zip(usage).chain([(WANTED, wanted)]) {
            sector[at..at + 8].copy_from_slice(&value.to_le_bytes());
        }
        self.was_asked.set(false);
        self.written_ns.set(clock::coarse_ns());
        disk.write(0, &sector).map_err(|_| EIO)
    }

    /// Tells the host, and reads its answer. After a failover in between, the new host is told too.
    fn exchange(&self, usage: Usage, wanted: u64) -> Answer<()> {
        let mut disk = self.sector.lock();
        loop {
            self.write(&mut disk, usage, wanted)?;
            if self.read(&mut disk)? != Usage::default() {
                return Ok(());
            }
        }
    }

    fn grow(&self, system: &mut System) {
        if !self.must_grow.take() {
            return;
        }
        system.device().resize(self.size.get() / SECTOR as u64);
        match system.grow() {
            Ok(()) | Err(Error::ReadOnly) => {}
            Err(error) => {
                self.must_grow.update(|is_due| is_due || system.is_storage_full());
                report!("linux: volume: cannot grow: {error}");
            }
        }
    }

    /// Gets space for so many bytes and an inode. `false`: it is refused, or was not what is lacking.
    fn find_room(&self, system: &mut System, wanted: u64) -> Answer<bool> {
        let is_enough = |[_, available, _, free_inodes]: Usage| available >= wanted && free_inodes > 0;
        let ((refused, until_ns), mut now) = (self.refusal.get(), usage(system)?);
        if is_enough(now) || wanted >= refused && clock::coarse_ns() < until_ns {
            return Ok(false);
        }
        while !is_enough(now) {
            self.exchange(now, wanted)?;
            self.grow(system);
            if core::mem::replace(&mut now, usage(system)?) == now {
                self.refusal.set((wanted, clock::coarse_ns() + REFUSAL_NS));
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Volume {
    /// Makes it a named volume.
    pub(in crate::fs) fn follow(&self, status: Status) -> Answer<()> {
        let (status, mut system) = (self.status.get_or_init(|| status), self.lock());
        status.grow(&mut system);
        status.exchange(usage(&mut system)?, 0)?;
        status.grow(&mut system);
        Ok(())
    }

    /// Whether it has changes that are not committed yet.
    pub(in crate::fs) fn has_changed(&self) -> bool {
        self.changed.get()
    }

    /// Is woken when a program changes any volume, or asks for its space.
    pub(in crate::fs) fn changes(&self) -> &WaitQueue {
        &self.changes
    }

    /// Takes a new size, and tells the host of a new usage. Returns whether the host knew it, and nothing is left to do.
    pub(in crate::fs) fn look(&self) -> Answer<bool> {
        let Some(status) = self.status.get() else { return Ok(true) };
        let known = status.read(&mut status.sector.lock())?;
        let mut system = self.lock();
        status.grow(&mut system);
        let usage = usage(&mut system)?;
        drop(system);
        let is_stale = status.was_asked.get() && clock::coarse_ns() > status.written_ns.get() + LIMIT_NS;
        if is_known(usage, known) && !is_stale {
            return Ok(!status.must_grow.get());
        }
        status.write(&mut status.sector.lock(), usage, 0).map(|()| false)
    }

    /// Makes a `change` that takes up to so many bytes of data, and repeats it after the volume has grown for it.
    pub(super) fn with_room<T>(
        &self,
        system: &mut System,
        bytes: u64,
        change: impl Fn(&mut System) -> Result<T, Error>,
    ) -> Answer<T> {
        let wanted = bytes.saturating_add(METADATA_BYTES);
        loop {
            match (change(system), self.status.get()) {
                (Err(Error::NoSpace), Some(status))
                    if !system.is_storage_full() && status.find_room(system, wanted) == Ok(true) => {}
                (result, _) => return result.map_err(errno),
            }
        }
    }

    /// Its sizes, with what it can grow by: programs check the free space before they write.
    pub(super) fn space(&self) -> Answer<Space> {
        let s = self.lock().statistics().map_err(errno)?;
        let block_bytes = u64::from(s.block_bytes);
        let limit = self.status.get().map_or(0, |status| {
            status.was_asked.set(true);
            self.changes.wake();
            status.limit.get()
        });
        let more = (limit / block_bytes).saturating_sub(s.blocks.saturating_sub(s.free_blocks) + s.available_blocks);
        Ok(Space {
            magic: 0xef53, // EXT4_SUPER_MAGIC
            block_bytes: s.block_bytes.into(),
            blocks: [s.blocks, s.free_blocks, s.available_blocks].map(|blocks| blocks + more),
            files: [s.inodes, s.free_inodes].map(|inodes| u64::from(inodes) + more * block_bytes / BYTES_PER_INODE),
        })
    }
}
