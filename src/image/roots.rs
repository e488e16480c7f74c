//! A directory of root images that are named by their digests.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::delta::{DeltaFile, Sealed, links};
use super::digest;
use super::file::{Part, create_private, is_image, naming};

/// The beginning of the names of images that are being written.
const UNFINISHED: &str = ".received-";
/// The directory beside the images with the hashes of their blocks, each under its image's name.
const HASHES: &str = ".blocks";

/// The size of the buffers in which images are compared and repaired.
const CHUNK: usize = 256 << 10;

/// The identity by which a machine knows its root image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RootId {
    /// Its length.
    pub bytes: u64,
    /// The XXH3 of its bytes.
    #[serde(with = "hexadecimal")]
    pub digest: u128,
}

/// JSON has no numbers of 128 bits.
mod hexadecimal {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(number: &u128, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&format!("{number:032x}"))
    }

    pub fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<u128, D::Error> {
        u128::from_str_radix(&String::deserialize(from)?, 16).map_err(serde::de::Error::custom)
    }
}

impl RootId {
    /// Reads a whole file.
    pub fn of(path: &Path) -> io::Result<Self> {
        digest::compute(path).map(|(bytes, digest)| RootId { bytes, digest })
    }

    fn of_new(file: &Sealed) -> io::Result<Self> {
        let computed = digest::compute_for_new(file.content());
        computed.map(|(bytes, digest)| RootId { bytes, digest }).map_err(|error| naming(file.path(), error))
    }
}

impl fmt::Display for RootId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.digest)
    }
}

