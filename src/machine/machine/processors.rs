//! Pins the guest to one of the host's processors.
//!
//! This is necessary only for code that reads the number of its processor (see
//! [`NEW_CODE`](lockstep_abi::pv::NEW_CODE)).

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::{Pid, getpid};

/// Pins the calling thread to the first processor that this process may use, or allows all of them again.
pub fn stay_on_first(stays: bool) {
    /// The calling thread.
    const THIS: Pid = Pid::from_raw(0);
    let Ok(all) = sched_getaffinity(getpid()) else { return };
    let first = (0..CpuSet::count()).find(|&number| all.is_set(number) == Ok(true));
    let mut wanted = all;
    if let Some(first) = first.filter(|_| stays) {
        wanted = CpuSet::new();
        // Cannot fail: the number is from a set of the same size.
        let _ = wanted.set(first);
    }
    if let Err(error) = sched_setaffinity(THIS, &wanted) {
        tracing::warn!(%error, "the guest may run on any processor while its programs ask for its number");
    }
}
