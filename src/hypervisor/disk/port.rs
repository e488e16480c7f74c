//! Connects the vCPU thread, the disk threads and the replication protocol, which decides when changes may be made.
//!
//! ```text
//!  vCPU thread                        │ disk threads                │ thread of the channel and the protocol
//!    submit, replayed ──► requests ───┼──► begin, on the image ◄────┼── change_gate, executed: what may begin
//!    take ◄── done ◄──────────────────┼─── finish; wakes the guest  │   go_live, quiesce, not_live: the role
//!    completed, replayed_completed    │                             │   begin_copy …: a new backup's copy
//! ```
//!
//! `submit` makes a read on the vCPU thread if its bytes are in the page cache, because a change of threads would cost
//! several times more than the read. It also completes a flush that has nothing to do, or only early writes to cover.

pub mod copying;
mod hold;
mod references;
mod role;

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use lockstep_machine::machine::blocks::{Completions, Operation, Outcome, Requests, SECTOR};
use lockstep_machine::machine::snapshot::DiskConfig;
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_replication::output_gate::{Gated, OutputGate};

use super::engine::{Flaw, Shared, State};
use super::image::{Buffer, ImageError};
use super::lock::Lock;
use super::metadata::{ImageMetadata, ImageRole};
use super::missing::Missing;
use super::open::{Opened, Owner, open_growing, with_faults};
use super::queue::{Comparison, OwnRead, Queue, ReadBudget};
use super::spec::{DiskSpec, Mode};
use super::{DiskError, Mismatch};
use crate::execution::references::ReferenceReader;
use crate::execution::{Disk, DiskReplayError};
use crate::status::DiskStatus;
use crate::status::space::VolumeInodes;

/// Called on any thread when requests have ended.
pub type Waker = Box<dyn Fn() + Send + Sync>;

/// The largest read that the vCPU thread makes itself, bytes.
const MAX_INLINE: u32 = 64 << 10;
/// How many changes, and bytes of changes, a backup's image may be behind. Beyond that its guest waits.
const MAX_BEHIND: (usize, usize) = (4096, 64 << 20);

/// The disk of one host.
pub struct DiskPort {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    mode: Mode,
    backup_reads: bool,
    read_only: bool,
    force: bool,
    alone: bool,
    vm: String,
    metadata_path: PathBuf,
    /// Held while the metadata file of a separate image is changed.
    metadata_lock: Mutex<()>,
    parts: Vec<u64>,
    keeps_layers: bool,
    reference_reader: Option<Arc<ReferenceReader>>,
    /// Keeps the locks until the threads have ended.
    _locks: Vec<Lock>,
}

/// A piece of a separate image for a new backup: `length` bytes at position `at`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Its position, in bytes.
    pub at: u64,
    /// Its length, in bytes.
    pub length: u32,
    /// Its contents. Empty: all zeros.
    pub bytes: Vec<u8>,
}

impl DiskPort {
    /// Opens the image. Nothing is changed before [`go_live`](Self::go_live). Of its named volumes, those whose names
    /// `grows` accepts grow by themselves.
    pub fn open(spec: &DiskSpec, owner: Owner, grows: &dyn Fn(&str) -> bool) -> Result<Arc<Self>, DiskError> {
        Self::start(spec, owner, open_growing(spec, owner, grows)?)
    }

    /// The disk for a copy of a guest that [needs none](lockstep_machine::machine::snapshot::Boot::needs_disk), but has
    /// a hidden volume. Its reads and writes fail.
    pub fn for_copy(vm: &str, config: &DiskConfig) -> Result<Arc<Self>, DiskError> {
        let spec = DiskSpec { mode: Mode::Separate, ..DiskSpec::of_volumes("the hidden volume".into(), Vec::new()) };
        let image = with_faults(&spec, Missing, config.sectors.saturating_mul(SECTOR), 1);
        let (parts, keeps_layers, locks, metadata, metadata_path, fences, seen, contents) = Default::default();
        let opened = Opened { image, parts, keeps_layers, locks, metadata, metadata_path, fences, seen, contents };
        let disk = Self::start(&spec, Owner::Alone(vm), opened)?;
        disk.configure(config).map(|()| disk)
    }

