//! Fences a shared image: only the host that went live last may change it.
//!
//! A host that goes live publishes a metadata file with its generation beside the image, `IMAGE.lockstep.1`,
//! `IMAGE.lockstep.2`, … (a [versioned file](lockstep_arbiter::versioned_file)). It removes the older metadata files before it
//! changes the image. Right before each system call that changes the image, a host checks that its own metadata file
//! still exists. The order on the two hosts:
//!
//! ```text
//!   new:  wins at the arbiter ─► publishes its metadata file ─► checks: none newer ─► removes older ones
//!         ─► changes the image
//!   old:  is stopped, then resumes ─► checks: its metadata file is gone ─► changes nothing, and stops
//! ```
//!
//! The numbers of metadata files are not generations, because a new arbiter counts generations from 1 again. If another
//! host of the same VM has published a newer generation since this host last looked, this host does not publish its own
//! metadata file. So a host that is late cannot replace a newer metadata file.
//!
//! The check is one `statx` call on a descriptor of the file. A removed file has a link count of 0, and any change to a
//! file updates its ctime. If the ctime has changed and the name still exists, the file was changed in another way, and
//! its new state becomes the reference.
//!
//! The descriptor does not open the file (`O_PATH`). NFS 4 gives a delegation for an open file. If its host died, the
//! survivor could not remove the file, and so not change the image, until the server revokes the delegation.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use lockstep_arbiter::versioned_file::{Directory, Folder, Published, Version, VersionedFile, VersionedFileError};
use lockstep_store::catalogue::{Known, Writer};
use lockstep_store::machine_log::client::Progress;
use nix::libc;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::metadata::{ImageMetadata, MAX_BYTES, MetadataError};

/// How often another host may publish first before this is an error. Fewer hosts than this go live at the same time.
const ATTEMPTS: u32 = 8;

/// Decides which host may change a shared image: the one that took it last.
pub trait Fencing: Send + Sync {
    /// The newest metadata and its number. `None`: there is none.
    fn newest(&self) -> Result<Option<(u64, ImageMetadata)>, MetadataError>;

    /// Takes the image for this host, and publishes `metadata` durably. Metadata up to number `seen` is replaced
    /// regardless of its generation. Returns the number of the new metadata and the right to change the image, or the
    /// newer generation in which the VM has gone live elsewhere.
    #[allow(clippy::type_complexity, reason = "two outcomes, and an error")]
    fn take(&self, metadata: &ImageMetadata, seen: u64) -> Result<Result<(u64, Arc<dyn Right>), u64>, MetadataError>;

    /// This host is to restore its VM. Returns who else may have changed the image last, if its metadata does not say
    /// so. Otherwise [`take`](Self::take) fails if that happens later.
    fn begin_restore(&self) -> Option<Writer> {
        None
    }

    /// The numbers of the volumes that make up the image.
    fn volumes(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Their catalogue, and the runtime of the connections to their nodes.
    fn store(&self) -> Option<(Known, Handle)> {
        None
    }

    /// This host writes the machine log with this number. Volumes note with each change how much of it is durable.
    fn follow_log(&self, _log: u64, _progress: &watch::Receiver<Progress>) {}
}

/// A host's right to change a shared image.
pub trait Right: Send + Sync {
    /// Whether no other host has taken the image since.
    fn holds(&self) -> io::Result<bool>;
}

/// The newer generation in which the VM of `metadata` has gone live since this host last looked, when the newest
/// metadata had the number `seen`.
pub(crate) fn passed_by(newest: Option<&(u64, ImageMetadata)>, metadata: &ImageMetadata, seen: u64) -> Option<u64> {
    let (number, newest) = newest?;
    let is_passed = *number > seen && newest.vm == metadata.vm && newest.generation > metadata.generation;
    is_passed.then_some(newest.generation)
}

/// The metadata files of the hosts that went live with one image.
#[derive(Clone, Debug)]
pub struct Fences<D = Folder> {
    versions: VersionedFile<D>,
}

/// The result of publishing a metadata file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Raised {
    /// It is the newest, with this number.
    Newest(u64),
    /// The VM has gone live since, in this newer generation.
    Passed(u64),
}

impl Fences {
    /// The metadata files of the image whose first metadata file is at `path`.
    pub fn of(path: &Path) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        Self::within(Folder::new(path.parent().unwrap_or(Path::new(""))), &name)
    }
}

