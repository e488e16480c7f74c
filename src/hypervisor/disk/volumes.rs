//! A disk of named volumes (`format=volumes`): each has a slot, in which it can grow. See [`lockstep_abi::volumes`].
//!
//! The guest learns of a new size by an ordinary read, whose data are in the log. So growth needs no event of its own,
//! and a backup or a replay sees it at the same point.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lockstep_abi::volumes::{BYTES_PER_INODE, IS_FULL, LIMIT, RESERVED_WRITE, SIZE, SLOT_BYTES, STATUS, USAGE, WANTED};
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_store::space::FileSystem;

use super::growth::{Growing, Grows, Growth, Report};
use super::medium::{Medium, Place, RawFile};
use crate::status::space::{Inodes, VolumeInodes};
use crate::status::{VolumeStatus, VolumeUsage};

/// What a volume's file leaves free of its disk. To delete a file, a guest writes blocks that it has never written before.
const FILE_RESERVE_BYTES: u64 = 16 << 20;

impl Growing for RawFile {
    fn size_now(&self, _: u64) -> io::Result<u64> {
        self.present_size()
    }

    fn room(&self, _: bool) -> io::Result<u64> {
        Ok(FileSystem::of_file(self.file())?.room_for_growth(0))
    }

    fn enlarge(&self, size: u64, _: bool) -> io::Result<()> {
        crate::files::extend(self.file(), size)
    }

    fn write_outside_reserve(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        // Some file systems in user space tell no size.
        match FileSystem::of_file(self.file()) {
            Ok(disk) if disk.size > 0 && disk.free < FILE_RESERVE_BYTES => Err(nix::errno::Errno::ENOSPC.into()),
            Ok(_) | Err(_) => self.write_at(bytes, at),
        }
    }
}

struct Slot {
    name: String,
    medium: Box<dyn Growing>,
    /// The largest size that was seen, in bytes.
    size: AtomicU64,
    /// What the guest has told last, in the order of [`USAGE`].
    usage: Mutex<Option<[u64; 4]>>,
    /// Whether the last write that has failed found no space.
    was_full: AtomicBool,
    /// Whether the last write outside of the reserve found no space.
    lacks_room: AtomicBool,
    /// See [`RESERVED_WRITE`].
    reserved_write: Mutex<Option<u64>>,
    /// `None`: it does not grow by itself.
    growth: Option<Mutex<Growth>>,
    /// The [`WANTED`] of a report that growth has not seen yet.
    unseen: Mutex<Option<u64>>,
    /// See [`LIMIT`].
    limit: AtomicU64,
}

impl Slot {
    fn renew_size(&self, needed: u64) -> io::Result<u64> {
        let size = self.medium.size_now(needed)?.min(STATUS);
        Ok(self.size.fetch_max(size, SeqCst).max(size))
    }

    /// The medium, if it has these bytes. The guest may know of a size from another host that this one has not seen.
    fn holding(&self, at: u64, length: u64) -> io::Result<&dyn Growing> {
        let end = at + length;
        if end > self.size.load(SeqCst) && end > self.renew_size(end)? {
            return Err(io::Error::other(format!("the request is beyond the end of the volume `{}`", self.name)));
        }
        Ok(&*self.medium)
    }

    fn write(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        let (medium, end) = (self.holding(at, bytes.len() as u64)?, at + bytes.len() as u64);
        if lock(&self.reserved_write).take_if(|reserved| *reserved == end).is_some() {
            return medium.write_to_reserve(bytes, at);
        }
        let written = medium.write_outside_reserve(bytes, at);
        self.lacks_room.store(written.as_ref().is_err_and(is_full), SeqCst);
        written
    }

