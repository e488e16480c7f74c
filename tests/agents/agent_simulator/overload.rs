//! The processors of the simulated hosts. The replicas that start on a host share them with its other programs.

use support::Random;

use super::world::{Part, Proc, ROUND_MS, World};

/// The processors of each host.
pub const PROCESSORS: u64 = 2;

/// From this load on, a replica loses its session with the arbiters now and then: for so many rounds, of so many.
const SESSIONS_FAIL_FROM: u64 = 8;
const SESSION_GAP: (u64, u64) = (60, 200);

/// What competes for the processors.
#[derive(Default)]
pub struct Load {
    /// The threads of other programs, on each host.
    pub busy_threads: u64,
    /// The most processor time that a start needs. It needs at least half of that.
    pub start_ms: u64,
    /// The most restores and boots that a host has worked on at once, and the most starts of any kind.
    pub most_primaries: u64,
    pub most_starts: u64,
}

impl Load {
    pub(super) fn work_ms(&self, random: &mut Random) -> u64 {
        if self.start_ms == 0 { 0 } else { self.start_ms - random.below(self.start_ms / 2) }
    }
}

fn computes_on(proc: &Proc, host: &str) -> bool {
    proc.work_ms > 0 && proc.host == host && proc.dead.is_none()
}

impl World {
    fn starting_on(&self, host: &str) -> impl Iterator<Item = &Proc> {
        self.machines.values().flat_map(|machine| &machine.procs).filter(move |proc| computes_on(proc, host))
    }

    fn runnable(&self, host: &str) -> u64 {
        self.load.busy_threads + self.starting_on(host).count() as u64
    }

    /// The runnable threads for each processor of a host.
    pub(super) fn load_of(&self, host: &str) -> u64 {
        self.runnable(host) / PROCESSORS
    }

    /// Whether a process is too starved to keep its record. That is so for all at once, as if the arbiters were slow.
    pub(super) fn has_lost_session(&self, proc: &Proc) -> bool {
        let is_starved = self.load.busy_threads / PROCESSORS >= SESSIONS_FAIL_FROM;
        is_starved && proc.dead.is_none() && self.round % SESSION_GAP.1 < SESSION_GAP.0
    }

    /// Gives each process that starts its share of a round.
    pub(super) fn share_processors(&mut self) {
        for host in self.hosts().iter().filter(|host| self.is_up(host)).cloned().collect::<Vec<_>>() {
            let is_primary = |proc: &&Proc| matches!(proc.part, Part::Waiting(_) | Part::Restoring(_));
            let (primaries, all) =
                (self.starting_on(&host).filter(is_primary).count(), self.starting_on(&host).count());
            self.load.most_primaries = self.load.most_primaries.max(primaries as u64);
            self.load.most_starts = self.load.most_starts.max(all as u64);
            let share_ms = ROUND_MS * PROCESSORS / self.runnable(&host).max(PROCESSORS);
            let procs = self.machines.values_mut().flat_map(|machine| &mut machine.procs);
            for proc in procs.filter(|proc| computes_on(proc, &host)) {
                proc.work_ms = proc.work_ms.saturating_sub(share_ms);
                proc.ready = proc.ready.max(self.round + 1);
            }
        }
    }

    /// The next process of a VM that is not ready yet never gets ready. Returns whether there is one.
    pub fn hang_start(&mut self, vm: &str) -> bool {
        let procs = &mut self.machines.get_mut(vm).unwrap().procs;
        let starting = procs.iter_mut().find(|proc| proc.work_ms > 0 && proc.dead.is_none());
        starting.map(|proc| (proc.work_ms, proc.ready) = (0, u64::MAX)).is_some()
    }
}
