//! The orphan list: files without a name that are still open, and files that are being truncated. After a crash, it
//! shows which files must still be freed or truncated.

use crate::error::{Result, corrupt};
use crate::inode::{FileType, Inode};
use crate::{Device, FileSystem};

impl<D: Device> FileSystem<D> {
    /// Adds an inode to the front of the list.
    pub(crate) fn add_orphan(&mut self, number: u32) -> Result<()> {
        let mut inode = self.inode(number)?;
        let next = self.first_orphan()?;
        inode.set_next_orphan(next);
        self.previous_orphans.insert(next, number);
        self.put_inode(&mut inode)?;
        self.set_first_orphan(number)
    }

    /// The inode before one that is not the first of the list.
    fn previous_orphan(&mut self, number: u32, hint: Option<u32>) -> Result<Inode> {
        if let Some(Ok(previous)) = hint.map(|hint| self.inode(hint))
            && previous.next_orphan() == number
        {
            return Ok(previous);
        }
        let mut at = self.first_orphan()?;
        // Only a damaged list is longer than the number of inodes.
        for _ in 0..self.layout.inodes {
            let previous = self.inode(at)?;
            match previous.next_orphan() {
                0 => break,
                next if next == number => return Ok(previous),
                next => at = next,
            }
        }
        corrupt("chain of removed files, without inode", number.into())
    }

    /// Removes an inode from the list.
    pub(crate) fn remove_orphan(&mut self, number: u32) -> Result<()> {
        let mut inode = self.inode(number)?;
        let (next, hint) = (inode.next_orphan(), self.previous_orphans.remove(&number));
        if self.first_orphan()? == number {
            self.set_first_orphan(next)?;
        } else {
            let mut previous = self.previous_orphan(number, hint)?;
            previous.set_next_orphan(next);
            self.previous_orphans.insert(next, previous.number);
            self.put_inode(&mut previous)?;
        }
        inode.set_next_orphan(0);
        self.put_inode(&mut inode)
    }

    /// Frees an inode without a name, and its blocks. The kernel calls this when the file is closed for the last time:
    /// see [`Removed::last`](crate::Removed).
    pub fn release(&mut self, number: u32) -> Result<()> {
        let inode = self.inode(number)?;
        if inode.links() != 0 {
            return Err(crate::Error::Invalid);
        }
        if inode.has_extents() {
            self.shrink(number, 0, true, |_| ())?;
        }
        self.operation_in_place(|fs| {
            let mut inode = fs.inode(number)?;
            fs.release_attributes(&mut inode)?;
            fs.remove_orphan(number)?;
            fs.erase_inode(&inode)
        })
    }

    /// Completes all removals and truncations after a crash.
    pub(crate) fn remove_orphans(&mut self) -> Result<()> {
        for _ in 0..=self.layout.inodes {
            let number = self.first_orphan()?;
            if number == 0 {
                return Ok(());
            }
            let inode = self.inode(number)?;
            if inode.links() == 0 {
                self.release(number)?;
            } else {
                if inode.is(FileType::Regular) {
                    self.shrink(number, inode.size(), true, |_| ())?;
                }
                self.operation_in_place(|fs| fs.remove_orphan(number))?;
            }
        }
        corrupt("chain of removed files, at inode", self.first_orphan()?.into())
    }
}
