//! Writes a [`Tree`] as an EROFS file system, and reads such an image.
//!
//! The data is uncompressed and each file begins on a new block, so that a guest can map it directly. The same tree
//! always gives the same bytes.
//!
//! Source: Linux, `fs/erofs/erofs_fs.h` and `Documentation/filesystems/erofs.rst`.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, BufWriter, Read, Write};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use lockstep_abi::root_image::{MAGIC, SUPERBLOCK};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::delta::{DeltaFile, Draft, Piece};
use super::tree::{Data, Kind, MAX_NAME, MAX_PATH, Node, NodeId, ROOT, Tree};
use super::{copy, extended};

const BLOCK: u64 = 4096;
/// The number of an inode is its offset in slots of this size.
const SLOT: u64 = 32;
/// Inodes begin at this block.
const INODES_AT: u64 = 1;
/// Linux copies a file of this size faster than this process does.
const LARGE_FILE: u64 = 64 << 10;

/// `erofs_super_block`, without the zeros at its end.
#[derive(IntoBytes, FromBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Superblock {
    magic: [u8; 4],
    checksum: U32,
    compatible_features: U32,
    block_bits: u8,
    extension_slots: u8,
    root: U16,
    inodes: U64,
    build_time: U64,
    build_time_ns: U32,
    blocks: U32,
    inodes_at: U32,
    attributes_at: U32,
    rest: [u8; 80],
}

/// `erofs_inode_extended`.
#[derive(IntoBytes, FromBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Inode {
    format: U16,
    attributes: U16,
    mode: U16,
    reserved: U16,
    size: U64,
    /// The first block of its data, or its device number.
    place: U32,
    number: U32,
    user: U32,
    group: U32,
    modified: U64,
    modified_ns: U32,
    links: U32,
    reserved2: [u8; 16],
}

/// `erofs_dirent`.
#[derive(IntoBytes, FromBytes, Immutable, KnownLayout)]
#[repr(C)]
struct DirectoryEntry {
    inode: U64,
    name_at: U16,
    kind: u8,
    reserved: u8,
}

/// Writes the tree to `out`, in whole blocks.
pub fn write(tree: &Tree, out: impl Write) -> io::Result<()> {
    write_to(tree, out, None).map(drop)
}

/// Like [`write()`]. The draft takes the files of lockstep's own images from there.
pub(crate) fn write_draft(tree: &Tree, draft: &mut Draft) -> io::Result<Places> {
    write_to(tree, draft.content().own().try_clone()?, Some(draft))
}

/// Where an image has the regular files of its tree.
pub(crate) struct Places {
    /// The bytes of each file, in ascending order.
    pub files: Vec<Range<u64>>,
    /// The first block of each [`Data::Part`].
    parts: BTreeMap<(*const DeltaFile, u64, u64), u64>,
}

impl Places {
    /// The offset of this part of a file. `None`: the image does not have it.
    pub(crate) fn of(&self, data: &Data) -> Option<u64> {
        let Data::Part { file, offset, length } = data else { return None };
        self.parts.get(&(Arc::as_ptr(file), *offset, *length)).map(|block| block * BLOCK)
    }
}

