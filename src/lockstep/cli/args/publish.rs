//! The option that publishes a guest's ports on the host of a VM's process.

use lockstep_hypervisor::net::user::publish::Ports;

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
