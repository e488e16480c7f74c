//! Answers requests for snapshots on a node.

use super::client::{answer, call};
use super::files::{SnapshotFiles, Unfinished};
use super::{
    ANNOUNCEMENT_PAUSE, Part, Qualifier, Refusal, SnapshotFile, SnapshotRequest, TransferError, receive, send,
};
use crate::machine_log::files::{FilesError, logs};
use crate::machine_log::{Addresses, NodeId, retention};
use crate::wire::{FrameError, put};
use lockstep_transport::accept::with_write_timeout;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// The most snapshots that a node sends and receives at a time. Others wait.
const TRANSFERS: usize = 32;
/// The pause after each piece of a copy from another node. So this takes at most 64 MiB/s, and leaves half of a gigabit
/// network to the logs.
const COPY_PAUSE: Duration = Duration::from_millis(4);

/// See the module.
pub struct SnapshotServer {
    directory: PathBuf,
    addresses: Addresses,
    transfers: Semaphore,
    /// One copy from another node at a time: the logs need the disk and the network, too.
    copies: Semaphore,
    /// When the host of each log has said last that it makes the snapshots.
    announced: Mutex<BTreeMap<u64, Instant>>,
}

impl From<TransferError> for Refusal {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::Connection(error) => Refusal::Failed(error.to_string()),
            TransferError::File(error) => error.into(),
            TransferError::Damaged => Refusal::Damaged,
        }
    }
}

impl SnapshotServer {
    /// Serves the snapshots of the logs below `directory`. Other nodes are reached at `addresses`.
    pub fn open(directory: &Path, addresses: Addresses) -> Result<Self, FilesError> {
        for (_, log) in logs(directory)? {
            SnapshotFiles::new(&log).remove_unfinished().map_err(FilesError::io("clean up", &log))?;
        }
        let (transfers, copies) = (Semaphore::new(TRANSFERS), Semaphore::new(1));
        Ok(SnapshotServer {
            directory: directory.to_owned(),
            addresses,
            transfers,
            copies,
            announced: Mutex::default(),
        })
    }

