//! Unpacks tar archives, optionally with gzip or zstd, into a [`Tree`]. File contents stay in the archive until the
//! image is written; only names and attributes are in memory.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use nix::sys::stat::makedev;
use tar::{Archive, EntryType};

use super::compression::Compression;
use super::delta::DeltaFile;
use super::extended::{self, Extended};
use super::file::Part;
use super::tree::{Data, Kind, MAX_NAME, MAX_PATH, Node, Tree};

/// The largest file name or set of extended attributes, bytes.
const MOST_BYTES: u64 = 1 << 20;
/// The length of an archive without entries: two blocks.
const LEAST_BYTES: u64 = 1024;
/// The most layers of an image. Each keeps a file open. Docker has at most 127.
const MOST_LAYERS: usize = 256;

/// The name of the entry that hides all that lower layers have in its directory.
const OPAQUE: &[u8] = b".wh..wh..opq";

/// What the archives of one image may still take. A few compressed bytes could otherwise fill the disk or the memory.
#[derive(Clone, Copy, Debug, bincode::Encode, bincode::Decode)]
pub(crate) struct Budget {
    /// Uncompressed bytes.
    bytes: u64,
    /// Entries, with the directories that they imply.
    files: u64,
    /// The bytes of names, targets of links and extended attributes, which stay in memory.
    names: u64,
}

impl Budget {
    pub(crate) const FULL: Budget = Budget { bytes: 32 << 30, files: 2_000_000, names: 512 << 20 };

    pub(crate) fn spent_since(self, before: Budget) -> Budget {
        Budget { bytes: before.bytes - self.bytes, files: before.files - self.files, names: before.names - self.names }
    }

    pub(crate) fn spend(&mut self, spent: Budget) -> Result<(), ArchiveError> {
        let over = |limit: String| {
            let text = format!("the image has more than {limit}, which is lockstep's limit");
            ArchiveError::Read(io::Error::new(io::ErrorKind::FileTooLarge, text))
        };
        let Budget { bytes, files, names } = Budget::FULL;
        self.bytes = self.bytes.checked_sub(spent.bytes).ok_or_else(|| over(format!("{} GiB", bytes >> 30)))?;
        self.files = self.files.checked_sub(spent.files).ok_or_else(|| over(format!("{files} files")))?;
        let too_many_names = || over(format!("{} MiB of names and attributes", names >> 20));
        self.names = self.names.checked_sub(spent.names).ok_or_else(too_many_names)?;
        Ok(())
    }
}

const NOTHING: Budget = Budget { bytes: 0, files: 0, names: 0 };

/// Refuses an image with too many layers, or whose layers are known to have too many bytes.
pub(crate) fn check_layers(layers: usize, bytes: u64) -> anyhow::Result<()> {
    anyhow::ensure!(layers <= MOST_LAYERS, "the image has {layers} layers (at most {MOST_LAYERS})");
    let most = Budget::FULL.bytes;
    anyhow::ensure!(bytes <= most, "the image has {} GiB (at most {})", bytes >> 30, most >> 30);
    Ok(())
}

