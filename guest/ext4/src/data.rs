//! The contents of files. They are written directly to their final location, never through the journal.

use crate::allocation::Purpose;
use crate::error::{Error, Result};
use crate::extents::{Extent, Mapping};
use crate::inode::{FileType, Inode};
use crate::journal::OPERATION_BLOCKS;
use crate::store::REQUEST_BYTES;
use crate::{Device, FileSystem};
use alloc::vec;
use alloc::vec::Vec;

/// Maximum length of a new extent. New extents are unwritten, which limits their length.
const MOST_BLOCKS: u32 = 0x7fff;

impl<D: Device> FileSystem<D> {
    /// Default location for the blocks of an inode.
    pub(crate) fn home(&self, inode: u32) -> u64 {
        self.layout.group_start((inode - 1) / self.layout.group_inodes)
    }

    fn regular(&mut self, inode: u32) -> Result<Inode> {
        let inode = self.inode(inode)?;
        match inode.file_type() {
            Some(FileType::Regular) => Ok(inode),
            Some(FileType::Directory) => Err(Error::IsDirectory),
            _ => Err(Error::Invalid),
        }
    }

    /// The number of blocks for bytes up to `end`.
    fn blocks_until(&self, end: u64) -> Result<u32> {
        let blocks = end.div_ceil(self.layout.block_bytes as u64);
        u32::try_from(blocks).ok().filter(|&blocks| blocks < u32::MAX).ok_or(Error::FileTooLarge)
    }

    /// Reads from a regular file. Returns the number of bytes, which is smaller than the buffer only at the end of the
    /// file.
    pub fn read(&mut self, inode: u32, offset: u64, to: &mut [u8]) -> Result<usize> {
        let inode = self.regular(inode)?;
        let length = inode.size().saturating_sub(offset).min(to.len() as u64) as usize;
        let block_bytes = self.layout.block_bytes as u64;
        let mut done = 0;
        while done < length {
            let at = offset + done as u64;
            let logical = self.blocks_until(at + 1)? - 1;
            let (end, extent) = match self.mapping(&inode, logical)? {
                Mapping::Hole(next) => (next, None),
                Mapping::Extent(extent) => (extent.end(), Some(extent).filter(|extent| !extent.unwritten)),
            };
            let bytes = (u64::from(end) * block_bytes - at).min((length - done) as u64) as usize;
            let part = &mut to[done..done + bytes];
            match extent {
                None => part.fill(0),
                Some(extent) => self.read_part(&extent, at, part)?,
            }
            done += bytes;
        }
        Ok(length)
    }

    /// The offset of a regular file's first byte from `offset` on that is in no hole, as with `SEEK_DATA`. `None`: the
    /// rest of the file reads as zeros.
    pub fn next_data(&mut self, inode: u32, mut offset: u64) -> Result<Option<u64>> {
        let inode = self.regular(inode)?;
        while offset < inode.size() {
            let logical = self.blocks_until(offset + 1)? - 1;
            let end = match self.mapping(&inode, logical)? {
                Mapping::Extent(extent) if !extent.unwritten => return Ok(Some(offset)),
                Mapping::Extent(extent) => extent.end(),
                Mapping::Hole(next) => next,
            };
            offset = u64::from(end) * self.layout.block_bytes as u64;
        }
        Ok(None)
    }

    /// Reads bytes within one extent. Reads whole blocks from the device.
    fn read_part(&mut self, extent: &Extent, offset: u64, to: &mut [u8]) -> Result<()> {
        let block_bytes = self.layout.block_bytes;
        let skip = (offset % block_bytes as u64) as usize;
        let block = extent.block + offset / block_bytes as u64 - u64::from(extent.logical);
        if skip == 0 && to.len().is_multiple_of(block_bytes) {
            self.store.read(block, to)?;
        } else {
            let mut whole = vec![0; (skip + to.len()).next_multiple_of(block_bytes)];
            self.store.read(block, &mut whole)?;
            to.copy_from_slice(&whole[skip..skip + to.len()]);
        }
        Ok(())
    }

    /// Writes to a regular file, and extends it if necessary. Does not change times.
    ///
    /// The bytes are durable after the next [`commit`](Self::commit). After a crash before that, each block has its old
    /// or its new contents, and never those of another file. If this fails, the first part may have been written.
    pub fn write(&mut self, inode: u32, offset: u64, from: &[u8]) -> Result<()> {
        self.blocks_until(offset.checked_add(from.len() as u64).ok_or(Error::FileTooLarge)?)?;
        if !from.is_empty() && offset > self.regular(inode)?.size() {
            self.zero_tail(inode)?;
        }
        let mut done = 0;
        while done < from.len() {
            done += self.operation(|fs| fs.write_part(inode, offset + done as u64, &from[done..]))?;
        }
        Ok(())
    }

