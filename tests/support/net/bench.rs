//! Runs `redis-benchmark` repeatedly as a continuous load. Each run must end without errors.

use lockstep_testbed::process::Process;
use lockstep_testbed::site::{GUEST, Namespace};

use super::start;
use crate::eventually;

/// A load on the guest's server.
pub struct Bench {
    namespace: Namespace,
    words: Vec<String>,
    process: Process,
    /// The number of successful runs.
    pub runs: u64,
}

impl Bench {
    /// Starts `redis-benchmark` with these options.
    #[track_caller]
    pub fn start(namespace: &Namespace, options: &str) -> Bench {
        let words = format!("redis-benchmark -h {GUEST} -q {options}");
        let words: Vec<String> = words.split(' ').map(str::to_owned).collect();
        let process = run(namespace, &words);
        Bench { namespace: namespace.clone(), words, process, runs: 0 }
    }

    /// Checks that the load runs without errors, and starts the next run if one has ended.
    #[track_caller]
    pub fn goes_on(&mut self) {
        if self.process.ended().is_some() {
            let next = run(&self.namespace, &self.words);
            std::mem::replace(&mut self.process, next).succeeds().unwrap();
            self.runs += 1;
        }
    }

    /// Waits until the current run has ended successfully.
    #[track_caller]
    pub fn comes_to_an_end(&mut self) {
        let runs = self.runs;
        eventually("redis-benchmark ends", || {
            self.goes_on();
            (self.runs > runs).then_some(())
        });
    }
}

#[track_caller]
fn run(namespace: &Namespace, words: &[String]) -> Process {
    start(namespace, &words.iter().map(String::as_str).collect::<Vec<_>>())
}
