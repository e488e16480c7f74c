//! Shared code of the tests that run real pairs on the test bed of `src/lockstep/testbed`: a relay for the logging channel,
//! console clients that record what they receive, and checks of a guest's output.
#![allow(dead_code, reason = "every test program uses the part it needs")]

pub mod account;
pub mod checker;
pub mod console;
pub mod etcd;
pub mod linux;
pub mod load;
pub mod pair;
pub mod qemu;
pub mod relay;
pub mod valve;
pub mod web;

use std::time::Duration;

use lockstep::os::task::Runtime;
use lockstep::testbed;
use lockstep::testbed::site::Namespace;

/// The longest time that a test waits for an expected event.
pub const PATIENCE: Duration = testbed::PATIENCE;

/// Waits until `look` returns a value.
#[track_caller]
pub fn eventually<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    testbed::eventually(what, look).unwrap()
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

/// Random numbers from a seed.
pub struct Random(lockstep_kernels::random::SplitMix64);

impl Random {
    /// The generator for `seed`.
    pub fn new(seed: u64) -> Self {
        Random(lockstep_kernels::random::SplitMix64::new(seed))
    }

    /// A number below `end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0.next_u64() % end
    }

    /// A random element.
    pub fn pick<'a, T>(&mut self, all: &'a [T]) -> &'a T {
        &all[self.below(all.len() as u64) as usize]
    }
}

/// The seed of a run: `LOCKSTEP_SEED`, or one from the clock. It is printed, so that a failure can be repeated.
pub fn seed() -> u64 {
    let seed = std::env::var("LOCKSTEP_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or_else(|| {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
        now.as_nanos() as u64 % 1_000_000_007
    });
    println!("LOCKSTEP_SEED={seed}");
    seed
}

/// A number from the environment, or `otherwise`.
pub fn count_from(variable: &str, otherwise: u64) -> u64 {
    std::env::var(variable)
        .map_or(otherwise, |text| text.parse().unwrap_or_else(|_| panic!("{variable} must be a number, not {text:?}")))
}