/// With a `draft`, `out` is its file.
fn write_to(tree: &Tree, out: impl Write, mut draft: Option<&mut Draft>) -> io::Result<Places> {
    let mut out = BufWriter::with_capacity(1 << 20, out);
    let layout = Layout::of(tree)?;
    let count = layout.order.len() as u64;
    let inode_blocks = layout.inode_bytes.div_ceil(BLOCK);

    // Compute the positions of all data before writing.
    let mut sizes = Vec::with_capacity(layout.order.len());
    for &id in &layout.order {
        sizes.push(match &tree.node(id).kind {
            Kind::Directory(_) => layout.directory(tree, id).len() as u64,
            Kind::File(data) => data.open()?.0,
            Kind::Link(target) => target.len() as u64,
            Kind::Special(..) => 0,
        });
    }
    let mut next = INODES_AT + inode_blocks;
    let mut places = Vec::with_capacity(sizes.len());
    // Copies of one part of a file share their blocks, as those of two services with one image.
    let mut parts = BTreeMap::new();
    for (&id, &size) in layout.order.iter().zip(&sizes) {
        let place = match &tree.node(id).kind {
            Kind::File(Data::Part { file, offset, length: 1.. }) => {
                *parts.entry((Arc::as_ptr(file), *offset, size)).or_insert(next)
            }
            _ => next,
        };
        places.push(place);
        next = next.max(place + size.div_ceil(BLOCK));
    }
    let blocks = u32::try_from(next).map_err(|_| io::Error::other("the files are too large for an image (16 TiB)"))?;

    let superblock = Superblock {
        magic: MAGIC,
        checksum: 0.into(),
        compatible_features: 0.into(),
        block_bits: BLOCK.trailing_zeros() as u8,
        extension_slots: 0,
        root: 0.into(),
        inodes: count.into(),
        build_time: 0.into(),
        build_time_ns: 0.into(),
        blocks: blocks.into(),
        inodes_at: (INODES_AT as u32).into(),
        attributes_at: 0.into(),
        rest: [0; 80],
    };
    out.write_all(&[0; SUPERBLOCK])?;
    out.write_all(superblock.as_bytes())?;
    pad(&mut out, (SUPERBLOCK + size_of::<Superblock>()) as u64)?;

    for (index, &id) in layout.order.iter().enumerate() {
        let node = tree.node(id);
        let place = match node.kind {
            Kind::Special(_, device) => device,
            _ => places[index] as u32,
        };
        let attributes = attributes(tree, id)?;
        let inode = Inode {
            format: 1.into(), // extended inode, data in whole blocks
            attributes: extended::words(attributes.len()).into(),
            mode: ((file_type(node) | node.permissions) as u16).into(),
            reserved: 0.into(),
            size: sizes[index].into(),
            place: place.into(),
            number: (index as u32 + 1).into(),
            user: node.user.into(),
            group: node.group.into(),
            modified: node.modified.into(),
            modified_ns: 0.into(),
            links: layout.links[&id].into(),
            reserved2: [0; 16],
        };
        out.write_all(inode.as_bytes())?;
        out.write_all(&attributes)?;
        out.write_all(&[0; size_of::<Inode>()][..inode_bytes(&attributes) - size_of::<Inode>() - attributes.len()])?;
    }
    pad(&mut out, layout.inode_bytes)?;

    let (mut next, mut files) = (INODES_AT + inode_blocks, Vec::new());
    for ((&id, &size), &place) in layout.order.iter().zip(&sizes).zip(&places) {
        if place < next {
            continue;
        }
        next += size.div_ceil(BLOCK);
        match &tree.node(id).kind {
            Kind::Directory(_) => out.write_all(&layout.directory(tree, id))?,
            Kind::Link(target) => out.write_all(target)?,
            Kind::File(data) => {
                files.push(place * BLOCK..place * BLOCK + size);
                match (data, &mut draft) {
                    // The other image has the zeros after the file's end too.
                    (Data::Part { file, offset, .. }, Some(draft)) if file.digest().is_some() => {
                        out.flush()?;
                        draft.append(file, *offset..offset + size.next_multiple_of(BLOCK))?;
                        continue;
                    }
                    (Data::Part { file, offset, length: LARGE_FILE.. }, Some(draft)) => {
                        out.flush()?;
                        let append = |it: Piece<'_>| copy::append(it.file, it.part, draft.content().own());
                        file.pieces(*offset..offset + size).try_for_each(append)?;
                    }
                    _ => copy_data(data, size, &mut out)?,
                }
            }
            Kind::Special(..) => {}
        }
        pad(&mut out, size)?;
    }
    out.flush().map(|()| Places { files, parts })
}

fn copy_data(data: &Data, size: u64, out: &mut impl Write) -> io::Result<()> {
    match io::copy(&mut data.open()?.1.take(size), out)? == size {
        true => Ok(()),
        false => Err(io::Error::other("a file became shorter while it was read")),
    }
}

/// The extended attributes that follow a node's inode.
fn attributes(tree: &Tree, id: NodeId) -> io::Result<Vec<u8>> {
    tree.extended(id).map_or(Some(Vec::new()), extended::encode).ok_or_else(|| {
        let path = tree.walk().find(|(_, other)| *other == id).unwrap_or_default().0;
        io::Error::other(format!("the extended attributes of {} do not fit into an image", path.display()))
    })
}

/// The bytes of an inode with its attributes. They are rounded up, so that no inode lies in two blocks.
fn inode_bytes(attributes: &[u8]) -> usize {
    (size_of::<Inode>() + attributes.len()).next_multiple_of(size_of::<Inode>())
}

