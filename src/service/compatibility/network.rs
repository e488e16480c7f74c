//! What changes for the clients of a service, and for the servers that it reaches.

use lockstep_cluster::records::listings::expect_proxy;
use lockstep_compose::needs::Needs;
use lockstep_compose::{Project, Service};
use lockstep_docker::client::Container;

use super::finding::{Finding, Kind};
use super::programs::{Program, Role};
use super::surroundings::Surroundings;

pub(super) fn findings(project: &Project, service: &Service, needs: &Needs, around: &Surroundings) -> Vec<Finding> {
    let caveat = |reason: String| Finding::caveat(Kind::Network, reason);
    let mut findings = Vec::new();
    let is_proxy = |it: &&Container| Program::of_image(&it.config.image).is(Role::Proxy);
    // The services of its own project are judged by the files.
    let proxies = around.others(project).filter(is_proxy).filter(|it| it.project() != Some(&project.name));
    let networks = || service.networks.keys().filter_map(|key| project.networks.get(key));
    if let Some(Container { name, .. }) =
        proxies.into_iter().find(|it| networks().any(|network| it.is_in(&network.name)))
    {
        let reason =
            format!("its clients come through `{name}`, which stays in Docker, and is lost with Docker's host");
        let finding = Finding::caveat(Kind::Dependency, reason);
        findings.push(if expect_proxy(&service.labels) { finding } else { finding.guessed() });
    }
    if needs.is_in_host_mode {
        findings.push(caveat("it gets an address of its own on the LAN, and `localhost` is no longer the host".into()));
    }
    if let Some(name) = service.host_aliases.first() {
        findings.push(caveat(format!("`{name}` is whichever host runs it, and changes at a failover")));
    }
    let mut bound = service.ports.iter().filter_map(|port| port.host_ip).filter(|_| service.address.is_none());
    if let Some(ip) = bound.find(|ip| !ip.is_loopback() && !ip.is_unspecified()) {
        findings.push(caveat(format!("its port at {ip} is lost with the host that has this address")));
    }
    findings
}
