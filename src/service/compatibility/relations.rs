//! What follows for a service from the others: it stays in Docker with them, needs them there, or shares their VM.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_cluster::records::listings::expect_proxy;
use lockstep_compose::{Project, Service};
use lockstep_hypervisor::net::user::membership::check_alias;

use super::Findings;
use super::finding::{Advice, Finding, Kind, Severity};
use super::network::behind_proxy;
use super::programs::{Program, Role};
use crate::names::{companions, group_of, listed, shown};

pub(super) fn add<'a>(project: &'a Project, findings: &mut Findings<'a>) {
    let staying = spread_obstacles(project, findings);
    let is_refused = |own: &Vec<Finding>| own.iter().any(|finding| finding.severity == Severity::Refusal);
    let refused = BTreeSet::from_iter(findings.iter().filter(|(_, own)| is_refused(own)).map(|(name, _)| *name));
    let mut movable = Vec::from_iter(project.services.values());
    movable.retain(|service| !staying.contains_key(service.name.as_str()));
    for service in &movable {
        let own = findings.entry(&service.name).or_default();
        own.extend(shared_vm(project, service));
        let left = project.in_docker.services.keys().map(|name| (name.as_str(), false));
        for (name, is_guess) in staying.iter().map(|(name, is_guess)| (*name, *is_guess)).chain(left) {
            let finding = reliance(service, &project.whole().services[name]);
            own.extend(finding.map(|finding| Finding { is_guess: is_guess || finding.is_guess, ..finding }));
        }
        let mut awaited = service.depends_on.keys().filter(|other| !staying.contains_key(other.as_str()));
        if let Some(other) = awaited.find(|other| refused.contains(other.as_str())) {
            let reason = format!("it will not start, because it waits for `{other}`, which cannot run as written");
            own.push(Finding::caveat(
                Kind::Dependency,
                reason,
                Advice::say(format!("Follow the advice for `{other}`")),
            ));
        }
    }
    // The applications with ports get the first choice.
    let (mut applications, mut taken) = (movable.clone(), BTreeSet::new());
    applications.sort_by_key(|service| service.ports.is_empty());
    for application in applications {
        findings.entry(&application.name).or_default().extend(database(project, application, &movable, &mut taken));
    }
}

/// Leaves the services in Docker that are tied to one that stays there. Returns all that stay, each with whether that is
/// a guess.
fn spread_obstacles<'a>(project: &'a Project, findings: &mut Findings<'a>) -> BTreeMap<&'a str, bool> {
    let is_guess =
        |own: &[Finding]| own.iter().filter(|it| it.severity == Severity::Obstacle).map(|it| it.is_guess).min();
    let mut staying = BTreeMap::from_iter(findings.iter().filter_map(|(name, own)| Some((*name, is_guess(own)?))));
    let mut ahead = Vec::from_iter(staying.keys().copied());
    while let Some(name) = ahead.pop() {
        for service in project.services.values() {
            if !staying.contains_key(service.name.as_str())
                && let Some(what) = tie(project, service, &project.services[name])
            {
                let reason = format!("it shares {what} with `{name}`, which cannot be protected");
                let finding = Finding { is_guess: staying[name], ..Finding::obstacle(Kind::Dependency, reason) };
                staying.insert(&service.name, finding.is_guess);
                findings.entry(&service.name).or_default().push(finding);
                ahead.push(&service.name);
            }
        }
    }
    staying
}

/// A volume of both services.
fn common_volume(project: &Project, service: &Service, other: &Service) -> Option<String> {
    let theirs = other.volumes.iter().find(|theirs| service.volumes.iter().any(|own| own.volume == theirs.volume))?;
    let volume = project.volumes.get(&theirs.volume)?;
    Some(match &volume.host_directory {
        Some(path) => shown(project, path),
        None => format!("the volume `{}`", volume.name),
    })
}

/// What keeps a service in Docker beside `other`.
fn tie(project: &Project, service: &Service, other: &Service) -> Option<String> {
    let either = |has: fn(&Service, &Service) -> bool| has(service, other) || has(other, service);
    if either(|one, two| one.network_of.as_ref() == Some(&two.name)) {
        Some("its network".into())
    } else if either(|one, two| one.volumes_from.iter().any(|from| from.service == two.name)) {
        Some("its volumes".into())
    } else {
        common_volume(project, service, other)
    }
}

