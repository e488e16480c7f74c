//! A file tree in memory, from which an image is written. File contents are only read when the image is written.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::delta::DeltaFile;
pub use super::extended::Extended;
use super::file::{Part, naming};
use super::scan::{Access, access, scan};

/// The number of a node in its [`Tree`].
pub type NodeId = usize;
/// The root directory.
pub const ROOT: NodeId = 0;

/// The bytes of a regular file.
#[derive(Clone, Debug)]
pub enum Data {
    /// Bytes in memory.
    Bytes(Vec<u8>),
    /// A whole file of this host.
    File(PathBuf),
    /// A part of a file: `length` bytes from `offset`.
    Part {
        /// The file, for example an archive.
        file: Arc<DeltaFile>,
        /// The position of the first byte.
        offset: u64,
        /// The number of bytes.
        length: u64,
    },
}

impl Data {
    /// The length and a reader. Errors name the file.
    pub fn open(&self) -> io::Result<(u64, Box<dyn Read + '_>)> {
        Ok(match self {
            Data::Bytes(bytes) => (bytes.len() as u64, Box::new(bytes.as_slice())),
            Data::File(path) => {
                let open = || File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
                let (length, file) = open().map_err(|error| naming(path, error))?;
                (length, Box::new(file))
            }
            Data::Part { file, offset, length } => (*length, Box::new(Part::new(&**file, *offset, *length))),
        })
    }

    /// Calls `visit` with all bytes, piece by piece, and returns their number.
    pub fn scan(&self, mut visit: impl FnMut(&[u8])) -> io::Result<u64> {
        match self {
            Data::Bytes(bytes) => {
                visit(bytes);
                Ok(bytes.len() as u64)
            }
            Data::File(path) => {
                let read = |file: File| {
                    let length = file.metadata()?.len();
                    scan(&file.into(), 0..length, Access::Read, visit).map(|()| length)
                };
                File::open(path).and_then(read).map_err(|error| naming(path, error))
            }
            Data::Part { file, offset, length } => {
                scan(file, *offset..offset + length, access(), visit).map(|()| *length)
            }
        }
    }

    /// All bytes. Fails if there are more than `limit`.
    pub fn read(&self, limit: u64) -> io::Result<Vec<u8>> {
        let (length, reader) = self.open()?;
        if length > limit {
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("{length} bytes (at most {limit})")));
        }
        let mut bytes = Vec::with_capacity(length as usize);
        reader.take(length).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

/// The type and contents of a node.
#[derive(Clone, Debug)]
pub enum Kind {
    /// A directory: its entries by name.
    Directory(BTreeMap<Vec<u8>, NodeId>),
    /// A regular file.
    File(Data),
    /// A symbolic link to this path.
    Link(Vec<u8>),
    /// A character device, block device, fifo or socket: its type (`S_IFMT`) and device number.
    Special(u32, u32),
}

/// A file of any type.
#[derive(Clone, Debug)]
pub struct Node {
    /// The type and contents.
    pub kind: Kind,
    /// Permissions, with the set-user-ID, set-group-ID and sticky bits.
    pub permissions: u32,
    /// Its owner.
    pub user: u32,
    /// Its group.
    pub group: u32,
    /// The time of the last modification, in seconds since 1970 UTC.
    pub modified: u64,
}

impl Node {
    /// A directory that belongs to root and that everybody may read.
    pub fn directory() -> Self {
        Node { kind: Kind::Directory(BTreeMap::new()), permissions: 0o755, user: 0, group: 0, modified: 0 }
    }

    /// A regular file that belongs to root and that everybody may read.
    pub fn file(bytes: Vec<u8>) -> Self {
        Node { kind: Kind::File(Data::Bytes(bytes)), permissions: 0o644, ..Node::directory() }
    }

    /// The node for `path` on this host. A directory is empty.
    pub fn of_host(path: &Path, found: &fs::Metadata) -> io::Result<Self> {
        let kind = if found.is_dir() {
            Kind::Directory(BTreeMap::new())
        } else if found.is_symlink() {
            Kind::Link(fs::read_link(path)?.into_os_string().into_vec())
        } else if found.is_file() {
            Kind::File(Data::File(path.into()))
        } else {
            let has_number = found.file_type().is_char_device() || found.file_type().is_block_device();
            Kind::Special(found.mode() & 0o170000, if has_number { found.rdev() as u32 } else { 0 })
        };
        Ok(Node {
            kind,
            permissions: found.mode() & 0o7777,
            user: found.uid(),
            group: found.gid(),
            modified: found.mtime().try_into().unwrap_or(0),
        })
    }
}

/// The longest path that Linux opens, bytes. A longer one takes very long to follow.
pub(crate) const MAX_PATH: usize = 4096;

