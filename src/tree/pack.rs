//! Writes the files of a directory to a stream.
//!
//! Every file is read again after its draft, and compared by hashes. Its times would miss writes through a mapping.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::ensure;
use lockstep_image::extended;
use nix::libc;
use xxhash_rust::xxh3::xxh3_128;

use crate::node::{Kind, Node};
use crate::sparse::CHUNK_BYTES;
use crate::stream::{Record, Writer};
use crate::walk::{Files, Layout, Step, may_be_sparse, next_data, open, walk};

/// These limits bound the memory for drafts, to about 60 MiB. What is beyond them is copied with the tree.
const MAX_DRAFTS: usize = 250_000;
const MAX_HASHES: usize = 1 << 20;

/// A file's device and inode.
type Identity = (u64, u64);

struct Draft {
    number: u32,
    /// Of each chunk that was sent, after its offset.
    hashes: Box<[(u64, [u8; 16])]>,
}

/// Writes one tree, and the drafts before it.
pub struct Packer<W: Write> {
    to: Writer<W>,
    drafts: BTreeMap<Identity, Draft>,
    links: BTreeMap<Identity, u64>,
    buffer: Vec<u8>,
    /// Chooses the extended attributes by their names.
    is_sent: fn(&[u8]) -> bool,
}

fn identity(found: &Metadata) -> Identity {
    (found.dev(), found.ino())
}

fn hash(chunk: &[u8]) -> [u8; 16] {
    xxh3_128(chunk).to_le_bytes()
}

/// Reads the next chunk from `at` on that is not a hole. It is short if the file has shrunk.
fn read_chunk<'a>(file: &File, found: &Metadata, at: u64, to: &'a mut [u8]) -> io::Result<Option<(u64, &'a [u8])>> {
    let start = if may_be_sparse(found) { next_data(file, at) } else { Some(at) };
    let Some(at) = start.filter(|start| *start < found.len()).map(|start| start - start % CHUNK_BYTES as u64) else {
        return Ok(None);
    };
    let (wanted, mut length) = ((found.len() - at).min(CHUNK_BYTES as u64) as usize, 0);
    while length < wanted {
        match file.read_at(&mut to[length..wanted], at + length as u64)? {
            0 => break,
            more => length += more,
        }
    }
    Ok(Some((at, &to[..length])))
}

impl<W: Write> Packer<W> {
    /// Sends what a volume can keep.
    pub fn new(to: W) -> Self {
        let (drafts, links) = Default::default();
        Packer { to: Writer::new(to), drafts, links, buffer: vec![0; CHUNK_BYTES], is_sent: extended::is_kept }
    }

    /// Also sends access control lists, security labels and the attributes of overlays.
    pub fn exact(to: W) -> Self {
        Packer { is_sent: |_| true, ..Packer::new(to) }
    }

    /// Sends the contents of files that may change meanwhile.
    pub fn drafts(&mut self, layout: &Layout<PathBuf>) -> anyhow::Result<()> {
        let mut left = MAX_HASHES;
        walk(layout, Files::Live, &mut |step| {
            let Step::Enter { path, found, .. } = step else { return Ok(()) };
            let has_room = left > 0 && self.drafts.len() < MAX_DRAFTS;
            if has_room && found.is_file() && found.len() > 0 && !self.drafts.contains_key(&identity(found)) {
                left -= self.draft(&open(path)?, found, left)?;
            }
            Ok(())
        })?;
        self.to.record(Record::Drafted)?;
        self.to.flush()
    }

    /// Returns the number of its chunks, which is at most `most`.
    fn draft(&mut self, file: &File, found: &Metadata, most: usize) -> anyhow::Result<usize> {
        let (mut hashes, mut next) = (Vec::new(), 0);
        self.to.record(Record::Draft { size: found.len() })?;
        // A lasting error is reported with the tree.
        while hashes.len() < most
            && let Ok(Some((at, chunk))) = read_chunk(file, found, next, &mut self.buffer)
        {
            self.to.chunk(at, chunk, false)?;
            hashes.push((at, hash(chunk)));
            next = at + CHUNK_BYTES as u64;
        }
        let (number, count) = (self.drafts.len() as u32, hashes.len());
        self.drafts.insert(identity(found), Draft { number, hashes: hashes.into() });
        self.to.record(Record::Close).map(|()| count)
    }

    /// Sends the tree, which nothing may change any more.
    pub fn tree(mut self, layout: &Layout<PathBuf>) -> anyhow::Result<()> {
        walk(layout, Files::Still, &mut |step| match step {
            Step::Enter { inner, path, found } => {
                self.node(inner.file_name().unwrap_or_default().as_bytes(), path, found)
            }
            Step::Leave => self.to.record(Record::Close),
        })?;
        self.to.flush()
    }

    fn node(&mut self, name: &[u8], path: &Path, found: &Metadata) -> anyhow::Result<()> {
        if let Some(&link) = self.links.get(&identity(found)) {
            return self.to.record(Record::Link { name: name.into(), link });
        }
        let link = (found.nlink() > 1 && !found.is_dir()).then_some(self.links.len() as u64);
        self.links.extend(link.map(|link| (identity(found), link)));
        let (draft, device) = (self.drafts.remove(&identity(found)), found.rdev());
        let kind = match found.mode() & libc::S_IFMT {
            libc::S_IFDIR => Kind::Directory,
            libc::S_IFREG => Kind::File { size: found.len(), draft: draft.as_ref().map(|draft| draft.number) },
            libc::S_IFLNK => Kind::Symlink(fs::read_link(path)?.into_os_string().into_vec()),
            format => Kind::special(format, device),
        };
        let ns = |seconds: i64, ns: i64| seconds.saturating_mul(1_000_000_000).saturating_add(ns);
        // The root may be a link to a directory.
        let extended = extended::of_host_if(&if found.is_dir() { path.join(".") } else { path.into() }, self.is_sent)?;
        self.to.record(Record::Node(Node {
            name: name.into(),
            kind,
            link,
            permissions: (found.mode() & 0o7777) as u16,
            uid: found.uid(),
            gid: found.gid(),
            accessed_ns: ns(found.atime(), found.atime_nsec()),
            modified_ns: ns(found.mtime(), found.mtime_nsec()),
            extended: extended.into_iter().collect(),
        }))?;
        if found.is_file() { self.contents(&open(path)?, found, draft) } else { Ok(()) }
    }

    fn contents(&mut self, file: &File, found: &Metadata, draft: Option<Draft>) -> anyhow::Result<()> {
        let (mut drafted, mut next) = (BTreeMap::from_iter(draft.into_iter().flat_map(|it| it.hashes)), 0);
        while let Some((at, chunk)) = read_chunk(file, found, next, &mut self.buffer)? {
            let old = drafted.remove(&at);
            if old.is_none_or(|old| old != hash(chunk)) {
                self.to.chunk(at, chunk, old.is_some())?;
            }
            next = at + CHUNK_BYTES as u64;
        }
        for at in drafted.into_keys().filter(|at| *at < found.len()) {
            self.to.record(Record::Hole { at, length: CHUNK_BYTES as u32 })?;
        }
        let state = |it: &Metadata| (identity(it), it.len(), it.mtime(), it.mtime_nsec());
        ensure!(state(&file.metadata()?) == state(found), "it has changed meanwhile: stop what writes to it");
        self.to.record(Record::Close)
    }
}