    /// Writes up to the end of an extent or hole, and returns the number of bytes.
    fn write_part(&mut self, number: u32, offset: u64, from: &[u8]) -> Result<usize> {
        let mut inode = self.regular(number)?;
        let block_bytes = self.layout.block_bytes;
        let logical = (offset / block_bytes as u64) as u32;
        let wanted = self.blocks_until(offset + from.len() as u64)? - logical;
        let wanted = wanted.min((REQUEST_BYTES / block_bytes) as u32);
        let (extent, old) = match self.mapping(&inode, logical)? {
            Mapping::Extent(extent) => {
                let part = extent.part(logical, logical + wanted).unwrap_or(extent);
                (part, Some(extent.unwritten))
            }
            Mapping::Hole(next) => (self.take_extent(&mut inode, logical, wanted.min(next - logical))?, None),
        };
        let skip = (offset % block_bytes as u64) as usize;
        let length = from.len().min(extent.length as usize * block_bytes - skip);
        let end = offset + length as u64;
        let from = &from[..length];
        if skip == 0 && length.is_multiple_of(block_bytes) {
            self.store.write_data(number, extent.block, from)?;
        } else {
            // Everything that the file does not have is zero: before the new bytes and after them.
            let mut whole = vec![0; (skip + length).next_multiple_of(block_bytes)];
            if old == Some(false) {
                let start = u64::from(logical) * block_bytes as u64;
                let valid = inode.size().saturating_sub(start).min(whole.len() as u64) as usize;
                let last = whole.len() - block_bytes;
                if last > 0 && skip > 0 {
                    self.store.read(extent.block, &mut whole[..block_bytes])?;
                }
                if valid > skip + length || (last == 0 && skip > 0) {
                    self.store.read(extent.block + (last / block_bytes) as u64, &mut whole[last..])?;
                }
                whole[valid..].fill(0);
            }
            whole[skip..skip + length].copy_from_slice(from);
            self.store.write_data(number, extent.block, &whole)?;
        }
        if old != Some(false) {
            let length = (skip + length).div_ceil(block_bytes) as u32;
            let written = Extent { length, unwritten: false, ..extent };
            self.replace(&mut inode, written.logical, written.end(), Some(written))?;
        }
        if end > inode.size() {
            inode.set_size(end);
        } else if old == Some(false) {
            return Ok(length);
        }
        self.put_inode(&mut inode)?;
        Ok(length)
    }

    /// Allocates blocks for a hole of a file. The caller adds them to the file's extents.
    fn take_extent(&mut self, inode: &mut Inode, logical: u32, length: u32) -> Result<Extent> {
        // Directly after the previous block of the file. If there is a hole before the new blocks, leave room for it.
        let goal = match logical.checked_sub(1).map(|before| self.mapping(inode, before)).transpose()? {
            Some(Mapping::Extent(before)) => before.block + u64::from(before.length),
            _ => match self.last_extent(inode)? {
                Some(last) if last.logical < logical => last.block + u64::from(logical - last.logical),
                _ => self.home(inode.number),
            },
        };
        let (block, length) = self.take_blocks(goal, length.min(MOST_BLOCKS), Purpose::Growth)?;
        inode.count_blocks(length.into(), self.layout.block_bytes);
        Ok(Extent { logical, length, block, unwritten: true })
    }

    /// Allocates blocks for these bytes, so that later writes there do not fail for lack of space. They read as zeros
    /// until then, even after a crash. The size does not change. If this fails, a part may have been allocated.
    pub fn allocate(&mut self, inode: u32, offset: u64, length: u64) -> Result<()> {
        let end = self.blocks_until(offset.checked_add(length).ok_or(Error::FileTooLarge)?)?;
        let mut at = (offset / self.layout.block_bytes as u64) as u32;
        while at < end {
            // Most writes are to existing blocks.
            let current = self.regular(inode)?;
            if let Mapping::Extent(extent) = self.mapping(&current, at)? {
                at = extent.end();
                continue;
            }
            at = self.operation(|fs| {
                let mut inode = fs.regular(inode)?;
                let Mapping::Hole(next) = fs.mapping(&inode, at)? else {
                    return Ok(at);
                };
                let extent = fs.take_extent(&mut inode, at, end.min(next) - at)?;
                fs.replace(&mut inode, extent.logical, extent.end(), Some(extent))?;
                fs.put_inode(&mut inode)?;
                Ok(extent.end())
            })?;
        }
        Ok(())
    }

    /// Clears the rest of the last block after the end of the file, before the file grows.
    fn zero_tail(&mut self, number: u32) -> Result<()> {
        let inode = self.regular(number)?;
        let (size, block_bytes) = (inode.size(), self.layout.block_bytes);
        let valid = (size % block_bytes as u64) as usize;
        if valid == 0 {
            return Ok(());
        }
        if let Mapping::Extent(extent) = self.mapping(&inode, self.blocks_until(size)? - 1)?
            && !extent.unwritten
        {
            let block = extent.block + size / block_bytes as u64 - u64::from(extent.logical);
            let mut bytes = vec![0; block_bytes];
            self.store.read(block, &mut bytes)?;
            if bytes[valid..].iter().any(|&byte| byte != 0) {
                bytes[valid..].fill(0);
                self.operation(|fs| Ok(fs.store.write(block, &bytes)?))?;
            }
        }
        Ok(())
    }