/// Writes zeros up to the end of the block, after `written` bytes.
fn pad(out: &mut impl Write, written: u64) -> io::Result<()> {
    const ZEROS: [u8; BLOCK as usize] = [0; BLOCK as usize];
    out.write_all(&ZEROS[..(written.next_multiple_of(BLOCK) - written) as usize])
}

fn file_type(node: &Node) -> u32 {
    match node.kind {
        Kind::Directory(_) => 0o040000,
        Kind::File(_) => 0o100000,
        Kind::Link(_) => 0o120000,
        Kind::Special(kind, _) => kind & 0o170000,
    }
}

/// The type in a directory entry, from the file type in the mode.
fn entry_type(node: &Node) -> u8 {
    match file_type(node) {
        0o100000 => 1,
        0o040000 => 2,
        0o020000 => 3,
        0o060000 => 4,
        0o010000 => 5,
        0o140000 => 6,
        0o120000 => 7,
        _ => 0,
    }
}

/// The nodes of the image, in the order of their inodes.
struct Layout {
    order: Vec<NodeId>,
    /// The offsets of the inodes, and the bytes of all.
    offsets: BTreeMap<NodeId, u64>,
    inode_bytes: u64,
    links: BTreeMap<NodeId, u32>,
    parent: BTreeMap<NodeId, NodeId>,
}

impl Layout {
    fn of(tree: &Tree) -> io::Result<Self> {
        let mut layout = Layout {
            order: vec![ROOT],
            offsets: BTreeMap::from([(ROOT, 0)]),
            inode_bytes: inode_bytes(&attributes(tree, ROOT)?) as u64,
            links: BTreeMap::from([(ROOT, 2)]),
            parent: BTreeMap::from([(ROOT, ROOT)]),
        };
        let mut next = 0;
        while let Some(&directory) = layout.order.get(next) {
            next += 1;
            let Kind::Directory(entries) = &tree.node(directory).kind else { continue };
            if let Some(name) = entries.keys().find(|name| name.len() > MAX_NAME || name.contains(&0)) {
                let name = name[..name.len().min(60)].escape_ascii();
                return Err(io::Error::other(format!("Linux has no such name of a file: `{name}`…")));
            }
            for &id in entries.values() {
                let is_directory = matches!(tree.node(id).kind, Kind::Directory(_));
                if is_directory {
                    *layout.links.entry(directory).or_default() += 1;
                    layout.parent.insert(id, directory);
                }
                *layout.links.entry(id).or_default() += if is_directory { 2 } else { 1 };
                if *layout.offsets.entry(id).or_insert(layout.inode_bytes) == layout.inode_bytes {
                    layout.inode_bytes += inode_bytes(&attributes(tree, id)?) as u64;
                    layout.order.push(id);
                }
            }
        }
        Ok(layout)
    }

    /// A directory's data: blocks of entries, each followed by the names, sorted by name.
    fn directory(&self, tree: &Tree, id: NodeId) -> Vec<u8> {
        let Kind::Directory(entries) = &tree.node(id).kind else { return Vec::new() };
        let mut all: BTreeMap<&[u8], NodeId> = entries.iter().map(|(name, &id)| (name.as_slice(), id)).collect();
        all.insert(b".", id);
        all.insert(b"..", self.parent[&id]);

        const ENTRY: usize = size_of::<DirectoryEntry>();
        let mut data = Vec::new();
        let mut block: Vec<(&[u8], NodeId)> = Vec::new();
        let mut used = 0;
        let mut write_block = |block: &mut Vec<(&[u8], NodeId)>| {
            data.resize(data.len().next_multiple_of(BLOCK as usize), 0);
            let mut name_at = block.len() * ENTRY;
            for &(name, id) in block.iter() {
                let entry = DirectoryEntry {
                    inode: (self.offsets[&id] / SLOT).into(),
                    name_at: (name_at as u16).into(),
                    kind: entry_type(tree.node(id)),
                    reserved: 0,
                };
                data.extend_from_slice(entry.as_bytes());
                name_at += name.len();
            }
            block.drain(..).for_each(|(name, _)| data.extend_from_slice(name));
        };
        for (name, id) in all {
            if used + ENTRY + name.len() > BLOCK as usize {
                write_block(&mut block);
                used = 0;
            }
            used += ENTRY + name.len();
            block.push((name, id));
        }
        write_block(&mut block);
        data
    }
}

/// Why an image cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// It was made by another program, in a format that the guest cannot read either.
    #[error("the image has compressed or packed files: make it with `lockstep image make`")]
    Packed,
    /// Its contents are not valid.
    #[error("the image is damaged")]
    Damaged,
}

