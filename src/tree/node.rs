//! One file of a tree without its contents, as every source describes it and every target creates it.

use bincode::{Decode, Encode};
use lockstep_ext4::{self as ext4, Device, Entry, FileSystem, FileType, ROOT};
use serde::{Deserialize, Serialize};

/// A file of any type.
#[derive(Debug, Encode, Decode)]
pub(crate) struct Node {
    pub name: Vec<u8>,
    pub kind: Kind,
    /// A number for the file, if it has several names.
    pub link: Option<u64>,
    pub permissions: u16,
    pub uid: u32,
    pub gid: u32,
    pub accessed_ns: i64,
    pub modified_ns: i64,
    pub extended: Vec<(Vec<u8>, Vec<u8>)>,
}

/// A file's type. Backups store its JSON.
#[derive(Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    Directory,
    File {
        size: u64,
        #[serde(skip)]
        draft: Option<u32>,
    },
    Symlink(#[serde(with = "crate::bytes")] Vec<u8>),
    Fifo,
    Socket,
    CharacterDevice(u32, u32),
    BlockDevice(u32, u32),
}

impl Kind {
    /// The type of a special file of the host, by the format bits of its mode.
    pub(crate) fn special(format: u32, device: u64) -> Self {
        use nix::libc;
        match format {
            libc::S_IFIFO => Kind::Fifo,
            libc::S_IFCHR => Kind::CharacterDevice(libc::major(device), libc::minor(device)),
            libc::S_IFBLK => Kind::BlockDevice(libc::major(device), libc::minor(device)),
            _ => Kind::Socket,
        }
    }
}

impl Node {
    /// Reads an inode of ext4.
    pub fn read(system: &mut FileSystem<impl Device>, inode: u32, name: Vec<u8>) -> ext4::Result<Self> {
        let found = system.attributes(inode)?;
        let kind = match found.file_type {
            FileType::Regular => Kind::File { size: found.size, draft: None },
            FileType::Directory => Kind::Directory,
            FileType::Symlink => Kind::Symlink(system.read_link(inode)?),
            FileType::Fifo => Kind::Fifo,
            FileType::Socket => Kind::Socket,
            FileType::CharacterDevice => Kind::CharacterDevice(found.device.0, found.device.1),
            FileType::BlockDevice => Kind::BlockDevice(found.device.0, found.device.1),
        };
        Ok(Node {
            name,
            kind,
            link: (found.links > 1 && found.file_type != FileType::Directory).then_some(inode.into()),
            permissions: found.permissions,
            uid: found.uid,
            gid: found.gid,
            accessed_ns: found.accessed,
            modified_ns: found.modified,
            extended: system.extended_attributes(inode)?,
        })
    }
}

/// The inode at a path of ext4. Symbolic links are not followed.
pub fn resolve(system: &mut FileSystem<impl Device>, path: &[u8]) -> ext4::Result<u32> {
    let mut names = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
    names.try_fold(ROOT, |directory, name| system.lookup(directory, name))
}

/// The unread entries of a directory of ext4, without `.` and `..`. A guest has written it, so it may be damaged.
pub(crate) struct Entries {
    pub directory: u32,
    cookie: u64,
    buffered: std::vec::IntoIter<Entry>,
}

impl Entries {
    pub fn of(directory: u32) -> Self {
        Entries { directory, cookie: 0, buffered: Vec::new().into_iter() }
    }

    pub fn next(&mut self, system: &mut FileSystem<impl Device>) -> ext4::Result<Option<Entry>> {
        loop {
            if let Some(entry) = self.buffered.find(|entry| !matches!(&entry.name[..], b"." | b"..")) {
                return Ok(Some(entry));
            }
            let entries = system.read_directory(self.directory, self.cookie)?;
            let Some(last) = entries.last() else { return Ok(None) };
            if last.cookie <= self.cookie {
                return Err(damaged_directory(self.directory));
            }
            self.cookie = last.cookie;
            self.buffered = entries.into_iter();
        }
    }
}

/// The error for a directory that a walk would never leave.
pub(crate) fn damaged_directory(inode: u32) -> ext4::Error {
    ext4::Error::Corrupt { what: "directory", number: inode.into() }
}
