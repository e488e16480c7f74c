//! Runs the threads that carry out disk requests.
//!
//! One lock, `state`, protects what the threads share. No thread makes a system call while it holds the lock. Right
//! before each call that changes a shared image, [`Shared::may_change`] checks again whether this host may do so. The
//! threads also publish the image metadata that a host needs before it may change a shared image.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use lockstep_machine::machine::blocks::{Operation, Outcome};
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_os::confinement::{ThreadKind, confine_thread};
use lockstep_os::priority::set_realtime_priority;
use tokio::sync::Notify;

use super::copy::ToCopy;
use super::fence::{Fencing, Right};
use super::image::{Buffer, Image, ImageError};
use super::metadata::{ImageMetadata, MetadataError};
use super::port::Waker;
use super::queue::{Comparison, Job, Queue};
use super::references::References;
use crate::status::DiskStatus;

mod batches;

/// How many threads carry out requests. The vCPU thread itself makes reads that need no waiting.
const THREADS: usize = 4;
/// The same for storage on the network, where more writes then share a round trip and a flush.
const REMOTE_THREADS: usize = 16;

/// Why an image is not a copy of the primary's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// It never was one.
    NotACopy,
    /// A change failed here that succeeded on the primary.
    Broken,
}

/// The time between a failed attempt to publish a metadata file and the next one, ns.
const PUBLISH_RETRY_NS: u64 = 200_000_000;

/// A metadata file that has to be published before this host changes a shared image.
#[derive(Clone, Debug)]
pub struct Unpublished {
    /// The metadata file.
    pub metadata: ImageMetadata,
    /// After a failure: the time of the next attempt, ns.
    due_ns: Option<u64>,
}

impl Unpublished {
    /// Metadata to publish as soon as possible.
    pub fn of(metadata: ImageMetadata) -> Self {
        Unpublished { metadata, due_ns: None }
    }
}

/// Work of another thread, which may not change files itself.
pub type Task = Box<dyn FnOnce() + Send>;

/// What the vCPU thread, the disk threads and the protocol's thread share.
pub struct State {
    pub queue: Queue,
    pub metadata: Option<ImageMetadata>,
    /// Shared images: the number of the newest metadata file that this host has seen, the metadata file that it has to
    /// publish, and the generation in which another host took over the image.
    pub seen: u64,
    pub unpublished: Option<Unpublished>,
    pub lost: Option<u64>,
    /// A thread is publishing a metadata file.
    pub is_publishing: bool,
    /// Identifies the disk's contents, as in the machine's configuration.
    pub contents: u128,
    /// Separate image of a backup: it is a copy of the primary's.
    pub is_copy: bool,
    /// This host replays the log, or is about to.
    pub follows: bool,
    /// The metadata file's role and generation allow a start.
    pub checked: bool,
    pub flaw: Option<Flaw>,
    /// The parts that new backups lack. A copy ends when its owner drops it.
    pub copies: Vec<Weak<Mutex<ToCopy>>>,
    /// Which reads of the live guest are logged by reference. None is once its owner drops this.
    pub references: Weak<References>,
    /// The newest entry that concerned this disk, and whether the guest asked for any change.
    pub last_entry: u64,
    pub changed: bool,
    pub counters: DiskStatus,
    /// Why early writes are being repeated.
    pub trouble: Option<String>,
    /// Whether a request has failed for lack of room since the last flush.
    pub is_full: bool,
    /// Kinds of errors that were already logged.
    reported: BTreeSet<(&'static str, i32)>,
    tasks: VecDeque<Task>,
    /// How many threads [wait](Shared::wait) for the end of a request.
    waiters: usize,
    closing: bool,
}

impl State {
    /// Calls `what` for each copy that is being made.
    pub fn each_copy(&mut self, mut what: impl FnMut(&mut ToCopy)) {
        self.copies.retain(|copy| {
            let copy = copy.upgrade();
            // If another thread panicked here, at worst some blocks are copied twice.
            copy.is_some_and(|copy| {
                what(&mut copy.lock().unwrap_or_else(PoisonError::into_inner));
                true
            })
        });
    }