/// An image without its [appendix](super::rewritten).
pub fn file_system(contents: &[u8]) -> &[u8] {
    let blocks = part::<Superblock>(contents, SUPERBLOCK as u64).ok().map(|superblock| superblock.blocks.get());
    blocks.and_then(|blocks| contents.get(..blocks as usize * BLOCK as usize)).unwrap_or(contents)
}

/// Where the appendix of an image's file begins. `None`: the file has no superblock.
pub(crate) fn file_system_bytes(image: &DeltaFile) -> Option<u64> {
    let mut superblock = [0; size_of::<Superblock>()];
    image.read_exact_at(&mut superblock, SUPERBLOCK as u64).ok()?;
    Some(u64::from(part::<Superblock>(&superblock, 0).ok()?.blocks.get()) * BLOCK)
}

/// Reads the files of an image. `contents` are the bytes of `file`.
pub fn read(contents: &[u8], file: &Arc<DeltaFile>) -> Result<Tree, ReadError> {
    let superblock: Superblock = part(contents, SUPERBLOCK as u64)?;
    let mut tree = Tree::default();
    let mut known: BTreeMap<u64, NodeId> = BTreeMap::new();
    // Inodes that share one list of names or attributes could need far more memory than the image has bytes.
    let mut listed_bytes = 0;
    let mut ahead = vec![(Rc::<Path>::from(Path::new("/")), &b""[..], u64::from(superblock.root.get()))];
    while let Some((directory, name, number)) = ahead.pop() {
        let path = directory.join(OsStr::from_bytes(name));
        let at = number.checked_mul(SLOT).and_then(|at| at.checked_add(u64::from(superblock.inodes_at.get()) * BLOCK));
        let at = at.ok_or(ReadError::Damaged)?;
        let inode: Inode = part(contents, at)?;
        if inode.format.get() != 1 {
            return Err(ReadError::Packed);
        }
        let mode = u32::from(inode.mode.get());
        if let Some(&id) = known.get(&number) {
            // A directory with two parents is not valid: it could contain itself.
            if mode & 0o170000 == 0o040000 {
                return Err(ReadError::Damaged);
            }
            tree.link(&path, id);
            continue;
        }
        let (offset, length) = (u64::from(inode.place.get()) * BLOCK, inode.size.get());
        let data = || {
            let end = offset.checked_add(length).filter(|&end| end <= contents.len() as u64);
            end.map(|end| &contents[offset as usize..end as usize]).ok_or(ReadError::Damaged)
        };
        let kind = match mode & 0o170000 {
            0o040000 => {
                let list = data()?;
                listed_bytes += list.len();
                if listed_bytes > contents.len() || path.as_os_str().len() > MAX_PATH {
                    return Err(ReadError::Damaged);
                }
                let directory: Rc<Path> = path.as_path().into();
                for block in list.chunks(BLOCK as usize) {
                    let entries = entries(block)?.into_iter().filter(|(name, _)| !matches!(*name, b"." | b".."));
                    ahead.extend(entries.map(|(name, inode)| (directory.clone(), name, inode)));
                }
                Kind::Directory(BTreeMap::new())
            }
            0o100000 => {
                data()?;
                Kind::File(Data::Part { file: file.clone(), offset, length })
            }
            // Links can share their data. So without a limit, they could need far more memory than the image has bytes.
            0o120000 if length > MAX_PATH as u64 => return Err(ReadError::Damaged),
            0o120000 => Kind::Link(data()?.to_vec()),
            kind => Kind::Special(kind, inode.place.get()),
        };
        let node = Node {
            kind,
            permissions: mode & 0o7777,
            user: inode.user.get(),
            group: inode.group.get(),
            modified: inode.modified.get(),
        };
        let id = tree.insert(&path, node);
        let attribute_bytes = extended::bytes(inode.attributes.get());
        listed_bytes += attribute_bytes;
        let attributes = contents.get(at as usize + size_of::<Inode>()..).and_then(|rest| rest.get(..attribute_bytes));
        let attributes = attributes.filter(|_| listed_bytes <= contents.len()).ok_or(ReadError::Damaged)?;
        tree.set_extended(id, extended::decode(attributes).ok_or(ReadError::Damaged)?);
        known.insert(number, id);
    }
    Ok(tree)
}

