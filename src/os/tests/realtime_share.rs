//! Tests the governor of real-time threads. It governs a whole process, so this test has its own.

use std::thread;

use lockstep_os::priority::{limit_realtime_share, set_realtime_priority};
use nix::libc;
use nix::time::{ClockId, clock_gettime};

/// A thread gives up after so many seconds of CPU time.
const LIMIT_SECONDS: i64 = 5;

/// Keeps the calling thread busy until it has this policy. Returns whether it has got it.
fn spin_until(policy: i32) -> bool {
    while clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).unwrap().tv_sec() < LIMIT_SECONDS {
        // SAFETY: the call takes no pointer.
        if unsafe { libc::sched_getscheduler(0) } & !libc::SCHED_RESET_ON_FORK == policy {
            return true;
        }
    }
    false
}

#[test]
fn busy_threads_lose_their_priority_and_get_it_back() {
    limit_realtime_share().unwrap();
    let busy = || match set_realtime_priority() {
        true => spin_until(libc::SCHED_OTHER) && spin_until(libc::SCHED_RR),
        // Without the permission, there is only the first half.
        false => spin_until(libc::SCHED_OTHER),
    };
    // Together they want more than their share.
    let count = thread::available_parallelism().unwrap().get().div_ceil(2);
    let threads = Vec::from_iter((0..count).map(|_| thread::spawn(busy)));
    assert!(threads.into_iter().all(|thread| thread.join().unwrap()));
}