    /// The state of a disk that was just opened.
    pub fn new(queue: Queue, metadata: Option<ImageMetadata>, seen: u64, contents: u128) -> Self {
        State {
            queue,
            metadata,
            seen,
            unpublished: None,
            lost: None,
            is_publishing: false,
            contents,
            is_copy: false,
            follows: false,
            checked: false,
            flaw: None,
            copies: Vec::new(),
            references: Weak::new(),
            last_entry: 0,
            changed: false,
            counters: DiskStatus::default(),
            trouble: None,
            is_full: false,
            reported: BTreeSet::new(),
            tasks: VecDeque::new(),
            waiters: 0,
            closing: false,
        }
    }

    /// Whether the disk is being closed. Then waiting is useless.
    pub fn is_closing(&self) -> bool {
        self.closing
    }

    /// The VM has gone live on another host, in this generation. This host no longer changes the image.
    fn lose(&mut self, generation: u64) {
        self.queue.set_owns_image(false);
        self.unpublished = None;
        if self.lost.replace(generation).is_none() {
            tracing::error!(generation, "the disk image was taken over; this host no longer writes to it");
        }
    }
}

/// The image and what the threads share about it.
pub struct Shared {
    pub image: Image,
    pub path: PathBuf,
    pub state: Mutex<State>,
    /// Signalled when a request may begin.
    work: Condvar,
    /// Signalled when a request has ended.
    progress: Condvar,
    /// Notified when outputs have waited for early writes that are stable now.
    pub more_is_stable: Notify,
    waker: Mutex<Option<Arc<Waker>>>,
    /// Shared, writable images: who may change the image, and this host's right to do so.
    pub fences: Option<Box<dyn Fencing>>,
    fence: Mutex<Option<Arc<dyn Right>>>,
}

impl Shared {
    /// Creates the shared state. The threads are not started.
    pub fn new(image: Image, path: PathBuf, fences: Option<Box<dyn Fencing>>, state: State) -> Arc<Self> {
        Arc::new(Shared {
            image,
            path,
            state: Mutex::new(state),
            work: Condvar::new(),
            progress: Condvar::new(),
            more_is_stable: Notify::new(),
            waker: Mutex::new(None),
            fences,
            fence: Mutex::new(None),
        })
    }

    /// Starts the threads.
    pub fn start(self: &Arc<Self>) -> io::Result<Vec<thread::JoinHandle<()>>> {
        let one = |index| {
            let shared = self.clone();
            thread::Builder::new().name(format!("disk{index}")).spawn(move || shared.work())
        };
        (0..if self.image.medium_writes_through() { REMOTE_THREADS } else { THREADS }).map(one).collect()
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a request has ended.
    pub fn wait<'a>(&self, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        state.waiters += 1;
        state = self.progress.wait(state).unwrap_or_else(PoisonError::into_inner);
        state.waiters -= 1;
        state
    }

