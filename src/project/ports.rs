//! Makes sure that clients of a published port reach the service, and not another program.

use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_agent::ingress;
use lockstep_cluster::local_system::ports::open;
use lockstep_docker::client::Port;
use lockstep_hypervisor::net::user::publish::{Ports, Protocol};
use lockstep_service::settings::Settings;
use lockstep_spec::address::Address;
use tokio::time::{Instant, sleep};

use super::Stack;

/// How long a port may stay with a VM that has just ended, and until an agent has tried it again and reported that.
const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

async fn within_timeout(check: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let since = Instant::now();
    while check().is_err() && since.elapsed() < TIMEOUT {
        sleep(POLL_INTERVAL).await;
    }
    check()
}

impl Stack<'_> {
    /// Before a start: fails if this is the only host, and it cannot open these ports.
    pub(super) async fn check_ports_are_free(
        &self,
        service: &str,
        ports: Vec<Ports>,
        address: Option<Address>,
    ) -> anyhow::Result<()> {
        let check = || {
            let view = self.managed.view()?;
            let running = view.vms.values().filter(|vm| !vm.has_ended()).filter_map(|vm| vm.spec.as_ref());
            let ours = Vec::from_iter(running.flat_map(|spec| spec.is.publish.clone()));
            for port in ports.iter().filter(|port| !ours.iter().any(|other| other.collides_with(port))) {
                open(port, address.as_ref()).with_context(|| format!("`{service}` cannot publish {port}"))?;
            }
            Ok(())
        };
        if self.lone.is_some() { within_timeout(check).await } else { Ok(()) }
    }

    /// Before a move in: fails if this computer is the only host, and a port of a new VM is taken by something else than
    /// the containers, which have those that are `held`.
    pub(super) fn check_ports_beside(&self, services: &[Settings<'_>], held: &[Port]) -> anyhow::Result<()> {
        let (view, here) = (self.managed.view()?, nix::unistd::gethostname()?);
        if self.lone.is_none() && !view.hosts.keys().all(|host| here == host.as_str()) {
            return Ok(());
        }
        let as_ports = |it: &Port| {
            let protocol = if it.is_udp { Protocol::Udp } else { Protocol::Tcp };
            Ports::one(it.address.filter(|ip| !ip.is_unspecified()), it.number, 1, protocol)
        };
        for settings in services.iter().filter(|settings| !view.vms.contains_key(&settings.vm)) {
            for port in settings.fixed_ports().filter(|port| !held.iter().any(|it| as_ports(it).collides_with(port))) {
                let opened = open(&port, settings.service.address.as_ref());
                opened.with_context(|| format!("`{}` cannot publish {port}", settings.service.name))?;
            }
        }
        Ok(())
    }

    /// After a start: fails if every host reports that it cannot open a port of the VM, and warns if some do.
    pub(super) async fn check_ports_are_open(&self, vm: &str) -> anyhow::Result<()> {
        let is_settled = || {
            let Ok(view) = self.managed.view() else { return Ok(()) };
            // The ports of a lone machine were tried before the start.
            let tried = (self.lone.is_none() && ingress::published(&view).any(|(name, ..)| name == vm))
                .then(|| ingress::fingerprint(&view));
            for agent in view.hosts.values().filter_map(|host| host.record.as_ref()) {
                let has_tried = tried.is_none() || agent.labels.get(ingress::TRIED_LABEL) == tried.as_ref();
                ensure!(has_tried && !agent.unreachable.contains_key(vm));
            }
            Ok(())
        };
        let (Err(_), Ok(view)) = (within_timeout(is_settled).await, self.managed.view()) else { return Ok(()) };
        let agents = Vec::from_iter(view.hosts.values().filter_map(|host| host.record.as_ref()));
        let reasons = agents.iter().filter_map(|it| Some(format!("on {}: {}", it.name, it.unreachable.get(vm)?)));
        let reasons = Vec::from_iter(reasons);
        if !reasons.is_empty() {
            let (is_everywhere, reasons) = (reasons.len() == agents.len(), reasons.join("; "));
            ensure!(!is_everywhere, "`{vm}` runs, but no host has all its ports open: {reasons}");
            note!("warning: clients of some hosts do not reach `{vm}`: {reasons}");
        }
        Ok(())
    }
}
