//! The files of a log's snapshots on a node. The name of a file says all that is known about it, so a snapshot is there
//! as a whole or not at all.

use super::{Refusal, SnapshotFile, SnapshotRecord};
use crate::clock::random;
use crate::machine_log::files::Sizes;
use crate::space::FileSystem;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise, posix_fallocate};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The most snapshots of a log.
const SNAPSHOTS: usize = 10_000;
/// Bytes of the disk that even the first snapshot leaves to the logs.
const LEFT_BYTES: u64 = 64 << 20;

/// The end of a snapshot's name.
const WHOLE: &str = "snapshot";
/// The end of the name while it is received.
const UNFINISHED: &str = "new";
/// The end of the name after its checksum was found to be wrong.
const DAMAGED: &str = "damaged";

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Refusal::Full,
            _ => Refusal::Failed(format!("its disk has failed: {error}")),
        }
    }
}

/// See the module.
#[derive(Clone, Debug)]
pub struct SnapshotFiles {
    directory: PathBuf,
}

/// A file that is being received. It is removed unless it is [finished](SnapshotFiles::finish).
pub struct Unfinished(PathBuf);

impl Drop for Unfinished {
    fn drop(&mut self) {
        // After `finish` there is nothing with this name.
        let _ = fs::remove_file(&self.0);
    }
}

impl SnapshotFiles {
    /// The snapshots of the log whose files are in `log`.
    pub fn new(log: &Path) -> Self {
        SnapshotFiles { directory: log.join("snapshots") }
    }

    fn files(&self) -> io::Result<Vec<PathBuf>> {
        match fs::read_dir(&self.directory) {
            Ok(files) => files.map(|file| Ok(file?.path())).collect(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Removes what an earlier process has received in part.
    pub fn remove_unfinished(&self) -> io::Result<()> {
        let files = self.files()?;
        let mut unfinished = files.iter().filter(|path| path.extension().is_some_and(|end| end == UNFINISHED));
        unfinished.try_for_each(remove)
    }

    /// All snapshots, oldest first.
    pub fn list(&self) -> io::Result<Vec<SnapshotFile>> {
        let mut found: Vec<_> = self.files()?.iter().filter_map(|path| parse(path)).collect();
        found.sort();
        found.dedup_by_key(|snapshot| snapshot.record.entry);
        Ok(found)
    }

    /// The snapshot before this entry.
    pub fn find(&self, entry: u64) -> Result<SnapshotFile, Refusal> {
        self.list()?.into_iter().find(|snapshot| snapshot.record.entry == entry).ok_or(Refusal::Missing(entry))
    }

    /// Opens a snapshot. Returns its inode, too.
    pub fn open(&self, snapshot: &SnapshotFile) -> io::Result<(File, u64)> {
        let file = File::open(self.path(snapshot))?;
        let inode = file.metadata()?.ino();
        Ok((file, inode))
    }

    /// The same, to read what the disk has, and not what the kernel remembers.
    pub fn open_on_disk(&self, snapshot: &SnapshotFile) -> io::Result<(File, u64)> {
        let (file, inode) = self.open(snapshot)?;
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
        Ok((file, inode))
    }

    /// Creates the file of a new snapshot, with space for its content.
    pub fn begin(&self, snapshot: &SnapshotFile) -> Result<(Unfinished, File), Refusal> {
        if self.files()?.len() >= SNAPSHOTS {
            return Err(Refusal::TooMany);
        }
        fs::create_dir_all(&self.directory)?;
        let path = self.directory.join(format!("{}-{:016x}.{UNFINISHED}", snapshot.record.entry, random()));
        let file = File::create_new(&path)?;
        let unfinished = Unfinished(path);
        let floor = self.floor(&FileSystem::of_file(&file)?, &snapshot.record)?.max(LEFT_BYTES);
        let has_room = |bytes| FileSystem::of_file(&file)?.ensure_room(bytes, floor);
        // Before the space is taken, because others need it. And after that, because they also take some.
        has_room(snapshot.record.bytes)?;
        if snapshot.record.bytes > 0 {
            posix_fallocate(&file, 0, snapshot.record.bytes as i64).map_err(io::Error::from)?;
        }
        has_room(0)?;
        Ok((unfinished, file))
    }

    /// The bytes that must stay free beside a new snapshot. The more it is needed, the fewer they are.
    fn floor(&self, disk: &FileSystem, new: &SnapshotRecord) -> io::Result<u64> {
        // Entries are dropped only behind a snapshot, so without one they would fill the disk.
        let frees_more = || self.directory.parent().is_some_and(|log| Sizes::of(log).below(u64::MAX) > new.bytes);
        Ok(match self.list()?.last().map(|newest| newest.record) {
            // No machine boots without it.
            None if new.entry == 0 => 0,
            Some(newest) if new.entry < newest.entry => history_floor(disk, newest.bytes),
            Some(_) if !frees_more() => disk.reserve(),
            Some(_) | None => disk.last_reserve(),
        })
    }

    /// The content is stable. The snapshot is there when this returns, also after a power failure.
    pub fn finish(&self, unfinished: Unfinished, snapshot: &SnapshotFile) -> io::Result<()> {
        let path = self.path(snapshot);
        fs::rename(&unfinished.0, &path)?;
        self.sync()?;
        remove(&path.with_extension(DAMAGED))
    }

    /// Makes stable which snapshots there are.
    pub fn sync(&self) -> io::Result<()> {
        // The log's own directory may be new, too.
        self.directory.ancestors().take(3).try_for_each(|directory| File::open(directory)?.sync_all())
    }

    /// The content is not what it was. From now on the node lacks this snapshot, and gets it from another one.
    ///
    /// `inode` is that of the damaged file: a good copy may have taken its place.
    pub fn set_aside(&self, snapshot: &SnapshotFile, inode: u64) -> io::Result<()> {
        let path = self.path(snapshot);
        if fs::metadata(&path)?.ino() == inode { fs::rename(&path, path.with_extension(DAMAGED)) } else { Ok(()) }
    }

    /// Deletes the snapshot before this entry, also one that is being received.
    pub fn delete(&self, entry: u64) -> io::Result<()> {
        let belongs = |path: &&PathBuf| {
            let name = path.file_name().and_then(|name| name.to_str()?.split('-').next()?.parse().ok());
            name == Some(entry)
        };
        let files = self.files()?;
        let mut deleted = files.iter().filter(belongs).peekable();
        if deleted.peek().is_none() {
            return Ok(());
        }
        deleted.try_for_each(remove)?;
        File::open(&self.directory)?.sync_all()
    }

    /// Where a snapshot is.
    pub fn path(&self, snapshot: &SnapshotFile) -> PathBuf {
        self.directory.join(format!("{}.{WHOLE}", snapshot.name()))
    }
}

/// The bytes that old snapshots leave free: the reserve, and room to make and store the next snapshot of this size.
pub fn history_floor(disk: &FileSystem, snapshot_bytes: u64) -> u64 {
    disk.reserve().saturating_add(snapshot_bytes.saturating_mul(2))
}

/// The snapshot in a file. `None`: the file is another one, or is cut off.
fn parse(path: &Path) -> Option<SnapshotFile> {
    let name = path.file_stem().filter(|_| path.extension().is_some_and(|end| end == WHOLE))?;
    let snapshot = SnapshotFile::parse(name.to_str()?)?;
    fs::metadata(path).is_ok_and(|file| file.len() == snapshot.record.bytes).then_some(snapshot)
}

/// Removes a file, unless somebody else has.
fn remove(path: &PathBuf) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}
