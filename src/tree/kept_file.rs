//! The volume that keeps one mounted file. A guest's kernel maintains it, in `guest/linux/src/container/kept_file.rs`.

use std::fs::{self, File};
use std::hash::Hasher;
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, fchown};
use std::path::Path;

use anyhow::{Context, ensure};
use lockstep_ext4::{self as ext4, Device, FileSystem, ROOT};
use nix::sys::stat::SFlag;
use siphasher::sip128::{Hasher128, SipHasher13};

use crate::cp::stream::{Entry, read_contents};
use crate::sparse::{self, CHUNK_BYTES};

/// The name of the service's version in the volume.
pub const FILE: &str = "file";
/// The name of the record of the user's version from which that began. Its first line is a digest.
const BASE: &str = "base";
/// The ends of the names of SQLite's journals. The kernel moves those that the volume has beside the file.
pub const JOURNALS: [&str; 2] = ["-wal", "-journal"];
const DIGEST_DIGITS: usize = 32;

struct Digester(SipHasher13);

impl Write for Digester {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// What tells a file's contents from all others.
pub fn digest(contents: impl Read) -> io::Result<String> {
    Ok(format!("{:032x}", version(contents)?))
}

/// The same as a number.
pub(crate) fn version(mut contents: impl Read) -> io::Result<u128> {
    let mut digester = Digester(SipHasher13::new());
    io::copy(&mut contents, &mut digester)?;
    Ok(digester.0.finish128().as_u128())
}

struct Reader<'a, D> {
    system: &'a mut FileSystem<D>,
    inode: u32,
    at: u64,
}

impl<D: Device> Read for Reader<'_, D> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let length = self.system.read(self.inode, self.at, to).map_err(io::Error::other)?;
        self.at += length as u64;
        Ok(length)
    }
}

/// The contents of the service's version.
pub fn contents<D: Device>(system: &mut FileSystem<D>) -> ext4::Result<impl Read> {
    let inode = system.lookup(ROOT, FILE.as_bytes())?;
    Ok(io::BufReader::with_capacity(CHUNK_BYTES, Reader { system, inode, at: 0 }))
}

/// What a volume has.
#[derive(Clone, Debug)]
pub struct State {
    /// The digest of the user's version that it has got last.
    pub base: String,
    /// The digest of the service's version.
    pub current: String,
    /// The size of the service's version.
    pub bytes: u64,
    /// The time of its last change, in seconds since 1970.
    pub modified_s: i64,
}

impl State {
    /// `None`: no guest has put the file there yet. If the volume began with the `expected` digest, the service's version
    /// does not matter: that may be large, so it is not read, and counts as unchanged.
    pub fn read(system: &mut FileSystem<impl Device>, expected: Option<&str>) -> anyhow::Result<Option<Self>> {
        let (file, record) = match (system.lookup(ROOT, FILE.as_bytes()), system.lookup(ROOT, BASE.as_bytes())) {
            (Err(ext4::Error::NotFound), _) | (_, Err(ext4::Error::NotFound)) => return Ok(None),
            (file, record) => (system.attributes(file?)?, record?),
        };
        let mut base = String::new();
        Reader { system, inode: record, at: 0 }.take(DIGEST_DIGITS as u64).read_to_string(&mut base)?;
        let current = if expected == Some(&base) { base.clone() } else { digest(contents(system)?)? };
        Ok(Some(State { base, current, bytes: file.size, modified_s: file.modified.div_euclid(1_000_000_000) }))
    }

    /// Whether the service has changed the file.
    pub fn is_changed(&self) -> bool {
        self.current != self.base
    }
}

/// Gives a directory that is to become such a volume the digest of the user's version.
pub fn write_base(directory: &Path, digest: &str) -> io::Result<()> {
    fs::write(directory.join(BASE), format!("{digest}\n"))
}

/// Saves the regular file in a guest's [tree](crate::cp) at `path`.
pub fn receive(mut tree: impl Read, path: &Path) -> anyhow::Result<()> {
    let entry = Entry::read_first(&mut tree, FILE.into())?;
    ensure!(entry.kind() == SFlag::S_IFREG, "it is no regular file");
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    read_contents(&mut tree, &file)?;
    Ok(file.sync_all()?)
}

/// Gives the file at `path` so many `bytes` of new contents, after copying the old ones `aside`. It keeps its inode, which
/// containers may have mounted, and so its owner and its attributes.
pub fn overwrite(path: &Path, aside: &Path, mut contents: impl Read, bytes: u64) -> anyhow::Result<()> {
    let fill = |from: &mut dyn Read, to: &File| {
        let length = sparse::copy(from, &drop, |at, data| Ok(to.write_all_at(data, at)?))?;
        to.set_len(length)?;
        to.sync_all()?;
        anyhow::Ok(length)
    };
    let mut file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    let found = file.metadata()?;
    if found.len() > 0 {
        let copy = File::options().write(true).create_new(true).mode(found.mode() & 0o777).open(aside);
        let copy = copy.with_context(|| format!("cannot create {}", aside.display()))?;
        // Only root can give a file away.
        _ = fchown(&copy, Some(found.uid()), Some(found.gid()));
        fill(&mut file, &copy)?;
    }
    file.set_len(0)?;
    ensure!(fill(&mut contents, &file)? == bytes, "the copy is incomplete");
    Ok(())
}
