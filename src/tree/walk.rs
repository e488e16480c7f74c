//! Visits and measures the files that belong to one volume.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use lockstep_image::extended::has_acl;
use lockstep_store::space::FileSystem;
use nix::libc;
use rustix::fs::{SeekFrom, seek};
use serde::{Deserialize, Serialize};

use crate::ids::NOBODY;

/// So many names describe a directory to the user.
const MAX_NAMES: usize = 4;

/// Where the files of a volume are outside of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Layout<P> {
    /// The volume's top directory.
    pub root: P,
    /// The directories in it that are elsewhere, by their relative paths.
    pub grafts: BTreeMap<PathBuf, P>,
    /// The relative paths whose contents are neither read nor changed.
    pub left_out: BTreeSet<PathBuf>,
}

impl<P> Layout<P> {
    /// A volume that is one directory.
    pub fn whole(root: P) -> Self {
        Layout { root, grafts: BTreeMap::new(), left_out: BTreeSet::new() }
    }

    /// The root, and then the grafts.
    pub fn parts(&self) -> impl Iterator<Item = &P> {
        std::iter::once(&self.root).chain(self.grafts.values())
    }

    /// This layout with other parts. `None`: `map` has none for one of them.
    pub fn try_map<Q>(&self, mut map: impl FnMut(&P) -> Option<Q>) -> Option<Layout<Q>> {
        let root = map(&self.root)?;
        let grafts = self.grafts.iter().map(|(inner, part)| Some((inner.clone(), map(part)?)));
        Some(Layout { root, grafts: grafts.collect::<Option<_>>()?, left_out: self.left_out.clone() })
    }
}

pub(crate) enum Step<'a> {
    /// A file of any type. `inner` is its path in the volume.
    Enter { inner: &'a Path, path: &'a Path, found: &'a Metadata },
    /// The end of a directory.
    Leave,
}

/// Whether programs still change the files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Files {
    Live,
    Still,
}

struct Walk<'a> {
    layout: &'a Layout<PathBuf>,
    files: Files,
    visit: &'a mut dyn FnMut(Step<'_>) -> anyhow::Result<()>,
    unvisited: BTreeSet<&'a Path>,
}

/// Whether a file was removed or replaced since it was listed.
fn is_gone(error: &anyhow::Error) -> bool {
    let code = error.downcast_ref().and_then(io::Error::raw_os_error);
    matches!(code, Some(libc::ENOENT | libc::ENOTDIR | libc::ELOOP | libc::ESTALE))
}

impl Walk<'_> {
    fn enter(&mut self, inner: &Path, path: &Path) -> anyhow::Result<()> {
        let named = || format!("cannot read ./{}", inner.display());
        let graft = self.layout.grafts.get(inner).inspect(|_| _ = self.unvisited.remove(inner));
        let path = graft.map_or(path, PathBuf::as_path);
        let found =
            if graft.is_some() || path == self.layout.root { fs::metadata(path) } else { path.symlink_metadata() };
        let found = found.with_context(named)?;
        (self.visit)(Step::Enter { inner, path, found: &found }).with_context(named)?;
        if !found.is_dir() {
            return Ok(());
        }
        if !self.layout.left_out.contains(inner) {
            for entry in fs::read_dir(path).with_context(named)? {
                let entry = entry.with_context(named)?;
                match self.enter(&inner.join(entry.file_name()), &entry.path()) {
                    Err(error) if self.files == Files::Live && is_gone(&error) => {}
                    entered => entered?,
                }
            }
        }
        (self.visit)(Step::Leave)
    }
}

/// Visits all files, each directory before its entries.
pub(crate) fn walk(
    layout: &Layout<PathBuf>,
    files: Files,
    visit: &mut dyn FnMut(Step<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut walk = Walk { layout, files, visit, unvisited: layout.grafts.keys().map(PathBuf::as_path).collect() };
    walk.enter(Path::new(""), &layout.root)?;
    match walk.unvisited.first() {
        Some(inner) => bail!("it lacks the directory ./{}, on which Docker mounts another volume", inner.display()),
        None => Ok(()),
    }
}

/// Opens a regular file, if possible without changing its time of access. It may have become a pipe by now.
pub fn open(path: &Path) -> io::Result<File> {
    let open = |more| File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK | more).open(path);
    open(libc::O_NOATIME)
        .or_else(|error| if error.kind() == ErrorKind::PermissionDenied { open(0) } else { Err(error) })
}