    /// Sets the size of a regular file. New bytes read as zeros; blocks after the end are freed.
    pub fn truncate(&mut self, inode: u32, size: u64) -> Result<()> {
        self.blocks_until(size)?;
        if size > self.regular(inode)?.size() {
            self.zero_tail(inode)?;
        }
        let time = self.time;
        self.shrink(inode, size, false, |inode| inode.touch(time))
    }

    /// Sets the size of an inode with extents, and frees the blocks after it. Uses several transactions if one is too
    /// small. Until the last one, the inode is in the orphan list, so that recovery completes the work after a crash.
    /// `listed`: the inode is already in the list, and stays there.
    pub(crate) fn shrink(&mut self, number: u32, size: u64, listed: bool, change: impl Fn(&mut Inode)) -> Result<()> {
        let keep = self.blocks_until(size)?;
        let mut first = true;
        while !self.operation_in_place(|fs| {
            let mut inode = fs.inode(number)?;
            if first {
                inode.set_size(size);
                change(&mut inode);
            }
            let done = fs.free_behind(&mut inode, keep)?;
            fs.put_inode(&mut inode)?;
            // Files without a name are always in the list.
            match (first, done) {
                _ if listed || inode.links() == 0 => (),
                (true, false) => fs.add_orphan(number)?,
                (false, true) => fs.remove_orphan(number)?,
                _ => (),
            }
            Ok(done)
        })? {
            first = false;
            if let Err(error) = self.make_room() {
                // A file with a name must not be used while it is half cut. The next mount completes the work.
                self.stopped |= self.inode(number)?.links() > 0;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Frees blocks from the end of the file down to `keep`. Returns false if it has stopped early, because the
    /// operation has changed enough blocks.
    fn free_behind(&mut self, inode: &mut Inode, keep: u32) -> Result<bool> {
        while let Some(extent) = self.last_extent(inode)?.and_then(|last| last.part(keep, u32::MAX)) {
            if self.store.touched() > OPERATION_BLOCKS / 2 {
                return Ok(false);
            }
            // A long extent may span several groups, and each block of a directory is revoked separately.
            let most = if inode.is(FileType::Regular) { self.layout.group_blocks } else { OPERATION_BLOCKS as u32 / 4 };
            let extent = extent.part(extent.end().saturating_sub(most), u32::MAX).unwrap_or(extent);
            self.free_extent(inode, &extent)?;
        }
        Ok(true)
    }

    /// Removes a part of an extent from a file.
    fn free_extent(&mut self, inode: &mut Inode, extent: &Extent) -> Result<()> {
        self.replace(inode, extent.logical, extent.end(), None)?;
        inode.count_blocks(-i64::from(extent.length), self.layout.block_bytes);
        if inode.is(FileType::Regular) {
            self.release_blocks(extent.block, extent.length.into())
        } else {
            (extent.block..extent.block + u64::from(extent.length)).try_for_each(|block| self.release_metadata(block))
        }
    }

    /// Makes these bytes read as zeros, and frees the blocks that are completely within them. The size does not change.
    pub fn punch_hole(&mut self, inode: u32, offset: u64, length: u64) -> Result<()> {
        let block_bytes = self.layout.block_bytes as u64;
        let end = offset.saturating_add(length).min(self.regular(inode)?.size());
        if offset >= end {
            return Ok(());
        }
        let (first, last) = (offset.next_multiple_of(block_bytes), end / block_bytes * block_bytes);
        let edges: Vec<(u64, u64)> =
            if first > last { vec![(offset, end)] } else { vec![(offset, first), (last, end)] };
        for (from, to) in edges.into_iter().filter(|(from, to)| from < to) {
            let current = self.regular(inode)?;
            if let Mapping::Extent(Extent { unwritten: false, .. }) =
                self.mapping(&current, (from / block_bytes) as u32)?
            {
                self.write(inode, from, &vec![0; (to - from) as usize])?;
            }
        }
        let (mut at, last) = ((first / block_bytes) as u32, (last / block_bytes) as u32);
        while at < last {
            at = self.operation(|fs| {
                let mut inode = fs.regular(inode)?;
                match fs.mapping(&inode, at)? {
                    Mapping::Hole(next) => Ok(next),
                    Mapping::Extent(extent) => {
                        let most = at.saturating_add(fs.layout.group_blocks).min(last);
                        let extent = extent.part(at, most).unwrap_or(extent);
                        fs.free_extent(&mut inode, &extent)?;
                        fs.put_inode(&mut inode)?;
                        Ok(extent.end())
                    }
                }
            })?;
        }
        Ok(())
    }
}