    /// The same, but no longer than `patience`.
    pub fn wait_at_most<'a>(&self, mut state: MutexGuard<'a, State>, patience: Duration) -> MutexGuard<'a, State> {
        state.waiters += 1;
        state = self.progress.wait_timeout(state, patience).unwrap_or_else(PoisonError::into_inner).0;
        state.waiters -= 1;
        state
    }

    /// Waits while `unfinished` returns true, or until the disk is closed.
    pub fn wait_while<'a>(
        &self,
        mut state: MutexGuard<'a, State>,
        unfinished: impl Fn(&State) -> bool,
    ) -> MutexGuard<'a, State> {
        while !state.closing && unfinished(&state) {
            state = self.wait(state);
        }
        state
    }

    /// Lets one of the threads run `task`.
    pub fn run_soon(&self, task: Task) {
        self.state().tasks.push_back(task);
        self.one_is_ready();
    }

    /// Wakes all threads: requests may begin.
    pub fn something_is_ready(&self) {
        self.work.notify_all();
    }

    /// Wakes one thread: a request may begin.
    pub fn one_is_ready(&self) {
        self.work.notify_one();
    }

    /// Whether this host may change a shared image now, for a request of entry `entry`.
    fn may_change(&self, entry: u64) -> Result<(), ImageError> {
        let fence = self.fence().clone().ok_or(ImageError::NotAllowed)?;
        if !fence.holds().map_err(|error| ImageError::Io("read the metadata of", error))? {
            let newest = self.fences.as_ref().map(|fences| fences.newest()).transpose().ok().flatten().flatten();
            return Err(ImageError::Fenced(newest.map_or(0, |(_, metadata)| metadata.generation)));
        }
        // Check the gate and the clock last, so that as little time as possible passes between this check and the call.
        let state = self.state();
        if state.queue.may_leave(entry, boot_clock_ns()) { Ok(()) } else { Err(ImageError::NotAllowed) }
    }

    fn fence(&self) -> MutexGuard<'_, Option<Arc<dyn Right>>> {
        self.fence.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Publishes metadata for a shared image, so that this host may change it. Returns the metadata's number, or the
    /// newer generation in which the VM has gone live elsewhere.
    pub fn raise(&self, metadata: &ImageMetadata, seen: u64) -> Result<Result<u64, u64>, MetadataError> {
        let Some(fences) = &self.fences else { return Ok(Ok(seen)) };
        Ok(fences.take(metadata, seen)?.map(|(number, right)| {
            *self.fence() = Some(right);
            number
        }))
    }

    /// The metadata file to publish now, if there is one, and the number of the newest one that this host has seen.
    fn next_metadata(&self, state: &mut State) -> Option<(Unpublished, u64)> {
        let now_ns = boot_clock_ns();
        let unpublished = state
            .unpublished
            .take_if(|unpublished| !state.is_publishing && unpublished.due_ns.is_none_or(|due_ns| due_ns <= now_ns))?;
        state.is_publishing = true;
        Some((unpublished, state.seen))
    }

    fn publish_metadata(&self, unpublished: Unpublished, seen: u64) -> MutexGuard<'_, State> {
        let raised = self.raise(&unpublished.metadata, seen);
        let mut state = self.state();
        let was_closed = !state.follows && state.metadata.as_ref().is_none_or(|metadata| metadata.clean);
        if let (Ok(Ok(_)), Some(remote), false) = (&raised, self.image.remote(), was_closed) {
            // The host that ran the machine before may have sent changes that the server has not made yet.
            drop(state);
            remote.settle();
            state = self.state();
        }
        state.is_publishing = false;
        match raised {
            // This host has gone live in another generation meanwhile, or is no longer live.
            _ if state.unpublished.is_some() || !state.queue.is_live() => {}
            Ok(Ok(number)) => {
                (state.metadata, state.seen) = (Some(unpublished.metadata), number);
                state.queue.set_owns_image(true);
            }
            Ok(Err(generation)) => state.lose(generation),
            Err(error) => {
                if unpublished.due_ns.is_none() {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(error, "cannot write the image's metadata; disk writes wait until it is written");
                }
                state.unpublished =
                    Some(Unpublished { due_ns: Some(boot_clock_ns() + PUBLISH_RETRY_NS), ..unpublished });
            }
        }
        self.something_is_ready();
        self.progress.notify_all();
        state
    }

    /// Waits until there may be work.
    fn wait_for_work<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        match state.unpublished.as_ref().and_then(|unpublished| unpublished.due_ns) {
            Some(due_ns) => {
                let wait = Duration::from_nanos(due_ns.saturating_sub(boot_clock_ns()));
                self.work.wait_timeout(state, wait).unwrap_or_else(PoisonError::into_inner).0
            }
            None => self.work.wait(state).unwrap_or_else(PoisonError::into_inner),
        }
    }

    /// Sets the function to call when requests have ended.
    pub fn set_waker(&self, waker: Waker) {
        *self.waker.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(waker));
    }

    /// Wakes the vCPU thread, so that it takes the completions.
    pub fn wake(&self) {
        let waker = self.waker.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(waker) = waker {
            waker();
        }
    }

    /// Ends the threads after their current requests.
    pub fn close(&self) {
        self.state().closing = true;
        self.image.set_timeout(Some(Duration::ZERO));
        if let Some(remote) = self.image.remote() {
            remote.close();
        }
        self.work.notify_all();
        self.progress.notify_all();
    }

    /// Begins work, and wakes another thread if there is more.
    fn next<T>(&self, state: &mut State, begin: fn(&mut Queue, u64) -> Option<T>) -> Option<T> {
        let now_ns = boot_clock_ns();
        let job = begin(&mut state.queue, now_ns)?;
        if state.queue.has_work(now_ns) {
            self.work.notify_one();
        }
        Some(job)
    }

    fn work(&self) {
        if !set_realtime_priority() {
            tracing::debug!("no real-time priority for the disk's threads (CAP_SYS_NICE)");
        }
        confine_thread(ThreadKind::Disk);
        let mut buffer = Buffer::default();
        let mut state = self.state();
        while !state.closing {
            if let Some(task) = state.tasks.pop_front() {
                drop(state);
                task();
                state = self.state();
                continue;
            }
            if let Some((unpublished, seen)) = self.next_metadata(&mut state) {
                drop(state);
                state = self.publish_metadata(unpublished, seen);
                continue;
            }
            if let Some(batch) = self.next(&mut state, Queue::begin_batch) {
                drop(state);
                state = self.carry_out(&batch, &mut buffer);
                continue;
            }
            let Some(job) = self.next(&mut state, Queue::begin) else {
                state = self.wait_for_work(state);
                continue;
            };
            drop(state);
            let may = || job.gated.map_or(Ok(()), |entry| self.may_change(entry));
            let perform = || self.image.perform(&job.operation, &mut buffer, &may);
            // A guest waits forever for a request without a completion, so a panic becomes an I/O error.
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(perform))
                .unwrap_or_else(|_| Err(ImageError::Io("use", io::Error::other("a thread of the disk panicked"))));
            state = self.state();
            if self.conclude(&mut state, &job, result) {
                drop(state);
                self.wake();
                state = self.state();
            }
        }
    }

    /// Handles the result of a request. Returns whether there are completions for the guest.
    pub fn conclude(&self, state: &mut State, job: &Job, result: Result<Outcome, ImageError>) -> bool {
        // A notification is a system call, also if nobody waits. Those who do go on when the caller unlocks the state.
        if state.waiters > 0 {
            self.progress.notify_all();
        }
        let outcome = match result {
            Ok(outcome) => {
                state.is_full &= !matches!(*job.operation, Operation::Flush);
                outcome
            }
            Err(ImageError::NotAllowed | ImageError::Unreachable) => {
                state.queue.put_back(job);
                return false;
            }
            Err(ImageError::Fenced(generation)) => {
                state.queue.put_back(job);
                state.lose(generation);
                return false;
            }
            Err(ImageError::Io(what, error)) => {
                state.counters.errors += 1;
                state.is_full |= error.kind() == io::ErrorKind::StorageFull;
                self.report(state, what, &job.operation, &error);
                Outcome::Failed
            }
        };
        count(&mut state.counters, &job.operation);
        if let (Some((at, length)), true) = (job.operation.extent(), job.operation.changes()) {
            state.each_copy(|copy| copy.add(at, length));
        }
        if state.queue.finish(job, outcome) == Comparison::Differs {
            self.broke(state);
        }
        state.queue.has_done()
    }

    /// Marks the image as broken: a change failed here that succeeded on the primary.
    pub fn broke(&self, state: &mut State) {
        if state.flaw.is_none() {
            state.flaw = Some(Flaw::Broken);
            tracing::error!(image = %self.path.display(), "this host's disk image no longer matches the primary's");
        }
    }

    /// Logs an error. Each kind is a warning only once.
    fn report(&self, state: &mut State, what: &'static str, operation: &Operation, error: &io::Error) {
        let (at, length) = operation.extent().unwrap_or_default();
        let image = self.path.display();
        if state.reported.insert((what, error.raw_os_error().unwrap_or(0))) {
            tracing::warn!(%image, %error, at, length, "cannot {what} the disk image; the guest gets an I/O error \
                 (logged only once)");
        } else {
            tracing::debug!(%image, %error, at, length, "cannot {what} the disk image");
        }
    }
}

fn count(counters: &mut DiskStatus, operation: &Operation) {
    match operation {
        Operation::Read { bytes, .. } => {
            counters.reads += 1;
            counters.read_bytes += u64::from(*bytes);
        }
        Operation::Write { data, .. } => {
            counters.writes += 1;
            counters.written_bytes += data.len() as u64;
        }
        Operation::Flush => counters.flushes += 1,
        Operation::Discard { .. } | Operation::WriteZeroes { .. } => counters.cleared += 1,
    }
}
