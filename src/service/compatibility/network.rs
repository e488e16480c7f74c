//! What changes for the clients of a service, and for the servers that it reaches.

use lockstep_cluster::records::listings::expect_proxy;
use lockstep_compose::needs::Needs;
use lockstep_compose::{Project, Service};
use lockstep_docker::client::Container;

use super::finding::{Advice, Finding, Kind};
use super::programs::{Program, Role};
use super::surroundings::Surroundings;

/// For a service whose clients come through a proxy that stays in Docker.
pub(super) fn behind_proxy(proxy: &str) -> Finding {
    let reason = format!(
        "its clients come through `{proxy}`, which stays in Docker, so they will not reach it while Docker's host is down"
    );
    Finding::caveat(Kind::Dependency, reason, Advice::say("Protect the proxy too, or let them use a published port"))
}

pub(super) fn findings(project: &Project, service: &Service, needs: &Needs, around: &Surroundings) -> Vec<Finding> {
    let caveat = |reason: String, advice: &str| Finding::caveat(Kind::Network, reason, Advice::say(advice));
    let mut findings = Vec::new();
    let is_proxy = |it: &&Container| Program::of_image(&it.config.image).is(Role::Proxy);
    // The services of its own project are judged by the files.
    let proxies = around.others(project).filter(is_proxy).filter(|it| it.project() != Some(&project.name));
    let networks = || service.networks.keys().filter_map(|key| project.networks.get(key));
    if let Some(Container { name, .. }) =
        proxies.into_iter().find(|it| networks().any(|network| it.is_in(&network.name)))
    {
        let finding = behind_proxy(name);
        findings.push(if expect_proxy(&service.labels) { finding } else { finding.guessed() });
    }
    if needs.is_in_host_mode {
        let reason = "it gets an address of its own on the LAN, so clients will not find it at the host's, and \
                      `localhost` is no longer the host";
        let advice = match service.address.as_ref().and_then(|address| address.ip) {
            Some(ip) => format!("Point its clients at {ip}"),
            None => "Choose the address with `x-lockstep.address`, point its clients at it".into(),
        };
        findings.push(caveat(reason.into(), &format!("{advice}, and replace `localhost` where it means the host")));
    }
    if let Some(name) = service.host_aliases.first() {
        let reason = format!("`{name}` is whichever host runs it, so it will lead to another one after a failover");
        findings.push(caveat(reason, "Write the address of the host that you mean in place of `host-gateway`"));
    }
    let mut bound = service.ports.iter().filter_map(|port| port.host_ip).filter(|_| service.address.is_none());
    if let Some(ip) = bound.find(|ip| !ip.is_loopback() && !ip.is_unspecified()) {
        let reason = format!("its port at {ip} will be closed while the host that has this address is down");
        let advice = "Leave the address out, so that every host opens the port, or give it an `x-lockstep.address`";
        findings.push(caveat(reason, advice));
    }
    findings
}
