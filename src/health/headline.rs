//! What `cluster status` and the page say first: whether the services are up, the one cause, and the one thing to do.

use lockstep_cluster::local_system::report::DiskFault;
use serde::Serialize;

use super::availability::{self, Availability};
use super::brief;
use super::finding::{Finding, Problem, Severity, Subject, sick_disk, way_to_majority};
use super::observation::{ArbiterMode, Observation};
use super::remedy::{quoted, remedy};
use super::vms::VmHealth;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Headline {
    /// Whether the services are up.
    pub text: String,
    /// The severity of the worst finding, unless all are notices.
    pub severity: Option<Severity>,
    /// The finding that explains the most.
    pub cause: Option<String>,
    /// What to do about it, unless the cause says that itself.
    pub step: Option<String>,
    /// The other findings in brief, without the VMs' notices and what the next loss would stop.
    pub details: Vec<Detail>,
}

/// One or more findings of one kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Detail {
    /// The findings' severity.
    pub severity: Severity,
    /// One line.
    pub text: String,
}

type Vms = std::collections::BTreeMap<String, VmHealth>;

impl Headline {
    /// `findings` has the most severe first.
    pub(super) fn of(seen: &Observation, vms: &Vms, findings: &[Finding]) -> Self {
        let mut services = Vec::from_iter(vms.iter().flat_map(|vm| availability::of_vm(seen, findings, vm)));
        services.extend(availability::in_docker(findings));
        let has = |wanted| services.iter().any(|(_, availability)| *availability == wanted);
        // Then no fault of a host explains the first line.
        let blames_application = has(Availability::Failing) && !has(Availability::Down) && !has(Availability::Unknown);
        let troubles = findings.iter().filter(|finding| finding.severity() > Severity::Notice);
        let severity = troubles.clone().map(Finding::severity).max();
        let lead = troubles.min_by_key(|it| (!(blames_application && is_of_application(it, vms)), depth(it)));
        let (cause, step) = lead.map(|lead| explain(seen, vms, lead)).unzip();
        let is_detail = |finding: &&Finding| {
            Some(*finding) != lead
                && !matches!(finding.problem, Problem::LossNotSurvived { .. })
                // The remedy for a host that is down, `cluster remove`, needs a majority.
                && !(matches!(finding.problem, Problem::MachineDown { .. }) && lacks_majority(seen))
                && (finding.severity() > Severity::Notice || !matches!(finding.subject, Subject::Vm(_)))
        };
        let details = brief::findings(&Vec::from_iter(findings.iter().filter(is_detail)));
        let details = details.into_iter().map(|(finding, text)| Detail { severity: finding.severity(), text });
        let text = match seen.error {
            Some(_) if services.is_empty() => "It is unknown whether the services are up.".into(),
            _ => count(&services, severity),
        };
        Headline { text, severity, cause, step: step.flatten(), details: details.collect() }
    }
}

/// The first line.
fn count(services: &[(String, Availability)], severity: Option<Severity>) -> String {
    use Availability::*;
    let named = |wanted: &[Availability]| {
        Vec::from_iter(services.iter().filter(|(_, it)| wanted.contains(it)).map(|(name, _)| name.as_str()))
    };
    let (up, stopped) = (named(&[Up]), named(&[Stopped]).len());
    let due = services.len() - stopped;
    let but = match severity {
        Some(Severity::Outage) => ", but something else does not work",
        Some(Severity::Risk) => ", but at risk",
        Some(Severity::Notice) | None => "",
    };
    let mut text = match (up.len(), due) {
        (_, 0) if stopped == 0 => return "There are no services yet.".into(),
        (_, 0) => return "All services are stopped.".into(),
        (1, 1) => format!("{} is up{but}.", up[0]),
        (2, 2) => format!("Both services are up{but}."),
        (up, due) if up == due => format!("All {up} services are up{but}."),
        (0, _) => "No service is up.".into(),
        (1, due) => format!("1 of {due} services is up."),
        (up, due) => format!("{up} of {due} services are up."),
    };
    for (label, wanted) in [("Down", &[Failing, Down][..]), ("No answer", &[Unknown]), ("Starting", &[Starting])] {
        let names = named(wanted);
        text.extend((!names.is_empty()).then(|| format!(" {label}: {}.", brief::names(&names))));
    }
    match stopped {
        0 => text,
        1 => text + " 1 more is stopped.",
        _ => format!("{text} {stopped} more are stopped."),
    }
}

