//! The orphan list: files without a name that are still open, and files that are being truncated. After a crash, it
//! shows which files must still be freed or truncated.

use crate::error::{Result, corrupt};
use crate::inode::FileType;
use crate::{Device, FileSystem};

impl<D: Device> FileSystem<D> {
    /// Adds an inode to the front of the list.
    pub(crate) fn add_orphan(&mut self, number: u32) -> Result<()> {
        let mut inode = self.inode(number)?;
        inode.set_next_orphan(self.first_orphan()?);
        self.put_inode(&mut inode)?;
        self.set_first_orphan(number)
    }

    /// Removes an inode from the list.
    pub(crate) fn remove_orphan(&mut self, number: u32) -> Result<()> {
        let mut inode = self.inode(number)?;
        let next = inode.next_orphan();
        let mut at = self.first_orphan()?;
        if at == number {
            self.set_first_orphan(next)?;
        } else {
            // Only a damaged list is longer than the number of inodes.
            for _ in 0..self.layout.inodes {
                let mut before = self.inode(at)?;
                if before.next_orphan() == number {
                    before.set_next_orphan(next);
                    self.put_inode(&mut before)?;
                    break;
                }
                at = before.next_orphan();
                if at == 0 {
                    return corrupt("chain of removed files, without inode", number.into());
                }
            }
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
        self.operation(|fs| {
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
                self.operation(|fs| fs.remove_orphan(number))?;
            }
        }
        corrupt("chain of removed files, at inode", self.first_orphan()?.into())
    }
}