/// An archive that cannot be unpacked.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// It cannot be read.
    #[error("cannot read the archive")]
    Read(#[source] io::Error),
    /// It is not a tar archive.
    #[error("this is neither a tar archive nor one compressed with gzip or zstd")]
    Format,
    /// It has an unsupported compression.
    #[error("the archive is compressed with {0}: lockstep takes gzip, zstd, or none")]
    Compression(&'static str),
    /// A header is not valid.
    #[error("the archive is damaged behind {after}")]
    Damaged {
        /// The last file before it.
        after: PathBuf,
        /// The error.
        #[source]
        source: io::Error,
    },
    /// The archive ends within a file.
    #[error("the archive ends within {0}: is it complete?")]
    CutShort(PathBuf),
    /// A path that leaves the image with `..`.
    #[error("{0} leads out of the image")]
    Outside(PathBuf),
    /// A hard link to a missing file or to a directory.
    #[error("{0} is a hard link to {1}, which is not a file in the archive")]
    Link(PathBuf, PathBuf),
    /// A feature that is not supported.
    #[error("{0} is {1}, which lockstep does not unpack")]
    Unsupported(PathBuf, &'static str),
}

/// An uncompressed archive. A compressed one is unpacked only as far as it is read, so that a file that is too large is
/// refused by its header.
struct Plain<'a> {
    file: Arc<DeltaFile>,
    offset: u64,
    length: u64,
    /// What `file` still lacks.
    rest: Option<Box<dyn Read + 'a>>,
}

impl<'a> Plain<'a> {
    /// Compressed data is unpacked to an unnamed file in `scratch`.
    fn of(data: &'a Data, scratch: &Path, budget: &mut Budget) -> Result<Self, ArchiveError> {
        let (length, reader) = data.open().map_err(ArchiveError::Read)?;
        let mut start = Vec::new();
        reader.take(Compression::MAGIC_BYTES).read_to_end(&mut start).map_err(ArchiveError::Read)?;
        if let Some(compression) = Compression::of(&start).map_err(ArchiveError::Compression)? {
            let file = Arc::new(tempfile::tempfile_in(scratch).map_err(ArchiveError::Read)?.into());
            let rest = Some(compression.decoder(data.open().map_err(ArchiveError::Read)?.1));
            return Ok(Plain { file, offset: 0, length: 0, rest });
        }
        budget.spend(Budget { bytes: length, ..NOTHING })?;
        let (file, offset) = match data {
            Data::Part { file, offset, .. } => (file.clone(), *offset),
            Data::File(path) => (Arc::new(File::open(path).map_err(ArchiveError::Read)?.into()), 0),
            Data::Bytes(_) => return Err(ArchiveError::Format),
        };
        Ok(Plain { file, offset, length, rest: None })
    }

    /// Unpacks the bytes before `end`, and the header after them.
    fn reach(&mut self, end: u64, budget: &mut Budget) -> Result<(), ArchiveError> {
        const STEP: u64 = 1 << 20;
        let missing = end.saturating_add(LEAST_BYTES).saturating_sub(self.length);
        let Some(rest) = self.rest.as_mut().filter(|_| missing > 0) else { return Ok(()) };
        budget.clone().spend(Budget { bytes: missing, ..NOTHING })?;
        let mut file = BufWriter::with_capacity(STEP as usize, self.file.own());
        let bytes = io::copy(&mut rest.take(missing.max(STEP)), &mut file).map_err(ArchiveError::Read)?;
        file.flush().map_err(ArchiveError::Read)?;
        self.length += bytes;
        budget.spend(Budget { bytes, ..NOTHING })
    }

    /// Reads what follows the last entry, since the checksum of compressed data is at its end.
    fn finish(self, budget: &mut Budget) -> Result<(), ArchiveError> {
        let Some(rest) = self.rest else { return Ok(()) };
        let bytes = io::copy(&mut rest.take(budget.bytes + 1), &mut io::sink()).map_err(ArchiveError::Read)?;
        budget.spend(Budget { bytes, ..NOTHING })
    }
}

/// An archive's entry for a path.
#[derive(Clone)]
pub(crate) enum Entry {
    Node(Node, Extended),
    /// Another name for the file at this path.
    HardLink(PathBuf),
}

/// Unpacks an archive into `tree` and replaces files that exist. `is_layer`: names that begin with `.wh.` remove files
/// of lower layers of a container image.
pub fn unpack(tree: &mut Tree, data: &Data, is_layer: bool, scratch: &Path) -> Result<(), ArchiveError> {
    unpack_within(tree, data, is_layer, scratch, &mut { Budget::FULL })
}

/// The same for one of several archives of an image.
pub(crate) fn unpack_within(
    tree: &mut Tree,
    data: &Data,
    is_layer: bool,
    scratch: &Path,
    budget: &mut Budget,
) -> Result<(), ArchiveError> {
    apply(tree, list(data, is_layer, scratch, budget)?, is_layer, budget)
}

/// The entries of an archive, in their order.
pub(crate) fn list(
    data: &Data,
    is_layer: bool,
    scratch: &Path,
    budget: &mut Budget,
) -> Result<Vec<(PathBuf, Entry)>, ArchiveError> {
    let mut archive = Plain::of(data, scratch, budget)?;
    archive.reach(0, budget)?;
    if is_layer && archive.length == 0 {
        return Ok(Vec::new());
    }
    let entries = read(&mut archive, budget)?;
    archive.finish(budget).map(|()| entries)
}

/// Puts the entries of an archive into `tree`.
pub(crate) fn apply(
    tree: &mut Tree,
    entries: Vec<(PathBuf, Entry)>,
    is_layer: bool,
    budget: &mut Budget,
) -> Result<(), ArchiveError> {
    // A layer only removes files of lower layers, never its own, regardless of the order in the archive.
    let (hidden, entries): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|(path, _)| is_layer && name(path).starts_with(b".wh."));
    // A directory that replaces a symbolic link does so first. Otherwise its whiteouts would hit the link's target.
    let is_directory = |entry: &Entry| matches!(entry, Entry::Node(Node { kind: Kind::Directory(_), .. }, _));
    let opaque = hidden.iter().filter(|(path, _)| name(path) == OPAQUE).filter_map(|(path, _)| path.parent());
    let listed = entries.iter().filter(|(_, entry)| !hidden.is_empty() && is_directory(entry));
    for directory in BTreeSet::from_iter(opaque.chain(listed.map(|(path, _)| path.as_path()))) {
        if tree.find(directory).is_some_and(|id| matches!(tree.node(id).kind, Kind::Link(_))) {
            tree.insert(directory, Node::directory());
        }
    }
    for (path, _) in hidden {
        let directory = path.parent().unwrap_or(Path::new(""));
        match name(&path) {
            OPAQUE => tree.clear(directory),
            // Metadata of the file system on which the layer was made.
            other if other.starts_with(b".wh..wh.") => {}
            b".wh." | b".wh.." | b".wh..." => return Err(ArchiveError::Unsupported(path, "a whiteout of no file")),
            other => tree.remove(&directory.join(OsStr::from_bytes(&other[4..]))),
        }
    }
    for (path, entry) in entries {
        let before = tree.nodes();
        match entry {
            Entry::Node(node, extended) => {
                let id = tree.insert(&path, node);
                tree.set_extended(id, extended);
            }
            Entry::HardLink(to) => {
                let target = tree.find(&to).filter(|&id| !matches!(tree.node(id).kind, Kind::Directory(_)));
                let Some(target) = target else { return Err(ArchiveError::Link(path, to)) };
                tree.link(&path, target);
            }
        }
        let implied = (tree.nodes() - before).saturating_sub(1) as u64;
        budget.spend(Budget { files: implied, names: implied * MAX_NAME as u64, ..NOTHING })?;
    }
    Ok(())
}