    fn start(spec: &DiskSpec, owner: Owner, opened: Opened) -> Result<Arc<Self>, DiskError> {
        let Opened { image, parts, keeps_layers, locks, metadata, metadata_path, fences, seen, contents } = opened;
        let queue = Queue::new(spec.mode, spec.backup_reads, image.align());
        let store = fences.as_ref().and_then(|fences| fences.store());
        let shared = Shared::new(image, spec.file.clone(), fences, State::new(queue, metadata, seen, contents));
        let started = shared.start();
        let threads = started.map_err(|source| DiskError::Image {
            what: "start threads for",
            path: spec.file.clone(),
            source,
        })?;
        Ok(Arc::new(DiskPort {
            shared,
            threads,
            mode: spec.mode,
            backup_reads: spec.backup_reads,
            read_only: spec.read_only,
            force: spec.force,
            alone: matches!(owner, Owner::Alone(_)),
            vm: owner.vm().into(),
            metadata_path,
            metadata_lock: Mutex::default(),
            parts,
            keeps_layers,
            reference_reader: store.map(|(known, runtime)| ReferenceReader::new(known, runtime)),
            _locks: locks,
        }))
    }

    /// Runs `work` on one of the disk's threads, and waits for it. The vCPU thread needs this to change files, because
    /// it may not open them for writing.
    pub(crate) fn on_own_thread<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let (sender, result) = mpsc::sync_channel(1);
        let disk = self.clone();
        self.shared.run_soon(Box::new(move || {
            let done = work(&disk);
            // Before the caller continues: whoever drops the disk last waits for its threads.
            drop(disk);
            let _ = sender.send(done);
        }));
        result.recv().expect("the threads live as long as the disk, and the work does not panic")
    }

    /// The image, or the address of a remote one as it was given.
    pub fn path(&self) -> PathBuf {
        self.shared.path.clone()
    }

    fn failed(&self, error: ImageError) -> DiskError {
        match error {
            ImageError::Io(what, source) => DiskError::Image { what, path: self.path(), source },
            ImageError::NotAllowed | ImageError::Fenced(_) => {
                DiskError::Image { what: "change", path: self.path(), source: io::ErrorKind::PermissionDenied.into() }
            }
            ImageError::Unreachable => {
                DiskError::Image { what: "reach", path: self.path(), source: io::ErrorKind::NotConnected.into() }
            }
        }
    }

    /// The number of sectors of each image.
    pub fn parts(&self) -> &[u64] {
        &self.parts
    }

    /// The slot of the hidden volume, if the disk has one that can be stored.
    pub fn layers_slot(&self) -> Option<usize> {
        self.keeps_layers.then_some(self.parts.len())
    }

    /// The disk's configuration for a guest that boots here.
    pub fn config(&self) -> DiskConfig {
        let state = self.shared.state();
        let mut serial = [0; 20];
        let disk = state.metadata.as_ref().map_or(0, ImageMetadata::disk);
        serial[..19].copy_from_slice(format!("ls-{:016x}", disk as u64).as_bytes());
        let sectors = self.shared.image.size() / SECTOR;
        DiskConfig { sectors, read_only: self.read_only, serial, identity: state.contents }
    }

    /// Backup: takes over the configuration of the primary's disk and drops all earlier requests. Fails if this host's
    /// image cannot be used for it.
    pub fn configure(&self, config: &DiskConfig) -> Result<(), DiskError> {
        let mismatch = |why| Err(DiskError::Mismatch { path: self.path(), why });
        let own = self.config();
        if own.sectors != config.sectors {
            return mismatch(Mismatch::Size { own: own.sectors, primary: config.sectors });
        }
        if own.read_only != config.read_only {
            return mismatch(Mismatch::ReadOnly);
        }
        if self.mode == Mode::Shared && own.identity != config.identity {
            return mismatch(Mismatch::Other);
        }
        let mut state = self.shared.state();
        state.queue.clear();
        state.follows = true;
        (state.flaw, state.lost, state.unpublished) = (None, None, None);
        (state.last_entry, state.changed) = (0, false);
        let same = state.metadata.as_ref().is_none_or(|metadata| {
            metadata.clean && metadata.role != ImageRole::Copying && metadata.contents() == config.identity
        });
        state.is_copy = self.mode == Mode::Shared || self.read_only || same;
        state.contents = config.identity;
        let follows = self.mode == Mode::Separate && state.is_copy;
        drop(state);
        if follows {
            // From now on the image changes with the primary's.
            self.update_metadata(|metadata| (metadata.role, metadata.clean) = (ImageRole::Following, false))?;
        }
        Ok(())
    }

    /// Backup: why the image can no longer be used. This backup has to leave the pair and may not go live.
    pub fn broken(&self) -> Option<DiskError> {
        let flaw = self.shared.state().flaw;
        flaw.map(|flaw| self.flaw(flaw))
            .or_else(|| self.is_replay_stuck().then(|| DiskError::Silent { path: self.path() }))
    }

    fn flaw(&self, flaw: Flaw) -> DiskError {
        match flaw {
            Flaw::NotACopy => DiskError::NotACopy { path: self.path() },
            Flaw::Broken => DiskError::Broken { path: self.path() },
        }
    }

    /// Whether a new backup gets this image's contents together with the guest's state.
    pub(crate) fn takes_a_copy(&self) -> bool {
        self.mode == Mode::Separate && !self.read_only
    }

    /// See [`Image::write_through`](super::image::Image::write_through).
    pub(crate) fn write_through(&self) {
        self.shared.image.write_through();
    }

    /// Makes requests give up that have waited this long for storage nodes. They stay in flight.
    pub fn set_timeout(&self, timeout: Duration) {
        self.shared.image.set_timeout(Some(timeout));
    }

    /// Sets the function to call when requests have ended.
    pub fn set_waker(&self, waker: Waker) {
        self.shared.set_waker(waker);
        self.remind();
    }

    /// Wakes the vCPU thread if there are completions. Those of early writes wait for this or for the next request.
    pub(crate) fn remind(&self) {
        if self.shared.state().queue.has_done() {
            self.shared.wake();
        }
    }

    /// Adds the requests that were in flight in a restored machine state. Call it before any other request.
    pub fn resubmit(&self, in_flight: Requests) {
        let mut state = self.shared.state();
        if self.lacks_a_copy(&mut state) {
            return;
        }
        state.queue.set_restored();
        let replayed = state.follows;
        for request in in_flight {
            state.changed |= request.operation.changes();
            state.queue.push(0, request, replayed);
        }
        drop(state);
        self.shared.something_is_ready();
    }

    /// After [`resubmit`](Self::resubmit): these of the writes have completed early. All outputs wait for them, because
    /// a state does not say which were flushed.
    pub(crate) fn resubmit_early(&self, ids: &[u64]) {
        let mut state = self.shared.state();
        for id in ids {
            state.queue.logged_early(0, *id);
        }
        state.queue.note_flush(0);
    }

    /// Sets whether writes may complete early: every host that may continue the guest keeps them until they are stable.
    pub(crate) fn allow_early_writes(&self, is_allowed: bool) {
        let mut state = self.shared.state();
        state.queue.allow_early(is_allowed);
        if !is_allowed && state.queue.has_work(boot_clock_ns()) {
            self.shared.one_is_ready();
        }
    }

    /// Limits the live guest's reads. `budget` gets the bytes of those that have begun since the last call, and returns
    /// how many may begin until the next one.
    pub(crate) fn pace_reads(&self, budget: impl FnOnce(u64) -> ReadBudget) {
        let mut state = self.shared.state();
        if state.queue.pace_reads(budget) && state.queue.has_work(boot_clock_ns()) {
            self.shared.one_is_ready();
        }
    }

    /// Waits until [`stable_below`](Disk::stable_below) may have grown. Cancelling the wait loses nothing.
    pub(crate) async fn more_is_stable(&self) {
        self.shared.more_is_stable.notified().await;
    }

    /// Backup: whether the image is not a copy of the primary's. It may then contain other data, so it is not changed.
    fn lacks_a_copy(&self, state: &mut State) -> bool {
        let lacks = self.mode == Mode::Separate && state.follows && !state.is_copy;
        if lacks {
            state.flaw.get_or_insert(Flaw::NotACopy);
        }
        lacks
    }

    fn flush(&self) -> Result<(), DiskError> {
        let flushed = self.shared.image.perform(&Operation::Flush, &mut Buffer::default(), &|| Ok(()));
        flushed.map(|_| ()).map_err(|error| self.failed(error))
    }

    /// The backup has executed the first `entries` entries, including the reads that it makes by itself.
    pub fn executed(&self, entries: u64) {
        if self.mode == Mode::Shared && self.shared.state().queue.executed(entries) {
            self.shared.one_is_ready();
        }
    }

    /// Whether the guest has asked for changes that are not made yet.
    pub(crate) fn has_changes_to_make(&self) -> bool {
        self.shared.state().queue.unexecuted().0 > 0
    }

    /// Whether a request has failed for lack of room since the last flush, or a volume is still full.
    pub(crate) fn is_full(&self) -> bool {
        self.shared.image.lacks_room() || self.shared.state().is_full
    }

    /// What the guest has last told this host of its inodes.
    pub(crate) fn inodes(&self) -> VolumeInodes {
        self.shared.image.inodes()
    }

    /// The current counters.
    pub fn counters(&self) -> DiskStatus {
        let trouble = self.shared.image.trouble();
        let mut state = self.shared.state();
        let mut to_copy_bytes = 0;
        state.each_copy(|copy| to_copy_bytes += copy.left_bytes());
        let resolved_bytes = self.reference_reader.as_ref().map_or(0, |reader| reader.read_bytes());
        DiskStatus {
            referenced_bytes: state.counters.referenced_bytes + resolved_bytes,
            in_flight: state.queue.in_flight() as u64,
            held: if self.mode == Mode::Shared && state.queue.is_live() { state.queue.held() as u64 } else { 0 },
            to_copy_bytes,
            lost_to_generation: state.lost,
            volume: self.shared.image.volume(),
            volumes: self.shared.image.usage(),
            trouble: trouble.or_else(|| state.trouble.clone()),
            ..state.counters.clone()
        }
    }

    /// Makes the reads that need no waiting, on the caller's thread.
    fn read_at_once(&self, ids: &[u64]) {
        for id in ids {
            let Some(job) = self.shared.state().queue.begin_read(*id) else { continue };
            let (at, length) = job.operation.extent().unwrap_or_default();
            let read = self.shared.image.try_read(at, length as usize);
            let mut state = self.shared.state();
            match read {
                Some(bytes) => {
                    self.shared.conclude(&mut state, &job, Ok(Outcome::Read(bytes)));
                }
                None => state.queue.put_back(&job),
            }
        }
    }
}

