//! Copies a directory of this host into a new ext4 file system, with the code that guests use.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::bail;
use lockstep_ext4::{Device, ROOT};
use lockstep_image::tree::{self, Data, Kind, NodeId, Tree};
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_store::space::usage::allocated;
use xxhash_rust::xxh3::Xxh3;

use crate::builder::{Builder, UUID_AT};
use crate::image::Image;
use crate::node::{self, Node};
use crate::sparse::{CHUNK_BYTES, runs};

/// The second half of a file system's UUID is the fingerprint of its source, so that goes wherever the volume goes.
pub const FINGERPRINT_AT: usize = UUID_AT + 8;
/// A file system has one inode for so many bytes.
const BYTES_PER_INODE: u64 = 16 << 10;

/// What a directory holds.
pub struct Contents {
    tree: Tree,
    /// A hash of the names, and of the sizes and times of the regular files.
    pub fingerprint: [u8; 8],
    /// The size of all regular files.
    pub bytes: u64,
    /// The size of the regular files, without holes and further hard links.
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
        left_out.iter().for_each(|path| _ = tree.insert(path, tree::Node::directory()));
        Ok(Contents { tree, fingerprint: hash.digest().to_le_bytes(), bytes, stored_bytes, files })
    }

    /// Reads the files, and counts their bytes without blocks of zeros, which no volume stores. Stops at `maximum`.
    pub fn data_bytes(&self, maximum: u64) -> io::Result<u64> {
        let (mut sum, mut chunk) = (0, Vec::new());
        for id in BTreeSet::from_iter(self.tree.walk().map(|(_, id)| id)) {
            let Kind::File(data) = &self.tree.node(id).kind else { continue };
            let mut reader = data.open()?.1;
            while reader.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)? > 0 {
                sum += runs(0, &chunk).filter(|run| !run.is_zeros).map(|run| run.data.len() as u64).sum::<u64>();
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

    fn format(&self, device: impl Device, progress: &dyn Fn(u64)) -> anyhow::Result<()> {
        let mut builder = Builder::format(device, &self.fingerprint, wall_clock_ns() as i64)?;
        let mut directories = vec![(tree::ROOT, ROOT, self.node(tree::ROOT, b"")?)];
        while let Some((id, directory, attributes)) = directories.pop() {
            let Kind::Directory(entries) = &self.tree.node(id).kind else { bail!("it is no directory") };
            for (name, &id) in entries {
                let node = self.node(id, name)?;
                if builder.link(node.link, directory, name)? {
                    continue;
                }
                let inode = builder.create(directory, &node)?;
                match &self.tree.node(id).kind {
                    Kind::Directory(_) => {
                        directories.push((id, inode, node));
                        continue;
                    }
                    Kind::File(data) => builder.write(inode, &mut data.open()?.1, progress)?,
                    Kind::Link(_) | Kind::Special(..) => {}
                }
                builder.set_attributes(inode, &node)?;
            }
            if directory == ROOT {
                builder.provide_lost_and_found()?;
            }
            builder.set_attributes(directory, &attributes)?;
        }
        builder.finish()
    }

    fn node(&self, id: NodeId, name: &[u8]) -> io::Result<Node> {
        let found = self.tree.node(id);
        let modified_ns = match &found.kind {
            Kind::File(Data::File(path)) => modified_ns(&fs::metadata(path)?),
            _ => (found.modified as i64).saturating_mul(1_000_000_000),
        };
        let kind = match &found.kind {
            Kind::Directory(_) => node::Kind::Directory,
            // The size is what the read finds.
            Kind::File(_) => node::Kind::File { size: 0, draft: None },
            Kind::Link(target) => node::Kind::Symlink(target.to_vec()),
            Kind::Special(format, device) => node::Kind::special(*format, (*device).into()),
        };
        let extended = self.tree.extended(id).into_iter().flatten();
        Ok(Node {
            name: name.into(),
            link: (!matches!(kind, node::Kind::Directory)).then_some(id as u64),
            kind,
            permissions: found.permissions as u16,
            uid: found.user,
            gid: found.group,
            accessed_ns: modified_ns,
            modified_ns,
            extended: extended.map(|(name, value)| (name.clone(), value.clone())).collect(),
        })
    }
}

fn modified_ns(found: &fs::Metadata) -> i64 {
    found.mtime().saturating_mul(1_000_000_000).saturating_add(found.mtime_nsec())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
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