fn name(path: &Path) -> &[u8] {
    path.file_name().unwrap_or_default().as_bytes()
}

/// Reads all entries of an archive. Long names and attributes before a file's header are read here, because the crate
/// does not limit their length.
fn read(archive: &mut Plain, budget: &mut Budget) -> Result<Vec<(PathBuf, Entry)>, ArchiveError> {
    let (file, most) = (archive.file.clone(), if archive.rest.is_some() { u64::MAX } else { archive.length });
    let mut reader = Archive::new(Part::new(&*file, archive.offset, most));
    let mut entries = Vec::new();
    let mut ahead = Ahead::default();
    let mut last = PathBuf::from("its beginning");
    for entry in reader.entries_with_seek().map_err(ArchiveError::Read)?.raw(true) {
        let mut entry = match entry {
            Ok(entry) => entry,
            Err(_) if entries.is_empty() => return Err(ArchiveError::Format),
            Err(source) => return Err(ArchiveError::Damaged { after: last, source }),
        };
        let (kind, size) = (entry.header().entry_type(), entry.size());
        let offset = entry.raw_file_position();
        archive.reach(offset.saturating_add(size), budget)?;
        if offset.checked_add(size).is_none_or(|end| end > archive.length) {
            return Err(ArchiveError::CutShort(PathBuf::from(OsStr::from_bytes(&entry.path_bytes()))));
        }
        if kind.is_pax_global_extensions() {
            continue; // comments, as Git writes them
        }
        if kind.is_gnu_longname() || kind.is_gnu_longlink() || kind.is_pax_local_extensions() {
            if size > MOST_BYTES {
                return Err(ArchiveError::Unsupported(last, "followed by a name of more than 1 MiB"));
            }
            budget.spend(Budget { names: size, ..NOTHING })?;
            let mut bytes = Vec::with_capacity(size as usize);
            entry.read_to_end(&mut bytes).map_err(ArchiveError::Read)?;
            ahead.read(kind, bytes).map_err(|source| ArchiveError::Damaged { after: last.clone(), source })?;
            continue;
        }
        let ahead = std::mem::take(&mut ahead);
        let header = entry.header();
        let path = ahead.path.unwrap_or_else(|| entry.path_bytes().into_owned());
        if path.len() > MAX_PATH {
            return Err(ArchiveError::Unsupported(last, "followed by a path that is too long for Linux"));
        }
        // Very old archives have no type for directories.
        let kind = if kind == EntryType::Regular && path.ends_with(b"/") { EntryType::Directory } else { kind };
        let path = inside(Path::new(OsStr::from_bytes(&path)))?;
        let target = ahead.link.or_else(|| entry.link_name_bytes().map(|name| name.into_owned())).unwrap_or_default();
        if target.len() > MAX_PATH {
            return Err(ArchiveError::Unsupported(path, "a link to a path that is too long for Linux"));
        }
        budget.spend(Budget { files: 1, names: (path.as_os_str().len() + target.len()) as u64, ..NOTHING })?;
        let number =
            |field: io::Result<u64>| field.map_err(|source| ArchiveError::Damaged { after: last.clone(), source });
        if ahead.size.is_some_and(|real| real != size) {
            return Err(ArchiveError::Unsupported(path, "larger than 8 GiB, or has holes"));
        }
        let device = || {
            let (major, minor) = (header.device_major().ok().flatten(), header.device_minor().ok().flatten());
            makedev(major.unwrap_or(0).into(), minor.unwrap_or(0).into()) as u32
        };
        let kind = match kind {
            EntryType::Regular | EntryType::Continuous => {
                Kind::File(Data::Part { file: archive.file.clone(), offset: archive.offset + offset, length: size })
            }
            EntryType::Directory => Kind::Directory(Default::default()),
            EntryType::Symlink => Kind::Link(target),
            EntryType::Link => {
                let to = inside(Path::new(OsStr::from_bytes(&target)))?;
                last.clone_from(&path);
                entries.push((path, Entry::HardLink(to)));
                continue;
            }
            EntryType::Char => Kind::Special(0o020000, device()),
            EntryType::Block => Kind::Special(0o060000, device()),
            EntryType::Fifo => Kind::Special(0o010000, 0),
            EntryType::GNUSparse => return Err(ArchiveError::Unsupported(path, "a file with holes")),
            _ => return Err(ArchiveError::Unsupported(path, "of an unknown type")),
        };
        let node = Node {
            kind,
            permissions: number(header.mode().map(u64::from))? as u32 & 0o7777,
            user: ahead.user.map_or_else(|| number(header.uid()), Ok)? as u32,
            group: ahead.group.map_or_else(|| number(header.gid()), Ok)? as u32,
            modified: number(header.mtime())?,
        };
        last.clone_from(&path);
        entries.push((path, Entry::Node(node, ahead.extended)));
    }
    if entries.is_empty() && archive.length < LEAST_BYTES { Err(ArchiveError::Format) } else { Ok(entries) }
}

