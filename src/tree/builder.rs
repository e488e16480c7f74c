//! Makes an ext4 file system of [`Node`]s, with the code that guests use. Every copy into a volume goes through here.

use std::collections::BTreeMap;
use std::io::Read;

use anyhow::Context;
use lockstep_ext4::{self as ext4, Changes, Condition, Device, FileSystem, LOST_AND_FOUND, New, ROOT};

use crate::node::{Kind, Node};
use crate::sparse;

/// The offset of a file system's UUID.
pub(crate) const UUID_AT: usize = 1024 + 0x68;
/// The offset of the second in which it was made.
pub const MADE_AT: usize = 1024 + 0x108;

/// A file system that counts as blank until it is [finished](Self::finish).
pub(crate) struct Builder<D> {
    pub system: FileSystem<D>,
    /// The inodes of the files with several names, by [`Node::link`].
    links: BTreeMap<u64, u32>,
}

/// A file belongs to root alone until it gets its attributes.
pub(crate) fn as_root(node: ext4::Node<'_>) -> New<'_> {
    New { node, permissions: 0o700, uid: 0, gid: 0 }
}

impl<D: Device> Builder<D> {
    /// Makes an empty one. `uuid_end` replaces the end of its random UUID, and `made_ns` is the time of birth of its files.
    pub fn format(device: D, uuid_end: &[u8], made_ns: i64) -> anyhow::Result<Self> {
        let mut random = [0; 32];
        getrandom::fill(&mut random)?;
        random[16 - uuid_end.len()..16].copy_from_slice(uuid_end);
        let mut system = FileSystem::format(device, &random, made_ns)?;
        // The source may have its own, or none: PostgreSQL wants an empty directory.
        let removed = system.remove_directory(ROOT, LOST_AND_FOUND)?;
        system.release(removed.inode)?;
        Ok(Builder { system, links: BTreeMap::new() })
    }

    /// Creates an empty file without its attributes, and returns its inode.
    pub fn create(&mut self, directory: u32, node: &Node) -> anyhow::Result<u32> {
        let kind = match node.kind {
            Kind::File { .. } => ext4::Node::Regular,
            Kind::Directory => ext4::Node::Directory,
            Kind::Symlink(ref target) => ext4::Node::Symlink(target),
            Kind::Fifo => ext4::Node::Fifo,
            Kind::Socket => ext4::Node::Socket,
            Kind::CharacterDevice(major, minor) => ext4::Node::CharacterDevice(major, minor),
            Kind::BlockDevice(major, minor) => ext4::Node::BlockDevice(major, minor),
        };
        let inode = self.system.create(directory, &node.name, &as_root(kind))?;
        self.links.extend(node.link.map(|link| (link, inode)));
        Ok(inode)
    }

    /// Names an inode that was written earlier, in place of [`create`](Self::create).
    pub fn adopt(&mut self, inode: u32, directory: u32, node: &Node) -> anyhow::Result<()> {
        self.links.extend(node.link.map(|link| (link, inode)));
        Ok(self.system.link(inode, directory, &node.name)?)
    }

    /// Gives another name to the file with this [`Node::link`]. Returns whether there is such a file.
    pub fn link(&mut self, link: Option<u64>, directory: u32, name: &[u8]) -> anyhow::Result<bool> {
        let Some(&inode) = link.and_then(|link| self.links.get(&link)) else { return Ok(false) };
        self.system.link(inode, directory, name)?;
        Ok(true)
    }

    /// Fills an empty file. Zeros become holes.
    pub fn write(&mut self, inode: u32, contents: &mut dyn Read, progress: &dyn Fn(u64)) -> anyhow::Result<()> {
        let size = sparse::copy(contents, progress, |at, data| Ok(self.system.write(inode, at, data)?))?;
        Ok(self.system.truncate(inode, size)?)
    }

    /// Sets a file's owner, mode, times and extended attributes. Writes change the times, so this comes last.
    pub(crate) fn set_attributes(&mut self, inode: u32, node: &Node) -> anyhow::Result<()> {
        for (name, value) in &node.extended {
            let set = self.system.set_extended_attribute(inode, name, Some(value), Condition::Any);
            set.with_context(|| format!("cannot copy the attributes of {}", String::from_utf8_lossy(&node.name)))?;
        }
        let changes = Changes {
            permissions: Some(node.permissions),
            uid: Some(node.uid),
            gid: Some(node.gid),
            accessed: Some(node.accessed_ns),
            modified: Some(node.modified_ns),
            changed: None,
        };
        Ok(self.system.set_attributes(inode, &changes)?)
    }

    /// Creates `lost+found` unless the source has brought one.
    pub(crate) fn provide_lost_and_found(&mut self) -> anyhow::Result<()> {
        if self.system.lookup(ROOT, LOST_AND_FOUND).is_err() {
            self.system.create(ROOT, LOST_AND_FOUND, &as_root(ext4::Node::Directory))?;
        }
        Ok(())
    }

    pub fn finish(&mut self) -> anyhow::Result<()> {
        self.system.finish_format()?;
        Ok(self.system.unmount()?)
    }
}
