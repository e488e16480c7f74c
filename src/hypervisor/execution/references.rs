//! Gets the data of the reads that a log has [by reference](Reference), from the storage nodes.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockstep_machine::log::entry::{Body, Entry};
use lockstep_machine::machine::blocks::{Completion, Outcome, Reference};
use lockstep_os::task;
use lockstep_store::catalogue::Known;
use lockstep_store::chain::storage::Version;
use lockstep_store::log_snapshots::{self, READ_TIMEOUT};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use xxhash_rust::xxh3::xxh3_64;

use super::DiskReplayError;

/// The most reads that are made before the guest needs them, and the most entries that are searched for those.
const PREFETCHED: usize = 8;
const SEARCHED: usize = 512;
/// How often a replay that waits for the nodes looks whether it is abandoned.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A host's access to the snapshots that references name.
pub struct ReferenceReader {
    snapshots: Arc<log_snapshots::Reader>,
    /// It runs the connections, which the vCPU thread may not make.
    runtime: Handle,
    waits_since: Mutex<Option<Instant>>,
    read_bytes: AtomicU64,
}

impl ReferenceReader {
    /// For the volumes of this catalogue.
    pub fn new(known: Known, runtime: Handle) -> Arc<Self> {
        let snapshots = Arc::new(log_snapshots::Reader::new(known));
        Arc::new(ReferenceReader { snapshots, runtime, waits_since: Mutex::default(), read_bytes: AtomicU64::new(0) })
    }

    /// Whether a replay has been waiting for its current read for [`READ_TIMEOUT`].
    pub(crate) fn is_overdue(&self) -> bool {
        self.waits_since().is_some_and(|since| since.elapsed() >= READ_TIMEOUT)
    }

    /// The bytes that replays have got.
    pub(crate) fn read_bytes(&self) -> u64 {
        self.read_bytes.load(SeqCst)
    }

    fn waits_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.waits_since.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fetch(&self, reference: Reference) -> Fetch {
        let Reference { volume, snapshot: (epoch, number), at, bytes, .. } = reference;
        let (snapshots, (sender, result)) = (self.snapshots.clone(), mpsc::sync_channel(1));
        let task = self.runtime.spawn(task::any(async move {
            // The replay may have ended.
            let _ = sender.send(snapshots.read(volume, Version { epoch, number }, at, bytes).await);
        }));
        Fetch { reference, result, task: task.abort_handle() }
    }

    #[allow(clippy::disallowed_methods, reason = "the time of a wait does not change the execution")]
    fn wait(&self, fetch: &Fetch, is_abandoned: &dyn Fn() -> bool) -> io::Result<Bytes> {
        *self.waits_since() = Some(Instant::now());
        let result = loop {
            match fetch.result.recv_timeout(POLL_INTERVAL) {
                Ok(result) => break result,
                Err(RecvTimeoutError::Timeout) if !is_abandoned() => {}
                Err(_) => break Err(io::ErrorKind::Interrupted.into()),
            }
        };
        *self.waits_since() = None;
        result
    }
}

/// A read that is under way, until this is dropped.
struct Fetch {
    reference: Reference,
    result: Receiver<io::Result<Bytes>>,
    task: AbortHandle,
}

impl Drop for Fetch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The references of an entry.
pub(crate) fn references(entry: &Entry) -> impl Iterator<Item = Reference> {
    let completions = if let Body::Disk(completions) = &entry.body { &completions[..] } else { &[] };
    completions.iter().filter_map(|completion| completion.outcome.reference())
}

/// The reads of one replay.
pub(super) struct Resolver {
    reader: Option<Arc<ReferenceReader>>,
    prefetched: VecDeque<Fetch>,
}

impl Resolver {
    pub fn new(reader: Option<Arc<ReferenceReader>>) -> Self {
        Resolver { reader, prefetched: VecDeque::new() }
    }

    /// Replaces the references among these completions by their data. It also begins the reads of the `upcoming`
    /// entries, because the live guest may have computed while it read.
    pub fn resolve(
        &mut self,
        completions: &mut [Completion],
        upcoming: &[Entry],
        is_abandoned: &dyn Fn() -> bool,
    ) -> Result<(), DiskReplayError> {
        if completions.iter().all(|completion| completion.outcome.reference().is_none()) {
            return Ok(());
        }
        let reader = self.reader.as_ref().ok_or(DiskReplayError::NoVolume)?;
        for reference in upcoming.iter().take(SEARCHED).flat_map(references).take(PREFETCHED) {
            if self.prefetched.iter().all(|fetch| fetch.reference != reference) {
                self.prefetched.push_back(reader.fetch(reference));
            }
        }
        for Completion { id, outcome } in completions {
            let Some(reference) = outcome.reference() else { continue };
            let place = self.prefetched.iter().position(|fetch| fetch.reference == reference);
            let fetch = place.and_then(|place| self.prefetched.remove(place));
            let data = reader.wait(&fetch.unwrap_or_else(|| reader.fetch(reference)), is_abandoned);
            let data = data.map_err(DiskReplayError::Read)?;
            if xxh3_64(&data) != reference.check {
                return Err(DiskReplayError::OtherBytes(*id));
            }
            reader.read_bytes.fetch_add(data.len() as u64, SeqCst);
            *outcome = Outcome::Read(data.into());
        }
        Ok(())
    }
}
