//! Thread priorities.
//!
//! The threads for heartbeats, acknowledgements and ticks sleep most of the time, and must not wait for a busy vCPU
//! when they wake.

mod share;

use nix::libc;

pub use share::limit_realtime_share;

/// Requests real-time round-robin scheduling for the calling thread, at a low real-time priority. Returns whether
/// it was granted. Without the permission (`CAP_SYS_NICE`), lockstep works too: its time-outs are long enough.
pub fn set_realtime_priority() -> bool {
    // A resource limit may allow only the lowest one.
    set_round_robin(2) || set_lowest_realtime_priority()
}

/// The same for a thread that may be busy for long, so that it delays no heartbeat.
pub fn set_lowest_realtime_priority() -> bool {
    set_round_robin(1)
}

fn set_round_robin(sched_priority: i32) -> bool {
    let parameters = libc::sched_param { sched_priority };
    // SAFETY: the call reads one `sched_param`, which outlives it; thread 0 is the calling one.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_RR | libc::SCHED_RESET_ON_FORK, &parameters) == 0 }
}

/// Returns the calling thread to ordinary scheduling, after a fork from a thread with a priority.
pub fn set_ordinary_priority() {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: as above. If the call fails, the thread stays as it is.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_OTHER, &parameters) };
}
