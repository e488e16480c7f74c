//! Copies a directory of this host into a new ext4 file system, with the code that guests use.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use lockstep_ext4::{self as ext4, Changes, Condition, DeviceError, FileSystem, LOST_AND_FOUND, New};
use lockstep_image::tree::{self, Data, Kind, Node, NodeId, Tree};
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_store::space::usage::allocated;
use nix::libc;
use xxhash_rust::xxh3::Xxh3;

/// The second half of a file system's UUID is the fingerprint of its source, so that goes wherever the volume goes.
pub(super) const FINGERPRINT_AT: usize = 1024 + 0x70;
/// Where it has the second in which it was made.
pub(crate) const MADE_AT: usize = 1024 + 0x108;
/// A file system has one inode for so many bytes.
const BYTES_PER_INODE: u64 = 16 << 10;
/// Bytes of a file that are copied at a time.
const CHUNK_BYTES: u64 = 256 << 10;
const BLOCK_BYTES: usize = 4096;

/// What a directory holds.
pub(super) struct Contents {
    tree: Tree,
    /// A hash of the names, and of the sizes and times of the regular files.
    pub fingerprint: [u8; 8],
    /// The size of all regular files.
    pub bytes: u64,
    /// The same without holes and further hard links.
    pub stored_bytes: u64,
    files: u64,
}

impl Contents {
    /// Lists a directory. One that does not exist is empty, and so are the relative paths `left_out`.
    pub fn of(directory: &Path, left_out: &[PathBuf]) -> io::Result<Self> {
        let mut tree = Tree::default();
        match fs::canonicalize(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            real => tree.insert_host(Path::new("/"), &real?)?,
        }
        left_out.iter().for_each(|path| tree.remove(path));
        let (mut hash, mut bytes, mut files) = (Xxh3::new(), 0, 0);
        let (mut stored_bytes, mut seen) = (0, BTreeSet::new());
        for (path, id) in tree.walk() {
            hash.update(&[path.as_os_str().as_bytes(), b"\0"].concat());
            files += 1;
            match &tree.node(id).kind {
                Kind::File(Data::File(file)) => {
                    let found = fs::metadata(file)?;
                    bytes += found.len();
                    if seen.insert(id) {
                        stored_bytes += found.len().min(allocated(&found));
                    }
                    hash.update(&[found.len().to_le_bytes(), modified_ns(&found).to_le_bytes()].concat());
                }
                Kind::Link(target) => hash.update(target),
                Kind::File(_) | Kind::Directory(_) | Kind::Special(..) => {}
            }
        }
        // A read-only mount could not create these mount points.
        left_out.iter().for_each(|path| _ = tree.insert(path, Node::directory()));
        Ok(Contents { tree, fingerprint: hash.digest().to_le_bytes(), bytes, stored_bytes, files })
    }

    /// Reads the files, and counts their bytes without blocks of zeros, which no volume stores. Stops at `maximum`.
    pub fn data_bytes(&self, maximum: u64) -> io::Result<u64> {
        let (mut sum, mut chunk) = (0, Vec::new());
        for id in BTreeSet::from_iter(self.tree.walk().map(|(_, id)| id)) {
            let Kind::File(data) = &self.tree.node(id).kind else { continue };
            let mut reader = data.open()?.1;
            while reader.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)? > 0 {
                let blocks = chunk.chunks(BLOCK_BYTES).filter(|block| block.iter().any(|byte| *byte != 0));
                sum += blocks.map(|block| block.len() as u64).sum::<u64>();
                if sum >= maximum {
                    return Ok(maximum);
                }
                chunk.clear();
            }
        }
        Ok(sum)
    }

    /// The relative paths of all files.
    pub fn paths(&self) -> impl Iterator<Item = PathBuf> {
        self.tree.walk().map(|(path, _)| path.strip_prefix("/").unwrap_or(&path).into())
    }

    /// The size of a file system that they fill at most by half.
    pub fn room(&self) -> u64 {
        (2 * (self.bytes + self.files * BYTES_PER_INODE)).next_multiple_of(1 << 30)
    }

    /// Makes the file system in a sparse file that has its size. `progress` is told of each number of copied bytes.
    pub fn write(&self, file: &File, progress: impl Fn(u64)) -> anyhow::Result<()> {
        Image::with(file, |device| self.format(device, &progress))
    }

    fn format(&self, device: &mut Image<'_>, progress: &dyn Fn(u64)) -> anyhow::Result<()> {
        let mut random = [0; 32];
        getrandom::fill(&mut random)?;
        random[8..16].copy_from_slice(&self.fingerprint);
        let mut system = FileSystem::format(device, &random, wall_clock_ns() as i64)?;
        let (mut directories, mut linked) = (vec![(tree::ROOT, ext4::ROOT)], BTreeMap::new());
        while let Some((directory, copy)) = directories.pop() {
            let Kind::Directory(entries) = &self.tree.node(directory).kind else { bail!("it is no directory") };
            for (name, &id) in entries {
                let node = self.tree.node(id);
                if let Some(&inode) = linked.get(&id) {
                    system.link(inode, copy, name)?;
                    continue;
                }
                let inode = match (copy, &name[..], &node.kind) {
                    (ext4::ROOT, LOST_AND_FOUND, Kind::Directory(_)) => system.lookup(copy, name)?,
                    _ => system.create(copy, name, &new_inode(node))?,
                };
                if let Kind::Directory(_) = node.kind {
                    directories.push((id, inode));
                    continue;
                }
                linked.insert(id, inode);
                if let Kind::File(data) = &node.kind {
                    copy_data(&mut system, data, inode, progress)?;
                }
                let attributes = self.copy_attributes(&mut system, id, inode);
                attributes.with_context(|| format!("the attributes of {}", String::from_utf8_lossy(name)))?;
            }
            self.copy_attributes(&mut system, directory, copy)?;
        }
        Ok(system.finish_format().and_then(|()| system.unmount())?)
    }

    fn copy_attributes(&self, system: &mut System<'_, '_>, id: NodeId, inode: u32) -> anyhow::Result<()> {
        for (name, value) in self.tree.extended(id).into_iter().flatten() {
            system.set_extended_attribute(inode, name, Some(value), Condition::Any)?;
        }
        let node = self.tree.node(id);
        let time = Some(match &node.kind {
            Kind::File(Data::File(path)) => modified_ns(&fs::metadata(path)?),
            _ => (node.modified as i64).saturating_mul(1_000_000_000),
        });
        let (permissions, uid, gid) = (Some(node.permissions as u16), Some(node.user), Some(node.group));
        let changes = Changes { permissions, uid, gid, accessed: time, modified: time, changed: None };
        Ok(system.set_attributes(inode, &changes)?)
    }
}

