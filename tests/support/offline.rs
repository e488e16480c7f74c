//! Keeps the packets of guests on this machine.
//!
//! `--net user` makes a guest's connections with the host's sockets, and `-p`, `--network` and container images imply
//! it. Sites and computers have no way out. A test that runs such a guest without them calls [`go_offline`] first.

use lockstep_testbed::process::run;
use nix::sched::{CloneFlags, unshare};

thread_local!(static HAS_MOVED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });

/// Moves this thread into a network namespace with only a loopback device. The threads and processes that it starts
/// afterwards share that. Each test has a thread of its own.
pub fn go_offline() {
    if !HAS_MOVED.replace(true) {
        unshare(CloneFlags::CLONE_NEWNET).expect("this test makes a network namespace and needs root");
        run("ip link set lo up").unwrap();
    }
}

/// Panics if this thread's network may have a route to another machine.
#[track_caller]
pub fn assert_offline() {
    let routes = std::fs::read_to_string("/proc/thread-self/net/route").expect("/proc is mounted");
    assert!(
        HAS_MOVED.get() || routes.lines().count() <= 1,
        "a guest could reach other machines: call `go_offline` first"
    );
}