fn part<T: FromBytes>(contents: &[u8], at: u64) -> Result<T, ReadError> {
    let bytes = usize::try_from(at).ok().and_then(|at| contents.get(at..)).ok_or(ReadError::Damaged)?;
    T::read_from_prefix(bytes).map(|(value, _)| value).map_err(|_| ReadError::Damaged)
}

/// The names and inode numbers in one block of a directory.
fn entries(block: &[u8]) -> Result<Vec<(&[u8], u64)>, ReadError> {
    const ENTRY: usize = size_of::<DirectoryEntry>();
    let first: DirectoryEntry = part(block, 0)?;
    let count = usize::from(first.name_at.get()) / ENTRY;
    let entry = |index: usize| part::<DirectoryEntry>(block, (index * ENTRY) as u64);
    let mut found = Vec::with_capacity(count);
    for index in 0..count {
        let start = usize::from(entry(index)?.name_at.get());
        let end = if index + 1 < count { usize::from(entry(index + 1)?.name_at.get()) } else { block.len() };
        let name = block.get(start..end).ok_or(ReadError::Damaged)?;
        // The last name ends at a zero or at the end of the block.
        let name = name.split(|&byte| byte == 0).next().unwrap_or(name);
        if name.is_empty() || name.contains(&b'/') {
            return Err(ReadError::Damaged);
        }
        found.push((name, entry(index)?.inode.get()));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const INODES: usize = (INODES_AT * BLOCK) as usize;

    fn image(paths: impl Iterator<Item = (String, Node)>) -> Vec<u8> {
        let (mut tree, mut image) = (Tree::default(), Vec::new());
        paths.for_each(|(path, node)| {
            tree.insert(Path::new(&path), node);
        });
        write(&tree, &mut image).unwrap();
        image
    }

    fn read_again(image: &[u8]) -> Result<Tree, ReadError> {
        read(image, &Arc::new(std::fs::File::open("/dev/null").unwrap().into()))
    }

    #[test]
    fn the_number_of_an_inode_does_not_overflow() {
        let mut image = image([("a".into(), Node::directory())].into_iter());
        assert!(read_again(&image).is_ok());
        // The entries `.`, `..` and `a` of the root directory. 32 times this number is the same in 64 bits.
        let list = u32::from_le_bytes(image[INODES + 16..][..4].try_into().unwrap()) as usize * BLOCK as usize;
        (0..3).for_each(|entry| image[list + entry * size_of::<DirectoryEntry>() + 7] |= 0x08);
        assert_eq!(read_again(&image).err(), Some(ReadError::Damaged));
    }

    #[test]
    fn extended_attributes_are_read_again() {
        let (mut tree, mut image) = (Tree::default(), Vec::new());
        let id = tree.insert(Path::new("ping"), Node::file(Vec::new()));
        let attributes = BTreeMap::from([(b"security.capability".into(), vec![1; 21]), (b"user.a".into(), Vec::new())]);
        tree.set_extended(id, attributes.clone());
        write(&tree, &mut image).unwrap();
        let again = read_again(&image).unwrap();
        assert_eq!(again.extended(again.find(Path::new("ping")).unwrap()), Some(&attributes));
    }

    #[test]
    fn links_cannot_share_long_data() {
        let link = |length| Node { kind: Kind::Link(vec![b'x'; length]), ..Node::directory() };
        let with = |length| read_again(&image([("a".into(), link(length))].into_iter()));
        assert!(with(MAX_PATH).is_ok());
        assert_eq!(with(MAX_PATH + 1).err(), Some(ReadError::Damaged));
    }

    #[test]
    fn directories_cannot_share_a_long_list() {
        let directories = (0..128).map(|number| (format!("d{number}"), Node::directory()));
        let files = (0..600).map(|number| (format!("many/{number}"), Node::file(Vec::new())));
        let mut image = image(directories.chain(files));
        assert!(read_again(&image).is_ok());
        // Sizes and places of all directories but the root.
        let inodes = (INODES + 64..).step_by(64).take(729);
        let directories: Vec<usize> = inodes.filter(|at| image[at + 5] >> 4 == 4).map(|at| at + 8).collect();
        let size = |at: &usize| u64::from_le_bytes(image[*at..at + 8].try_into().unwrap());
        let longest = *directories.iter().max_by_key(|at| size(at)).unwrap();
        directories.iter().for_each(|&at| image.copy_within(longest..longest + 12, at));
        assert_eq!(read_again(&image).err(), Some(ReadError::Damaged));
    }
}
