//! Everything in lockstep that reads bytes from outside, as functions that take any bytes. They must not panic, hang or
//! use much memory.
//!
//! `scripts/fuzz` searches for bytes that break this. The test of this crate runs each function on the inputs in
//! `corpus/`, which were made from real ones.

#![allow(clippy::disallowed_methods, reason = "servers and their clients need the host's clock")]

mod agents;
mod arbiters;
mod devices;
mod frames;
mod images;
mod storage;

use std::future::Future;
use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};

/// A function that takes any bytes.
pub type Target = fn(&[u8]);

/// All of them, by name.
pub const TARGETS: [(&str, Target); 22] = [
    ("agent-client", agents::client),
    ("agent-server", agents::server),
    ("arbiter-peer", arbiters::peer),
    ("channel", frames::channel),
    ("console-client", frames::console_client),
    ("console-server", frames::console_server),
    ("elf", devices::elf),
    ("erofs", images::erofs),
    ("log", frames::log),
    ("nbd-client", storage::nbd_client),
    ("nbd-server", storage::nbd_server),
    ("node", storage::node),
    ("qcow2", images::qcow2),
    ("register", arbiters::register),
    ("registry", images::registry),
    ("snapshot", frames::snapshot),
    ("stored-output", agents::stored_output),
    ("tar", images::tar),
    ("tunnel", frames::tunnel),
    ("virtio-blk", devices::disk),
    ("virtio-net", devices::network_card),
    ("zookeeper-server", arbiters::zookeeper_server),
];

/// The function with this name.
pub fn target(name: &str) -> Option<Target> {
    TARGETS.iter().find(|(known, _)| *known == name).map(|(_, target)| *target)
}

/// Waits for `future`. Readers with time-outs need a runtime.
fn wait<T>(future: impl Future<Output = T>) -> T {
    static RUNTIME: LazyLock<Runtime> =
        LazyLock::new(|| Builder::new_current_thread().enable_all().build().expect("a runtime"));
    RUNTIME.block_on(future)
}
