//! Shares a host's file system between the data that it must keep and the data that it can do without.
//!
//! History, recordings, output and cached images are *disposable*. Each kind has a budget, and all of them leave the
//! [reserve](FileSystem::reserve) free, so that volumes, machine logs and arbiters can grow into it.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`reclaim`] | deletes disposable files, oldest first |
//! | [`usage`] | adds up what uses the space |

pub mod reclaim;
pub mod usage;

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Mutex, OnceLock, PoisonError};

use nix::sys::statvfs::{Statvfs, fstatvfs, statvfs};
use serde::{Deserialize, Serialize};

/// The default reserve, unless that is more than a quarter of the file system.
const RESERVE_BYTES: u64 = 1 << 30;
/// The default budget of output.
const OUTPUT_BYTES: u64 = 1 << 30;
/// The default budget of images. A user's cache has the same.
const IMAGE_BYTES: u64 = 4 << 30;
/// What volumes leave to the entries of logs.
const LOG_BYTES: u64 = 64 << 20;
/// A [`ScratchWriter`] looks at the free space after so many bytes.
const UNCHECKED_BYTES: u64 = 4 << 20;

/// What uses space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// The blocks of volumes, and their index.
    Volumes,
    /// The newest snapshot of each machine log, and the entries after it.
    MachineLogs,
    /// Older snapshots, and the entries between them.
    History,
    /// Recordings of crashes.
    Recordings,
    /// The guests' stored output.
    Output,
    /// Root images.
    Images,
    /// An arbiter's log and snapshot.
    Arbiter,
    /// Everything else, and the kinds of later releases.
    #[serde(other)]
    Other,
}

impl Kind {
    /// Its name, for people.
    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Volumes => "volumes",
            Kind::MachineLogs => "machine logs",
            Kind::History => "history",
            Kind::Recordings => "recordings",
            Kind::Output => "output",
            Kind::Images => "images",
            Kind::Arbiter => "arbiter",
            Kind::Other => "other",
        }
    }
}

/// The administrator's choices, in bytes. `None` stands for the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// See [`FileSystem::reserve`].
    pub reserve: Option<u64>,
    /// The budget of [`Kind::History`].
    pub history: Option<u64>,
    /// The budget of [`Kind::Recordings`].
    pub recordings: Option<u64>,
    /// The budget of [`Kind::Output`].
    pub output: Option<u64>,
    /// The budget of [`Kind::Images`].
    pub images: Option<u64>,
}

static LIMITS: OnceLock<Limits> = OnceLock::new();

/// Sets the limits of this process. Only the first call has an effect.
pub fn configure(limits: Limits) {
    let _ = LIMITS.set(limits);
}

/// The limits of this process.
pub fn limits() -> Limits {
    LIMITS.get().copied().unwrap_or_default()
}

/// See `expect_snapshot`.
static NEXT_SNAPSHOT: Mutex<Option<(u64, u64)>> = Mutex::new(None);

/// The storage node of this process has running logs whose snapshots have up to so many bytes, or has none. Its
/// `history` gives way by itself.
#[cfg(feature = "node")]
pub(crate) fn expect_snapshot(bytes: Option<u64>, history: u64) {
    *NEXT_SNAPSHOT.lock().unwrap_or_else(PoisonError::into_inner) = bytes.map(|bytes| (bytes, history));
}

/// The space of a file system at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSystem {
    /// Its size, in bytes.
    pub size: u64,
    /// The bytes that any user may still take.
    pub free: u64,
    /// The bytes that nobody uses. Only root may take those that are not `free`.
    unused: u64,
    device: u64,
    identity: u64,
    limits: Limits,
}

impl FileSystem {
    /// The one that has this path, or will have it once it is created.
    pub fn of(path: &Path) -> io::Result<Self> {
        let path = path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
        Ok(Self::new(&statvfs(path)?, path.metadata()?.dev()))
    }

