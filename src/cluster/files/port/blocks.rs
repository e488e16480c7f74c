//! Transfers those blocks of a root image that the receiver lacks. Either side may be the agent.
//!
//! The sender sends the [`Hashes`] of all blocks, the receiver a [`Selection`], and the sender these blocks. The first
//! two follow [`Answer::Ready`]. The selection tells the sender what the receiver's other images have, so only those may
//! send who may fetch them anyway.

use std::fs::File;
use std::io;
use std::pin::pin;
use std::time::Duration;

use lockstep_image::blocks::{Assembly, Hashes, Selected, Selection};
use lockstep_image::delta::DeltaFile;
use lockstep_image::roots::{RootId, Roots};
use lockstep_transport::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::answers::{FilesError, answer};
use super::{Answer, PIECE_BYTES, TIMEOUT, blocking, receive_file, send, send_file};

/// The time between two [`Answer::Working`].
const WORKING_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the peer from timing out during `work`. A slow disk needs minutes for a large image.
pub(super) async fn working<T>(stream: &mut Stream, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let mut work = pin!(work);
    loop {
        match timeout(WORKING_INTERVAL, &mut work).await {
            Ok(result) => return result,
            Err(_) => send(stream, &Answer::Working).await?,
        }
    }
}

async fn send_list(stream: &mut Stream, list: &[u8]) -> io::Result<()> {
    send(stream, &Answer::Ready).await?;
    for piece in list.chunks(PIECE_BYTES as usize) {
        timeout(TIMEOUT, stream.write_all(piece)).await??;
    }
    Ok(())
}

async fn receive_list(stream: &mut Stream, length: u64) -> Result<Vec<u8>, FilesError> {
    let Answer::Ready = answer(stream).await? else { return Err(FilesError::NoAgent) };
    let mut list = Vec::new();
    for start in (0..length).step_by(PIECE_BYTES as usize) {
        list.resize(length.min(start + PIECE_BYTES) as usize, 0);
        timeout(TIMEOUT, stream.read_exact(&mut list[start as usize..])).await.map_err(io::Error::from)??;
    }
    Ok(list)
}

/// Counts the pieces of so many `bytes` for `progress`.
fn counting(bytes: u64, mut progress: impl FnMut(u64, u64)) -> impl FnMut(&[u8]) {
    let mut done = 0;
    move |piece| {
        done += piece.len() as u64;
        progress(done, bytes);
    }
}

/// The sender's part. `progress` gets the bytes of blocks so far, and how many are sent in all.
pub(super) async fn offer(
    stream: &mut Stream,
    image: DeltaFile,
    bytes: u64,
    hashes: &Hashes,
    progress: impl FnMut(u64, u64),
) -> Result<(), FilesError> {
    send_list(stream, &hashes.0).await?;
    let blocks = Selected::new(image, bytes, Selection(receive_list(stream, Selection::length(bytes)).await?));
    let length = blocks.length();
    Ok(send_file(blocks, length, stream, counting(length, progress)).await?)
}

/// The receiver's part. It writes the blocks that `roots` lack to `file`, and leaves the others to the result.
pub(super) async fn take(
    stream: &mut Stream,
    roots: Roots,
    id: RootId,
    file: &File,
    progress: impl FnMut(u64, u64),
) -> Result<Assembly, FilesError> {
    let hashes = Hashes(receive_list(stream, Hashes::length(id.bytes)).await?);
    let assembly = working(stream, blocking(move || Ok(Assembly::plan(roots, id, hashes)))).await?;
    let missing = assembly.missing();
    send_list(stream, &missing.0).await?;
    let blocks = Selected::new(file.try_clone()?.into(), id.bytes, missing);
    let length = blocks.length();
    receive_file(stream, length, blocks, counting(length, progress)).await?;
    Ok(assembly)
}
