//! Runs tests side by side.
//!
//! Most tests wait more than they compute, but miss their deadlines on a host that is too busy, so they share a number
//! of slots. Those that only compute run at idle priority, in the time that the others leave.

use std::cmp::Reverse;
use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::ensure;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use crate::process::Running;
use crate::report::Report;
use crate::selection::Test;

const SLOTS_PER_PROCESSOR: usize = 2;

/// How often time-outs are checked.
const TICK_MS: u16 = 500;

struct Schedule {
    processors: usize,
    waiting: Vec<Test>,
    running: Vec<Running>,
}

impl Schedule {
    /// Takes the first test that can start now.
    fn next(&mut self) -> Option<Test> {
        let running = || self.running.iter().map(|it| &it.test);
        let is_blocked = |test: &Test| {
            let (group, after) = (&test.properties.group, &test.properties.after);
            group.is_some() && running().any(|other| other.properties.group == *group)
                || after.as_ref().is_some_and(|name| running().chain(&self.waiting).any(|other| other.name == *name))
        };
        let slots = |test: &Test| test.properties.slots.unwrap_or(1);
        let pools = [(false, self.processors * SLOTS_PER_PROCESSOR), (true, self.processors)];
        let index = pools.into_iter().find_map(|(is_idle, capacity)| {
            let used: usize = running().filter(|test| test.properties.is_idle == is_idle).map(slots).sum();
            // Smaller tests do not pass one that waits for slots, or it would wait until their end.
            let index = self.waiting.iter().position(|test| test.properties.is_idle == is_idle && !is_blocked(test))?;
            (used == 0 || used + slots(&self.waiting[index]) <= capacity).then_some(index)
        })?;
        Some(self.waiting.remove(index))
    }
}

pub fn run(mut tests: Vec<Test>, timeout: Option<Duration>, report: &mut Report) -> anyhow::Result<()> {
    let mask = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM]);
    mask.thread_block()?;
    let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;

    // What cannot be spread over the slots starts early, so that it does not end alone.
    tests.sort_by_key(|Test { properties: it, .. }| Reverse((it.is_first, it.slots, it.group.is_some())));
    let processors = std::thread::available_parallelism()?.get();
    let mut schedule = Schedule { processors, waiting: tests, running: Vec::new() };
    let mut is_interrupted = false;
    loop {
        while !is_interrupted && let Some(test) = schedule.next() {
            let log = report.log_of(&test);
            match Running::start(test, log) {
                Ok(running) => schedule.running.push(running),
                Err(error) => report.fail(format!("{error:#}")),
            }
        }
        if schedule.running.is_empty() {
            let count = schedule.waiting.len();
            ensure!(!is_interrupted, "the run was interrupted before {count} more tests");
            ensure!(count == 0, "{count} tests wait for each other");
            return Ok(());
        }
        poll(&mut [PollFd::new(signals.as_fd(), PollFlags::POLLIN)], TICK_MS)?;
        while let Some(signal) = signals.read_signal()? {
            is_interrupted |= signal.ssi_signo != Signal::SIGCHLD as u32;
        }
        schedule.running.retain_mut(|running| {
            if let Some(outcome) = running.try_wait() {
                // Nobody reads the results any more, or their disk is full.
                is_interrupted |= report.add(running, &outcome).is_err();
                return false;
            }
            if is_interrupted || timeout.is_some_and(|timeout| running.started.elapsed() > timeout) {
                running.terminate();
            }
            true
        });
    }
}
