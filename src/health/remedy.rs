//! Says what to do about the problems whose own texts may not.

use super::finding::{Finding, Problem, Subject};

/// A name as a word of a command.
pub(super) fn quoted(name: &str) -> String {
    shlex::try_quote(name).unwrap_or_default().into_owned()
}

/// The next step, for a reader who sees `cluster status`.
pub(super) fn remedy(finding: &Finding) -> Option<String> {
    use Problem::*;
    let remedy = match (&finding.problem, &finding.subject) {
        (NotRunning { .. } | RunnerSilent { .. }, Subject::Vm(vm)) => {
            return Some(format!("See what happened: lockstep events {}", quoted(vm)));
        }
        (ServiceSilent { .. } | ServiceFails { .. }, _) => "See its messages there: journalctl -u lockstep-cluster",
        (ArbiterIsolated | NoFailover { .. }, _) => "Check the network between the hosts",
        (ClockDiffers { .. }, _) => "Synchronize the hosts' clocks",
        (NoRoom, _) => "Make room on them: lockstep df",
        (LossNotSurvived { .. } | LogCatchesUp { .. }, _) => "Shut no host down until this is resolved",
        _ => return None,
    };
    Some(remedy.into())
}