    fn usage(&self) -> MutexGuard<'_, Option<[u64; 4]>> {
        lock(&self.usage)
    }

    /// Lets it grow, if the guest's last report asks for that. A failure only leaves the guest with the space that it has.
    fn review(&self) {
        let (Some(growth), Some([used, available, inodes, free])) = (&self.growth, *self.usage()) else { return };
        let unseen = lock(&self.unseen).take();
        let report = Report { used, available, free_inodes: (inodes > 0).then_some(free), wanted: unseen.unwrap_or(0) };
        let review = |size| lock(growth).review(&*self.medium, size, (report, unseen.is_some()), boot_clock_ns());
        match self.renew_size(0).and_then(review) {
            Ok(limit) => limit.into_iter().for_each(|limit| self.limit.store(limit, SeqCst)),
            Err(error) => tracing::debug!(%error, "the volume `{}` cannot grow now", self.name),
        }
    }

    /// The usage as programs see it: with what the volume can grow by.
    fn shown_usage(&self) -> Option<[u64; 4]> {
        let [used, available, inodes, free] = (*self.usage())?;
        let more = self.limit.load(SeqCst).saturating_sub(used.saturating_add(available));
        // A kernel of release 0.6 does not tell its inodes.
        let more_inodes = if inodes > 0 { more / BYTES_PER_INODE } else { 0 };
        Some([used, available + more, inodes.saturating_add(more_inodes), free.saturating_add(more_inodes)])
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// See the module.
pub(super) struct Volumes(Vec<Slot>);

impl Volumes {
    /// Gives the first slot to the first of these media, which have names, and so on.
    pub(super) fn new(media: impl IntoIterator<Item = (String, Box<dyn Growing>)>, grows: Grows) -> io::Result<Self> {
        let slot = |(name, medium): (String, _)| {
            let (size, usage, was_full, lacks_room, reserved_write, unseen, limit) = Default::default();
            let growth = grows(&name).then(Mutex::default);
            let slot = Slot { name, medium, size, usage, was_full, lacks_room, reserved_write, growth, unseen, limit };
            slot.renew_size(0).map(|_| slot)
        };
        media.into_iter().map(slot).collect::<io::Result<_>>().map(Volumes)
    }

    /// The size of the disk, in bytes.
    pub(super) fn size(&self) -> u64 {
        self.0.len() as u64 * SLOT_BYTES
    }

    /// The slot at `at`, and the position in it.
    fn find(&self, at: u64) -> io::Result<(&Slot, u64)> {
        Ok((self.0.get((at / SLOT_BYTES) as usize).ok_or(io::ErrorKind::UnexpectedEof)?, at % SLOT_BYTES))
    }
}

/// Whether a request begins with a status sector.
fn is_status(at: u64, bytes: &[u8]) -> bool {
    at == STATUS && (IS_FULL + 1..=(SLOT_BYTES - STATUS) as usize).contains(&bytes.len())
}

impl Medium for Volumes {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let (slot, at) = self.find(at)?;
        if !is_status(at, buffer) {
            return slot.holding(at, buffer.len() as u64)?.read_at(buffer, at);
        }
        slot.review();
        let (usage, limit) = (slot.usage().unwrap_or_default(), slot.limit.load(SeqCst));
        buffer.fill(0);
        for (field, value) in USAGE.into_iter().zip(usage).chain([(SIZE, slot.renew_size(0)?), (LIMIT, limit)]) {
            if let Some(word) = buffer.get_mut(field..field + 8) {
                word.copy_from_slice(&value.to_le_bytes());
            }
        }
        buffer[IS_FULL] = slot.was_full.load(SeqCst).into();
        Ok(buffer.len())
    }

    fn try_read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let (slot, at) = self.find(at)?;
        if at + buffer.len() as u64 > slot.size.load(SeqCst) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        slot.medium.try_read_at(buffer, at)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<usize> {
        let (slot, at) = self.find(at)?;
        if !is_status(at, bytes) {
            return slot.write(bytes, at).inspect_err(|error| slot.was_full.store(is_full(error), SeqCst));
        }
        let field = |at: usize| bytes.get(at..).and_then(<[u8]>::first_chunk).copied().map_or(0, u64::from_le_bytes);
        if field(RESERVED_WRITE) == 0 {
            *slot.usage() = Some(USAGE.map(field));
            *lock(&slot.unseen) = Some(field(WANTED));
        } else {
            *lock(&slot.reserved_write) = Some(field(RESERVED_WRITE));
        }
        Ok(bytes.len())
    }

    fn sync(&self) -> io::Result<()> {
        // Flush every volume, even if one fails.
        self.0.iter().map(|slot| slot.medium.sync()).fold(Ok(()), io::Result::and)
    }

    fn punch(&self, at: u64, length: u64) -> io::Result<()> {
        let (slot, at) = self.find(at)?;
        slot.holding(at, length)?.punch(at, length)
    }

    fn zero(&self, at: u64, length: u64) -> io::Result<()> {
        let (slot, at) = self.find(at)?;
        slot.holding(at, length)?.zero(at, length)
    }

    fn data_from(&self, _: u64) -> io::Result<Option<(u64, u64)>> {
        // Only separate images are copied.
        Err(io::ErrorKind::Unsupported.into())
    }

    fn writes_through(&self) -> bool {
        self.0.iter().all(|slot| slot.medium.writes_through())
    }

    fn is_synced(&self) -> bool {
        self.0.iter().all(|slot| slot.medium.is_synced())
    }

    /// An idle volume gets no new promise, and must not slow the others. [`place`](Self::place) tells them apart.
    fn promises_room(&self) -> bool {
        self.0.iter().any(|slot| slot.medium.promises_room())
    }

    fn place(&self, at: u64, length: u64) -> Place {
        match self.find(at) {
            Ok((slot, at)) if at + length <= slot.size.load(SeqCst) && slot.medium.promises_room() => Place::Stored,
            Ok((_, at)) if at == STATUS && at + length <= SLOT_BYTES => Place::Memory,
            Ok(_) | Err(_) => Place::Unknown,
        }
    }

    /// One volume gets its next writes only when those of the others before them are stable.
    fn write_in_order(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        for run in writes.chunk_by(|(one, _), (next, _)| one / SLOT_BYTES == next / SLOT_BYTES) {
            let (slot, _) = self.find(run[0].0)?;
            let run: Vec<_> = run.iter().map(|&(at, data)| (at % SLOT_BYTES, data)).collect();
            let end = run.iter().map(|(at, data)| at + data.len() as u64).max().unwrap_or(0);
            slot.holding(0, end)?.write_in_order(&run)?;
            slot.lacks_room.store(false, SeqCst);
        }
        Ok(())
    }

    fn set_timeout(&self, timeout: Option<Duration>) {
        self.0.iter().for_each(|slot| slot.medium.set_timeout(timeout));
    }

    fn trouble(&self) -> Option<String> {
        self.0.iter().find_map(|slot| slot.medium.trouble())
    }

    fn volume(&self) -> Option<VolumeStatus> {
        let volumes = self.0.iter().filter_map(|slot| slot.medium.volume());
        volumes.min_by_key(|volume| (!volume.is_degraded(), volume.copies))
    }

    fn usage(&self) -> Vec<VolumeUsage> {
        let usage = |slot: &Slot| {
            let told = slot.shown_usage();
            VolumeUsage {
                name: slot.name.clone(),
                size_bytes: slot.size.load(SeqCst),
                used_bytes: told.map(|[used, ..]| used),
                available_bytes: told.map(|[_, available, ..]| available),
            }
        };
        self.0.iter().filter(|slot| !lockstep_store::layers::is_hidden(&slot.name)).map(usage).collect()
    }

    fn lacks_room(&self) -> bool {
        self.0.iter().any(|slot| slot.lacks_room.load(SeqCst))
    }

    fn inodes(&self) -> VolumeInodes {
        let inodes = |slot: &Slot| {
            let [.., total, free] = slot.shown_usage()?;
            // A kernel of release 0.6 does not say.
            (total > 0).then(|| (slot.name.clone(), Inodes { total, free }))
        };
        self.0.iter().filter_map(inodes).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_takes_requests_up_to_its_present_size() {
        let files = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        let open = |file: &tempfile::NamedTempFile| {
            file.as_file().set_len(4096).unwrap();
            ("v".to_owned(), Box::new(RawFile::open(file.path(), false, false).unwrap()) as Box<dyn Growing>)
        };
        let disk = Volumes::new(files.iter().map(open), &|_| false).unwrap();
        for at in [4096, STATUS - 512, STATUS + 512, SLOT_BYTES + 4096, 2 * SLOT_BYTES] {
            assert!(disk.write_at(&[7; 512], at).is_err() && disk.read_at(&mut [0; 512], at).is_err(), "{at}");
        }
        files[1].as_file().set_len(8192).unwrap();
        disk.write_at(&[7; 512], SLOT_BYTES + 4096).unwrap();
        assert_eq!(std::fs::read(files[1].path()).unwrap()[4096..4608], [7; 512]);
        assert_eq!(std::fs::read(files[0].path()).unwrap(), [0; 4096]);
    }
}
