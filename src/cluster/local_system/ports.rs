//! Opens a VM's published ports on this host.

use anyhow::anyhow;
use lockstep_compose::Address;
use lockstep_hypervisor::net::user::publish::{Listener, OpenError, Ports, Scope};

const DNS: u16 = 53;

/// Whether a VM gets the LAN's broadcasts at its address. Each host's published port would give it another copy.
pub fn hears_broadcasts(address: Option<&Address>) -> bool {
    address.is_some_and(|address| !address.is_routed)
}

/// `address`: the VM's own.
pub fn open(ports: &Ports, address: Option<&Address>) -> anyhow::Result<Vec<Listener>> {
    let mut listeners = ports.open(Scope::Everywhere).map_err(|error| with_advice(error, ports, address))?;
    listeners.iter_mut().filter(|_| hears_broadcasts(address)).for_each(Listener::take_only_unicast);
    Ok(listeners)
}

fn with_advice(error: OpenError, ports: &Ports, address: Option<&Address>) -> anyhow::Error {
    let Some(port) = error.contested_port() else { return error.into() };
    let advice = match address.map(|address| address.ip) {
        Some(Some(ip)) => format!("write {} to open it only at the VM's address", ports.at(ip.into())),
        Some(None) => "give the VM a fixed address, and bind the port to that".into(),
        None if port == DNS => "bind the port to one address, or set DNSStubListener=no in resolved.conf".into(),
        None => return error.into(),
    };
    anyhow!("{error}{}; {advice}", if port == DNS { ", perhaps systemd-resolved" } else { "" })
}
