//! The settings of a whole VM, which the containers of a pod share.

use std::net::IpAddr;

use super::address::{Address, OpenPorts};

lockstep_hypervisor::settings! {
    /// These settings take effect at a boot. A new one goes last.
    pub struct VmSettings {
        /// The name servers that the gateway asks; by default those of the host
        name_servers: Vec<IpAddr> => shown_dependent "forward-dns" "IP",
        /// The gateway lets no packet out
        is_internal: bool => dependent "internal",
        /// Give the guest an address of its own on the hosts' LAN: `IP[/PREFIX]` or `dhcp`, then optional settings,
        /// separated by commas. This needs root
        ///
        /// All connections through it survive a failover. Only the ports of --publish are open there, and the hosts'
        /// firewalls do not apply. A port that is bound to this IP is open nowhere else.
        ///
        /// `parent=eth1`: the hosts' interface; by default that in the IP's subnet, or that of the default route.
        ///
        /// `gw=IP`: the router; by default the host's. `mac=02:…`: the Ethernet address.
        ///
        /// `routed`: for clouds and other networks that filter Ethernet addresses. The host that runs the guest is its
        /// router (`lockstep agent --route-command`).
        address: Option<Address> => shown "address" "ADDRESS",
        /// The ports that are open there. They follow from the published ones, but only a boot changes them
        open_ports: Vec<OpenPorts> => shown_dependent "open-port" "PORTS",
    }
}
