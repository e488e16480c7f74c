//! Answers requests for snapshots on a node.

use super::client::{answer, call};
use super::files::{SnapshotFiles, Unfinished};
use super::{Content, Refusal, SnapshotFile, SnapshotRequest, TransferError, receive, send};
use crate::machine_log::files::{FilesError, logs};
use crate::machine_log::{Addresses, NodeId};
use crate::wire::{FrameError, put};
use lockstep_transport::accept::with_write_timeout;
use serde::Serialize;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// The most snapshots that a node sends and receives at a time. Others wait.
const TRANSFERS: usize = 32;
/// The pause before all snapshots are read in search of damage.
const SCRUB_PAUSE: Duration = Duration::from_secs(1);
/// The pause after each piece of them. So this reads at most 4 MiB/s.
const PIECE_PAUSE: Duration = Duration::from_micros(62_500);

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
        Ok(SnapshotServer { directory: directory.to_owned(), addresses, transfers, copies })
    }

    /// Answers a request that concerns a log.
    pub async fn serve(
        &self,
        log: u64,
        request: SnapshotRequest,
        reader: &mut (impl AsyncRead + Unpin),
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> Result<(), FrameError> {
        let files = SnapshotFiles::new(&self.directory.join(format!("{log:016x}")));
        match request {
            SnapshotRequest::List => {
                let list = |files: &SnapshotFiles| {
                    Ok(files.list()?.into_iter().map(|snapshot| snapshot.record).collect::<Vec<_>>())
                };
                tell(writer, &on_disk(&files, list).await).await
            }
            SnapshotRequest::Delete { entry } => {
                tell(writer, &on_disk(&files, move |files| Ok(files.delete(entry)?)).await).await
            }
            SnapshotRequest::Copy { entry, from } => tell(writer, &self.copy(log, &files, entry, from).await).await,
            SnapshotRequest::Store(snapshot) => {
                let _turn = self.transfers.acquire().await;
                let begun = begin(&files, snapshot).await;
                tell(writer, &begun.as_ref().map(Option::is_some)).await?;
                match begun {
                    Ok(Some(begun)) => {
                        let stored = store(&files, begun, snapshot, reader, Duration::ZERO).await;
                        tell(writer, &stored).await
                    }
                    Ok(None) | Err(_) => Ok(()),
                }
            }
            SnapshotRequest::Send { entry } => {
                let _turn = self.transfers.acquire().await;
                let open = move |files: &SnapshotFiles| {
                    let snapshot = files.find(entry)?;
                    Ok((snapshot, files.open(&snapshot)?))
                };
                let found = on_disk(&files, open).await;
                tell(writer, &found.as_ref().map(|(snapshot, _)| snapshot)).await?;
                let Ok((snapshot, (file, inode))) = found else { return Ok(()) };
                match send(Content::new(File::from_std(file), &snapshot), writer).await {
                    Err(TransferError::Connection(error)) => Err(error),
                    sent => {
                        set_aside_if_damaged(sent, &files, snapshot, inode).await;
                        Ok(())
                    }
                }
            }
        }
    }

    /// Reads all snapshots again and again.
    pub async fn scrub(&self) {
        loop {
            sleep(SCRUB_PAUSE).await;
            let directory = self.directory.clone();
            // Without a list, the requests for snapshots fail, too, and say so.
            let logs = spawn_blocking(move || logs(&directory)).await.expect("listing does not panic");
            for files in logs.iter().flatten().map(|(_, log)| SnapshotFiles::new(log)) {
                for snapshot in on_disk(&files, |files| Ok(files.list()?)).await.into_iter().flatten() {
                    check(&files, snapshot).await;
                }
            }
        }
    }

    /// Gets a snapshot from another node.
    async fn copy(&self, log: u64, files: &SnapshotFiles, entry: u64, from: NodeId) -> Result<(), Refusal> {
        let _turn = self.copies.try_acquire().map_err(|_| Refusal::Busy)?;
        let failed = |error: super::NodeFault| Refusal::Failed(format!("the other node has failed: {error}"));
        let request = SnapshotRequest::Send { entry };
        let mut stream = call((self.addresses)(from), (from, log), request).await.map_err(failed)?;
        let snapshot: SnapshotFile = answer(&mut stream).await.map_err(failed)?;
        match begin(files, snapshot).await? {
            Some(begun) => store(files, begun, snapshot, &mut stream, COPY_PAUSE).await,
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

/// Reads a snapshot slowly, to find damage while other nodes have it.
async fn check(files: &SnapshotFiles, snapshot: SnapshotFile) {
    // It may be deleted meanwhile.
    let Ok((file, inode)) = on_disk(files, move |files| Ok(files.open_on_disk(&snapshot)?)).await else { return };
    let mut content = Content::new(File::from_std(file), &snapshot);
    let read = loop {
        match content.next().await {
            // A deleted file keeps its space while it is open.
            Ok(Some(_)) if content.file.metadata().await.is_ok_and(|file| file.nlink() == 0) => return,
            Ok(Some(_)) => sleep(PIECE_PAUSE).await,
            Ok(None) => break Ok(()),
            Err(error) => break Err(error),
        }
    };
    set_aside_if_damaged(read, files, snapshot, inode).await;
}

/// Has a damaged snapshot replaced: from now on the node lacks it.
async fn set_aside_if_damaged(
    read: Result<(), TransferError>,
    files: &SnapshotFiles,
    snapshot: SnapshotFile,
    inode: u64,
) {
    if let Err(error) = read {
        let path = files.path(&snapshot);
        tracing::error!(error = &error as &dyn std::error::Error, "{} cannot be used any more", path.display());
        // If this fails, the next one who reads it finds the damage again.
        let _ = on_disk(files, move |files| Ok(files.set_aside(&snapshot, inode)?)).await;
    }
}

/// Creates the file of a snapshot. `None`: the node has the snapshot, on stable storage.
async fn begin(files: &SnapshotFiles, snapshot: SnapshotFile) -> Result<Option<(Unfinished, fs::File)>, Refusal> {
    let work = move |files: &SnapshotFiles| match files.find(snapshot.record.entry) {
        // Another connection, or an earlier process, may have given it its name just now.
        Ok(_) => Ok(files.sync().map(|()| None)?),
        Err(Refusal::Missing(_)) => files.begin(&snapshot).map(Some),
        Err(refusal) => Err(refusal),
    };
    on_disk(files, work).await
}

/// Receives the content of a snapshot, with a `pause` after each piece.
async fn store(
    files: &SnapshotFiles,
    (unfinished, file): (Unfinished, fs::File),
    snapshot: SnapshotFile,
    reader: &mut (impl AsyncRead + Unpin),
    pause: Duration,
) -> Result<(), Refusal> {
    let received = receive(reader, &snapshot, File::from_std(file), pause, true).await;
    // Removing the file after an error waits for the disk too.
    let finish = move |files: &SnapshotFiles| {
        received?;
        Ok(files.finish(unfinished, &snapshot)?)
    };
    on_disk(files, finish).await
}

async fn tell(writer: &mut (impl AsyncWrite + Unpin), answer: &impl Serialize) -> Result<(), FrameError> {
    let mut frame = Vec::new();
    put(&mut frame, answer);
    Ok(with_write_timeout(writer).write_all(&frame).await?)
}
