//! Replays machine logs for a storage node, which keeps the snapshots that result.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use anyhow::Context;
use lockstep_machine::machine::snapshot::RootImageId;
use lockstep_store::catalogue::Known;
use lockstep_store::machine_log::client::LogAccess;
use lockstep_store::machine_log::keeper::{Due, Replayer};
use lockstep_store::machine_log::snapshots::{SnapshotError, SnapshotRecord};
use lockstep_store::space::{FileSystem, ScratchWriter};
use tokio::runtime::Handle;

use super::{resolver, stream};
use crate::execution::captures::When;
use crate::execution::file_log::Watch;
use crate::execution::references::ReferenceReader;
use crate::host::snapshot_maker::{self, Snapshot};

/// Replays on this host.
pub struct NodeReplayer {
    /// Opens a machine's root image.
    pub open_image: Box<dyn Fn(RootImageId) -> OpeningImage + Send + Sync>,
    /// The catalogue of the volumes to which logs refer.
    pub known: Known,
}

/// The result of [`NodeReplayer::open_image`].
pub type OpeningImage = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

impl Replayer for NodeReplayer {
    async fn replay(
        &self,
        access: &LogAccess,
        newest: SnapshotRecord,
        due: Due,
        limit: Duration,
        is_full: &Arc<AtomicBool>,
    ) -> anyhow::Result<(u64, bool)> {
        let when = match due {
            Due::AtEntry(entry) => When::Entry(entry),
            Due::Every(time) => When::Every { entries: u64::MAX, bytes: u64::MAX, clock_ns: time.as_nanos() as u64 },
        };
        let start = super::snapshot_file()?;
        let disk = FileSystem::of_file(start.as_file())?;
        disk.ensure_room(newest.bytes, disk.last_reserve())?;
        let reader = stream::open(access, &newest, start.path(), Some(limit)).await?;
        if let Some(id) = reader.boot().root {
            (self.open_image)(id).await?;
        }
        let (watch, access, runtime) = (Arc::new(Watch::default()), access.clone(), Handle::current());
        let (is_full, has_stored) = (is_full.clone(), Arc::new(AtomicBool::new(false)));
        let (stores, known) = (has_stored.clone(), self.known.clone());
        let each = move |snapshot: Snapshot<'_>| {
            for position in &snapshot.dependencies {
                let is_kept = runtime.block_on(resolver::is_kept(&known, *position))?;
                anyhow::ensure!(is_kept, "the guest has packets that their sender's log may lack");
            }
            let (file, moment) = (super::snapshot_file()?, snapshot.moment);
            if moment.entry > newest.entry {
                // The replay has read all of it, and the new snapshot may need its space.
                start.as_file().set_len(0)?;
            }
            snapshot.write(ScratchWriter::new(file.reopen()?))?;
            let (entry, batch, skip_bytes) = (moment.entry, moment.frame, moment.skip_bytes);
            let record = SnapshotRecord { entry, batch, skip_bytes, wall_ns: moment.wall_ns, bytes: 0 };
            let stored = runtime.block_on(access.store_snapshot(record, file.path()));
            is_full.fetch_or(stored.as_ref().is_err_and(SnapshotError::is_full), SeqCst);
            stores.fetch_or(stored.is_ok(), SeqCst);
            Ok(stored?)
        };
        let stops = StopsReplay(watch.clone());
        let references = ReferenceReader::new(self.known.clone(), Handle::current());
        let replay = move || {
            // The logs of other machines wait for this replay.
            let give_up = |_| _ = watch.abandon.fetch_or(references.is_overdue(), SeqCst);
            snapshot_maker::make(reader, when, Some(references.clone()), &watch, give_up, each)
        };
        let replayed = tokio::task::spawn_blocking(replay).await.context("the replay of the log panicked")?;
        drop(stops);
        Ok((replayed?.to, has_stored.load(SeqCst)))
    }
}

/// Ends the replay of a task that is cancelled.
struct StopsReplay(Arc<Watch>);

impl Drop for StopsReplay {
    fn drop(&mut self) {
        self.0.abandon.store(true, SeqCst);
    }
}