/// The longest name in a directory, bytes.
pub const MAX_NAME: usize = 255;

/// A file tree.
#[derive(Clone, Debug)]
pub struct Tree {
    nodes: Vec<Node>,
    /// Only of the nodes that have any.
    extended: BTreeMap<NodeId, Extended>,
}

impl Default for Tree {
    fn default() -> Self {
        Tree { nodes: vec![Node::directory()], extended: BTreeMap::new() }
    }
}

impl Tree {
    /// The node with this number.
    pub fn node(&self, id: NodeId) -> &Node {
        &self.nodes[id]
    }

    /// The number of nodes that were ever added.
    pub(crate) fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// The extended attributes of a node, if it has any.
    pub fn extended(&self, id: NodeId) -> Option<&Extended> {
        self.extended.get(&id)
    }

    /// Replaces the extended attributes of a node.
    pub fn set_extended(&mut self, id: NodeId, extended: Extended) {
        if extended.is_empty() {
            self.extended.remove(&id);
        } else {
            self.extended.insert(id, extended);
        }
    }

    /// The node at `path`. The last part of the path is not followed if it is a symbolic link.
    pub fn find(&self, path: &Path) -> Option<NodeId> {
        let Some(name) = names(path).next_back() else { return Some(ROOT) };
        let way = self.follow(Way::begin(path.parent()?));
        if way.left.is_empty() { self.entry(way.directory(), name) } else { None }
    }

    /// The node at `path`, with all symbolic links followed.
    pub fn resolve(&self, path: &Path) -> Option<NodeId> {
        let way = self.follow(Way::begin(path));
        match way.left.as_slice() {
            [] => Some(way.directory()),
            // Anything but a directory. A link that is left over here is part of a loop.
            [name] => self.entry(way.directory(), name).filter(|&id| !matches!(self.nodes[id].kind, Kind::Link(_))),
            _ => None,
        }
    }

    /// All nodes with their paths. A directory comes before its entries.
    pub fn walk(&self) -> impl Iterator<Item = (PathBuf, NodeId)> {
        let mut ahead = vec![(PathBuf::from("/"), ROOT)];
        std::iter::from_fn(move || {
            let (path, id) = ahead.pop()?;
            if let Kind::Directory(entries) = &self.nodes[id].kind {
                ahead.extend(entries.iter().rev().map(|(name, &id)| (path.join(OsStr::from_bytes(name)), id)));
            }
            Some((path, id))
        })
    }

    fn entry(&self, directory: NodeId, name: &[u8]) -> Option<NodeId> {
        match &self.nodes[directory].kind {
            Kind::Directory(entries) => entries.get(name).copied(),
            _ => None,
        }
    }

    /// Follows a path through directories and links to directories as far as they exist. No link leads out of the tree.
    fn follow(&self, mut way: Way) -> Way {
        /// The same limit as in Linux.
        const MOST_LINKS: usize = 40;
        while let Some(name) = way.left.pop() {
            if name == b".." {
                way.passed.truncate(way.passed.len().max(2) - 1);
                continue;
            }
            match self.entry(way.directory(), &name).map(|id| (id, &self.nodes[id].kind)) {
                Some((id, Kind::Directory(_))) => way.passed.push(id),
                Some((_, Kind::Link(target))) if way.links < MOST_LINKS => {
                    way.links += 1;
                    if target.starts_with(b"/") {
                        way.passed.truncate(1);
                    }
                    let names = target.split(|&byte| byte == b'/').filter(|name| !matches!(name, [] | [b'.']));
                    way.left.extend(names.rev().map(<[u8]>::to_vec));
                }
                _ => {
                    way.left.push(name);
                    break;
                }
            }
        }
        way
    }

    /// Puts a node at `path` and replaces what is there. Creates missing parent directories. An existing directory
    /// keeps its entries.
    pub fn insert(&mut self, path: &Path, node: Node) -> NodeId {
        let parent = self.directory_at(path.parent().unwrap_or(Path::new("")));
        let Some(name) = names(path).next_back() else {
            let Kind::Directory(entries) = std::mem::replace(&mut self.nodes[ROOT], node).kind else { return ROOT };
            self.nodes[ROOT].kind = Kind::Directory(entries);
            return ROOT;
        };
        let old = self.entries(parent).get(name).copied();
        if let Some(old) = old
            && let Kind::Directory(entries) = &mut self.nodes[old].kind
            && matches!(node.kind, Kind::Directory(_))
        {
            let entries = std::mem::take(entries);
            self.nodes[old] = Node { kind: Kind::Directory(entries), ..node };
            return old;
        }
        self.nodes.push(node);
        let id = self.nodes.len() - 1;
        self.entries(parent).insert(name.into(), id);
        id
    }