fn modified_ns(found: &fs::Metadata) -> i64 {
    found.mtime().saturating_mul(1_000_000_000).saturating_add(found.mtime_nsec())
}

fn new_inode(node: &Node) -> New<'_> {
    let numbers = |device: u32| (libc::major(device.into()), libc::minor(device.into()));
    let kind = match &node.kind {
        Kind::Directory(_) => ext4::Node::Directory,
        Kind::File(_) => ext4::Node::Regular,
        Kind::Link(target) => ext4::Node::Symlink(target),
        Kind::Special(kind, device) => match (*kind, numbers(*device)) {
            (libc::S_IFCHR, (major, minor)) => ext4::Node::CharacterDevice(major, minor),
            (libc::S_IFBLK, (major, minor)) => ext4::Node::BlockDevice(major, minor),
            (libc::S_IFIFO, _) => ext4::Node::Fifo,
            _ => ext4::Node::Socket,
        },
    };
    New { node: kind, permissions: node.permissions as u16, uid: node.user, gid: node.group }
}

/// Zeros become holes.
fn copy_data(system: &mut System<'_, '_>, data: &Data, inode: u32, progress: &dyn Fn(u64)) -> anyhow::Result<()> {
    let (mut reader, mut chunk, mut size) = (data.open()?.1, Vec::new(), 0);
    while reader.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)? > 0 {
        if chunk.iter().any(|byte| *byte != 0) {
            system.write(inode, size, &chunk)?;
        }
        size += chunk.len() as u64;
        progress(chunk.len() as u64);
        chunk.clear();
    }
    Ok(system.truncate(inode, size)?)
}

type System<'a, 'b> = FileSystem<&'a mut Image<'b>>;

/// A temporary file, so nothing is flushed.
pub(crate) struct Image<'a> {
    file: &'a File,
    bytes: u64,
    /// Why a request has failed, which the file system does not tell.
    error: Option<io::Error>,
}

impl Image<'_> {
    /// Lets `write` use a file as a device.
    pub fn with(file: &File, write: impl FnOnce(&mut Image<'_>) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut device = Image { file, bytes: file.metadata()?.len(), error: None };
        let written = write(&mut device);
        device.error.map_or(written, |error| Err(error).context("cannot write the temporary copy"))
    }

    fn check(&mut self, result: io::Result<()>) -> Result<(), DeviceError> {
        result.map_err(|error| {
            self.error = Some(error);
            DeviceError
        })
    }
}

impl ext4::Device for &mut Image<'_> {
    fn read(&mut self, offset: u64, to: &mut [u8]) -> Result<(), DeviceError> {
        self.check(self.file.read_exact_at(to, offset))
    }

    fn write(&mut self, offset: u64, from: &[u8]) -> Result<(), DeviceError> {
        self.check(self.file.write_all_at(from, offset))
    }

    fn flush(&mut self) -> Result<(), DeviceError> {
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn e2fsprogs_find_the_directory_in_the_copy() {
        let place = tempfile::tempdir().unwrap();
        let shell = |script: &str| {
            let script = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
            let output = Command::new("sh").args(["-ec", &script]).current_dir(&place).output().unwrap();
            assert!(output.status.success(), "{script}: {output:?}");
        };
        shell(
            "mkdir -p data/many data/inner data/lost+found; cd data; seq 200000 >long; ln long many/twin; echo x >inner/x
             ln -s ../long many/link; truncate -s 3M holes; echo a >>holes; truncate -s 5M holes; : >empty; chmod 400 empty
             cd many; seq 1000 | xargs touch",
        );
        let list = || Contents::of(&place.path().join("data"), &["inner".into()]).unwrap();
        let (contents, image) = (list(), File::create_new(place.path().join("image")).unwrap());
        image.set_len(contents.room()).unwrap();
        contents.write(&image, drop).unwrap();
        shell("rm data/inner/x; e2fsck -fn image; mkdir back; debugfs -R 'rdump / back' image; diff -r data back");

        let mut stored = [0; 8];
        image.read_exact_at(&mut stored, FINGERPRINT_AT as u64).unwrap();
        assert_eq!(stored, list().fingerprint);
        shell("echo more >>data/long");
        assert_ne!(stored, list().fingerprint);
    }
}