impl<D: Directory> Fences<D> {
    /// The metadata files with this name in `directory`.
    pub fn within(directory: D, name: &str) -> Self {
        Fences { versions: VersionedFile::new(directory, name, MAX_BYTES) }
    }

    /// The newest metadata file and its number. `None`: there is none.
    pub fn newest(&self) -> Result<Option<(u64, ImageMetadata)>, MetadataError> {
        let Some(Version { number, bytes }) = self.versions.top()? else { return Ok(None) };
        let metadata =
            ImageMetadata::parse(&bytes).ok_or_else(|| MetadataError::Damaged { path: self.path(number) })?;
        Ok(Some((number, metadata)))
    }

    /// Publishes `metadata` durably and removes all others. Stamps up to number `seen` are replaced regardless of their
    /// generation.
    pub fn raise(&self, metadata: &ImageMetadata, seen: u64) -> Result<Raised, MetadataError> {
        for _ in 0..ATTEMPTS {
            let newest = self.newest()?;
            if let Some(generation) = passed_by(newest.as_ref(), metadata, seen) {
                return Ok(Raised::Passed(generation));
            }
            let number = newest.map_or(0, |(number, _)| number) + 1;
            let version = Version { number, bytes: metadata.sealed() };
            if self.versions.publish(&version)? == Published::Top {
                // This comes before any change of the image: the owner of an older metadata file must find it gone.
                self.versions.clear_below(number)?;
                return Ok(Raised::Newest(number));
            }
        }
        let (what, source) = ("keep up with", io::ErrorKind::WouldBlock.into());
        Err(MetadataError::File { what, path: self.path(0), source })
    }

    /// Removes all metadata files. The caller must hold the image exclusively.
    pub fn clear(&self) -> Result<(), MetadataError> {
        Ok(self.versions.clear_below(u64::MAX)?)
    }

    /// The path of the metadata file with this number.
    pub fn path(&self, number: u64) -> PathBuf {
        self.versions.path(number)
    }
}

impl Fencing for Fences {
    fn newest(&self) -> Result<Option<(u64, ImageMetadata)>, MetadataError> {
        Fences::newest(self)
    }

    fn take(&self, metadata: &ImageMetadata, seen: u64) -> Result<Result<(u64, Arc<dyn Right>), u64>, MetadataError> {
        loop {
            let number = match self.raise(metadata, seen)? {
                Raised::Newest(number) => number,
                Raised::Passed(generation) => return Ok(Err(generation)),
            };
            let path = self.path(number);
            let opened = Fence::open(&path);
            // If the file is gone, a newer metadata file exists: try again to learn its generation.
            if let Some(fence) = opened.map_err(|source| MetadataError::File { what: "open", path, source })? {
                return Ok(Ok((number, Arc::new(fence))));
            }
        }
    }
}

impl From<VersionedFileError> for MetadataError {
    fn from(VersionedFileError { what, path, source }: VersionedFileError) -> Self {
        MetadataError::File { what, path, source }
    }
}

/// The attributes that show whether a file was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Shown {
    names: u32,
    changed: (i64, u32),
    inode: u64,
}

/// A host's right to change a shared image. It lasts while the host's metadata file is the newest.
#[derive(Debug)]
pub struct Fence {
    metadata: File,
    path: PathBuf,
    /// The attributes when the metadata file was last known to exist.
    known: Mutex<Shown>,
}

