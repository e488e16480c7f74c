//! Reads the root image: an EROFS file system in read-only memory. Supports only what `lockstep image make` writes:
//! files in whole blocks, without compression. Source: Linux, `fs/erofs/erofs_fs.h`.

use alloc::rc::Rc;

use crate::fs::{Extended, TYPE, mode};
use crate::memory::frames::{Frame, PAGE};
use crate::memory::images::Mapped;
use crate::memory::pages::Source;

/// A root image. The bytes that it returns last as long as it does.
#[derive(Clone, Debug)]
pub struct Image {
    bytes: &'static [u8],
    mapped: Rc<Mapped>,
    /// The inode that counts as its root, if that is not the real one.
    top: Option<u64>,
}

/// An inode of the image.
#[derive(Clone, Copy, Debug)]
pub struct Inode {
    pub mode: u32,
    pub size: u64,
    pub user: u32,
    pub group: u32,
    pub links: u32,
    pub modified_ns: u64,
    /// The first block of its data, or its device number.
    place: u32,
}

impl PartialEq for Image {
    fn eq(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.mapped, &other.mapped) && self.top == other.top
    }
}

impl Image {
    /// The image at this place.
    pub fn new(mapped: Rc<Mapped>) -> Self {
        Image { bytes: mapped.contents(), mapped, top: None }
    }

    /// What it has in this directory of its root.
    pub fn below(self, name: &[u8]) -> Option<Self> {
        let (_, top) = self.entries(&self.inode(self.root())).find(|(known, _)| *known == name)?;
        (self.inode(top).mode & TYPE == mode::DIRECTORY).then_some(Image { top: Some(top), ..self })
    }

    /// What follows the file system's blocks.
    pub fn appendix(&self) -> &'static [u8] {
        self.bytes.get((u64::from(self.u32(1024 + 36)) * PAGE) as usize..).unwrap_or_default()
    }

    fn word<const N: usize>(&self, at: u64) -> [u8; N] {
        let at = at as usize;
        self.bytes.get(at..at + N).and_then(|bytes| bytes.try_into().ok()).expect("the root image is damaged")
    }

    fn u16(&self, at: u64) -> u32 {
        u16::from_le_bytes(self.word(at)).into()
    }

    fn u32(&self, at: u64) -> u32 {
        u32::from_le_bytes(self.word(at))
    }

    fn u64(&self, at: u64) -> u64 {
        u64::from_le_bytes(self.word(at))
    }

    /// The inode number of the root directory.
    pub fn root(&self) -> u64 {
        self.top.unwrap_or_else(|| self.u16(1024 + 14).into())
    }

    fn inode_at(&self, number: u64) -> u64 {
        u64::from(self.u32(1024 + 40)) * PAGE + number * 32
    }

    /// The inode with this number.
    pub fn inode(&self, number: u64) -> Inode {
        let at = self.inode_at(number);
        Inode {
            mode: self.u16(at + 4),
            size: self.u64(at + 8),
            place: self.u32(at + 16),
            user: self.u32(at + 24),
            group: self.u32(at + 28),
            modified_ns: self.u64(at + 32) * 1_000_000_000 + u64::from(self.u32(at + 40)),
            links: self.u32(at + 44),
        }
    }

    /// The extended attributes of the inode with this number. They follow it: a header, the places of those that it
    /// shares with other inodes, and its own.
    pub fn extended(&self, number: u64) -> Extended {
        const PREFIXES: [(u8, &[u8]); 3] = [(1, b"user."), (4, b"trusted."), (6, b"security.")];
        let (inode, mut all) = (self.inode_at(number), Extended::new());
        let Some(words) = u64::from(self.u16(inode + 2)).checked_sub(1) else { return all };
        let bytes = |at: u64, length: u64| self.bytes.get(at as usize..(at + length) as usize);
        // Returns where the next entry begins.
        let mut read = |at: u64| {
            let &[name, prefix, low, high] = bytes(at, 4)? else { return None };
            let (name, value) = (u64::from(name), u64::from(u16::from_le_bytes([low, high])));
            if let Some((_, prefix)) = PREFIXES.iter().find(|(number, _)| *number == prefix) {
                all.insert([prefix, bytes(at + 4, name)?].concat(), bytes(at + 4 + name, value)?.to_vec());
            }
            Some(at + 4 + (name + value).next_multiple_of(4))
        };
        let (first, shared) = (inode + 64 + 12, bytes(inode + 64 + 4, 1).map_or(0, |count| u64::from(count[0])));
        for place in (0..shared).filter_map(|index| bytes(first + 4 * index, 4)?.try_into().ok()) {
            read(u64::from(self.u32(1024 + 44)) * PAGE + 4 * u64::from(u32::from_le_bytes(place)));
        }
        let mut next = Some(first + 4 * shared);
        while let Some(at) = next.filter(|&at| at < first + 4 * words) {
            next = read(at);
        }
        all
    }

    /// The contents of a regular file or symbolic link.
    pub fn data(&self, inode: &Inode) -> &'static [u8] {
        let at = (u64::from(inode.place) * PAGE) as usize;
        self.bytes.get(at..at + inode.size as usize).expect("the root image is damaged")
    }

    /// The pages of a regular file.
    pub fn source(&self, inode: &Inode) -> Source {
        Source::Image(Frame(self.mapped.start + u64::from(inode.place) * PAGE), inode.size, self.mapped.clone())
    }

    /// The device number of a device file, as for `stat`.
    pub fn device(&self, inode: &Inode) -> u64 {
        if matches!(inode.mode & TYPE, mode::CHARACTER | mode::BLOCK) { inode.place.into() } else { 0 }
    }

    /// The names in a directory, without `.` and `..`, and their inode numbers.
    pub fn entries(&self, inode: &Inode) -> impl DoubleEndedIterator<Item = (&'static [u8], u64)> + use<> {
        let in_block = |block: &'static [u8]| {
            let u16 = move |at: usize| usize::from(u16::from_le_bytes([block[at], block[at + 1]]));
            let count = u16(8) / 12;
            (0..count).map(move |index| {
                let start = u16(12 * index + 8);
                let end = if index + 1 < count { u16(12 * (index + 1) + 8) } else { block.len() };
                let name = &block[start..end];
                let name = &name[..name.iter().position(|&byte| byte == 0).unwrap_or(name.len())];
                let number: [u8; 8] = block[12 * index..][..8].try_into().expect("eight bytes");
                (name, u64::from_le_bytes(number))
            })
        };
        self.data(inode).chunks(PAGE as usize).flat_map(in_block).filter(|(name, _)| !super::is_dots(name))
    }
}
