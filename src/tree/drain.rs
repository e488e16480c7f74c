//! Writes the files of an ext4 file system to a stream. A guest has written it, so it may be damaged.

use std::collections::BTreeSet;
use std::io::Write;

use anyhow::ensure;
use lockstep_ext4::{Device, Entry, FileSystem, FileType, LOST_AND_FOUND, ROOT};

use crate::node::{Entries, Node, damaged_directory};
use crate::sparse::CHUNK_BYTES;
use crate::stream::{Record, Writer};

/// After so many files, the metadata that they have not needed leave the cache.
const SWEEP_EVERY: u64 = 4096;

struct Drainer<'a, D, W: Write> {
    system: &'a mut FileSystem<D>,
    to: Writer<W>,
    /// The directories, and the files with several names, that were sent.
    sent: BTreeSet<u32>,
    buffer: Vec<u8>,
    progress: &'a dyn Fn(u64),
}

/// `progress` is told of each number of stored bytes that is done.
pub fn drain(system: &mut FileSystem<impl Device>, to: impl Write, progress: &dyn Fn(u64)) -> anyhow::Result<()> {
    let (to, buffer) = (Writer::new(to), vec![0; CHUNK_BYTES]);
    let mut drainer = Drainer { system, to, sent: BTreeSet::new(), buffer, progress };
    let (mut open, mut count) = (Vec::from_iter(drainer.node(ROOT, Vec::new())?), 0);
    while let Some(directory) = open.last_mut() {
        let Some(Entry { inode, name, file_type, .. }) = directory.next(drainer.system)? else {
            open.pop();
            drainer.to.record(Record::Close)?;
            continue;
        };
        // Guests hide it too.
        let is_lost_and_found =
            directory.directory == ROOT && name == LOST_AND_FOUND && file_type == FileType::Directory;
        if !is_lost_and_found || Entries::of(inode).next(drainer.system)?.is_some() {
            open.extend(drainer.node(inode, name)?);
        }
        count += 1;
        if count % SWEEP_EVERY == 0 {
            drainer.system.shrink_cache();
        }
    }
    drainer.to.flush()
}

impl<D: Device, W: Write> Drainer<'_, D, W> {
    /// Sends a file. Returns a directory, whose entries must follow.
    fn node(&mut self, inode: u32, name: Vec<u8>) -> anyhow::Result<Option<Entries>> {
        let found = self.system.attributes(inode)?;
        let is_directory = found.file_type == FileType::Directory;
        if (is_directory || found.links > 1) && !self.sent.insert(inode) {
            ensure!(!is_directory, damaged_directory(inode));
            return self.to.record(Record::Link { name, link: inode.into() }).map(|()| None);
        }
        self.to.record(Record::Node(Node::read(self.system, inode, name)?))?;
        if found.file_type == FileType::Regular {
            let (mut untold, mut end) = (found.sectors * 512, 0);
            while let Some(at) = self.system.next_data(inode, end)? {
                let length = self.system.read(inode, at, &mut self.buffer)?;
                end = at + length as u64;
                self.to.chunk(at, &self.buffer[..length], false)?;
                let done = untold.min(CHUNK_BYTES as u64);
                (self.progress)(done);
                untold -= done;
            }
            self.to.record(Record::Close)?;
        }
        Ok(is_directory.then(|| Entries::of(inode)))
    }
}
