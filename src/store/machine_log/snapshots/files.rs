//! The files of a log's snapshots on a node. The name of a file says all that is known about it, so a snapshot is there
//! as a whole or not at all.

use super::inventory::{self, BASE, Inventory};
use super::{Content, Part, Refusal, SnapshotFile};
use crate::clock::random;
use crate::space::FileSystem;
use crate::space::usage::bytes_below;
use nix::fcntl::posix_fallocate;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The most snapshots of a log.
const SNAPSHOTS: usize = 10_000;
/// Bytes of the disk that even the first snapshot leaves to the logs.
const LEFT_BYTES: u64 = 64 << 20;

/// Where the files are, below those of the log.
const DIRECTORY: &str = "snapshots";
/// The end of the name while it is received.
const UNFINISHED: &str = "new";
/// The end of the name after its checksum was found to be wrong.
const DAMAGED: &str = "damaged";

/// Held while files get other names or are looked for, so that nobody misses a base.
fn lock_names() -> MutexGuard<'static, ()> {
    static NAMES: Mutex<()> = Mutex::new(());
    NAMES.lock().unwrap_or_else(PoisonError::into_inner)
}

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
        SnapshotFiles { directory: log.join(DIRECTORY) }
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

    /// The files as they are now.
    pub fn inventory(&self) -> io::Result<Inventory> {
        let _names = lock_names();
        Ok(Inventory::of(&self.files()?))
    }

    /// All snapshots, oldest first.
    pub fn list(&self) -> io::Result<Vec<SnapshotFile>> {
        Ok(self.inventory()?.snapshots())
    }

    /// The file with which the newest snapshot begins.
    pub fn newest_head(&self) -> io::Result<Option<PathBuf>> {
        let inventory = self.inventory()?;
        let head = |newest: &SnapshotFile| Some(inventory.pieces(newest.record.entry).first()?.0.path.clone());
        Ok(inventory.snapshots().last().and_then(head))
    }

    /// Opens the snapshot before this entry. Also returns the path and the inode of its own file.
    pub(super) fn open(&self, entry: u64) -> Result<(SnapshotFile, Content, (PathBuf, u64)), Refusal> {
        let _names = lock_names();
        let inventory = Inventory::of(&self.files()?);
        let pieces = inventory.pieces(entry);
        let (own, _) = pieces.last().ok_or(Refusal::Missing(entry))?;
        let opened = pieces.iter().map(|(file, bytes)| Ok((File::open(&file.path)?, *bytes)));
        let content = Content::new(opened.collect::<io::Result<Vec<_>>>()?, own.part.snapshot.checksum);
        Ok((own.part.snapshot, content, (own.path.clone(), own.path.metadata()?.ino())))
    }

    /// Creates the file of a new part, with space for its content.
    pub(super) fn begin(&self, part: &Part) -> Result<(Unfinished, File), Refusal> {
        check_base(&self.inventory()?, part)?;
        if self.files()?.len() >= SNAPSHOTS {
            return Err(Refusal::TooMany);
        }
        fs::create_dir_all(&self.directory)?;
        let path = self.directory.join(format!("{}-{:016x}.{UNFINISHED}", part.snapshot.record.entry, random()));
        let file = File::create_new(&path)?;
        let unfinished = Unfinished(path);
        let floor = self.floor(&FileSystem::of_file(&file)?, part)?.max(LEFT_BYTES);
        let has_room = |bytes| FileSystem::of_file(&file)?.ensure_room(bytes, floor);
        // Before the space is taken, because others need it. And after that, because they also take some.
        has_room(part.bytes())?;
        if part.bytes() > 0 {
            posix_fallocate(&file, 0, part.bytes() as i64).map_err(io::Error::from)?;
        }
        has_room(0)?;
        Ok((unfinished, file))
    }

    /// The bytes that must stay free beside a new snapshot. The more it is needed, the fewer they are.
    fn floor(&self, disk: &FileSystem, part: &Part) -> io::Result<u64> {
        let new = &part.snapshot.record;
        // Entries are dropped only behind a snapshot, so without one they would fill the disk. A whole snapshot also
        // makes the earlier ones dispensable.
        let replaced = if part.increment.is_none() { self.inventory()?.freed_bytes().values().sum() } else { 0 };
        let frees_more = || self.directory.parent().is_some_and(|log| bytes_of_entries(log) + replaced > part.bytes());
        Ok(match self.list()?.last().map(|newest| newest.record) {
            // No machine boots without it.
            None if new.entry == 0 => 0,
            Some(newest) if new.entry < newest.entry => history_floor(disk, newest.bytes),
            Some(_) if !frees_more() => disk.reserve(),
            Some(_) | None => disk.last_reserve(),
        })
    }

    /// The content is stable. The snapshot is there when this returns, also after a power failure.
    pub(super) fn finish(&self, unfinished: Unfinished, part: &Part) -> Result<(), Refusal> {
        let path = self.directory.join(inventory::name(part));
        {
            let _names = lock_names();
            check_base(&Inventory::of(&self.files()?), part)?;
            fs::rename(&unfinished.0, &path)?;
        }
        self.sync()?;
        Ok(remove(&path.with_extension(DAMAGED))?)
    }

    /// Makes stable which snapshots there are.
    pub fn sync(&self) -> io::Result<()> {
        // The log's own directory may be new, too.
        self.directory.ancestors().take(3).try_for_each(|directory| File::open(directory)?.sync_all())
    }

    /// The content of a file is not what it was. From now on the node lacks the snapshots that need it, and gets them from
    /// another one.
    ///
    /// `inode` is that of the damaged file: a good copy may have taken its place.
    pub fn set_aside(&self, path: &Path, inode: u64) -> io::Result<()> {
        let _names = lock_names();
        if fs::metadata(path)?.ino() == inode { fs::rename(path, path.with_extension(DAMAGED)) } else { Ok(()) }
    }

    /// Deletes the snapshot before this entry, also one that is being received. Its file stays while it is a base.
    pub fn delete(&self, entry: u64) -> io::Result<()> {
        let belongs = |path: &&PathBuf| {
            let name = path.file_name().and_then(|name| name.to_str()?.split('-').next()?.parse().ok());
            name == Some(entry)
        };
        let names = lock_names();
        let paths = self.files()?;
        let (inventory, own) = (Inventory::of(&paths), paths.iter().filter(belongs).collect::<Vec<_>>());
        if own.is_empty() {
            return Ok(());
        }
        let is_part = |path: &&PathBuf| inventory.files().iter().any(|file| file.path == **path);
        let (parts, mut removed): (Vec<_>, Vec<_>) = own.into_iter().partition(is_part);
        for path in parts {
            if inventory.is_needed_by_others(path) {
                fs::rename(path, path.with_extension(BASE))?;
            } else {
                removed.push(path);
            }
        }
        // The last user of a file frees its space, which takes time. That should not hold the lock.
        let open = |path: &PathBuf| File::open(path).ok();
        let mut held: Vec<_> = removed.iter().copied().map(open).collect();
        removed.into_iter().try_for_each(remove)?;
        for file in Inventory::of(&self.files()?).unneeded() {
            held.push(open(&file.path));
            remove(&file.path)?;
        }
        drop(names);
        drop(held);
        File::open(&self.directory)?.sync_all()
    }

    /// Where a snapshot is if it is stored whole.
    pub fn path(&self, snapshot: &SnapshotFile) -> PathBuf {
        self.directory.join(inventory::name(&Part::whole(*snapshot)))
    }
}

fn check_base(inventory: &Inventory, part: &Part) -> Result<(), Refusal> {
    let missing = part.increment.filter(|_| !inventory.completes(part));
    missing.map_or(Ok(()), |increment| Err(Refusal::Missing(increment.base.0)))
}

/// The bytes of all segments of the log in this directory.
pub fn bytes_of_entries(log: &Path) -> u64 {
    let paths = fs::read_dir(log).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| !path.ends_with(DIRECTORY)).map(|path| bytes_below(&path)).sum()
}

/// The bytes that old snapshots leave free: the reserve, and room to make and store the next snapshot of this size.
pub fn history_floor(disk: &FileSystem, snapshot_bytes: u64) -> u64 {
    disk.reserve().saturating_add(snapshot_bytes.saturating_mul(2))
}

/// Removes a file, unless somebody else has.
fn remove(path: &PathBuf) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}