impl Fence {
    /// Opens the metadata file at `path`, which this host published. `None`: it is already gone.
    pub fn open(path: &Path) -> io::Result<Option<Self>> {
        let metadata = match File::options().read(true).custom_flags(libc::O_PATH).open(path) {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let Some(shown) = look(&metadata)? else { return Ok(None) };
        Ok(Some(Fence { metadata, path: path.into(), known: Mutex::new(shown) }))
    }
}

impl Right for Fence {
    /// Whether the metadata file still exists.
    fn holds(&self) -> io::Result<bool> {
        let Some(shown) = look(&self.metadata)? else { return Ok(false) };
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if shown == *known {
            return Ok(true);
        }
        // The file's owner or links were changed, or it was removed. Its name shows which.
        match std::fs::symlink_metadata(&self.path) {
            Ok(there) if there.ino() == shown.inode => {
                *known = shown;
                Ok(true)
            }
            Ok(_) => Ok(false),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// The current attributes of the file; on a network file system, from the server. `None`: the file was removed.
fn look(file: &File) -> io::Result<Option<Shown>> {
    // SAFETY: a structure of plain integers may be all zeros.
    let mut found: libc::statx = unsafe { std::mem::zeroed() };
    let (flags, wanted) =
        (libc::AT_EMPTY_PATH | libc::AT_STATX_FORCE_SYNC, libc::STATX_NLINK | libc::STATX_CTIME | libc::STATX_INO);
    // SAFETY: the descriptor is open, the name is empty and ends in a zero, and `found` is borrowed exclusively during
    // the call.
    let result = unsafe { libc::statx(file.as_raw_fd(), c"".as_ptr(), flags, wanted, &mut found) };
    if result != 0 {
        let error = io::Error::last_os_error();
        // NFS returns the first for a removed file, and file systems that know files only by their names the second.
        return if matches!(error.raw_os_error(), Some(libc::ESTALE | libc::ENOENT)) { Ok(None) } else { Err(error) };
    }
    let changed = (found.stx_ctime.tv_sec, found.stx_ctime.tv_nsec);
    let shown = Shown { names: found.stx_nlink, changed, inode: found.stx_ino };
    Ok((shown.names > 0).then_some(shown))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::spec::Mode;
    use std::fs;

    fn metadata(vm: &str, generation: u64) -> ImageMetadata {
        ImageMetadata { generation, ..ImageMetadata::new(vm, Mode::Shared).unwrap() }
    }

    fn fences() -> (tempfile::TempDir, Fences) {
        let directory = tempfile::tempdir().unwrap();
        let fences = Fences::of(&directory.path().join("a.lockstep"));
        (directory, fences)
    }

    fn raised(fences: &Fences, metadata: &ImageMetadata, seen: u64) -> Fence {
        let Raised::Newest(number) = fences.raise(metadata, seen).unwrap() else { panic!("passed") };
        Fence::open(&fences.path(number)).unwrap().unwrap()
    }

    #[test]
    fn it_falls_with_the_next_one_and_not_before() {
        let (directory, fences) = fences();
        let first = raised(&fences, &metadata("vm", 3), 0);
        assert_eq!(fences.newest().unwrap().unwrap().1.generation, 3);
        // Changes that users and their programs make to files: permissions and links.
        let path = fences.path(1);
        let mut permissions = fs::metadata(&path).unwrap().permissions();
        permissions.set_readonly(true);
        fs::set_permissions(&path, permissions).unwrap();
        assert!(first.holds().unwrap() && first.holds().unwrap());
        fs::hard_link(&path, directory.path().join("kept")).unwrap();
        assert!(first.holds().unwrap());
        let second = raised(&fences, &metadata("vm", 4), 0);
        assert!(!first.holds().unwrap(), "although there is a link to it");
        assert!(second.holds().unwrap());
        fs::remove_file(fences.path(2)).unwrap();
        assert!(!second.holds().unwrap());
    }

    #[test]
    fn a_late_stamp_does_not_take_the_place_of_a_newer_one() {
        let (_directory, fences) = fences();
        let old = raised(&fences, &metadata("vm", 3), 0);
        let newest = raised(&fences, &metadata("vm", 5), 0);
        assert_eq!(fences.raise(&metadata("vm", 4), 1).unwrap(), Raised::Passed(5));
        assert!(newest.holds().unwrap() && !old.holds().unwrap());
        // The same host publishes again.
        let again = raised(&fences, &metadata("vm", 5), 2);
        assert!(again.holds().unwrap() && !newest.holds().unwrap());
        // With a new arbiter or another VM, a host that has seen the newest metadata file may replace it.
        let anew = raised(&fences, &metadata("vm", 1), 3);
        assert!(anew.holds().unwrap());
        assert!(raised(&fences, &metadata("other", 1), 0).holds().unwrap());
        assert!(!anew.holds().unwrap());
        fences.clear().unwrap();
        assert_eq!(fences.newest().unwrap(), None);
    }

    #[test]
    fn a_damaged_stamp_is_not_taken_for_none() {
        let (_directory, fences) = fences();
        raised(&fences, &metadata("vm", 3), 0);
        fs::write(fences.path(1), "{}").unwrap();
        assert!(matches!(fences.raise(&metadata("vm", 4), 0), Err(MetadataError::Damaged { .. })));
        assert!(matches!(fences.newest(), Err(MetadataError::Damaged { .. })));
    }
}
