//! Reads and writes the parts of a [tree]. A guest may send anything.

use std::io::{self, Read, Write};
use std::path::Path;

use anyhow::{Context, ensure};
use lockstep_abi::exec::tree::{self, ATTRIBUTE, ATTRIBUTES_MAX, DEPTH_MAX, HARD_LINK, Head, PIECE_MAX};
use lockstep_image::extended::{self, Extended};
use nix::sys::stat::SFlag;

use super::dropped::{Dropped, Property};

/// What a tree for a guest keeps.
#[derive(Clone, Copy, Debug, Default)]
pub struct Keeps {
    /// The files' owners and groups.
    pub owners: bool,
    /// Hard links and extended attributes, which kernels up to release 0.5 do not take.
    pub extended: bool,
}

impl Keeps {
    /// The extended attributes of a file that the guest gets.
    pub fn attributes(self, mut all: Extended, path: &Path, dropped: &mut Dropped) -> Extended {
        let mut room = if self.extended { ATTRIBUTES_MAX } else { 0 };
        all.retain(|name, value| {
            let fits =
                name.len() <= u8::MAX.into() && value.len() <= u16::MAX.into() && name.len() + value.len() <= room;
            let is_kept = fits && extended::is_kept(name);
            if is_kept {
                room -= name.len() + value.len()
            } else {
                dropped.add(Property::Attribute, path)
            }
            is_kept
        });
        all
    }
}

/// A file, without its contents.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    /// The entry's attributes. The lengths follow from the next two fields.
    pub head: Head,
    /// The file's name in its directory.
    pub name: Vec<u8>,
    /// What a link leads to.
    pub target: Vec<u8>,
    /// The file's extended attributes.
    pub extended: Extended,
}

impl Entry {
    /// One without extended attributes, owner and time.
    pub fn plain(mode: u32, name: Vec<u8>, target: Vec<u8>) -> Self {
        Entry { head: Head { mode, ..Head::default() }, name, target, extended: Extended::new() }
    }

    pub(crate) fn is_hard_link(&self) -> bool {
        self.head.mode & !0o7777 == HARD_LINK
    }

    /// The file's type.
    pub fn kind(&self) -> SFlag {
        SFlag::from_bits_truncate(self.head.mode & SFlag::S_IFMT.bits())
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.kind() == SFlag::S_IFDIR
    }

    fn read(from: &mut impl Read) -> io::Result<Self> {
        let (mut extended, mut room) = (Extended::new(), ATTRIBUTES_MAX);
        loop {
            let mut bytes = [0; Head::BYTES];
            from.read_exact(&mut bytes)?;
            let head = Head::parse(&bytes);
            let [mut name, mut target] = [head.name_bytes.into(), head.target_bytes.into()].map(|bytes| vec![0; bytes]);
            from.read_exact(&mut name)?;
            from.read_exact(&mut target)?;
            if head.mode & !0o7777 == HARD_LINK && !target.split(|&byte| byte == b'/').all(tree::is_name) {
                return Err(io::Error::other("the guest has sent a hard link that leads out of the copy"));
            }
            if head.mode != ATTRIBUTE {
                return Ok(Entry { head, name, target, extended });
            }
            room = room.checked_sub(name.len().max(1) + target.len()).ok_or(io::ErrorKind::InvalidData)?;
            extended.insert(name, target);
        }
    }

    /// Reads the first file of a tree. Its name is not the guest's choice.
    pub(crate) fn read_first(from: &mut impl Read, name: Vec<u8>) -> anyhow::Result<Self> {
        let first = Entry { name, ..Entry::read(from)? };
        ensure!(first.is_directory() || !first.name.is_empty(), "the guest has sent a file in place of a directory");
        ensure!(!first.is_hard_link(), "the guest has sent a hard link without a target");
        Ok(first)
    }

    /// Reads the next file of a directory that has `depth` directories above it. `None`: there is no more.
    pub(crate) fn read_next(from: &mut impl Read, depth: usize) -> anyhow::Result<Option<Self>> {
        let entry = Entry::read(from)?;
        if entry.head.mode == 0 {
            return Ok(None);
        }
        ensure!(tree::is_name(&entry.name), "the guest has sent a file named \"{}\"", entry.name.escape_ascii());
        ensure!(depth < DEPTH_MAX, "directories are nested more than {DEPTH_MAX} deep");
        Ok(Some(entry))
    }

    /// Writes the entry, without a regular file's contents.
    pub fn write(&self, to: &mut impl Write) -> anyhow::Result<()> {
        for (name, value) in &self.extended {
            Entry::plain(ATTRIBUTE, name.clone(), value.clone()).write(to)?;
        }
        let name_bytes = self.name.len().try_into().ok().context("its name is too long")?;
        let target_bytes = self.target.len().try_into().ok().context("its target is too long")?;
        let head = Head { name_bytes, target_bytes, ..self.head };
        Ok(to.write_all(&[&head.to_bytes()[..], &self.name, &self.target].concat())?)
    }
}

/// Ends a directory.
pub(crate) fn write_end(to: &mut impl Write) -> anyhow::Result<()> {
    Entry::default().write(to)
}

/// Writes a regular file's contents into a tree.
pub(crate) fn write_contents(mut file: impl Read, to: &mut impl Write) -> io::Result<()> {
    let mut piece = vec![0; PIECE_MAX];
    loop {
        let length = file.read(&mut piece)?;
        to.write_all(&(length as u32).to_le_bytes())?;
        to.write_all(&piece[..length])?;
        if length == 0 {
            return Ok(());
        }
    }
}

/// Reads a regular file's contents from a tree.
pub(crate) fn read_contents(from: &mut impl Read, mut file: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; PIECE_MAX];
    loop {
        let mut length = [0; 4];
        from.read_exact(&mut length)?;
        let piece = buffer.get_mut(..u32::from_le_bytes(length) as usize).ok_or(io::ErrorKind::InvalidData)?;
        if piece.is_empty() {
            return Ok(());
        }
        from.read_exact(piece)?;
        file.write_all(piece)?;
    }
}

/// Reports a file that is not copied.
pub(crate) fn leave_out(path: &[u8]) {
    note!("left out \"{}\": it is a device or a socket", path.escape_ascii());
}