    /// Adds another name for a node: a hard link.
    pub fn link(&mut self, path: &Path, target: NodeId) {
        let parent = self.directory_at(path.parent().unwrap_or(Path::new("")));
        if let Some(name) = names(path).next_back() {
            self.entries(parent).insert(name.into(), target);
        }
    }

    /// Removes the node at `path` and everything below it.
    pub fn remove(&mut self, path: &Path) {
        if let Some(parent) = self.resolve(path.parent().unwrap_or(Path::new("")))
            && let Kind::Directory(entries) = &mut self.nodes[parent].kind
            && let Some(name) = names(path).next_back()
        {
            entries.remove(name);
        }
    }

    /// Empties the directory at `path`, if there is one.
    pub fn clear(&mut self, path: &Path) {
        if let Some(directory) = self.resolve(path)
            && let Kind::Directory(entries) = &mut self.nodes[directory].kind
        {
            entries.clear();
        }
    }

    /// Copies a directory of another tree to `path`, with all that is in it.
    pub fn graft(&mut self, path: &Path, other: &Tree, directory: NodeId) {
        let bare = |id: NodeId| match &other.nodes[id] {
            Node { kind: Kind::Directory(_), permissions, user, group, modified } => {
                Node { permissions: *permissions, user: *user, group: *group, modified: *modified, ..Node::directory() }
            }
            node => node.clone(),
        };
        let mut copies = BTreeMap::from([(directory, self.insert(path, bare(directory)))]);
        let mut ahead = vec![directory];
        while let Some(id) = ahead.pop() {
            let copy = copies[&id];
            self.set_extended(copy, other.extended(id).cloned().unwrap_or_default());
            let Kind::Directory(entries) = &other.nodes[id].kind else { continue };
            for (name, &entry) in entries {
                let entry = *copies.entry(entry).or_insert_with(|| {
                    ahead.push(entry);
                    self.nodes.push(bare(entry));
                    self.nodes.len() - 1
                });
                self.entries(copy).insert(name.clone(), entry);
            }
        }
    }

    /// Copies everything below `from` in this host's file system to `path`.
    pub fn insert_host(&mut self, path: &Path, from: &Path) -> io::Result<()> {
        self.insert_host_node(path, from, &mut BTreeMap::new())
    }

    fn insert_host_node(
        &mut self,
        path: &Path,
        from: &Path,
        linked: &mut BTreeMap<(u64, u64), NodeId>,
    ) -> io::Result<()> {
        let found = fs::symlink_metadata(from).map_err(|error| naming(from, error))?;
        let identity = (found.dev(), found.ino());
        if let Some(&id) = linked.get(&identity) {
            self.link(path, id);
            return Ok(());
        }
        let id = self.insert(path, Node::of_host(from, &found)?);
        self.set_extended(id, super::extended::of_host(from).map_err(|error| naming(from, error))?);
        if found.is_dir() {
            for entry in fs::read_dir(from)? {
                let entry = entry?;
                self.insert_host_node(&path.join(entry.file_name()), &entry.path(), linked)?;
            }
        } else if found.nlink() > 1 {
            linked.insert(identity, id);
        }
        Ok(())
    }

    fn entries(&mut self, directory: NodeId) -> &mut BTreeMap<Vec<u8>, NodeId> {
        match &mut self.nodes[directory].kind {
            Kind::Directory(entries) => entries,
            _ => unreachable!("`directory_at` gives directories"),
        }
    }

    /// The directory at `path`. Creates it if it is missing.
    fn directory_at(&mut self, path: &Path) -> NodeId {
        let mut way = self.follow(Way::begin(path));
        while let Some(name) = way.left.pop() {
            self.nodes.push(Node::directory());
            let made = self.nodes.len() - 1;
            self.entries(way.directory()).insert(name, made);
            way.passed.push(made);
            way = self.follow(way);
        }
        way.directory()
    }
}

/// How far a path was followed.
struct Way {
    /// The directories from the root on.
    passed: Vec<NodeId>,
    /// The names that are left, in reverse order.
    left: Vec<Vec<u8>>,
    /// The number of symbolic links that were followed.
    links: usize,
}

impl Way {
    fn begin(path: &Path) -> Self {
        Way { passed: vec![ROOT], left: names(path).rev().map(<[u8]>::to_vec).collect(), links: 0 }
    }

    /// The last directory.
    fn directory(&self) -> NodeId {
        self.passed[self.passed.len() - 1]
    }
}

/// The parts of a path. `..` is ignored, so no path leads out of the image.
fn names(path: &Path) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.components().filter_map(|part| match part {
        std::path::Component::Normal(name) => Some(name.as_bytes()),
        _ => None,
    })
}
