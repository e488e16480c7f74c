//! Operations on names: create, link, remove, rename. Each is atomic, even after a crash.

use crate::directory::put_record;
use crate::error::{Error, Result, corrupt};
use crate::extents::{self, Extent};
use crate::inode::{CONTENTS, FileType, Inode};
use crate::{Device, FileSystem, ROOT};

const MOST_LINKS: u16 = 65_000;
const MOST_NAME: usize = 255;

/// The parameters of [`FileSystem::create`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct New<'a> {
    /// The type, and its parameters.
    pub node: Node<'a>,
    /// Permissions: 12 bits.
    pub permissions: u16,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

/// The types of files, with their parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Node<'a> {
    /// An empty regular file.
    Regular,
    /// An empty directory.
    Directory,
    /// A symbolic link to this target.
    Symlink(&'a [u8]),
    /// A named pipe.
    Fifo,
    /// A unix socket.
    Socket,
    /// A character device: major and minor number.
    CharacterDevice(u32, u32),
    /// A block device: major and minor number.
    BlockDevice(u32, u32),
}

impl Node<'_> {
    fn file_type(&self) -> FileType {
        match self {
            Self::Regular => FileType::Regular,
            Self::Directory => FileType::Directory,
            Self::Symlink(_) => FileType::Symlink,
            Self::Fifo => FileType::Fifo,
            Self::Socket => FileType::Socket,
            Self::CharacterDevice(..) => FileType::CharacterDevice,
            Self::BlockDevice(..) => FileType::BlockDevice,
        }
    }
}

/// An inode that has lost a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Removed {
    /// The inode.
    pub inode: u32,
    /// Whether it was the last one. The kernel must then call [`FileSystem::release`] when the file is closed.
    pub last: bool,
}

/// What [`FileSystem::rename`] does if the new name exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenameMode {
    /// Replaces the file.
    Replace,
    /// Fails.
    NoReplace,
    /// Exchanges both names. The new name must exist.
    Exchange,
}

fn check_name(name: &[u8]) -> Result<()> {
    match name {
        _ if name.len() > MOST_NAME => Err(Error::NameTooLong),
        b"" | b"." | b".." => Err(Error::Invalid),
        _ if name.contains(&b'/') || name.contains(&0) => Err(Error::Invalid),
        _ => Ok(()),
    }
}

impl<D: Device> FileSystem<D> {
    /// The inode of a name, which may be `.` or `..`.
    pub fn lookup(&mut self, directory: u32, name: &[u8]) -> Result<u32> {
        if name.len() > MOST_NAME {
            return Err(Error::NameTooLong);
        }
        let directory = self.directory(directory)?;
        Ok(self.find(&directory, name)?.ok_or(Error::NotFound)?.inode)
    }

    /// A directory for new names. It must not have been removed.
    fn living_directory(&mut self, number: u32) -> Result<Inode> {
        let directory = self.directory(number)?;
        if directory.links() == 0 { Err(Error::NotFound) } else { Ok(directory) }
    }

    /// Increases the link count for the `..` of a subdirectory. Above 65,000, the count is set to 1 and no longer
    /// updated.
    fn add_subdirectory(&self, directory: &mut Inode) -> Result<()> {
        match directory.links() {
            1 => (),
            links if links < MOST_LINKS => directory.set_links(links + 1),
            _ if self.layout.many_directories() => directory.set_links(1),
            _ => return Err(Error::TooManyLinks),
        }
        Ok(())
    }

    /// Creates a file and returns its inode.
    pub fn create(&mut self, directory: u32, name: &[u8], new: &New) -> Result<u32> {
        check_name(name)?;
        let file_type = new.node.file_type();
        self.operation(|fs| {
            let mut parent = fs.living_directory(directory)?;
            if fs.find(&parent, name)?.is_some() {
                return Err(Error::Exists);
            }
            let number = fs.take_inode(directory, file_type == FileType::Directory)?;
            let mode = file_type.mode() | new.permissions & 0xfff;
            let mut inode = fs.new_inode(number, mode, new.uid, new.gid)?;
            inode.set_links(1);
            match new.node {
                Node::Regular => extents::clear(&mut inode),
                Node::Directory => {
                    fs.add_subdirectory(&mut parent)?;
                    fs.begin_directory(&mut inode, directory)?;
                }
                Node::Symlink(target) => fs.write_target(&mut inode, target)?,
                Node::CharacterDevice(major, minor) | Node::BlockDevice(major, minor) => inode.set_device(major, minor),
                Node::Fifo | Node::Socket => (),
            }
            fs.put_inode(&mut inode)?;
            fs.add_name(&mut parent, name, number, file_type)?;
            parent.touch(fs.time);
            fs.put_inode(&mut parent)?;
            Ok(number)
        })
    }

