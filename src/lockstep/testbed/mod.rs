//! One test bed for the demo, the benchmarks and the tests: hosts, pairs, clusters and clients on this machine. All of
//! it ends with this process, except VMs that agents have started on loopback: those end when their
//! [`agents::Agents`] is dropped.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`process`] | starts a process, records its output, waits for what it says, and ends it |
//! | [`site`] | hosts, arbiters and a client as network namespaces, and links that can be cut |
//! | [`pair`] | a primary and its backup |
//! | [`proxy`] | a simulated cable for TCP connections |
//! | [`ensemble`] | arbiters, or Debian's ZooKeeper |
//! | [`agents`] | hosts with agents, and what the cluster's records say about them |
//! | `cluster` | the cluster that the README's commands make |
//! | [`store`] | storage nodes |
//! | [`keys`] | the keys of its hosts |
//! | [`load`] | clients that put services under load and check the answers |
#![allow(clippy::disallowed_methods, reason = "this is the outside world, and measures time")]

pub mod agents;
pub(crate) mod cluster;
pub mod ensemble;
pub mod keys;
pub mod load;
pub mod pair;
pub mod process;
pub mod proxy;
pub mod site;
pub mod store;

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The longest time to wait for an expected event. It is far longer than any event takes, because it only ends what
/// would otherwise hang.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Time between two queries of a host's state.
pub const LOOK_EVERY: Duration = Duration::from_millis(20);

/// How long waits take at most after an [`interrupt`]. That is enough for those that clean up.
const LAST_PATIENCE: Duration = Duration::from_millis(300);

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Makes whatever uses the test bed fail soon: kills the children of this process, and ends all waits.
pub(crate) fn interrupt() {
    IS_INTERRUPTED.store(true, SeqCst);
    for thread in std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let children = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        // One may have ended meanwhile.
        children.split_whitespace().flat_map(str::parse).for_each(|pid| _ = kill(Pid::from_raw(pid), Signal::SIGKILL));
    }
}

/// Waits until `look` returns a value. Fails after [`PATIENCE`].
pub fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> anyhow::Result<T> {
    let begun = Instant::now();
    loop {
        let looked = Instant::now();
        if let Some(seen) = look() {
            return Ok(seen);
        }
        anyhow::ensure!(begun.elapsed() < PATIENCE, "waited {} s in vain: {what}", PATIENCE.as_secs());
        anyhow::ensure!(!IS_INTERRUPTED.load(SeqCst) || begun.elapsed() < LAST_PATIENCE, "interrupted: {what}");
        // A look that starts a program would otherwise take a whole processor from what it waits for.
        std::thread::sleep((3 * looked.elapsed()).clamp(Duration::from_millis(2), Duration::from_millis(200)));
    }
}
