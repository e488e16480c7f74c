//! Keeps the stubs on the processor of the vCPU's thread.
//!
//! The two take turns. Left alone, the scheduler wakes each on an idle processor, which costs more than the rest of an
//! exit. So both are pinned while they take turns. Now and then the thread is set free, and the stubs follow it.

use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::time::ClockId;
use nix::unistd::Pid;

use super::stub::usage::read_ns;
use crate::machine::processors;

/// How long the thread stays pinned at most.
const PINNED_NS: u64 = 20_000_000;

/// Where a machine's stubs run.
#[derive(Default)]
pub struct Placement {
    /// The processors of the stubs, by their numbers.
    stubs: Vec<Option<usize>>,
    /// When the thread was last free during a turn of a stub.
    free_at_ns: u64,
}

impl Placement {
    /// Called before a stub's turn. A refusal of the host only costs time: the stub stays where it was allowed before.
    pub fn before_turn(&mut self, stub: usize, process: Pid) {
        let Ok(here) = sched_getcpu() else { return };
        self.stubs.resize(self.stubs.len().max(stub + 1), None);
        if self.stubs[stub].replace(here) != Some(here) {
            let mut only = CpuSet::new();
            let _ = only.set(here).and_then(|()| sched_setaffinity(process, &only));
        }
        let now_ns = read_ns(ClockId::CLOCK_MONOTONIC).unwrap_or(0);
        let is_free = now_ns - self.free_at_ns > PINNED_NS;
        if is_free {
            self.free_at_ns = now_ns;
        }
        processors::pin((!is_free).then_some(here));
    }

    /// The thread may sleep now, and should wake wherever there is room.
    pub fn before_sleep(&mut self) {
        processors::pin(None);
    }
}