/// Calls `visit` with the path, the size and the contents of each regular file in a stream, in constant memory. The
/// crate's reader loses the size of a file above 8 GiB that has a binary attribute.
pub fn for_each_file(
    mut stream: impl Read,
    mut visit: impl FnMut(&[u8], u64, &mut dyn Read) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    const BLOCK_BYTES: u64 = 512;
    let (mut header, mut ahead) = (tar::Header::new_old(), Ahead::default());
    loop {
        stream.read_exact(header.as_mut_bytes())?;
        if header.as_bytes().iter().all(|byte| *byte == 0) {
            return Ok(io::copy(&mut stream, &mut io::sink()).map(drop)?);
        }
        let (kind, size) = (header.entry_type(), ahead.size.map_or_else(|| header.entry_size(), Ok)?);
        let mut contents = stream.by_ref().take(size);
        if kind.is_gnu_longname() || kind.is_gnu_longlink() || kind.is_pax_local_extensions() {
            anyhow::ensure!(size <= MOST_BYTES, "the archive has a name of more than 1 MiB");
            let mut bytes = Vec::new();
            contents.read_to_end(&mut bytes)?;
            ahead.read(kind, bytes)?;
        } else {
            let path = std::mem::take(&mut ahead).path.unwrap_or_else(|| header.path_bytes().into_owned());
            if kind.is_file() {
                visit(&path, size, &mut contents)?;
            }
        }
        let rest = contents.limit().saturating_add(size.wrapping_neg() % BLOCK_BYTES);
        io::copy(&mut stream.by_ref().take(rest), &mut io::sink())?;
    }
}

/// The path relative to the root, without `.`. Fails if it contains `..`.
fn inside(path: &Path) -> Result<PathBuf, ArchiveError> {
    let parts = path.components().filter(|part| !matches!(part, Component::RootDir | Component::CurDir));
    let parts = parts.map(|part| match part {
        Component::Normal(name) => Ok(name),
        _ => Err(ArchiveError::Outside(path.into())),
    });
    parts.collect()
}

/// Values for the next entry that do not fit into its header.
#[derive(Default)]
struct Ahead {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    size: Option<u64>,
    user: Option<u64>,
    group: Option<u64>,
    extended: Extended,
}