/// The file with the hashes of an image's blocks.
pub(crate) fn hashes_of(image: &Path) -> PathBuf {
    image.with_file_name(HASHES).join(image.file_name().unwrap_or_default())
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

fn reader(image: &DeltaFile) -> io::Result<impl BufRead> {
    Ok(BufReader::with_capacity(CHUNK, Part::new(image, 0, image.length()?)))
}

fn are_equal(a: &DeltaFile, b: &DeltaFile) -> io::Result<bool> {
    let (mut a, mut b) = (reader(a)?, reader(b)?);
    loop {
        let (one, other) = (a.fill_buf()?, b.fill_buf()?);
        let length = one.len().min(other.len());
        if length == 0 || one[..length] != other[..length] {
            return Ok(one.is_empty() && other.is_empty());
        }
        a.consume(length);
        b.consume(length);
    }
}

/// Writes `copy` over the image at `path`, and waits for the disk. A delta's bases get their parts, which mends their other
/// users too. A delta that cannot be opened becomes a whole image.
fn overwrite(path: &Path, copy: &DeltaFile) -> io::Result<()> {
    let (bytes, mut options) = (copy.length()?, File::options());
    options.read(true).write(true);
    let image = match DeltaFile::open_with(path, &options) {
        Ok(image) if image.length()? == bytes => image,
        _ => options.open(path).and_then(|file| file.set_len(bytes).map(|()| file))?.into(),
    };
    let mut buffer = Vec::new();
    for at in (0..bytes).step_by(CHUNK) {
        buffer.resize((bytes - at).min(CHUNK as u64) as usize, 0);
        copy.read_exact_at(&mut buffer, at)?;
        image.write_all_at(&buffer, at)?;
    }
    image.pieces(0..bytes).try_for_each(|piece| piece.file.sync_all())
}

/// Such a directory. A file gets its name only when it is whole.
#[derive(Clone, Debug)]
pub struct Roots {
    directory: PathBuf,
}

impl Roots {
    /// The directory is created with the first image.
    pub fn at(directory: PathBuf) -> Self {
        Roots { directory }
    }

    /// The directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The file that an image has, if it is here.
    pub fn path(&self, id: RootId) -> PathBuf {
        self.directory.join(format!("{id}.img"))
    }

    /// Opens an image as one that new images may borrow from. Check it before.
    pub(crate) fn open(&self, id: RootId) -> io::Result<DeltaFile> {
        Ok(DeltaFile::open(&self.path(id))?.with_digest(id.digest))
    }

    /// Whether an image is here, and still has its digest.
    pub fn is_intact(&self, id: RootId) -> bool {
        RootId::of(&self.path(id)).is_ok_and(|found| found == id)
    }

    /// Marks an image as used now, if it is here.
    pub fn touch(&self, id: RootId) {
        let now = TimeSpec::UTIME_NOW;
        let _ = utimensat(AT_FDCWD, &self.path(id), &now, &now, UtimensatFlags::FollowSymlink);
    }

    /// Deletes images that are not `needed`, as far as the [cache](super::cache) would.
    pub fn tidy(&self, needed: &BTreeSet<RootId>) {
        super::cache::tidy(&self.directory, |path| needed.iter().any(|id| self.path(*id) == path));
        self.delete_remains();
    }

    /// Deletes the hashes and the links of the images that are no longer here.
    pub fn delete_remains(&self) {
        links::delete_unused(&self.directory);
        for entry in fs::read_dir(self.directory.join(HASHES)).into_iter().flatten().flatten() {
            if is_image(&entry.path()) && !self.directory.join(entry.file_name()).exists() {
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    /// An empty [scratch](super::scratch) file for [`add`](Self::add).
    pub fn begin(&self) -> io::Result<NamedTempFile> {
        create_private(&self.directory)?;
        self.delete_remains();
        super::scratch::create(&self.directory, UNFINISHED).map_err(|error| naming(&self.directory, error))
    }

    /// Adds an image, and waits until it is on the disk. Fails if it is not the `expected` one.
    pub fn add(&self, file: NamedTempFile, expected: Option<RootId>) -> io::Result<RootId> {
        self.add_sealed(Sealed::whole(file)?, expected)
    }

    /// Like [`add`](Self::add), for an image that may be a delta.
    pub(crate) fn add_sealed(&self, file: Sealed, expected: Option<RootId>) -> io::Result<RootId> {
        // The disk works while the digest is computed.
        let (id, synced) = std::thread::scope(|scope| {
            let syncing = std::thread::Builder::new().spawn_scoped(scope, || file.sync())?;
            io::Result::Ok((RootId::of_new(&file)?, syncing.join().expect("a system call does not panic")))
        })?;
        if let Some(expected) = expected.filter(|expected| *expected != id) {
            return Err(invalid(format!("the image {expected} arrived with the digest {id}")));
        }
        synced.map_err(|error| naming(file.path(), error))?;
        self.name(file, id)?;
        File::open(&self.directory)?.sync_all().map(|()| id)
    }

    /// Adds an image that can be made again, without waiting for the disk. A power failure may damage it, and whoever uses
    /// an image checks its digest.
    #[cfg(feature = "registry")]
    pub(crate) fn add_unflushed(&self, file: Sealed) -> io::Result<RootId> {
        let id = RootId::of_new(&file)?;
        self.name(file, id).map(|()| id)
    }

    /// Gives a new file the name of its digest, unless that image is here.
    fn name(&self, file: Sealed, id: RootId) -> io::Result<()> {
        let path = self.path(id);
        if RootId::of(&path).is_ok_and(|there| there.digest == id.digest) {
            // XXH3 finds accidents, but an image can be made to have the digest of another.
            let is_same = are_equal(file.content(), &DeltaFile::open(&path)?)?;
            return if is_same { Ok(()) } else { Err(invalid(format!("two different images have the digest {id}"))) };
        }
        if self.repair(id, file.path()).is_ok() {
            return Ok(());
        }
        file.persist(&path).map_err(|error| naming(&path, error))
    }

    /// Overwrites a damaged image with an intact `copy`. Unlike a new file, that also reaches the machines that have it
    /// mapped. If it fails, the image is deleted, so that another can be added.
    pub fn repair(&self, id: RootId, copy: &Path) -> io::Result<()> {
        let (path, copy) = (self.path(id), DeltaFile::open(copy).map_err(|error| naming(copy, error))?);
        // Another process may be about to add a missing one.
        fs::metadata(&path).map_err(|error| naming(&path, error))?;
        overwrite(&path, &copy).map_err(|error| {
            let _ = fs::remove_file(&path);
            naming(&path, error)
        })
    }
}
