//! How a process ranks when one must be killed for lack of memory.

use core::cell::Cell;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::CAP_SYS_RESOURCE;

use super::{Process, credentials};
use crate::errno::{Answer, EACCES, EINVAL};
use crate::memory::frames;

/// The adjustment that stands for all memory.
const SCALE: i64 = 1000;

static KILLS: AtomicU64 = AtomicU64::new(0);

/// The number of processes that were killed for lack of memory.
pub fn kills() -> u64 {
    KILLS.load(Relaxed)
}

pub(super) fn count_kill() {
    KILLS.fetch_add(1, Relaxed);
}

/// `oom_score_adj`: the thousandths of all memory that are added to a process's size.
#[derive(Clone, Default)]
pub struct Adjustment {
    value: Cell<i64>,
    /// The last value that was set with privileges. A lower one needs them, too.
    minimum: Cell<i64>,
}

impl Adjustment {
    /// Its value.
    pub fn get(&self) -> i64 {
        self.value.get()
    }

    /// Sets it as a container engine does.
    pub fn impose(&self, value: i64) {
        self.value.set(value);
        self.minimum.set(value);
    }

    /// Sets it with the running thread's privileges.
    pub fn set(&self, value: i64) -> Answer<()> {
        if !(-SCALE..=SCALE).contains(&value) {
            return Err(EINVAL);
        }
        if credentials::may(CAP_SYS_RESOURCE) {
            self.minimum.set(value);
        } else if value < self.minimum.get() {
            return Err(EACCES);
        }
        self.value.set(value);
        Ok(())
    }
}

/// The adjusted size of a process, in pages. `None`: it is exempt, or has ended.
pub fn badness(process: &Process) -> Option<i64> {
    let (pages, adjustment) = (process.try_memory()?.borrow().weight() as i64, process.oom_adjustment.get());
    (adjustment > -SCALE).then(|| pages + adjustment * frames::usage().1 as i64 / SCALE)
}

/// `oom_score`: the same on Linux's scale.
pub fn score(process: &Process) -> i64 {
    badness(process).map_or(0, |pages| (SCALE + pages * SCALE / frames::usage().1 as i64) * 2 / 3)
}