/// Whether the records cannot be read because too few arbiters answer.
fn lacks_majority(seen: &Observation) -> bool {
    let voters = seen.arbiters.values().filter(|mode| **mode != ArbiterMode::Observer);
    seen.error.is_some() && 2 * voters.clone().filter(|mode| **mode != ArbiterMode::Silent).count() <= voters.count()
}

fn is_of_application(finding: &Finding, vms: &Vms) -> bool {
    match (&finding.problem, &finding.subject) {
        (Problem::Unhealthy { .. } | Problem::ServiceDown { .. }, _) => true,
        (Problem::NotRunning { .. }, Subject::Vm(name)) => vms.get(name).is_some_and(|vm| vm.has_failed),
        _ => false,
    }
}

/// How far a finding is from the root cause. One with a lower number often brings about those with higher ones.
fn depth(finding: &Finding) -> u8 {
    use Problem::*;
    match (&finding.problem, finding.severity()) {
        (CannotTakePart { .. } | ArbiterOutdated, _) => 0,
        (NoRecords { .. }, _) => 1,
        (CopyAwaited { .. } | OldDisk(_), Severity::Outage) => 2,
        (MachineDown { .. } | SickDisk { .. } | NoInodes { .. }, _) => 3,
        (ServiceFails { .. } | ServiceSilent { .. } | Unreachable { .. } | ArbiterIsolated | Slow { .. }, _) => 4,
        (NoCopy { .. } | ChainWaits { .. } | NoRoom | NoQuorum { .. } | FileSystemFull { .. }, _) => 5,
        (_, Severity::Outage) => 6,
        (FewCopies { .. } | NoStandby { .. } | StandbyUnfit { .. } | LogCatchesUp { .. }, _) => 8,
        (LossNotSurvived { .. }, _) => 9,
        _ => 7,
    }
}

/// A finding as a cause and a step. A text that may end in a command has no full stop.
fn explain(seen: &Observation, vms: &Vms, finding: &Finding) -> (String, Option<String>) {
    use Problem::*;
    let see_logs = |command: String| format!("The application has failed, not the cluster. See why: {command}");
    let (cause, step) = match (&finding.problem, &finding.subject) {
        (NoRecords { silent, .. }, _) if !silent.is_empty() && lacks_majority(seen) => {
            let verb = if silent.len() == 1 { "does" } else { "do" };
            (
                format!("The arbiters have no majority: {} {verb} not answer.", silent.join(", ")),
                way_to_majority(silent),
            )
        }
        (NoRecords { error, silent }, _) if !silent.is_empty() => (error.clone(), way_to_majority(silent)),
        (MachineDown { member }, _) => (
            format!("{member} does not answer."),
            format!("Start it, or check its network. If it is gone for good: lockstep cluster remove {member}"),
        ),
        (SickDisk { path, fault }, Subject::Machine(host)) => {
            let step = match fault {
                DiskFault::Full => "Make room on it. See what uses it: lockstep df",
                DiskFault::Hung { .. } => "See the kernel's log there: dmesg",
                DiskFault::Failing { .. } => "Repair or replace the disk, and reboot",
            };
            (format!("{host}: {}.", sick_disk(path.as_deref(), fault)), step.into())
        }
        (CopyAwaited { .. }, Subject::Machine(host)) => (finding.to_string(), format!("Start {host}")),
        (Paused { vm }, _) => (format!("VM {vm}: it is paused."), format!("lockstep resume {}", quoted(vm))),
        (Unhealthy { vm }, _) => (
            format!("VM {vm}: it is unhealthy: its health check fails."),
            see_logs(format!("lockstep logs {}", quoted(vm))),
        ),
        (ServiceDown { project, service, .. }, _) => {
            (finding.to_string(), see_logs(format!("lockstep compose -p {project} logs {service}")))
        }
        (NotRunning { .. }, Subject::Vm(vm)) if is_of_application(finding, vms) => {
            (finding.to_string(), see_logs(format!("lockstep logs {}", quoted(vm))))
        }
        (FewCopies { .. } | NoStandby { advice: None } | StandbyUnfit { .. }, _) => {
            (finding.to_string(), "Wait for the cluster to repair this, and shut no host down meanwhile".into())
        }
        (Waits { .. } | Stalled { .. } | NoQuorum { .. } | SnapshotsFail { .. }, Subject::Vm(vm)) => {
            (finding.to_string(), format!("If this lasts, see what it waits for: lockstep status {}", quoted(vm)))
        }
        _ => return (finding.to_string(), remedy(finding)),
    };
    (cause, Some(step))
}
