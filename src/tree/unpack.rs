//! Makes a directory equal to the tree in a stream. Each file is replaced at once, and the directory itself stays.
//!
//! The stream is a guest's, and this runs as root. So no name comes twice, and every directory on a path was checked
//! not to be a link.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use lockstep_ext4::LOST_AND_FOUND;
use rustix::fs::{CWD, FileType, Mode, makedev};

use crate::attributes::{Attributes, Provenance};
use crate::node::{Kind, Node};
use crate::stream::{Reader, Record};
use crate::walk::Layout;

/// A directory whose entries are coming.
struct Open {
    inner: PathBuf,
    /// `None`: it is left out.
    path: Option<PathBuf>,
    node: Node,
    names: BTreeSet<OsString>,
}

struct Unpacker<'a, R> {
    layout: &'a Layout<PathBuf>,
    from: Reader<R>,
    attributes: Attributes<'a>,
    /// A file's name until it is complete.
    partial: String,
    links: BTreeMap<u64, PathBuf>,
    unvisited: BTreeMap<PathBuf, PathBuf>,
}

/// Writes the tree of the stream into the directories of `layout`, and flushes them.
pub fn unpack(from: impl Read, layout: &Layout<PathBuf>, provenance: &Provenance) -> anyhow::Result<()> {
    let (from, partial) = (Reader::new(from), format!(".lockstep-{:016x}", getrandom::u64()?));
    let (attributes, unvisited) = (Attributes::new(provenance), layout.grafts.clone());
    let mut unpacker = Unpacker { layout, from, attributes, partial, links: BTreeMap::new(), unvisited };
    if let Provenance::Host = provenance {
        // Directories get their modes last. Until then, the copy must not show what the original hides.
        fs::set_permissions(&layout.root, Permissions::from_mode(0o700))?;
    }
    let Record::Node(node) = unpacker.from.record()? else { bail!("the copy has no root") };
    let (inner, path) = (PathBuf::new(), Some(layout.root.canonicalize()?));
    let mut open = vec![Open { inner, path, node, names: BTreeSet::new() }];
    while let Some(directory) = open.last_mut() {
        let record = unpacker.from.record()?;
        let name = match &record {
            Record::Node(Node { name, .. }) | Record::Link { name, .. } => OsStr::from_bytes(name),
            Record::Close => {
                let closed = unpacker.close(directory);
                closed.with_context(|| format!("cannot write ./{}", directory.inner.display()))?;
                open.pop();
                continue;
            }
            other => bail!("the copy has {other:?} in a directory"),
        };
        let is_plain = Path::new(name).file_name() == Some(name);
        ensure!(is_plain && directory.names.insert(name.into()), "the volume is damaged: it has the name {name:?}");
        let inner = directory.inner.join(name);
        let path = directory.path.as_ref().filter(|_| !layout.left_out.contains(&inner)).map(|path| path.join(name));
        let created = unpacker.create(record, &inner, path);
        open.extend(created.with_context(|| format!("cannot write ./{}", inner.display()))?);
    }
    for (inner, path) in std::mem::take(&mut unpacker.unvisited) {
        unpacker.prune(&inner, &path, &BTreeSet::new())?;
    }
    layout.parts().try_for_each(|part| Ok(rustix::fs::syncfs(File::open(part)?)?))
}

fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_dir())
}

fn remove(path: &Path) -> io::Result<()> {
    if is_directory(path) { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}

impl<R: Read> Unpacker<'_, R> {
    /// Whether something at or below this path is not the volume's own.
    fn must_stay(&self, inner: &Path) -> bool {
        self.layout.left_out.iter().chain(self.layout.grafts.keys()).any(|other| other.starts_with(inner))
    }

    /// Returns a directory, whose entries follow.
    fn create(&mut self, record: Record, inner: &Path, path: Option<PathBuf>) -> anyhow::Result<Option<Open>> {
        let (record, path) = match (record, path) {
            (Record::Node(node @ Node { kind: Kind::Directory, .. }), path) => {
                let path = self.unvisited.remove(inner).or(path);
                if let Some(path) = path.as_ref().filter(|path| !is_directory(path)) {
                    // If it stays, the next call says so.
                    let _ = fs::remove_file(path);
                    fs::create_dir(path)?;
                    self.attributes.claim(path, &node)?;
                }
                return Ok(Some(Open { inner: inner.into(), path, node, names: BTreeSet::new() }));
            }
            (Record::Node(Node { kind: Kind::File { .. }, .. }), None) => return self.contents(None).map(|()| None),
            (_, None) => return Ok(None),
            (record, Some(path)) => (record, path),
        };
        ensure!(!self.must_stay(inner), "it is no directory, but another volume is mounted there");
        let partial = path.with_file_name(&self.partial);
        match record {
            Record::Node(node) => {
                self.attributes.check_kind(&node.kind)?;
                self.make(&partial, &node.kind)?;
                self.attributes.set(&partial, &path, inner, &node)?;
                self.links.extend(node.link.map(|link| (link, path.clone())));
            }
            Record::Link { link, .. } => {
                fs::hard_link(self.links.get(&link).context("it is a link to a file that is left out")?, &partial)?;
            }
            other => bail!("the copy has {other:?} in a directory"),
        }
        if is_directory(&path) {
            fs::remove_dir_all(&path)?;
        }
        Ok(fs::rename(&partial, &path).map(|()| None)?)
    }

    fn make(&mut self, path: &Path, kind: &Kind) -> anyhow::Result<()> {
        let special = |kind, device| Ok(rustix::fs::mknodat(CWD, path, kind, Mode::empty(), device)?);
        match *kind {
            Kind::File { size, .. } => {
                let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
                file.set_len(size)?;
                self.contents(Some(&file))
            }
            Kind::Directory => Ok(fs::create_dir(path)?),
            Kind::Symlink(ref target) => Ok(symlink(OsStr::from_bytes(target), path)?),
            Kind::Fifo => special(FileType::Fifo, 0),
            Kind::Socket => special(FileType::Socket, 0),
            Kind::CharacterDevice(major, minor) => special(FileType::CharacterDevice, makedev(major, minor)),
            Kind::BlockDevice(major, minor) => special(FileType::BlockDevice, makedev(major, minor)),
        }
    }

    fn contents(&mut self, file: Option<&File>) -> anyhow::Result<()> {
        loop {
            match self.from.record()? {
                Record::Data { at, length } => {
                    let data = self.from.data(length)?;
                    file.map_or(Ok(()), |file| file.write_all_at(data, at))?;
                }
                Record::Close => return Ok(()),
                other => bail!("the copy has {other:?} in a file"),
            }
        }
    }

    fn close(&mut self, Open { inner, path, node, names }: &Open) -> anyhow::Result<()> {
        let Some(path) = path else { return Ok(()) };
        self.prune(inner, path, names)?;
        self.attributes.set(path, path, inner, node)
    }

    /// Removes all but these names from a directory.
    fn prune(&self, inner: &Path, path: &Path, names: &BTreeSet<OsString>) -> anyhow::Result<()> {
        for entry in fs::read_dir(path)? {
            let name = entry?.file_name();
            let inner = inner.join(&name);
            if !names.contains(&name) && !self.must_stay(&inner) && inner.as_os_str().as_bytes() != LOST_AND_FOUND {
                remove(&path.join(name))?;
            }
        }
        Ok(())
    }
}
