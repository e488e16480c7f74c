//! The load: how many threads could run, averaged over 1, 5 and 15 minutes. It needs no timer, so that an idle guest
//! stays asleep.

use lockstep_runtime::single::Single;

/// A load of one thread. This is the unit of `sysinfo`.
pub const ONE: u64 = 1 << 16;
/// The averages are updated for periods of this length.
const PERIOD_NS: u64 = 5_000_000_000;
/// What is left of each average after a period: e to the power of -5/60, -5/300 and -5/900.
const DECAYS: [u64; 3] = [60_296, 64_453, 65_173];

struct Load {
    averages: [u64; 3],
    period_end_ns: u64,
    /// The sum of the times for which threads could run in this period.
    wanted_ns: u64,
}

static LOAD: Single<Load> = Single::new(Load { averages: [0; 3], period_end_ns: PERIOD_NS, wanted_ns: 0 });

/// Notes that this many threads could run for `ns`, until now.
pub(super) fn add(now_ns: u64, ns: u64, threads: usize) {
    let load = &mut *LOAD.borrow_mut();
    while load.period_end_ns <= now_ns {
        let sample = core::mem::take(&mut load.wanted_ns) / (PERIOD_NS / ONE);
        for (average, decay) in load.averages.iter_mut().zip(DECAYS) {
            *average = (*average * decay + sample * (ONE - decay)) / ONE;
        }
        // After a long sleep, there is nothing left to decay.
        load.period_end_ns = PERIOD_NS + if load.averages == [0; 3] { now_ns } else { load.period_end_ns };
    }
    load.wanted_ns += ns * threads as u64;
}

/// The three averages, in units of [`ONE`].
pub fn averages() -> [u64; 3] {
    super::account();
    LOAD.borrow_mut().averages
}
