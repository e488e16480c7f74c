//! Keeps the stubs on the processor of the vCPU's thread.
//!
//! The two take turns. Left alone, the scheduler wakes each on an idle processor, which costs more than the rest of an
//! exit. So both are pinned while they take turns. If others compete for their processor, the thread is set free
//! now and then, and the stubs follow it. Otherwise they stay, because each move costs them their caches.

use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::time::ClockId;
use nix::unistd::{Pid, gettid};

use super::stub::usage::{read_ns, used_ns};
use crate::machine::processors;

/// The time between two looks at what they have got of their processor.
const LOOK_EVERY_NS: u64 = 20_000_000;
/// With this share of its time, in per cent, they stay.
const ENOUGH: u64 = 80;

/// Where a machine's stubs run.
#[derive(Default)]
pub struct Placement {
    /// The processors of the stubs, by their numbers.
    stubs: Vec<Option<usize>>,
    /// The time of the last look, and the processor time that the thread and its stubs had used by then.
    looked_ns: (u64, u64),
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
        processors::pin((!self.may_move()).then_some(here));
    }

    fn may_move(&mut self) -> bool {
        let (now_ns, (then_ns, used_then_ns)) = (read_ns(ClockId::CLOCK_MONOTONIC).unwrap_or(0), self.looked_ns);
        if now_ns - then_ns <= LOOK_EVERY_NS {
            return false;
        }
        let used_ns = read_ns(ClockId::CLOCK_THREAD_CPUTIME_ID).unwrap_or(0) + used_ns(Some(gettid()));
        self.looked_ns = (now_ns, used_ns);
        used_ns.saturating_sub(used_then_ns) < (now_ns - then_ns) / 100 * ENOUGH
    }

    /// The thread may sleep now, and should wake wherever there is room.
    pub fn before_sleep(&mut self) {
        processors::pin(None);
    }
}
