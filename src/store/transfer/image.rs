//! Reads the data of a snapshot, a file or a pipe, in order and without the zeros.

use std::collections::VecDeque;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::TransferError;
use super::checksum::Checksum;
use crate::chain::message::Consistency;
use crate::chain::snapshots::Snapshot;
use crate::chain::storage::BLOCK_BYTES;
use crate::client::ChainVolume;
use crate::volume::{Extent, File, Volume};
use crate::wire::MAX_DATA;

const BLOCK: usize = BLOCK_BYTES as usize;
/// How many reads are under way at a time, and how many results wait for their receiver.
const READS: usize = 8;

/// The content of a disk, which is read once, from its beginning.
pub struct Image {
    /// Its size, bytes. That of a pipe is what has come so far.
    pub(super) size: u64,
    chunks: mpsc::Receiver<io::Result<Chunk>>,
    /// The data of the last chunk that was not taken yet.
    runs: VecDeque<(u64, Bytes)>,
    /// The checksum so far, and the one that it must have at its end.
    check: Option<(Checksum, String)>,
}

enum Chunk {
    /// Bytes, and their offset.
    Data(u64, Bytes),
    /// Everything was read. A reader that ends without this has failed.
    End,
}

type Chunks = mpsc::Sender<io::Result<Chunk>>;

/// What can be read at any offset, and knows its holes.
enum Source {
    Snapshot(ChainVolume, Consistency),
    File(File),
}

impl Source {
    async fn extents(&self, at: u64, length: u64) -> io::Result<Vec<Extent>> {
        match self {
            Source::Snapshot(volume, snapshot) => volume.extents_as(at, length, *snapshot).await,
            Source::File(file) => file.extents(at, length).await,
        }
    }

    async fn read(self: Arc<Self>, at: u64, length: u32) -> io::Result<Chunk> {
        let data = match &*self {
            Source::Snapshot(volume, snapshot) => volume.read_as(at, length, *snapshot).await?,
            Source::File(file) => file.read(at, length).await?,
        };
        Ok(Chunk::Data(at, data))
    }

    /// Sends everything but the holes, until nobody wants more.
    async fn send(self: Arc<Self>, size: u64, chunks: &Chunks) -> io::Result<Chunk> {
        let (mut start, mut reads) = (0, VecDeque::new());
        while start < size {
            for Extent { length, is_hole } in self.extents(start, size - start).await? {
                let (data, end) = (if is_hole { 0..0 } else { start..start + length }, start + length);
                for at in data.step_by(MAX_DATA as usize) {
                    reads.push_back(tokio::spawn(self.clone().read(at, (end - at).min(MAX_DATA.into()) as u32)));
                    if reads.len() >= READS
                        && let Some(read) = reads.pop_front()
                    {
                        chunks.send(Ok(read.await??)).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
                    }
                }
                start = end;
            }
        }
        for read in reads {
            chunks.send(Ok(read.await??)).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        Ok(Chunk::End)
    }
}

/// Sends all that a pipe has, until nobody wants more.
fn send_stream(mut stream: impl Read, chunks: &Chunks) -> io::Result<Chunk> {
    let mut at = 0;
    loop {
        let mut data = Vec::with_capacity(MAX_DATA as usize);
        let length = stream.by_ref().take(MAX_DATA.into()).read_to_end(&mut data)?;
        if length == 0 {
            return Ok(Chunk::End);
        }
        chunks.blocking_send(Ok(Chunk::Data(at, data.into()))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        at += length as u64;
    }
}

impl Image {
    /// A raw image in a file, on a block device, or from a named pipe.
    pub async fn open(path: &Path) -> Result<Self, TransferError> {
        let own = path.to_owned();
        let open = move || {
            let kind = fs::metadata(&own)?.file_type();
            if kind.is_dir() {
                return Err(io::ErrorKind::IsADirectory.into());
            }
            if !kind.is_file() && !kind.is_block_device() {
                return Ok(Self::of_stream(fs::File::open(&own)?));
            }
            let file = File::open(&own, true)?;
            Ok(Self::of_source(file.size(), Source::File(file)))
        };
        let opened = spawn_blocking(open).await.expect("opening does not panic");
        opened.map_err(|error| TransferError::Open(path.into(), error))
    }

    /// A raw image that ends with the stream.
    pub fn of_stream(stream: impl Read + Send + 'static) -> Self {
        let (sender, chunks) = mpsc::channel(READS);
        // No runtime waits for this thread, which may be blocked for ever.
        std::thread::spawn(move || drop(sender.blocking_send(send_stream(stream, &sender))));
        Image { size: 0, chunks, runs: VecDeque::new(), check: None }
    }

    /// The same image, which fails at its end unless it has this checksum.
    pub fn expecting(self, checksum: Option<String>) -> Self {
        Image { check: checksum.map(|expected| (Checksum::default(), expected)), ..self }
    }

    /// A snapshot of this volume.
    pub fn of_snapshot(volume: ChainVolume, snapshot: Snapshot) -> Self {
        let source = Source::Snapshot(volume, Consistency::Snapshot(snapshot.version));
        Self::of_source(snapshot.blocks * BLOCK_BYTES, source)
    }

    fn of_source(size: u64, source: Source) -> Self {
        let (sender, chunks) = mpsc::channel(READS);
        tokio::spawn(async move { drop(sender.send(Arc::new(source).send(size, &sender).await).await) });
        Image { size, chunks, runs: VecDeque::new(), check: None }
    }

    /// The next bytes that are not zeros, and their offset. `None`: the image has ended, and its size is final.
    pub(super) async fn next(&mut self) -> Result<Option<(u64, Bytes)>, TransferError> {
        while self.runs.is_empty() {
            let chunk = self.chunks.recv().await.unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()));
            let Chunk::Data(at, data) = chunk.map_err(TransferError::Read)? else {
                let is_intact = self.check.take().is_none_or(|(found, expected)| found.finish(self.size) == expected);
                return if is_intact { Ok(None) } else { Err(TransferError::Damaged) };
            };
            self.check.iter_mut().for_each(|(checksum, _)| checksum.add(at, &data));
            self.size = self.size.max(at + data.len() as u64);
            let are_zeros: Vec<bool> = data.chunks(BLOCK).map(|block| *block == [0; BLOCK][..block.len()]).collect();
            let mut start = 0;
            for run in are_zeros.chunk_by(|one, next| one == next) {
                let end = (start + run.len() * BLOCK).min(data.len());
                self.runs.extend((!run[0]).then(|| (at + start as u64, data.slice(start..end))));
                start = end;
            }
        }
        Ok(self.runs.pop_front())
    }
}
