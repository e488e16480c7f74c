//! Makes an ext4 file system from a stream.

use std::io::Read;

use anyhow::{Context, bail, ensure};
use lockstep_ext4::{self as ext4, Device, ROOT};

use crate::builder::{Builder, as_root};
use crate::node::{Kind, Node};
use crate::stream::{Reader, Record};

/// Reads a stream into a new file system.
pub struct Filler<D, R> {
    builder: Builder<D>,
    from: Reader<R>,
    /// The inodes and sizes of the drafts that no file has taken. They have no names.
    drafts: Vec<Option<(u32, u64)>>,
}

impl<D: Device, R: Read> Filler<D, R> {
    /// `time_ns` becomes the time of birth of all files.
    pub fn format(device: D, from: R, time_ns: i64) -> anyhow::Result<Self> {
        Ok(Filler { builder: Builder::format(device, &[], time_ns)?, from: Reader::new(from), drafts: Vec::new() })
    }

    /// The device that is being written.
    pub fn device(&mut self) -> &mut D {
        self.builder.system.device()
    }

    /// Takes the drafts. `progress` is told of each number of bytes that is done.
    pub fn drafts(&mut self, progress: &dyn Fn(u64)) -> anyhow::Result<()> {
        loop {
            let size = match self.from.record()? {
                Record::Draft { size } => size,
                Record::Drafted => return Ok(self.builder.system.commit()?),
                other => bail!("the copy has {other:?} among its drafts"),
            };
            let inode = self.builder.system.create(ROOT, b"draft", &as_root(ext4::Node::Regular))?;
            self.builder.system.unlink(ROOT, b"draft")?;
            self.contents(inode, 0, size, progress)?;
            self.drafts.push(Some((inode, size)));
        }
    }

    /// Takes the tree, and completes the file system. Until then, it counts as blank.
    pub fn tree(&mut self, progress: &dyn Fn(u64)) -> anyhow::Result<()> {
        let Record::Node(root) = self.from.record()? else { bail!("the copy has no root") };
        let mut open = vec![(ROOT, root)];
        while let Some(&(directory, _)) = open.last() {
            match self.from.record()? {
                Record::Node(node) => {
                    let inode = self.create(directory, &node, progress);
                    let inode =
                        inode.with_context(|| format!("cannot copy {}", String::from_utf8_lossy(&node.name)))?;
                    match node.kind {
                        Kind::Directory => open.push((inode, node)),
                        _ => self.builder.set_attributes(inode, &node)?,
                    }
                }
                Record::Link { name, link } => {
                    ensure!(self.builder.link(Some(link), directory, &name)?, "the copy links to nothing");
                }
                Record::Close => {
                    if directory == ROOT {
                        self.builder.provide_lost_and_found()?;
                    }
                    open.pop().iter().try_for_each(|(inode, node)| self.builder.set_attributes(*inode, node))?;
                }
                other => bail!("the copy has {other:?} in a directory"),
            }
        }
        for (inode, _) in std::mem::take(&mut self.drafts).into_iter().flatten() {
            self.builder.system.release(inode)?;
        }
        self.builder.finish()
    }

    fn create(&mut self, directory: u32, node: &Node, progress: &dyn Fn(u64)) -> anyhow::Result<u32> {
        let Kind::File { size, draft } = node.kind else { return self.builder.create(directory, node) };
        let (inode, old_size) = match draft {
            Some(number) => {
                let draft = self.drafts.get_mut(number as usize).and_then(Option::take);
                let (inode, old_size) = draft.context("the copy lacks its draft")?;
                self.builder.adopt(inode, directory, node)?;
                (inode, old_size)
            }
            None => (self.builder.create(directory, node)?, 0),
        };
        self.contents(inode, old_size, size, progress).map(|()| inode)
    }

    /// Changes a file of `old_size` as the stream says.
    fn contents(&mut self, inode: u32, old_size: u64, size: u64, progress: &dyn Fn(u64)) -> anyhow::Result<()> {
        let mut end = 0;
        loop {
            match self.from.record()? {
                Record::Data { at, length } => {
                    self.builder.system.write(inode, at, self.from.data(length)?)?;
                    progress((at + u64::from(length)).saturating_sub(end));
                    end = at + u64::from(length);
                }
                Record::Hole { at, length } => self.builder.system.punch_hole(inode, at, length.into())?,
                Record::Close => break,
                other => bail!("the copy has {other:?} in a file"),
            }
        }
        progress(size.saturating_sub(end));
        if end.max(old_size) == size { Ok(()) } else { Ok(self.builder.system.truncate(inode, size)?) }
    }
}
