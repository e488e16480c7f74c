//! One test bed for the demo, the benchmarks and the tests: hosts, pairs, clusters and clients on this machine. All of
//! it ends with this process, except VMs that agents have started on loopback: those end when their
//! [`agents::Agents`] is dropped.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`process`] | starts a process, records its output, waits for what it says, and ends it |
//! | [`site`] | hosts, arbiters and a client as network namespaces, and links that can be cut |
//! | [`pair`] | a primary and its standby |
//! | [`proxy`] | a simulated cable for TCP connections |
//! | [`ensemble`] | arbiters, or Debian's ZooKeeper |
//! | [`agents`] | hosts with agents, and what the cluster's records say about them |
//! | `cluster` | the cluster that the README's commands make |
//! | [`store`] | storage nodes |
//! | [`keys`] | the keys of its hosts |
//! | [`load`] | clients that put services under load and check the answers |
//! | [`statistics`] | medians and percentiles of their measurements |
//! | `interruption` | ends its processes and waits after a signal |
#![allow(clippy::disallowed_methods, reason = "this is the outside world, and measures time")]

pub mod agents;
pub mod cluster;
pub mod ensemble;
pub mod interruption;
pub mod keys;
pub mod load;
pub mod pair;
pub mod process;
pub mod proxy;
pub mod site;
pub mod statistics;
pub mod store;

use std::time::{Duration, Instant};

/// The longest time to wait for an expected event. It is far longer than any event takes, because it only ends what
/// would otherwise hang.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Time between two queries of a host's state.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until `poll` returns a value. Fails after [`TIMEOUT`].
pub fn eventually<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> anyhow::Result<T> {
    let begun = Instant::now();
    loop {
        let polled = Instant::now();
        if let Some(seen) = poll() {
            return Ok(seen);
        }
        anyhow::ensure!(begun.elapsed() < TIMEOUT, "waited {} s in vain: {what}", TIMEOUT.as_secs());
        anyhow::ensure!(!interruption::ends_wait(begun), "interrupted: {what}");
        // A look that starts a program would otherwise take a whole processor from what it waits for.
        std::thread::sleep((3 * polled.elapsed()).clamp(Duration::from_millis(2), Duration::from_millis(200)));
    }
}
