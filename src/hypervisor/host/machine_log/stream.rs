//! Reads a machine log as if it were a log file that begins with a snapshot.

use std::fs::File;
use std::io::{self, Chain, Read, Take};
use std::path::Path;
use std::time::{Duration, Instant};

use lockstep_machine::log::codec::CUT;
use lockstep_machine::log::file::LogReader;
use lockstep_machine::log::frame::{self, FrameKind};
use lockstep_os::task;
use lockstep_store::machine_log::archive::Archive;
use lockstep_store::machine_log::client::LogAccess;
use lockstep_store::machine_log::snapshots::{ArchivedSnapshot, SnapshotRecord};
use lockstep_store::machine_log::{Batch, Token};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::MachineLogError;

/// Batches that wait for the reader.
const BATCHES: usize = 16;

/// A log that begins with a snapshot and goes on with the entries of a machine log.
pub type Stream = LogReader<Chain<Take<File>, Entries>>;

/// The entries of a machine log, as frames of a log file.
pub struct Entries {
    batches: Option<mpsc::Receiver<Batch>>,
    frame: Vec<u8>,
    taken: usize,
}

impl Read for Entries {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.taken == self.frame.len() {
            // What follows a cut needs a later snapshot.
            let batch = self.batches.as_mut().and_then(mpsc::Receiver::blocking_recv);
            let Some(batch) = batch.filter(|batch| batch.bytes != CUT) else {
                self.batches = None;
                return Ok(0);
            };
            (self.taken, self.frame) = (0, Vec::with_capacity(batch.bytes.len() + frame::HEADER_BYTES));
            frame::encode(FrameKind::Entries, batch.first, batch.count, &batch.bytes, &mut self.frame)
                .map_err(io::Error::other)?;
        }
        let length = (&self.frame[self.taken..]).read(buffer)?;
        self.taken += length;
        Ok(length)
    }
}

/// Whether the log has durable entries from number `first` on.
pub async fn has_entry(access: &LogAccess, first: u64) -> Result<bool, MachineLogError> {
    let mut reader = access.read(Token::default(), &access.configuration().await?, first, u64::MAX);
    Ok(reader.next_now().await?.is_some())
}

/// Opens the log from `snapshot` on, and copies the snapshot to `path`. The log ends when no node has more, or after
/// `limit`. Reading it blocks, so it must not be done on a runtime's own thread.
pub async fn open(
    access: &LogAccess,
    snapshot: &SnapshotRecord,
    path: &Path,
    limit: Option<Duration>,
) -> Result<Stream, MachineLogError> {
    access.fetch_snapshot(snapshot.entry, path).await?;
    let mut reader = access.read(Token::default(), &access.configuration().await?, snapshot.entry, u64::MAX);
    let (sender, batches) = mpsc::channel(BATCHES);
    task::spawn(async move {
        let begun = Instant::now();
        while limit.is_none_or(|limit| begun.elapsed() < limit) {
            match reader.next_now().await {
                Ok(Some(batch)) => {
                    if sender.send(batch).await.is_err() {
                        return;
                    }
                }
                Ok(None) => return,
                // The log seems to end here.
                Err(gone) => return tracing::warn!(%gone, "a machine log was truncated while it was read"),
            }
        }
    });
    join(path, snapshot, batches).await
}

/// The same for a snapshot in an archive. The log ends with the entries that were archived with it.
pub async fn open_archived(
    archive: &Archive,
    vm: &str,
    snapshot: &ArchivedSnapshot,
    path: &Path,
) -> Result<Stream, MachineLogError> {
    let mut entries = archive.fetch(vm, snapshot, path).await?;
    let (sender, batches) = mpsc::channel(BATCHES);
    task::spawn(async move {
        loop {
            match entries.next().await {
                Ok(Some(batch)) => {
                    if sender.send(batch).await.is_err() {
                        return;
                    }
                }
                Ok(None) => return,
                // The log seems to end here.
                Err(error) => return tracing::warn!(error = &error as &dyn std::error::Error, "an archive is damaged"),
            }
        }
    });
    join(path, &snapshot.file.record, batches).await
}

/// A log that begins with the snapshot in `path`.
async fn join(
    path: &Path,
    snapshot: &SnapshotRecord,
    batches: mpsc::Receiver<Batch>,
) -> Result<Stream, MachineLogError> {
    let entries = Entries { batches: Some(batches), frame: Vec::new(), taken: 0 };
    let (path, skip_bytes) = (path.to_owned(), snapshot.skip_bytes);
    let open = spawn_blocking(move || LogReader::after_snapshot(&path, entries, skip_bytes));
    Ok(open.await.expect("reading does not panic")?)
}