    /// Gives a new directory its first block, with `.` and `..`. The caller writes the inode.
    pub(crate) fn begin_directory(&mut self, inode: &mut Inode, parent: u32) -> Result<()> {
        extents::clear(inode);
        inode.set_links(2);
        let (_, block) = self.grow_directory(inode)?;
        let end = self.records_end();
        self.change_leaf(inode, block, |bytes| {
            put_record(bytes, 0, 12, inode.number, FileType::Directory.in_directory(), b".");
            put_record(bytes, 12, end - 12, parent, FileType::Directory.in_directory(), b"..");
        })
    }

    /// Stores a short target in the inode, and a long one in a block, which goes through the journal.
    fn write_target(&mut self, inode: &mut Inode, target: &[u8]) -> Result<()> {
        if target.is_empty() || target.contains(&0) {
            return Err(Error::Invalid);
        }
        if target.len() >= self.layout.block_bytes {
            return Err(Error::NameTooLong);
        }
        if target.len() < CONTENTS.len() {
            inode.raw[CONTENTS][..target.len()].copy_from_slice(target);
        } else {
            extents::clear(inode);
            let (_, block) = self.grow_directory(inode)?;
            self.store.block_mut(block)?[..target.len()].copy_from_slice(target);
        }
        inode.set_size(target.len() as u64);
        Ok(())
    }

    /// The target of a symbolic link.
    pub fn read_link(&mut self, inode: u32) -> Result<alloc::vec::Vec<u8>> {
        let inode = self.inode(inode)?;
        if !inode.is(FileType::Symlink) {
            return Err(Error::Invalid);
        }
        let length = usize::try_from(inode.size()).unwrap_or(usize::MAX);
        if !inode.has_extents() {
            let target = inode.raw[CONTENTS].get(..length);
            return target.map_or_else(|| corrupt("symbolic link", inode.number.into()), |target| Ok(target.to_vec()));
        }
        match self.extents(&inode)?.first() {
            Some(&Extent { logical: 0, block, unwritten: false, .. }) if length < self.layout.block_bytes => {
                Ok(self.store.block(block)?[..length].to_vec())
            }
            _ => corrupt("symbolic link", inode.number.into()),
        }
    }

    /// Adds a name to a file. It may have none, as long as it was not released.
    pub fn link(&mut self, inode: u32, directory: u32, name: &[u8]) -> Result<()> {
        check_name(name)?;
        self.operation(|fs| {
            let mut parent = fs.living_directory(directory)?;
            let mut inode = fs.inode(inode)?;
            let file_type = inode.file_type().filter(|&kind| kind != FileType::Directory).ok_or(Error::IsDirectory)?;
            if fs.find(&parent, name)?.is_some() {
                return Err(Error::Exists);
            }
            match inode.links() {
                0 => {
                    fs.remove_orphan(inode.number)?;
                    inode = fs.inode(inode.number)?;
                    inode.set_links(1);
                }
                MOST_LINKS.. => return Err(Error::TooManyLinks),
                links => inode.set_links(links + 1),
            }
            inode.touch_inode(fs.time);
            fs.put_inode(&mut inode)?;
            fs.add_name(&mut parent, name, inode.number, file_type)?;
            parent.touch(fs.time);
            fs.put_inode(&mut parent)
        })
    }

    /// Removes a link from an inode, and writes the inode. A directory has only one name.
    fn drop_link(&mut self, number: u32) -> Result<Removed> {
        let mut inode = self.inode(number)?;
        let directory = inode.is(FileType::Directory);
        let links = if directory { 0 } else { inode.links().saturating_sub(1) };
        if links == 0 && !inode.has_extents() && (directory || inode.is(FileType::Regular)) {
            // Fail here if this crate could not free its blocks later.
            self.extents(&inode)?;
        }
        inode.set_links(links);
        inode.touch_inode(self.time);
        self.put_inode(&mut inode)?;
        if links == 0 {
            self.add_orphan(number)?;
        }
        Ok(Removed { inode: number, last: links == 0 })
    }

    /// Removes the name of a file that is not a directory.
    pub fn unlink(&mut self, directory: u32, name: &[u8]) -> Result<Removed> {
        self.remove(directory, name, false)
    }

    /// Removes an empty directory.
    pub fn remove_directory(&mut self, directory: u32, name: &[u8]) -> Result<Removed> {
        self.remove(directory, name, true)
    }

