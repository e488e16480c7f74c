//! The agent's port, at which hosts and operators list, fetch and put the agent's files. Its address is
//! [`Host::control`](crate::records::Host::control).
//!
//! A connection carries one request and its answer, each a frame of [`lockstep_store::wire`]. The bytes of a file
//! follow without frames. New variants of the messages go to their ends: an agent refuses those that it does not know.

mod answers;
mod blocks;
mod client;
mod server;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use answers::FilesError;
pub use client::{Outgoing, fetch, fetch_image, has_file, list, put, put_image, report, usage};
use lockstep_arbiter::names::escape;
use serde::{Deserialize, Serialize};
pub use server::{DEFAULT_PORT, Server};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// How long the peer may do nothing.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Files are copied in pieces of this size.
const PIECE_BYTES: u64 = 256 << 10;

/// The directories in a VM's [own one](own_directory).
pub(crate) const OUTPUT: &str = "logs";
pub(crate) const RECORDINGS: &str = "recordings";

/// How agents of all releases refuse a request that they do not know.
pub(crate) const UNKNOWN_REQUEST: &str = "it does not know this request; is it of an older release?";

/// A directory of an agent that others can read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Directory {
    /// Root images, each [named by its digest](image_name).
    Images,
    /// The output of this VM's guests.
    Logs(String),
    /// The recordings of this VM's crashes. They have the guest's memory, so only operators get them.
    Recordings(String),
}

impl Directory {
    /// Where it is, for an agent with the directory `data`.
    pub fn path(&self, data: &Path) -> PathBuf {
        match self {
            Directory::Images => data.join("images"),
            Directory::Logs(vm) => own_directory(data, vm).join(OUTPUT),
            Directory::Recordings(vm) => own_directory(data, vm).join(RECORDINGS),
        }
    }
}

/// The only directory of an agent in which a VM's process may write. So it cannot change the agent's records.
pub fn own_directory(data: &Path, vm: &str) -> PathBuf {
    data.join(format!("{}.files", escape(vm)))
}

/// The name of the root image with this digest in [`Directory::Images`].
pub fn image_name(digest: u128) -> String {
    format!("{digest:032x}.img")
}

/// A file in a [`Directory`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// The file's name.
    pub name: String,
    /// The file's size.
    pub bytes: u64,
    /// When it was written last, in milliseconds since 1970 UTC.
    pub modified_ms: u64,
}

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    List(Directory),
    /// The bytes of a file from an offset on.
    Fetch(Directory, String, u64),
    /// An image with this name and size. Its bytes follow [`Answer::Ready`].
    PutImage(String, u64),
    /// Whether the host has a file at this path, for `--root`.
    HasFile(PathBuf),
    /// What uses the host's space.
    Usage,
    /// The agent's [report on its host](crate::local_system::report).
    Report,
    /// Like `PutImage`, but only the [blocks] that the agent lacks follow.
    PutBlocks(String, u64),
    /// The [blocks] of the image with this name that the client lacks. They follow [`Answer::Follows`], which has the
    /// size of the whole image.
    FetchBlocks(String),
}

#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    Refused(String),
    Missing,
    Listed(Vec<Listed>),
    /// So many bytes follow.
    Follows(u64),
    Ready,
    Stored,
    /// A list of [`FileSystemUsage`](lockstep_store::space::usage::FileSystemUsage) in JSON, so that it can grow.
    Usage(String),
    /// The report, as JSON.
    Report(String),
    /// The sender of this is busy with an image, and its next message follows.
    Working,
    /// The blocks that were sent and those that were found do not give its digest.
    Mismatch,
}

/// Whether a file of this name is served. No such name leads out of its directory. Unfinished files begin with a dot.
fn is_name(name: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_graphic() && letter != '/';
    (1..=255).contains(&name.len()) && !name.starts_with('.') && name.chars().all(is_plain)
}

/// Runs a call that may wait for storage on another thread.
async fn blocking<T: Send + 'static>(call: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(call).await?
}

async fn send(to: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let mut frame = Vec::new();
    lockstep_store::wire::put(&mut frame, message);
    timeout(TIMEOUT, to.write_all(&frame)).await?
}

/// Sends the next `bytes` of a file, and shows each piece to `sent`.
async fn send_file(
    mut file: impl Read + Send + 'static,
    mut bytes: u64,
    to: &mut (impl AsyncWrite + Unpin),
    mut sent: impl FnMut(&[u8]),
) -> io::Result<()> {
    let mut piece = Vec::new();
    while bytes > 0 {
        piece.resize(bytes.min(PIECE_BYTES) as usize, 0);
        (file, piece) = blocking(move || file.read_exact(&mut piece).map(|()| (file, piece))).await?;
        timeout(TIMEOUT, to.write_all(&piece)).await??;
        bytes -= piece.len() as u64;
        sent(&piece);
    }
    Ok(())
}

/// Writes the next `bytes` of a connection to a file, and shows each piece to `received`.
async fn receive_file(
    from: &mut (impl AsyncRead + Unpin),
    mut bytes: u64,
    mut file: impl Write + Send + 'static,
    mut received: impl FnMut(&[u8]),
) -> io::Result<()> {
    let mut piece = Vec::new();
    while bytes > 0 {
        piece.resize(bytes.min(PIECE_BYTES) as usize, 0);
        timeout(TIMEOUT, from.read_exact(&mut piece)).await??;
        (file, piece) = blocking(move || file.write_all(&piece).map(|()| (file, piece))).await?;
        bytes -= piece.len() as u64;
        received(&piece);
    }
    Ok(())
}