    /// The one that has this file.
    pub fn of_file(file: &File) -> io::Result<Self> {
        Ok(Self::new(&fstatvfs(file)?, file.metadata()?.dev()))
    }

    fn new(found: &Statvfs, device: u64) -> Self {
        let [size, free, unused] = [found.blocks(), found.blocks_available(), found.blocks_free()]
            .map(|blocks| blocks.saturating_mul(found.fragment_size()));
        FileSystem { size, free, unused, device, identity: found.filesystem_id(), limits: limits() }
    }

    /// A number that is the same for all processes that use it. Two file systems may have the same.
    pub fn identity(&self) -> u64 {
        self.identity
    }

    /// The free bytes that volumes may take. They leave the room to make and store the snapshot that would shorten a
    /// log, and for the log until then.
    #[cfg(feature = "node")]
    pub(crate) fn free_for_volumes(&self) -> u64 {
        let next = *NEXT_SNAPSHOT.lock().unwrap_or_else(PoisonError::into_inner);
        let kept = |(bytes, history): (u64, u64)| (self.last_reserve() + 2 * bytes + LOG_BYTES).saturating_sub(history);
        self.free.saturating_sub(next.map_or(0, kept))
    }

    /// The bytes by which volumes may grow, if their store has `spare` ones. The whole reserve stays for arbiters, logs and
    /// the space that other volumes have already.
    pub fn room_for_growth(&self, spare: u64) -> u64 {
        let next = *NEXT_SNAPSHOT.lock().unwrap_or_else(PoisonError::into_inner);
        let (for_logs, history) = next.map_or((0, 0), |(bytes, history)| (2 * bytes + LOG_BYTES, history));
        (self.free + spare + history).saturating_sub(self.reserve().saturating_add(for_logs))
    }

    /// The bytes that are kept free. History gives way to keep them, and no ordinary snapshot takes them.
    pub fn reserve(&self) -> u64 {
        self.limits.reserve.unwrap_or(RESERVE_BYTES.min(self.size / 4))
    }

    /// The part of the reserve that is kept free at the cost of all disposable data. Recordings, output and images are
    /// small beside history, and no other host may have them, so they give way later.
    pub fn last_reserve(&self) -> u64 {
        self.reserve() / 2
    }

    /// The most bytes of disposable data of this kind. `None`: it has none.
    pub(crate) fn budget(&self, kind: Kind) -> Option<u64> {
        match kind {
            Kind::History => Some(self.limits.history.unwrap_or(self.size / 4)),
            Kind::Recordings => Some(self.limits.recordings.unwrap_or(self.size / 10)),
            Kind::Output => Some(self.limits.output.unwrap_or(OUTPUT_BYTES)),
            Kind::Images => Some(self.limits.images.unwrap_or(IMAGE_BYTES)),
            Kind::Volumes | Kind::MachineLogs | Kind::Arbiter | Kind::Other => None,
        }
    }

    /// Fails unless `bytes` can be written with `floor` bytes left free.
    pub fn ensure_room(&self, bytes: u64, floor: u64) -> io::Result<()> {
        if self.free >= bytes.saturating_add(floor) {
            return Ok(());
        }
        let text = format!("the disk is nearly full, and {} MiB must stay free (--keep-free)", floor >> 20);
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }
}

/// Writes a temporary file of unknown length, and fails before it takes the [last reserve](FileSystem::last_reserve).
pub struct ScratchWriter {
    file: File,
    /// The bytes that may be written before the next look at the free space.
    allowed: u64,
}

impl ScratchWriter {
    /// Writes to this file.
    pub fn new(file: File) -> Self {
        ScratchWriter { file, allowed: 0 }
    }
}

impl Write for ScratchWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.allowed < bytes.len() as u64 {
            let (disk, wanted) = (FileSystem::of_file(&self.file)?, UNCHECKED_BYTES.max(bytes.len() as u64));
            disk.ensure_room(wanted, disk.last_reserve())?;
            self.allowed = wanted;
        }
        let written = self.file.write(bytes)?;
        self.allowed -= written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