/// Whether a file may have holes. It may also be compressed.
pub(crate) fn may_be_sparse(found: &Metadata) -> bool {
    found.blocks() * 512 < found.len()
}

/// The offset of the first data from `at` on. `None`: there are none.
pub(crate) fn next_data(file: &File, at: u64) -> Option<u64> {
    seek(file, SeekFrom::Data(at)).map_or_else(|error| (error != rustix::io::Errno::NXIO).then_some(at), Some)
}

fn data_bytes(path: &Path, found: &Metadata) -> io::Result<u64> {
    if !may_be_sparse(found) {
        return Ok(found.len());
    }
    let (file, mut at, mut sum) = (open(path)?, 0, 0);
    while let Some(start) = next_data(&file, at).filter(|start| *start < found.len()) {
        at = seek(&file, SeekFrom::Hole(start)).unwrap_or(found.len()).max(start + 1);
        sum += at - start;
    }
    Ok(sum)
}

/// What a volume's files take.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Of all types, without the root.
    pub files: u64,
    /// The size of the regular ones.
    pub bytes: u64,
    /// The regular files' blocks, without holes.
    pub stored_bytes: u64,
    /// Some names in the root.
    pub names: Vec<String>,
    /// A file that has an access control list.
    pub with_acl: Option<String>,
    /// A file whose owner or group is `nobody`, which in a user namespace may stand for any ID outside of it.
    pub of_nobody: Option<String>,
    /// The root's file system, and then those that are mounted below it, each after the ones above it.
    pub disks: Vec<Disk>,
}

/// A file system, and the part of a volume's files that it has.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Disk {
    /// Where that part begins in the volume.
    pub inner: PathBuf,
    /// The file system's number.
    pub device: u64,
    /// The bytes that any user may still take.
    pub free_bytes: u64,
    /// The blocks of the part's regular files, without holes.
    pub stored_bytes: u64,
    /// The blocks of the largest of them.
    pub largest_bytes: u64,
}

impl Disk {
    /// The file system that has this path, or will have it once it is created.
    pub fn at(path: &Path) -> io::Result<Self> {
        let path = path.ancestors().find(|path| path.exists()).unwrap_or(path);
        Ok(Disk { device: path.metadata()?.dev(), free_bytes: FileSystem::of(path)?.free, ..Disk::default() })
    }
}

/// Counts the files of a volume, which programs may change meanwhile.
pub fn measure(layout: &Layout<PathBuf>) -> anyhow::Result<Usage> {
    let (mut usage, mut linked) = (Usage::default(), BTreeSet::new());
    // The index in `disks` of each directory above the file.
    let mut above = Vec::<usize>::new();
    walk(layout, Files::Live, &mut |step| {
        let Step::Enter { inner, path, found } = step else { return Ok(()) };
        let shown = || inner.to_string_lossy().replace(char::is_control, "?");
        if usage.with_acl.is_none() && has_acl(path) {
            usage.with_acl = Some(shown());
        }
        if usage.of_nobody.is_none() && [found.uid(), found.gid()].contains(&NOBODY) {
            usage.of_nobody = Some(shown());
        }
        above.truncate(inner.iter().count());
        match above.last().copied() {
            Some(disk) if found.is_dir() && usage.disks[disk].device == found.dev() => above.push(disk),
            _ if found.is_dir() => {
                usage.disks.push(Disk { inner: inner.to_string_lossy().into_owned().into(), ..Disk::at(path)? });
                above.push(usage.disks.len() - 1);
            }
            None => usage.disks.push(Disk::at(path)?),
            Some(_) => {}
        }
        if found.is_file() && (found.nlink() == 1 || linked.insert((found.dev(), found.ino()))) {
            let stored = data_bytes(path, found)?.next_multiple_of(4096);
            let disk = &mut usage.disks[above.last().copied().unwrap_or(0)];
            disk.stored_bytes += stored;
            disk.largest_bytes = disk.largest_bytes.max(stored);
            usage.bytes = usage.bytes.saturating_add(found.len());
            usage.stored_bytes += stored;
        }
        if let Some(parent) = inner.parent() {
            usage.files += 1;
            usage.names.extend((usage.names.len() < MAX_NAMES && parent.as_os_str().is_empty()).then(shown));
        }
        Ok(())
    })?;
    Ok(usage)
}
