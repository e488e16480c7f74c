//! What the test suites share. It builds on [`lockstep_testbed`], which starts all processes, networks and proxies.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`pair`] | a primary and its backup, which a test kills, stops and replaces |
//! | [`disk_pair`] | the same with disk images |
//! | [`relay`], [`account`] | faults in the logging channel, and a record of its frames |
//! | [`console`], [`load`], [`checker`] | a console client, work for a guest, and checks of its output |
//! | [`net`] | clients of a guest on a network, and checks of what they saw |
//! | [`offline`] | a network without a way out, for guests that use the host's |
//! | [`recording`] | recording and replay of machines in this process |
//! | [`computers`] | whole computers as namespaces, with a router between them, and with Docker if a test wants it |
//! | [`readme`] | the README's cluster with PostgreSQL, on such computers |
//! | [`receiver`] | a receiver of such a cluster's notifications |
//! | [`linux`] | root images of this host's programs |
//! | [`registry`] | a registry, and container images like the official ones |
//! | [`browser`] | Chromium, in which a test reads and clicks |
//! | [`etcd`], [`qemu`], [`web`] | other programs that tests need |
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

pub mod account;
pub mod browser;
pub mod checker;
pub mod computers;
pub mod console;
pub mod disk_pair;
pub mod diverging;
pub mod docker;
pub mod etcd;
pub mod linux;
pub mod load;
pub mod net;
pub mod offline;
pub mod pair;
pub mod qemu;
pub mod readme;
pub mod receiver;
pub mod recording;
pub mod registry;
pub mod relay;
pub mod tmpfs;
pub mod web;

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

pub use lockstep_kernels::random::Random;
use lockstep_os::task::Runtime;
use lockstep_testbed::site::Namespace;
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};

/// The longest time that a test waits for an expected event.
pub const TIMEOUT: Duration = lockstep_testbed::TIMEOUT;

/// The program under test, as text for command lines.
pub fn lockstep_path() -> &'static str {
    static PATH: LazyLock<PathBuf> = LazyLock::new(lockstep_testbed::process::program);
    PATH.to_str().expect("its path is text")
}

/// Waits until `look` returns a value.
#[track_caller]
pub fn eventually<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    lockstep_testbed::eventually(what, look).unwrap()
}

/// Waits until a storage node on loopback is in the catalogue. It prints its addresses before that, and answers after.
#[track_caller]
pub fn is_listed(node: &lockstep_testbed::process::Process) {
    let address = node.address("NBD at").unwrap().replace(":10809", ":7720");
    let runtime = lockstep_os::task::Runtime::single_threaded().unwrap();
    eventually("a storage node answers", || runtime.block_on(lockstep_store::link::state(Some(address.clone()))).ok());
}

/// Waits until SIGSTOP has stopped a process. Its other threads run on until one of them has taken the signal.
#[track_caller]
pub fn is_stopped(process: &lockstep_testbed::process::Process) {
    let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    let has_stopped = || matches!(waitid(Id::Pid(process.pid()), flags), Ok(WaitStatus::Stopped(..)));
    eventually("the process is stopped", || has_stopped().then_some(()));
}

/// Runs `what` in a network namespace, if one is given. Sockets and threads that it creates stay there.
#[track_caller]
pub fn within<T: Send>(namespace: Option<&Namespace>, what: impl FnOnce() -> T + Send) -> T {
    match namespace {
        Some(namespace) => namespace.within(what).unwrap(),
        None => what(),
    }
}

/// A runtime with its own thread that runs until the test ends. It keeps sessions alive while the test does not wait
/// for them.
pub fn background() -> tokio::runtime::Handle {
    let runtime = Runtime::single_threaded().expect("a runtime");
    let handle = runtime.0.handle().clone();
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    handle
}

/// Cargo's directory for the files of tests, `target/tmp`. Unlike `/tmp`, it is on a disk.
pub fn scratch() -> PathBuf {
    let program = lockstep_testbed::process::program();
    let scratch = program.ancestors().nth(2).expect("the program is TARGET/PROFILE/lockstep").join("tmp");
    std::fs::create_dir_all(&scratch).expect("a directory");
    scratch
}

/// The seed of a run: `LOCKSTEP_SEED`, or a random one. It is printed, so that a failure can be repeated.
pub fn seed() -> u64 {
    let seed = count_from("LOCKSTEP_SEED", getrandom::u64().expect("a random number") % 1_000_000_007);
    println!("LOCKSTEP_SEED={seed}");
    seed
}

/// A number from the environment, or `otherwise`.
pub fn count_from(variable: &str, otherwise: u64) -> u64 {
    std::env::var(variable)
        .map_or(otherwise, |text| text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text:?}")))
}