/// Whether a service depends on `other`, or has its name in a variable.
fn talks_to(service: &Service, other: &Service) -> bool {
    let mut names = Vec::from_iter(other.networks.values().flatten().chain(&other.container_name));
    names.extend(other.hostname.iter().chain([&other.name]));
    let is_name = |word: &str| names.iter().any(|name| *name == word);
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"_.-".contains(c);
    let mut values = service.environment.values();
    service.depends_on.contains_key(&other.name) || values.any(|value| value.split(is_separator).any(is_name))
}

/// How a service relies on `other`, which stays in Docker.
fn reliance(service: &Service, other: &Service) -> Option<Finding> {
    let shares_network = other.networks.keys().any(|key| service.networks.contains_key(key));
    if Program::of(other).is(Role::Proxy)
        && shares_network
        && (expect_proxy(&service.labels) || talks_to(other, service))
    {
        Some(behind_proxy(&other.name))
    } else if talks_to(service, other) {
        let (name, what) =
            (&other.name, if Program::of(other).database_port().is_some() { "the database " } else { "" });
        let reason =
            format!("it needs {what}`{name}`, which stays in Docker, so it will lack that while Docker's host is down");
        let advice = format!("Protect `{name}` too if you can, or try how it fares with `{name}` stopped");
        Some(Finding::caveat(Kind::Dependency, reason, Advice::say(advice)))
    } else {
        // A proxy's own configuration may name it.
        let may_be_proxied =
            shares_network && service.ports.is_empty() && Program::of(service).database_port().is_none();
        (Program::of(other).is(Role::Proxy) && may_be_proxied).then(|| behind_proxy(&other.name).guessed())
    }
}

/// The line that lets other services join a service's VM, which keeps its name.
fn vm_line(project: &Project, service: &Service) -> String {
    format!("x-lockstep: {{vm: {}}}", service.protection.vm.as_ref().unwrap_or(&companions(project, service)[0]))
}

/// Names a VM that a service shares although not all its services have asked for that.
fn shared_vm(project: &Project, service: &Service) -> Option<Finding> {
    let group = group_of(project, &service.name).filter(|group| !group.is_declared)?;
    let others = listed(&Vec::from_iter(group.services.iter().filter(|name| **name != service.name)))?;
    let reason = format!(
        "it shares a VM with {others}, because of {}: they will have one core together, are not isolated from each \
         other, and all restart when you change one",
        group.reasons.join(" and ")
    );
    let words =
        format!("To keep them apart, remove what ties them. To accept it, give {} the line", listed(&group.services)?);
    Some(Finding::caveat(Kind::SharedVm, reason, Advice::write(&words, vm_line(project, service))))
}

/// Names the databases that should share an application's VM. `taken`: those that another one is to get, since two
/// applications might listen on the same port.
fn database<'a>(
    project: &'a Project,
    application: &'a Service,
    services: &[&'a Service],
    taken: &mut BTreeSet<&'a String>,
) -> Option<Finding> {
    let port = |name: &String| Program::of(&project.services[name]).database_port();
    let mut members = Vec::from_iter(companions(project, application));
    let is_no_application = port(&application.name).is_some() || Program::of(application).is(Role::DatabaseTool);
    if is_no_application || members.iter().any(|member| taken.contains(member)) {
        return None;
    }
    let mut joining = vec![&application.name];
    for other in services.iter().filter(|other| port(&other.name).is_some() && talks_to(application, other)) {
        let is_free = companions(project, other).len() == 1 && !taken.contains(&other.name);
        let together = Vec::from_iter(members.iter().copied().chain([&other.name]));
        if is_free
            && members.iter().all(|member| port(member) != port(&other.name))
            && together.iter().all(|name| check_alias(name).is_ok())
            && project.can_share_a_vm(&together)
        {
            members.push(&other.name);
            joining.push(&other.name);
        }
    }
    let databases = listed(&joining[1..])?;
    taken.extend(&members);
    let reason = format!("each query to {databases} crosses VMs, at several times the processor time and the delay");
    let words = format!("To let them share a VM, give {} the line", listed(&joining)?);
    let named = joining.iter().map(|name| &project.services[*name]).find(|it| it.protection.vm.is_some());
    let line = vm_line(project, named.unwrap_or(application));
    Some(Finding::caveat(Kind::Database, reason, Advice::write(&words, line)))
}