    /// Answers a request that concerns a log.
    pub(crate) async fn serve(
        &self,
        log: u64,
        (request, qualifier): (SnapshotRequest, Option<Qualifier>),
        reader: &mut (impl AsyncRead + Unpin),
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> Result<(), FrameError> {
        let files = SnapshotFiles::new(&self.directory.join(format!("{log:016x}")));
        match request {
            SnapshotRequest::List => {
                let list = |files: &SnapshotFiles| {
                    Ok(files.list()?.into_iter().map(|snapshot| snapshot.record).collect::<Vec<_>>())
                };
                let host_makes_them = self.host_makes_them(log, qualifier == Some(Qualifier::HostMakesThem));
                let list = on_disk(&files, list).await;
                if qualifier != Some(Qualifier::Room) {
                    return tell(writer, &(list, host_makes_them)).await;
                }
                let directory = self.directory.clone();
                let room = on_disk(&files, move |_| Ok(retention::room(&directory, log)?)).await;
                tell(writer, &(list, host_makes_them, room.ok())).await
            }
            SnapshotRequest::Delete { entry } => {
                tell(writer, &on_disk(&files, move |files| Ok(files.delete(entry)?)).await).await
            }
            SnapshotRequest::Copy { entry, from } => tell(writer, &self.copy(log, &files, entry, from).await).await,
            SnapshotRequest::Store(snapshot) => {
                let _turn = self.transfers.acquire().await;
                let increment =
                    if let Some(Qualifier::Increment(increment)) = qualifier { Some(increment) } else { None };
                let part = Part { snapshot, increment };
                let begun = begin(&files, part).await;
                tell(writer, &(begun.as_ref().map(Option::is_some), increment.is_some())).await?;
                match begun {
                    Ok(Some(begun)) => {
                        let stored = store(&files, begun, part, reader, Duration::ZERO).await;
                        tell(writer, &stored).await
                    }
                    Ok(None) | Err(_) => Ok(()),
                }
            }
            SnapshotRequest::Send { entry } => {
                let _turn = self.transfers.acquire().await;
                let found = on_disk(&files, move |files| files.open(entry)).await;
                tell(writer, &found.as_ref().map(|(snapshot, ..)| *snapshot)).await?;
                let Ok((_, content, (path, inode))) = found else { return Ok(()) };
                match send(content, writer).await {
                    Err(TransferError::Connection(error)) => Err(error),
                    sent => {
                        set_aside_if_damaged(sent, &files, path, inode).await;
                        Ok(())
                    }
                }
            }
        }
    }

    /// Looks for damage in the snapshots, for ever.
    pub async fn scrub(&self) {
        super::scrub::scrub(&self.directory).await;
    }

    /// Whether a host has said lately, or `says_so` now, that it makes the snapshots of this log.
    fn host_makes_them(&self, log: u64, says_so: bool) -> bool {
        let mut announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
        announced.retain(|_, at| at.elapsed() < 3 * ANNOUNCEMENT_PAUSE);
        announced.extend(says_so.then(|| (log, Instant::now())));
        announced.contains_key(&log)
    }

    /// Gets a snapshot from another node.
    async fn copy(&self, log: u64, files: &SnapshotFiles, entry: u64, from: NodeId) -> Result<(), Refusal> {
        let _turn = self.copies.try_acquire().map_err(|_| Refusal::Busy)?;
        let failed = |error: super::NodeFault| Refusal::Failed(format!("the other node has failed: {error}"));
        let request = SnapshotRequest::Send { entry };
        let mut stream = call((self.addresses)(from), (from, log), request).await.map_err(failed)?;
        let part = Part::whole(answer::<SnapshotFile>(&mut stream).await.map_err(failed)?);
        match begin(files, part).await? {
            Some(begun) => store(files, begun, part, &mut stream, COPY_PAUSE).await,
            None => Ok(()),
        }
    }
}

/// Does something that waits for the disk.
async fn on_disk<T: Send + 'static>(
    files: &SnapshotFiles,
    work: impl FnOnce(&SnapshotFiles) -> Result<T, Refusal> + Send + 'static,
) -> Result<T, Refusal> {
    let files = files.clone();
    spawn_blocking(move || work(&files)).await.expect("work on the disk does not panic")
}

/// Has a damaged file replaced: from now on the node lacks its snapshot.
pub(super) async fn set_aside_if_damaged(
    read: Result<(), TransferError>,
    files: &SnapshotFiles,
    path: PathBuf,
    inode: u64,
) {
    if let Err(error) = read {
        tracing::error!(error = &error as &dyn std::error::Error, "{} cannot be used any more", path.display());
        // If this fails, the next one who reads it finds the damage again.
        let _ = on_disk(files, move |files| Ok(files.set_aside(&path, inode)?)).await;
    }
}

/// Creates the file of a part. `None`: the node has the snapshot, on stable storage.
async fn begin(files: &SnapshotFiles, part: Part) -> Result<Option<(Unfinished, fs::File)>, Refusal> {
    let work = move |files: &SnapshotFiles| {
        if files.list()?.iter().any(|snapshot| snapshot.record.entry == part.snapshot.record.entry) {
            // Another connection, or an earlier process, may have given it its name just now.
            return Ok(files.sync().map(|()| None)?);
        }
        files.begin(&part).map(Some)
    };
    on_disk(files, work).await
}

/// Receives the content of a part, with a `pause` after each piece.
async fn store(
    files: &SnapshotFiles,
    (unfinished, file): (Unfinished, fs::File),
    part: Part,
    reader: &mut (impl AsyncRead + Unpin),
    pause: Duration,
) -> Result<(), Refusal> {
    let received = receive(reader, &part, File::from_std(file), pause, true).await;
    // Removing the file after an error waits for the disk too.
    let finish = move |files: &SnapshotFiles| {
        received?;
        files.finish(unfinished, &part)
    };
    on_disk(files, finish).await
}

async fn tell(writer: &mut (impl AsyncWrite + Unpin), answer: &impl Serialize) -> Result<(), FrameError> {
    let mut frame = Vec::new();
    put(&mut frame, answer);
    Ok(with_write_timeout(writer).write_all(&frame).await?)
}
