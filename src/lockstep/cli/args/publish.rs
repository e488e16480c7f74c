//! The option that publishes a guest's ports on the host of a VM's process.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::ensure;
use lockstep_hypervisor::net::port::Port;
use lockstep_hypervisor::net::spec::NetSpec;
use lockstep_hypervisor::net::user::publish::{Ports, Scope};
use lockstep_hypervisor::process::raise_descriptor_limit;

use super::launch::plug_in;

/// The published ports.
#[allow(
    rustdoc::broken_intra_doc_links,
    reason = "it is the text of `--help`, where brackets mean what may be left out"
)]
#[derive(Clone, Debug, Default, clap::Args)]
pub struct PublishArgs {
    /// Open a port of this host that leads to one of the guest: [[IP:]PORT:]GUEST_PORT[/udp]; may be given several times
    ///
    /// As in Docker, the port is open at all addresses unless IP names one, ports may be ranges, and without PORT a
    /// free one is chosen. Without --net, this implies `--net user`. On a host of a pair, the port leads to the guest
    /// wherever it runs.
    #[arg(long, short = 'p', value_name = "PORTS")]
    pub publish: Vec<Ports>,
}

impl PublishArgs {
    /// The network card that this option and `--net` ask for.
    pub fn network(&self, net: &Option<NetSpec>) -> Option<NetSpec> {
        net.clone().or_else(|| (!self.publish.is_empty()).then(NetSpec::user))
    }

    /// Checks that a guest which boots with this card can answer its clients.
    pub fn check(&self, net: Option<&NetSpec>) -> anyhow::Result<()> {
        let lacks_route = |net: &NetSpec| net.gateway.is_none() && net.ip.as_ref().is_some_and(|ip| ip != "dhcp");
        ensure!(
            self.publish.is_empty() || !net.is_some_and(lacks_route),
            "--publish needs a guest with a default route: add gw= to --net"
        );
        Ok(())
    }

    /// Opens the link of the network card, the capture `pcap`, and the published ports.
    pub fn plug_in(&self, net: &Option<NetSpec>, pcap: &Option<PathBuf>) -> anyhow::Result<Option<Arc<Port>>> {
        let Some(net) = self.network(net) else { return Ok(None) };
        raise_descriptor_limit();
        let mut listeners = Vec::new();
        for ports in &self.publish {
            let open = ports.open(Scope::Everywhere)?;
            open.iter().filter(|_| !ports.is_fixed()).for_each(|listener| note!("{listener}"));
            listeners.extend(open);
        }
        Ok(plug_in(&Some(net), pcap)?.inspect(|port| port.publish(listeners)))
    }
}
