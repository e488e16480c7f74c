//! The trial of replay: a host records and replays a program that is hard to replay, before it first runs a VM.
//!
//! A failure takes KVM away from new VMs, so a host that is only busy must never get that verdict. A divergence always
//! counts. Any other failure of KVM counts only if `process` then passes, and KVM fails again.
//!
//! | module | job |
//! | --- | --- |
//! | `attempt` | records and replays the program once |
//! | `evidence` | describes the host for a bug report |
#![allow(clippy::disallowed_methods, reason = "this module waits for processes")]

mod attempt;
mod evidence;

use std::time::{Duration, Instant};

use lockstep_cluster::local_system::report::FailedTrial;
use lockstep_cluster::local_system::trials::{self, Trials};
use lockstep_machine::machine::{Backend, vcpu};

use self::attempt::{Fault, Miss, attempt};
#[cfg(feature = "cluster")]
pub(crate) use self::attempt::{ROUNDS, program};

/// How long a recording or a replay may take. It takes less than a second on an idle host.
const TIMEOUT: Duration = Duration::from_secs(20);
/// KVM may take this many times as long as `process`, however slow that was.
const MAX_SLOWDOWN: u32 = 20;
/// The first and the longest pause of an agent before it repeats a trial that had no verdict.
const PAUSES: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(600)];

/// The result of a trial.
pub(crate) enum TrialOutcome {
    /// With what the replay has printed, if it has just run.
    Passed(String),
    Failed(FailedTrial),
    /// The host was busy, or lacks something else than a back end that works.
    Open(String),
}

/// Runs the trial, and stores its verdict.
pub(crate) fn run(trials: &Trials, backend: Backend, timeout: Duration) -> TrialOutcome {
    let miss = match judge(backend, timeout, attempt, vcpu::is_kvm_busy) {
        Ok(result) => {
            if let Err(error) = trials.pass(backend) {
                tracing::info!(%error, "the trial has passed, but must be repeated next time");
            }
            return TrialOutcome::Passed(result);
        }
        Err((miss, false)) => return TrialOutcome::Open(miss.reason),
        Err((miss, true)) => miss,
    };
    let files = [miss.files, evidence::files()].concat();
    let stored = trials.fail(backend, &miss.reason, &files).inspect_err(|error| note!("cannot store a trial: {error}"));
    let file = stored.ok().map(|path| path.display().to_string());
    TrialOutcome::Failed(FailedTrial { backend: backend.to_string(), reason: miss.reason, file, falls_back: false })
}

/// The error has the last attempt of `backend`, and whether that is to blame.
fn judge(
    backend: Backend,
    timeout: Duration,
    mut attempt: impl FnMut(Backend, Duration) -> Result<String, Miss>,
    is_kvm_busy: impl Fn() -> bool,
) -> Result<String, (Miss, bool)> {
    let points_at_kvm = |miss: &Miss| backend == Backend::Kvm && miss.fault == Fault::Unclear && !is_kvm_busy();
    let first = match attempt(backend, timeout) {
        Err(miss) if points_at_kvm(&miss) => miss,
        Err(miss) if miss.fault == Fault::Divergence => return Err((miss, true)),
        result => return result.map_err(|miss| (miss, false)),
    };
    let began = Instant::now();
    if attempt(Backend::Process, timeout).is_err() {
        return Err((first, false));
    }
    attempt(backend, timeout.max(MAX_SLOWDOWN * began.elapsed())).map_err(|miss| {
        let is_to_blame = miss.fault == Fault::Divergence || points_at_kvm(&miss);
        (miss, is_to_blame)
    })
}

/// The stored verdict, or else a new one.
fn verdict(trials: &Trials, backend: Backend) -> TrialOutcome {
    match trials.failure(backend) {
        Some(failure) => TrialOutcome::Failed(failure),
        None if trials.has_passed(backend) => TrialOutcome::Passed(String::new()),
        None => run(trials, backend, TIMEOUT),
    }
}

/// Gets the verdict on this process's back end, and announces a failure. If it `may_fall_back`, that is KVM.
pub(crate) fn prove(trials: &Trials, backend: Backend, may_fall_back: bool) -> TrialOutcome {
    let mut verdict = verdict(trials, backend);
    if let TrialOutcome::Failed(failure) = &mut verdict {
        failure.falls_back =
            may_fall_back && !matches!(self::verdict(trials, Backend::Process), TrialOutcome::Failed(_));
        note!("{failure}");
        trials::set_failure(failure.clone());
    }
    verdict
}

/// Repeats [`prove`] in a thread, until there is a verdict.
pub(crate) fn keep_trying(trials: Trials, backend: Backend, may_fall_back: bool) -> std::io::Result<()> {
    let repeat = move || {
        let [mut pause, longest] = PAUSES;
        loop {
            std::thread::sleep(pause);
            pause = longest.min(2 * pause);
            match prove(&trials, backend, may_fall_back) {
                TrialOutcome::Open(_) => {}
                TrialOutcome::Passed(_) => return note!("the back end `{backend}` has passed the trial of replay"),
                TrialOutcome::Failed(_) => return,
            }
        }
    };
    std::thread::Builder::new().name("trial".into()).spawn(repeat).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `None`: it has passed. Otherwise whether the back end is blamed, after attempts with these faults.
    fn blames(backend: Backend, faults: &[Option<Fault>], is_busy: bool) -> Option<bool> {
        let mut faults = faults.iter();
        let attempt = |_, _| match faults.next().expect("no further attempt") {
            Some(fault) => Err(Miss { fault: *fault, reason: String::new(), files: Vec::new() }),
            None => Ok(String::new()),
        };
        let result = judge(backend, TIMEOUT, attempt, || is_busy);
        assert!(faults.next().is_none());
        result.err().map(|(_, is_to_blame)| is_to_blame)
    }

    #[test]
    fn only_a_divergence_or_a_repeated_failure_beside_a_pass_of_process_is_a_verdict() {
        let [unclear, divergence, of_host] = [Fault::Unclear, Fault::Divergence, Fault::OfHost].map(Some);
        assert_eq!(blames(Backend::Kvm, &[None], false), None);
        assert_eq!(blames(Backend::Kvm, &[divergence], true), Some(true));
        assert_eq!(blames(Backend::Process, &[divergence], false), Some(true));
        assert_eq!(blames(Backend::Kvm, &[unclear, None, unclear], false), Some(true));

        assert_eq!(blames(Backend::Kvm, &[unclear], true), Some(false), "KVM is busy");
        assert_eq!(blames(Backend::Kvm, &[unclear, unclear], false), Some(false), "the host is starved");
        assert_eq!(blames(Backend::Kvm, &[unclear, None, None], false), None, "it was so for a moment");
        assert_eq!(blames(Backend::Kvm, &[unclear, None, of_host], false), Some(false));
        assert_eq!(blames(Backend::Kvm, &[of_host], false), Some(false));
        assert_eq!(blames(Backend::Process, &[unclear], false), Some(false));
    }
}
