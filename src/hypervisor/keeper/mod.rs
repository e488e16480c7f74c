//! Keeps the last stretch of a guest's run, and saves it as a recording when a process crashes (`--keep-last`).
//!
//! ```text
//!  vCPU thread                                    keeper's thread
//!  machine ◄─► tap ◄─► recorder or replayer
//!               │ entries                 work
//!               ▼                        ──────►  snapshots ──► a recording in the directory
//!            stretch: up to three segments        (a temporary file)
//! ```
//!
//! The tap logs whatever passes between the machine and its host. So the stretch does not depend on the host's role,
//! and goes on through a failover or a switch. It also has the data of all disk reads, which a pair's log may lack.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`directory`] | names recordings, and limits their number |
//! | `snapshots` | the memory at the start of each segment |
//! | `stretch` | the entries, and when to begin or drop a segment |
//! | `worker` | the thread that copies memory and writes recordings |
//! | `tap` | the machine's interface |
#![allow(clippy::disallowed_methods, reason = "files have the host's time")]

pub mod directory;
mod snapshots;
mod stretch;
mod tap;
mod worker;

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};

use lockstep_machine::machine::Machine;
use serde::{Deserialize, Serialize};
pub use tap::{Tap, Tapped};
use tokio::sync::{oneshot, watch};

use self::stretch::{Cause, Stretch};
use self::worker::Worker;
use crate::console_port::wire::Answer;
use crate::status::StretchStatus;

/// How much is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// The least length of the stretch, in seconds of the guest's clock.
    pub seconds: u64,
    /// The most bytes of its log. They may make it shorter.
    pub log_bytes: u64,
    /// The most recordings in the directory.
    pub recordings: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { seconds: 60, log_bytes: 256 << 20, recordings: 10 }
    }
}

/// A recording that was saved.
#[derive(Clone, Debug)]
pub struct Saved {
    /// Its name in the directory.
    pub name: String,
    /// Why it was saved.
    pub reason: String,
}

/// Keeps the stretch of the machine on this host.
pub struct Keeper {
    limits: Limits,
    directory: PathBuf,
    on_saved: Arc<dyn Fn(Saved) + Send + Sync>,
    /// A host that rejoins its pair gets a new machine.
    current: Mutex<Option<Arc<Shared>>>,
    /// Each worker has a receiver until it ends.
    workers: watch::Sender<()>,
}

/// What the threads of one machine share.
struct Shared {
    stretch: Mutex<Stretch>,
    /// Another host keeps the stretch.
    rests: AtomicBool,
    /// The machine is gone, so it needs no further snapshot.
    has_ended: AtomicBool,
}

impl Shared {
    fn stretch(&self) -> MutexGuard<'_, Stretch> {
        self.stretch.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Keeper {
    /// A keeper that saves recordings in `directory`, and tells `on_saved` of each.
    pub fn new(limits: Limits, directory: PathBuf, on_saved: impl Fn(Saved) + Send + Sync + 'static) -> Self {
        let (on_saved, workers) = (Arc::new(on_saved), watch::Sender::new(()));
        Keeper { limits, directory, on_saved, current: Mutex::new(None), workers }
    }

    fn current(&self) -> Option<Arc<Shared>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Begins the stretch of a machine that is about to run. `clock_ns`: what its guest's clock shows, if it continues
    /// from a state and does not boot.
    pub fn begin(&self, machine: &Machine, clock_ns: Option<u64>) -> io::Result<Tap> {
        let (work, inbox) = mpsc::channel();
        let stretch = Mutex::new(Stretch::new(self.limits, clock_ns.is_none(), work));
        let shared = Arc::new(Shared { stretch, rests: false.into(), has_ended: false.into() });
        let worker = Worker::new(self, machine, shared.clone());
        let alive = self.workers.subscribe();
        std::thread::Builder::new().name("keeper".into()).spawn(move || {
            worker.run(&inbox);
            drop(alive);
        })?;
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Some(shared.clone());
        Ok(Tap::new(shared, machine.pages(), clock_ns.unwrap_or(0), machine.boot().boot_time_ns))
    }

    /// What is kept now. `None`: nothing.
    pub fn status(&self) -> Option<StretchStatus> {
        self.current()?.stretch().status()
    }

    /// Whether a host that keeps `other` has all that this one has, or is to have.
    pub(crate) fn is_covered_by(&self, other: &StretchStatus) -> bool {
        other.length_ms / 1000 >= self.limits.seconds || self.status().is_none_or(|own| other.since_ns <= own.since_ns)
    }

    /// Drops the stretch and keeps none, because another host does. Returns false if that is not possible just now.
    pub fn rest(&self) -> bool {
        let Some(shared) = self.current() else { return false };
        let mut stretch = shared.stretch();
        let rests = shared.rests.load(Relaxed) || stretch.give_up();
        shared.rests.store(rests, Relaxed);
        rests
    }

    /// Ends the [rest](Self::rest).
    pub fn resume(&self) {
        self.current().inspect(|shared| shared.rests.store(false, Relaxed));
    }

    /// Saves the stretch on an operator's request. The answer comes when the recording is complete.
    pub fn save(&self) -> Result<oneshot::Receiver<Answer>, &'static str> {
        let (reply, answer) = oneshot::channel();
        self.current().ok_or(stretch::NOTHING)?.stretch().save(Cause::Request(reply))?;
        Ok(answer)
    }

    /// Waits until the machine has ended and its last recordings are saved.
    pub async fn finished(&self) {
        self.workers.closed().await;
    }
}
