//! A file tree as a stream. Both ends are the same program, so the format is no interface.
//!
//! The stream may begin with drafts: the contents of files, read while their programs still ran. The tree follows,
//! depth first. A file that has a draft then brings only what differs.

use std::io::{BufReader, BufWriter, Read, Write};

use anyhow::{Context, ensure};
use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use bincode::{Decode, Encode};

use crate::node::Node;
use crate::sparse::{CHUNK_BYTES, Run, runs};

const ENCODING: Configuration<LittleEndian, Varint, Limit<{ 1 << 20 }>> = bincode::config::standard().with_limit();

#[derive(Debug, Encode, Decode)]
pub enum Record {
    /// The next draft. Its contents follow. Drafts are numbered from 0.
    Draft { size: u64 },
    /// The end of the drafts.
    Drafted,
    /// A file in the open directory. A directory's entries or a regular file's contents follow. The root has no name.
    Node(Node),
    /// Another name for the node with this [`link`](Node::link).
    Link { name: Vec<u8>, link: u64 },
    /// So many bytes follow.
    Data { at: u64, length: u32 },
    /// Zeros where the draft has data.
    Hole { at: u64, length: u32 },
    /// The end of entries or contents.
    Close,
}

pub(crate) struct Writer<W: Write>(BufWriter<W>);

impl<W: Write> Writer<W> {
    pub fn new(to: W) -> Self {
        Writer(BufWriter::with_capacity(CHUNK_BYTES, to))
    }

    pub fn record(&mut self, record: Record) -> anyhow::Result<()> {
        Ok(bincode::encode_into_std_write(record, &mut self.0, ENCODING).map(drop)?)
    }

    /// A piece of a file, without its blocks of zeros. If it `replaces` a piece of a draft, those become holes.
    pub fn chunk(&mut self, at: u64, chunk: &[u8], replaces: bool) -> anyhow::Result<()> {
        for Run { at, data, is_zeros } in runs(at, chunk) {
            let length = data.len() as u32;
            if !is_zeros {
                self.record(Record::Data { at, length })?;
                self.0.write_all(data)?;
            } else if replaces {
                self.record(Record::Hole { at, length })?;
            }
        }
        Ok(())
    }

    pub fn flush(&mut self) -> anyhow::Result<()> {
        Ok(self.0.flush()?)
    }
}

pub(crate) struct Reader<R> {
    from: BufReader<R>,
    data: Vec<u8>,
}

impl<R: Read> Reader<R> {
    pub fn new(from: R) -> Self {
        Reader { from: BufReader::with_capacity(CHUNK_BYTES, from), data: vec![0; CHUNK_BYTES] }
    }

    pub fn record(&mut self) -> anyhow::Result<Record> {
        bincode::decode_from_std_read(&mut self.from, ENCODING).ok().context("the copy was cut off")
    }

    /// What follows a [`Record::Data`].
    pub fn data(&mut self, length: u32) -> anyhow::Result<&[u8]> {
        ensure!(length as usize <= CHUNK_BYTES, "the copy is damaged");
        let data = &mut self.data[..length as usize];
        self.from.read_exact(data).context("the copy was cut off")?;
        Ok(data)
    }
}
