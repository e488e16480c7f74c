//! Says for each service whether it can do its job in a protected VM. It needs no cluster and no image.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `finding` | what stands in a service's way |
//! | `programs` | what well-known images do |
//! | `surroundings` | this computer's mounts and exports, and Docker's other containers |
//! | `folders` | the folders that others also use |
//! | `host` | devices, VPNs, and tools that manage their host |
//! | `network` | what changes for a service's clients |
//! | `size` | whether its VM is large enough |
//! | `relations` | what follows for a service from the others |

mod finding;
mod folders;
mod host;
mod network;
mod programs;
mod relations;
mod size;
mod surroundings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use indicatif::HumanBytes;
use lockstep_compose::{Project, Service};
use lockstep_docker::client::Container;
use serde::Serialize;

use self::finding::{Advice, Finding, Kind, Severity};
use self::surroundings::Surroundings;
pub use self::surroundings::is_network_volume;
use super::settings::check::check;
use crate::names::{companions, listed};

/// The findings of each service.
type Findings<'a> = BTreeMap<&'a str, Vec<Finding>>;

/// Whether a service can do its job in a protected VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Protectability {
    Protected,
    ProtectedBut,
    CannotBeProtected,
    /// The files leave it there.
    InDocker,
}

/// A service, as `compose check` prints it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Judged {
    service: String,
    verdict: Protectability,
    /// The gravest come first.
    findings: Vec<Finding>,
    /// On each of `hosts`.
    reserved_bytes: u64,
    hosts: u32,
    /// `None`: Docker does not run it, or does not tell.
    docker_bytes: Option<u64>,
    /// The other services in its VM.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    shares_vm_with: Vec<String>,
}

impl Judged {
    /// Whether the service runs as it is written, and can do its job.
    pub fn can_run(&self) -> bool {
        self.verdict != Protectability::CannotBeProtected
    }

    /// The gravest findings, each with its advice. The others would only matter after those.
    fn reasons(&self) -> String {
        let gravest = self.findings.first().map(|finding| finding.severity);
        let mut shown = Vec::from_iter(self.findings.iter().filter(|finding| Some(finding.severity) == gravest));
        let mut parts = Vec::new();
        while let Some(advice) = shown.first().map(|finding| &finding.advice) {
            let reasons = Vec::from_iter(shown.extract_if(.., |it| it.advice == *advice).map(ToString::to_string));
            parts.push(format!("{}. {}", reasons.join("; and "), advice.text));
        }
        // Paths and names come from the files, which must not be able to break a line or to control the terminal.
        let escaped = |c: char| if c.is_control() { c.escape_default().collect() } else { String::from(c) };
        parts.join(". Also, ").chars().map(escaped).collect()
    }
}

impl fmt::Display for Judged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.service)?;
        let is_said = self.findings.iter().any(|finding| finding.kind == Kind::SharedVm);
        let others = listed(&self.shares_vm_with).filter(|_| !is_said);
        let shares = others.map(|others| format!("shares a VM with {others}, and ")).unwrap_or_default();
        match self.verdict {
            Protectability::InDocker => return write!(f, "runs in Docker, and is not protected"),
            Protectability::Protected => write!(f, "protected. It {shares}reserves"),
            Protectability::ProtectedBut => write!(f, "protected, but {}. It {shares}reserves", self.reasons()),
            Protectability::CannotBeProtected => {
                write!(f, "cannot be protected, because {}. It would reserve", self.reasons())
            }
        }?;
        let hosts = if self.hosts == 1 { "one host" } else { "each of two hosts" };
        write!(f, " {} on {hosts}", HumanBytes(self.reserved_bytes))?;
        self.docker_bytes.iter().try_for_each(|bytes| write!(f, ", and uses {} in Docker now", HumanBytes(*bytes)))
    }
}

/// Judges all services of a project, which may be refused in part. It asks Docker, if that runs.
pub fn judge(project: &Project) -> Vec<Judged> {
    let mut surroundings = Surroundings::of_this_computer();
    if let Err(error) = surroundings.ask_docker(project) {
        note!("warning: Docker's containers are left out of account: {error:#}");
    }
    judge_in(project, &surroundings)
}

/// Warnings for the services that would run, but could not do their jobs. It does not ask Docker.
pub fn warnings(project: &Project) -> Vec<String> {
    warnings_beside(project, &Vec::from_iter(project.services.values()), Vec::new())
}

/// Whether one of these services mounts a directory with files of a network share.
pub fn mounts_a_share(project: &Project, services: &[&Service]) -> bool {
    let surroundings = Surroundings::of_this_computer();
    let findings = |it: &&Service| Some(folders::findings(project, it, project.needs.get(&it.name)?, &surroundings));
    services.iter().filter_map(findings).flatten().any(|finding| finding.kind == Kind::NetworkMount)
}

