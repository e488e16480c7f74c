//! Says what is wrong in a cluster now, why, what the next loss would stop, and what to do.
//!
//! ```text
//! records, replicas, arbiters, nodes, hosts ──► Observation ──► assess ──► vms, top, cluster status, metrics, page
//! ```
//!
//! [`assess`] is a pure function, and the only judge. It counts only on what was observed to work.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`versions`] | which version each process runs |
//! | `kernels` | which release has booted each guest |
//! | `observation` | asks every process, with time limits |
//! | `progress` | finds replicas whose outputs or disk requests do not complete |
//! | `log_lag` | finds storage nodes that are still catching up with a machine log |
//! | `snapshots` | finds the VMs whose machine logs cannot be shortened |
//! | `finding` | the problems, their severity, and their texts |
//! | `safe_mode` | why a VM runs in safe mode, and the remedy |
//! | `scheduled` | finds scheduled snapshots that have failed or are overdue |
//! | `receivers` | finds out whether notifications and pings arrive |
//! | `in_docker` | finds the services in Docker whose host is gone |
//! | `links` | finds the links to Docker's networks that do not work |
//! | `survival` | whether the loss of some machines would be survived |
//! | `machines` | which process is on which machine, and what is wrong with each machine |
//! | `storage` | the state of volumes and machine logs |
//! | `vms` | the state of VMs |
//! | `services` | which of Compose's services work |
//! | `availability` | which services are up |
//! | `remedy` | what to do about a finding |
//! | `brief` | shortens long lists |
//! | `headline` | what a report says first |
//! | `check` | reads the records, and has all processes asked |
//! | `summary` | a VM's image, ports and uptime |
//! | [`json`] | hosts, VMs and events as `--json` and the HTTP API show them |
//! | `notifications` | tells the operator of failovers and findings |
//! | `web` | the HTTP server of `--http`: the page, the JSON API, and the metrics |
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![allow(clippy::disallowed_methods, reason = "this crate connects lockstep with the host")]

#[cfg(feature = "http")]
#[macro_use(note)]
extern crate lockstep_hypervisor;

mod availability;
pub mod brief;
mod check;
mod finding;
pub mod headline;
mod in_docker;
pub mod json;
pub mod kernels;
mod links;
mod log_lag;
mod machines;
#[cfg(feature = "full")]
pub mod notifications;
mod observation;
mod progress;
#[cfg(feature = "full")]
mod receivers;
mod remedy;
mod safe_mode;
#[cfg(feature = "full")]
mod scheduled;
mod services;
mod snapshots;
mod storage;
pub mod summary;
mod survival;
#[cfg(test)]
mod tests;
pub mod versions;
mod vms;
#[cfg(feature = "http")]
pub mod web;

use std::collections::BTreeMap;

#[cfg(feature = "full")]
pub use check::observe_own_cluster;
pub use check::{observe, observe_and_assess};
pub use finding::{Finding, Problem, Severity, Subject};
pub use lockstep_cluster::local_system::report::Daemon;
pub use machines::{ArbiterRole, MachineHealth, MachineState};
pub use observation::Observation;
pub use progress::Stall;
pub use survival::Harm;
pub use vms::{VmHealth, VmState};

use self::headline::Headline;
use self::machines::Machines;
use self::survival::Dependencies;

/// The result of [`assess`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Assessment {
    /// All that is wrong, the most severe first.
    pub findings: Vec<Finding>,
    /// The hosts and witnesses. Without a roster, an arbiter or a storage node on no known host is listed by its address.
    pub machines: BTreeMap<String, MachineHealth>,
    /// The VMs.
    pub vms: BTreeMap<String, VmHealth>,
    /// How many machines may be lost at once, whichever they are.
    pub survives: usize,
}

impl Assessment {
    /// Whether something does not work, or a loss would not be survived that the cluster is set up to survive.
    pub fn has_trouble(&self) -> bool {
        self.findings.iter().any(|finding| finding.severity() > Severity::Notice)
    }

    /// What a report on it says first. It must be the assessment of `seen`.
    pub fn headline(&self, seen: &Observation) -> Headline {
        Headline::of(seen, &self.vms, &self.findings)
    }

    /// The findings about one subject.
    pub fn about(&self, subject: Subject) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(move |finding| finding.subject == subject)
    }
}

/// Judges what was observed.
pub fn assess(seen: &Observation) -> Assessment {
    let machines = Machines::of(seen);
    let mut findings = machines.findings();
    let mut dependencies =
        Dependencies { arbiters: machines.arbiters(), cut_links: machines.cut_links(), ..Dependencies::default() };
    if let Some(error) = &seen.error {
        let problem = Problem::NoRecords { error: error.clone(), silent: machines.silent_members() };
        findings.push(Finding { subject: Subject::Cluster, problem });
        dependencies.stopped.push(Harm::NoMajority);
    }
    storage::examine(seen, &machines, &mut dependencies, &mut findings);
    let vms = vms::examine(seen, &machines, &mut dependencies, &mut findings);

    findings.extend(seen.schedules.iter().cloned());
    findings.extend(seen.notifications.iter().cloned());
    findings.extend(seen.links.iter().cloned());

    let living = machines.living();
    let mut fatal = BTreeMap::<Harm, Vec<String>>::new();
    for name in &living {
        for harm in dependencies.unexpected_harm(name) {
            fatal.entry(harm).or_default().push(name.clone());
        }
    }
    findings.extend(fatal.into_iter().map(|(harm, machines)| Finding {
        subject: Subject::Cluster,
        problem: Problem::LossNotSurvived { machines, harm },
    }));
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity()));
    Assessment { machines: machines.health(&dependencies), vms, survives: dependencies.tolerance(&living), findings }
}