impl Gated for DiskPort {
    /// The gate only holds changes of a shared image. Changes of a separate image are made at once.
    fn change_gate(&self, change: &dyn Fn(&mut OutputGate)) {
        let mut state = self.shared.state();
        change(&mut state.queue.gate);
        state.queue.confirm_reads();
        let work = state.queue.has_work(boot_clock_ns());
        drop(state);
        if work {
            self.shared.one_is_ready();
        }
    }
}

impl Disk for DiskPort {
    fn holds_changes(&self) -> bool {
        self.mode == Mode::Shared
    }

    fn is_awaited(&self, requests: &Requests) -> bool {
        self.holds_changes() && self.shared.state().queue.is_awaited(requests, |write| self.shared.image.place(write))
    }

    fn awaits_completions(&self) -> bool {
        self.shared.state().queue.waits_for_early_writes()
    }

    fn stable_below(&self) -> u64 {
        self.shared.state().queue.stable_below()
    }

    fn has_early_writes(&self) -> bool {
        self.shared.state().queue.has_early_writes()
    }

    fn complete_late(&self) {
        // The driver allows early writes again.
        self.allow_early_writes(false);
    }

    fn take_after_end(&self, patience: Duration) -> Option<Completions> {
        let mut state = self.shared.state();
        state.queue.allow_early(false);
        if !state.queue.has_done() {
            state = self.shared.wait_at_most(state, patience);
        }
        state.queue.take()
    }