    fn remove(&mut self, directory: u32, name: &[u8], is_directory: bool) -> Result<Removed> {
        check_name(name)?;
        self.operation_in_place(|fs| {
            let mut parent = fs.directory(directory)?;
            let found = fs.find(&parent, name)?.ok_or(Error::NotFound)?;
            fs.check_removal(found.inode, is_directory)?;
            fs.remove_name(&parent, found)?;
            if is_directory && parent.links() > 2 {
                parent.set_links(parent.links() - 1);
            }
            parent.touch(fs.time);
            fs.put_inode(&mut parent)?;
            fs.drop_link(found.inode)
        })
    }

    /// Checks whether the inode's name can be removed. `directory`: the operation is for directories.
    fn check_removal(&mut self, number: u32, directory: bool) -> Result<()> {
        let inode = self.inode(number)?;
        match (inode.is(FileType::Directory), directory) {
            (true, false) => Err(Error::IsDirectory),
            (false, true) => Err(Error::NotDirectory),
            (false, false) => Ok(()),
            (true, true) => {
                let inode = self.directory(number)?;
                if self.is_empty(&inode)? { Ok(()) } else { Err(Error::NotEmpty) }
            }
        }
    }

    /// Whether a directory is `ancestor` or below it.
    fn lies_below(&mut self, mut directory: u32, ancestor: u32) -> Result<bool> {
        for _ in 0..self.layout.inodes {
            if directory == ancestor {
                return Ok(true);
            }
            if directory == ROOT {
                return Ok(false);
            }
            directory = self.lookup(directory, b"..")?;
        }
        corrupt("parents of directory", directory.into())
    }

    /// Moves a name to another one. Returns the inode that was replaced, if any.
    pub fn rename(&mut self, from: (u32, &[u8]), to: (u32, &[u8]), mode: RenameMode) -> Result<Option<Removed>> {
        check_name(from.1)?;
        check_name(to.1)?;
        self.operation(|fs| {
            let source = fs.directory(from.0)?;
            let source = fs.find(&source, from.1)?.ok_or(Error::NotFound)?.inode;
            let target = fs.living_directory(to.0)?;
            let target = fs.find(&target, to.1)?.map(|found| found.inode);
            let is_directory = fs.inode(source)?.is(FileType::Directory);
            match (target, mode) {
                (Some(_), RenameMode::NoReplace) => return Err(Error::Exists),
                (None, RenameMode::Exchange) => return Err(Error::NotFound),
                // POSIX: if both names refer to the same file, nothing happens.
                (Some(target), _) if target == source => return Ok(None),
                _ => (),
            }
            if is_directory && from.0 != to.0 && fs.lies_below(to.0, source)? {
                return Err(Error::Invalid);
            }
            if let (Some(target), RenameMode::Exchange) = (target, mode) {
                if from.0 != to.0 && fs.inode(target)?.is(FileType::Directory) && fs.lies_below(from.0, target)? {
                    return Err(Error::Invalid);
                }
                fs.point(to, Some(source), from.0)?;
                fs.point(from, Some(target), to.0)?;
                return Ok(None);
            }
            if let Some(target) = target {
                fs.check_removal(target, is_directory)?;
                fs.uncount(to.0, target)?;
            }
            fs.point(to, Some(source), from.0)?;
            fs.point(from, None, to.0)?;
            target.map(|target| fs.drop_link(target)).transpose()
        })
    }

    /// Updates the link count of a directory that has lost `child`.
    fn uncount(&mut self, parent: u32, child: u32) -> Result<()> {
        if self.inode(child)?.is(FileType::Directory) {
            let mut parent = self.directory(parent)?;
            if parent.links() > 2 {
                parent.set_links(parent.links() - 1);
                self.put_inode(&mut parent)?;
            }
        }
        Ok(())
    }

    /// Changes a name to an inode that was in `origin` before, or removes the name.
    fn point(&mut self, (directory, name): (u32, &[u8]), inode: Option<u32>, origin: u32) -> Result<()> {
        let mut parent = self.directory(directory)?;
        let found = self.find(&parent, name)?;
        match (inode, found) {
            (None, Some(found)) => self.remove_name(&parent, found)?,
            (None, None) => return Err(Error::NotFound),
            (Some(number), found) => {
                let mut moved = self.inode(number)?;
                let file_type = moved.file_type().ok_or(Error::NotFound)?;
                if file_type == FileType::Directory && directory != origin {
                    self.uncount(origin, number)?;
                    self.add_subdirectory(&mut parent)?;
                    let moved = self.directory(number)?;
                    self.change_parent(&moved, directory)?;
                }
                moved.touch_inode(self.time);
                self.put_inode(&mut moved)?;
                match found {
                    Some(found) => self.change_name(&parent, found, number, file_type)?,
                    None => self.add_name(&mut parent, name, number, file_type)?,
                }
            }
        }
        parent.touch(self.time);
        self.put_inode(&mut parent)
    }
}