/// Takes the key and the value of a pax record: `LENGTH KEY=VALUE` and a newline. The crate's reader ends a record at
/// the first newline, which binary values may contain.
fn take_record<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let space = rest.iter().position(|&byte| byte == b' ')?;
    let record = rest.split_off(..std::str::from_utf8(&rest[..space]).ok()?.parse().ok()?)?;
    let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
    let equals = record.iter().position(|&byte| byte == b'=')?;
    Some((&record[..equals], &record[equals + 1..]))
}

impl Ahead {
    fn read(&mut self, kind: EntryType, mut bytes: Vec<u8>) -> io::Result<()> {
        if !kind.is_pax_local_extensions() {
            bytes.truncate(bytes.iter().position(|&byte| byte == 0).unwrap_or(bytes.len()));
            let field = if kind.is_gnu_longname() { &mut self.path } else { &mut self.link };
            *field = Some(bytes);
            return Ok(());
        }
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            let (key, value) = take_record(&mut rest).ok_or_else(|| io::Error::other("malformed pax extension"))?;
            let number = || std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
            match key {
                b"path" => self.path = Some(value.to_vec()),
                b"linkpath" => self.link = Some(value.to_vec()),
                b"size" | b"GNU.sparse.realsize" | b"GNU.sparse.size" => self.size = number(),
                b"uid" => self.user = number(),
                b"gid" => self.group = number(),
                key => {
                    let name = key.strip_prefix(b"SCHILY.xattr.").filter(|name| extended::is_kept(name));
                    self.extended.extend(name.map(|name| (name.to_vec(), value.to_vec())));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unpacked(archive: tar::Builder<File>) -> Result<Tree, ArchiveError> {
        let file = Arc::new(DeltaFile::from(archive.into_inner().unwrap()));
        let length = file.length().unwrap();
        let (data, mut tree) = (Data::Part { file, offset: 0, length }, Tree::default());
        unpack(&mut tree, &data, false, Path::new("/tmp")).map(|()| tree)
    }

    #[test]
    fn the_layers_of_an_image_share_its_limits() {
        let mut archive = tar::Builder::new(flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast()));
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&std::fs::metadata("/dev/null").unwrap());
        header.set_entry_type(EntryType::Regular);
        header.set_size(100_000);
        archive.append_data(&mut header, "a/b/c/d", io::repeat(0).take(100_000)).unwrap();
        let layer = Data::Bytes(archive.into_inner().unwrap().finish().unwrap());
        let full = Budget::FULL;
        for (mut budget, named) in [
            (Budget { bytes: 150_000, ..full }, "GiB"),
            (Budget { files: 7, ..full }, "files"),
            (Budget { names: 1000, ..full }, "names"),
        ] {
            let mut unpack = || unpack_within(&mut Tree::default(), &layer, true, Path::new("/tmp"), &mut budget);
            unpack().unwrap();
            let error = format!("{:?}", unpack().unwrap_err());
            assert!(error.contains(named), "{error}");
        }
    }

    #[test]
    fn a_path_without_end_is_refused_at_once() {
        let (mut header, path) = (tar::Header::new_gnu(), "a/".repeat(200_000));
        header.set_size(0);
        let mut archive = tar::Builder::new(tempfile::tempfile().unwrap());
        archive.append_data(&mut header, path, io::empty()).unwrap();
        let result = unpacked(archive);
        assert!(matches!(result, Err(ArchiveError::Unsupported(..))), "{result:?}");
    }

    #[test]
    fn a_link_names_missing_directories_but_not_without_end() {
        let with_link = |names: usize| {
            let mut archive = tar::Builder::new(tempfile::tempfile().unwrap());
            let mut header = tar::Header::new_gnu();
            header.set_metadata(&std::fs::metadata("/").unwrap());
            header.set_size(0);
            header.set_entry_type(EntryType::Symlink);
            archive.append_link(&mut header, "link", "../a/".repeat(names)).unwrap();
            header.set_entry_type(EntryType::Regular);
            archive.append_data(&mut header, "link/file", io::empty()).unwrap();
            unpacked(archive)
        };
        let tree = with_link(3).unwrap();
        assert!(tree.find(Path::new("a/file")).is_some());
        assert_eq!(tree.walk().count(), 4, "the root, `link`, `a` and `a/file`");
        let result = with_link(200_000);
        assert!(matches!(result, Err(ArchiveError::Unsupported(..))), "{result:?}");
    }
}