    fn submit(&self, entry: u64, requests: Requests) {
        let at_once =
            |operation: &Operation| matches!(operation, Operation::Read { bytes, .. } if *bytes <= MAX_INLINE);
        let (mut ids, is_synced) = (Vec::new(), self.shared.image.is_synced());
        let has_room = self.shared.image.promises_room();
        let mut state = self.shared.state();
        state.queue.set_has_room(has_room);
        state.last_entry = state.last_entry.max(entry);
        if let Some(references) = state.references.upgrade() {
            let changes = requests.iter().map(|request| &request.operation).filter(|operation| operation.changes());
            changes.filter_map(Operation::extent).for_each(|extent| references.table().note_change(extent));
        }
        for request in requests {
            state.changed |= request.operation.changes();
            if at_once(&request.operation) {
                ids.push(request.id);
            }
            let (id, place) = (request.id, self.shared.image.place(&request.operation));
            state.queue.push(entry, request, false);
            state.queue.note_place(id, place);
            if is_synced && let Some(flush) = state.queue.begin_flush(id) {
                self.shared.conclude(&mut state, &flush, Ok(Outcome::Done));
            }
        }
        drop(state);
        self.read_at_once(&ids);
        let state = self.shared.state();
        // A change that the gate holds would wake a thread for nothing.
        let (work, done) = (state.queue.has_work(boot_clock_ns()), state.queue.has_done());
        drop(state);
        if work {
            self.shared.one_is_ready();
        }
        if done {
            self.shared.wake();
        }
    }

