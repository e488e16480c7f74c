//! Deletes disposable files, oldest first, when they exceed their budget or their file system is short of space.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, SystemTime};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};

use super::{FileSystem, Kind};

/// Time between two looks at the free space. A volume grows by much less than the reserve meanwhile.
const PAUSE: Duration = Duration::from_millis(100);
/// No disk fills faster, in bytes for each [`PAUSE`]. So a disk with much room needs fewer looks.
const FASTEST_GROWTH: u64 = 1 << 30;
/// Time between two lists of the files, unless a shortage has just begun or the last list has helped against it.
const LIST_PAUSE: Duration = Duration::from_secs(2);

/// A file that may be deleted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Disposable {
    /// When it was written or last used.
    pub time: SystemTime,
    /// Where it is.
    pub path: PathBuf,
    /// What it is.
    pub kind: Kind,
    /// The bytes that its deletion frees.
    pub bytes: u64,
}

impl Disposable {
    /// A file with these properties.
    pub fn new(kind: Kind, path: PathBuf, bytes: u64, time: SystemTime) -> Self {
        Disposable { time, path, kind, bytes }
    }
}

/// Why a file gives way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Its kind exceeds its budget.
    Budget,
    /// The file system has too little free space.
    Shortage,
}

/// Whoever has disposable files.
pub trait Holder: Send + 'static {
    /// Lists them.
    fn list(&mut self) -> Vec<Disposable>;

    /// They give way when fewer bytes than this are free.
    fn floor(&self, disk: &FileSystem) -> u64 {
        disk.last_reserve()
    }

    /// Whether one is to be deleted now, even if there is room for it.
    fn is_released(&mut self, _file: &Disposable) -> bool {
        false
    }

    /// Deletes one.
    fn give_up(&mut self, file: &Disposable, _: Reason) -> io::Result<()> {
        remove(&file.path)
    }
}

/// Deletes a file, unless somebody else has. A VM's process may have replaced its directory by a symbolic link, which is
/// not followed.
pub fn remove(path: &Path) -> io::Result<()> {
    let (directory, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    let directory = open(directory, OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty());
    match directory.and_then(|directory| unlinkat(directory, name, UnlinkatFlags::NoRemoveDir)) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// A thread that keeps a [`Holder`]'s files within their limits. It ends when this is dropped.
#[must_use]
pub struct Reclaimer {
    _alive: mpsc::Sender<()>,
}

impl Reclaimer {
    /// Starts it for files on the file system of `directory`. It is no task, because the disk may hang.
    pub fn start(directory: PathBuf, mut holder: impl Holder) -> io::Result<Self> {
        let (alive, dropped) = mpsc::channel();
        let work = move || {
            let (mut since_list, mut is_exhausted) = (Duration::ZERO, false);
            let mut pause = PAUSE;
            while dropped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                // Whoever uses the directory reports that it has failed.
                let Ok(disk) = FileSystem::of(&directory) else { continue };
                let is_short = disk.free < holder.floor(&disk);
                is_exhausted &= is_short;
                since_list += pause;
                pause = PAUSE * (disk.free.saturating_sub(holder.floor(&disk)) / FASTEST_GROWTH).clamp(1, 10) as u32;
                if (is_short && !is_exhausted) || since_list >= LIST_PAUSE {
                    is_exhausted = !reclaim(&mut holder, &disk) && is_short;
                    since_list = Duration::ZERO;
                }
            }
        };
        std::thread::Builder::new().name("reclaim".into()).spawn(work)?;
        Ok(Reclaimer { _alive: alive })
    }
}

/// Has the files give way that must. Returns whether one did so for the shortage.
fn reclaim(holder: &mut impl Holder, disk: &FileSystem) -> bool {
    let (released, files): (Vec<_>, _) = holder.list().into_iter().partition(|file| holder.is_released(file));
    let shortage = holder.floor(disk).saturating_sub(disk.free);
    let mut freed = BTreeMap::<Kind, u64>::new();
    let released = released.into_iter().map(|file| (file, Reason::Budget));
    for (file, reason) in released.chain(choose(files, shortage, |kind| disk.budget(kind))) {
        match (holder.give_up(&file, reason), reason) {
            (Ok(()), Reason::Shortage) => *freed.entry(file.kind).or_default() += file.bytes,
            (Ok(()), Reason::Budget) => {}
            (Err(error), _) => tracing::info!(%error, "cannot delete {}", file.path.display()),
        }
    }
    for (kind, bytes) in &freed {
        let (free, kind) = (disk.free >> 20, kind.as_str());
        tracing::warn!("only {free} MiB of the disk were free: deleted {bytes} bytes of {kind} (lockstep df)");
    }
    !freed.is_empty()
}

/// The files that give way, oldest first, if `shortage` bytes are lacking.
fn choose(
    mut files: Vec<Disposable>,
    mut shortage: u64,
    budget: impl Fn(Kind) -> Option<u64>,
) -> Vec<(Disposable, Reason)> {
    files.sort();
    let mut totals = BTreeMap::<Kind, u64>::new();
    files.iter().for_each(|file| *totals.entry(file.kind).or_default() += file.bytes);
    // A recording that alone exceeds the budget would be deleted before anybody could fetch it.
    let newest_recording = files.iter().rposition(|file| file.kind == Kind::Recordings);
    let mut chosen = Vec::new();
    for (index, file) in files.into_iter().enumerate() {
        let total = totals.entry(file.kind).or_default();
        let reason = if shortage > 0 {
            Reason::Shortage
        } else if budget(file.kind).is_some_and(|budget| *total > budget) && Some(index) != newest_recording {
            Reason::Budget
        } else {
            continue;
        };
        *total -= file.bytes;
        shortage = shortage.saturating_sub(file.bytes);
        chosen.push((file, reason));
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::Reason::{Budget, Shortage};
    use super::*;

    #[test]
    fn the_oldest_files_give_way_and_no_more_than_are_needed() {
        let kinds = [Kind::Images, Kind::Output, Kind::Recordings, Kind::Output, Kind::Recordings, Kind::Output];
        let file = |(second, kind): (usize, Kind)| {
            Disposable::new(
                kind,
                second.to_string().into(),
                10,
                SystemTime::UNIX_EPOCH + Duration::from_secs(second as u64),
            )
        };
        let chosen = |shortage, budget| {
            let chosen = choose(kinds.into_iter().enumerate().rev().map(file).collect(), shortage, |_| Some(budget));
            chosen
                .into_iter()
                .map(|(file, reason)| (file.path.to_str().unwrap().parse().unwrap(), reason))
                .collect::<Vec<_>>()
        };
        assert_eq!(chosen(0, 30), []);
        assert_eq!(chosen(0, 29), [(1, Budget)]);
        assert_eq!(chosen(11, 30), [(0, Shortage), (1, Shortage)]);
        assert_eq!(chosen(11, 10), [(0, Shortage), (1, Shortage), (2, Budget), (3, Budget)]);
        assert_eq!(chosen(0, 0), [0, 1, 2, 3, 5].map(|file| (file, Budget)), "the newest recording stays");
        assert_eq!(chosen(u64::MAX, 30).len(), 6);
    }

    #[test]
    fn nothing_is_deleted_through_a_link() {
        let directory = tempfile::tempdir().unwrap();
        let [real, link] = ["real", "link"].map(|name| directory.path().join(name));
        std::fs::create_dir(&real).unwrap();
        std::fs::write(real.join("file"), "x").unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        assert!(remove(&link.join("file")).is_err() && real.join("file").exists());
        assert!(remove(&real.join("file")).is_ok() && !real.join("file").exists());
    }
}