/// The [`warnings`] for some services, beside these containers of Docker.
pub fn warnings_beside(project: &Project, services: &[&Service], containers: Vec<Container>) -> Vec<String> {
    let mut surroundings = Surroundings::of_this_computer();
    surroundings.containers = containers;
    // The reader has warned of a proxy that needs variables.
    let is_news = |finding: &Finding| finding.severity == Severity::Obstacle && finding.kind != Kind::Variables;
    let mut all = judge_in(project, &surroundings);
    all.retain(|it| it.findings.iter().any(is_news) && services.iter().any(|service| service.name == it.service));
    all.iter().map(|it| format!("`{}` cannot do its job in a VM, because {}", it.service, it.reasons())).collect()
}

fn judge_in(project: &Project, surroundings: &Surroundings) -> Vec<Judged> {
    let mut findings = refusals(project);
    for (name, service) in &project.services {
        let (own, needs) = (findings.entry(name).or_default(), project.needs.get(name).cloned().unwrap_or_default());
        own.extend(host::findings(service, &needs, &project.directory));
        own.extend(folders::findings(project, service, &needs, surroundings));
        own.extend(network::findings(project, service, &needs, surroundings));
        own.extend(size::findings(project, service, surroundings.memory.get(name).copied()));
        if service.protection.backups == Some(0) {
            let reason = "`backups: 0` leaves it without a standby, so the loss of its host interrupts it";
            own.push(Finding::caveat(Kind::NoStandby, reason, Advice::write("Write", "x-lockstep: {backups: 1}")));
        }
    }
    relations::add(project, &mut findings);
    let judged = |service: &Service| {
        let mut findings = findings.remove(service.name.as_str()).unwrap_or_default();
        findings.sort_by_key(|finding| (finding.severity, finding.is_guess));
        Judged {
            service: service.name.clone(),
            verdict: match findings.first().map(|finding| finding.severity) {
                None => Protectability::Protected,
                Some(Severity::Caveat) => Protectability::ProtectedBut,
                Some(Severity::Refusal | Severity::Obstacle) => Protectability::CannotBeProtected,
            },
            findings,
            reserved_bytes: size::reserved_bytes(service),
            hosts: 1 + service.protection.backups.unwrap_or(1),
            docker_bytes: surroundings.memory.get(&service.name).copied(),
            shares_vm_with: companions(project, service).iter().filter(|it| **it != service.name).cloned().collect(),
        }
    };
    let in_docker = |name: &String| {
        let (findings, reserved_bytes, hosts, docker_bytes, shares_vm_with) = Default::default();
        Judged {
            service: name.clone(),
            verdict: Protectability::InDocker,
            findings,
            reserved_bytes,
            hosts,
            docker_bytes,
            shares_vm_with,
        }
    };
    let mut all =
        Vec::from_iter(project.services.values().map(judged).chain(project.in_docker.services.keys().map(in_docker)));
    all.sort_by(|one, other| one.service.cmp(&other.service));
    all
}

/// What `up` would refuse.
fn refusals(project: &Project) -> Findings<'_> {
    let refusal =
        |why: &str| Finding::refusal(Kind::Refused, format!("it is refused: {why}"), Advice::leave("Change that, or"));
    let mut findings = Findings::new();
    for (name, needs) in &project.needs {
        findings.insert(name, needs.refusals.iter().map(|why| refusal(why)).collect());
    }
    // `check` takes only what the reader has accepted, and no cycle.
    let mut services = project.start_order(&[], true).unwrap_or_default();
    services.retain(|service| {
        findings.get(service.name.as_str()).is_none_or(Vec::is_empty)
            && service.networks.keys().all(|key| project.networks.contains_key(key))
    });
    if check(project, services.iter().copied()).is_err() {
        let mut accepted = Vec::new();
        for &service in &services {
            match check(project, accepted.iter().copied().chain([service])) {
                Ok(()) => accepted.push(service),
                Err(error) => findings.entry(&service.name).or_default().push(refusal(&format!("{error:#}"))),
            }
        }
    }
    for service in services {
        if let Some(build) = service.build.as_ref().filter(|build| !build.context.is_dir()) {
            let context = build.context.display();
            let reason =
                format!("`up` will fail unless its image exists, because {context} is no directory to build in");
            let advice = Advice::say("Correct `build`, or run `up` on the computer that has that directory");
            findings.entry(&service.name).or_default().push(Finding::caveat(Kind::Refused, reason, advice));
        }
    }
    findings
}