    fn take(&self) -> Option<Completions> {
        self.shared.state().queue.take()
    }

    fn backup_reads(&self) -> bool {
        self.backup_reads && self.shared.state().queue.batch_elsewhere()
    }

    fn by_reference(&self, completions: &Completions) -> Option<Completions> {
        self.with_references(completions)
    }

    fn completed(&self, entry: u64, completions: &Completions) {
        let mut state = self.shared.state();
        state.references.upgrade().inspect(|references| references.table().logged(entry));
        state.last_entry = state.last_entry.max(entry);
        if state.queue.completed(entry, completions) && state.queue.has_work(boot_clock_ns()) {
            self.shared.one_is_ready();
        }
    }

    fn replayed(&self, entry: u64, requests: &mut Requests) {
        let separate = self.mode == Mode::Separate;
        let mut state = self.shared.state();
        state.last_entry = state.last_entry.max(entry);
        state.follows = true;
        if self.lacks_a_copy(&mut state) {
            return;
        }
        if let Some(first) = requests.first() {
            state.queue.ids_from(first.id);
        }
        for request in requests.drain(..) {
            state.changed |= request.operation.changes();
            state.queue.push(entry, request, true);
        }
        if separate || self.backup_reads {
            self.shared.one_is_ready();
        }
        if separate {
            let (changes, bytes) = MAX_BEHIND;
            drop(self.shared.wait_while(state, |state| {
                let behind = state.queue.unexecuted();
                behind.0 > changes || behind.1 > bytes
            }));
        }
    }

    fn replayed_completed(&self, entry: u64, completions: &mut Completions) -> Result<(), DiskReplayError> {
        let mut state = self.shared.state();
        state.last_entry = state.last_entry.max(entry);
        // Handle the other completions first: a read may wait for a change that ends with the same entry.
        for completion in completions.iter() {
            if matches!(completion.outcome, Outcome::ReadElsewhere { .. }) {
                continue;
            }
            let id = completion.early_id().unwrap_or(completion.id);
            let comparison = match completion.early_id() {
                Some(id) => state.queue.logged_early(entry, id),
                None => state.queue.logged(id, completion.outcome == Outcome::Failed),
            };
            match comparison {
                Comparison::Same => {}
                Comparison::Differs => self.shared.broke(&mut state),
                // This image already differs from the primary's, and this host does not go live.
                Comparison::UnknownRequest if state.flaw.is_some() => {}
                Comparison::UnknownRequest => return Err(DiskReplayError::NoSuchRequest(id)),
            }
        }
        state.queue.note_entry(entry);
        // A backup whose log has the data leaves the image alone, and must not wake the disk's threads for each read.
        if state.queue.has_work(boot_clock_ns()) {
            self.shared.something_is_ready();
        }
        for completion in completions {
            let Outcome::ReadElsewhere { bytes, check } = completion.outcome else { continue };
            let id = completion.id;
            let read = loop {
                match state.queue.own_read(id) {
                    // The request was made before this host had the machine's state, and the guest has dropped it
                    // since.
                    None if state.queue.may_be_unknown(id) => break Outcome::Failed,
                    None => return Err(DiskReplayError::NoSuchRequest(id)),
                    Some(OwnRead::Stuck) => return Err(DiskReplayError::OtherBytes(id)),
                    Some(OwnRead::Done(Outcome::Read(read))) => {
                        if read.len() != bytes as usize || xxhash_rust::xxh3::xxh3_64(&read) != check {
                            return Err(DiskReplayError::OtherBytes(id));
                        }
                        break Outcome::Read(read);
                    }
                    Some(OwnRead::Done(_)) => {
                        return Err(DiskReplayError::Read(io::Error::other("see the log of this host")));
                    }
                    Some(OwnRead::Pending) if !self.backup_reads => return Err(DiskReplayError::NotHere),
                    Some(OwnRead::Pending) if state.is_closing() => {
                        return Err(DiskReplayError::Read(io::ErrorKind::Interrupted.into()));
                    }
                    Some(OwnRead::Pending) => state = self.shared.wait(state),
                }
            };
            completion.outcome = read;
            state.queue.logged(id, false);
        }
        Ok(())
    }
}

impl Drop for DiskPort {
    fn drop(&mut self) {
        self.shared.close();
        // Running requests must end before the lock is released.
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}
