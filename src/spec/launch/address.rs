//! Gives a guest its own address on this host.

use std::net::Ipv4Addr;

use anyhow::{Context, ensure};
use lockstep_hypervisor::net::lan::{Given, Interface, Lan};
use lockstep_hypervisor::net::spec::NetSpec;
use lockstep_hypervisor::net::tap;
use lockstep_transport::roster;
use xxhash_rust::xxh3::xxh3_64;

use super::Launch;
use crate::address::Address;
use crate::card::ROUTER;

/// The longest host name that DHCP servers take.
const MAX_NAME: usize = 63;

/// The TAP device of a routed address.
fn device(address: &Address) -> anyhow::Result<&str> {
    address.parent.as_deref().context("only agents move a routed address: use `lockstep protect`")
}

/// The MAC address is the same at each boot, so that neighbours' tables and leases stay valid. Two clusters on one LAN
/// may have VMs of one name.
fn default_mac(vm: &str, address: &Address) -> [u8; 6] {
    if let Some(ip) = address.ip {
        return mac_of(ip);
    }
    let machine = || format!("{:?}{:?}", std::fs::read("/etc/machine-id").ok(), nix::unistd::gethostname().ok());
    let owner = roster::current().map_or_else(machine, |roster| roster.cluster.clone());
    hashed_mac(&owner, vm)
}

fn mac_of(ip: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = ip.octets();
    [0x52, 0x4c, a, b, c, d]
}

pub(super) fn hashed_mac(owner: &str, vm: &str) -> [u8; 6] {
    let [a, b, c, d, e, ..] = xxh3_64(format!("{owner}/{vm}").as_bytes()).to_le_bytes();
    [0x56, a, b, c, d, e]
}

/// Adds what follows from this host's interface, and returns its MTU. Fails if the address is in use.
fn complete(address: &mut Address, mac: [u8; 6]) -> anyhow::Result<u16> {
    if address.is_routed {
        (address.prefix, address.gateway) = (Some(32), Some(ROUTER));
        return tap::mtu(device(address)?).context("its TAP device is missing");
    }
    let interface = Interface::find(address.ip, address.parent.as_deref())?;
    if let Some(ip) = address.ip {
        address.prefix = address.prefix.or(interface.own.map(|(_, prefix)| prefix));
        ensure!(
            address.prefix.is_some(),
            "{} is not in the subnet of {ip}: write its prefix, as in {ip}/24",
            interface.name
        );
        address.gateway = address.gateway.or(interface.gateway);
        interface.check_free(ip, Some(mac))?;
        address.check().map_err(anyhow::Error::msg)?;
    }
    Ok(interface.mtu)
}

impl Launch {
    /// Opens the devices for its address, if it has one.
    pub fn open_lan(&self) -> anyhow::Result<Option<Lan>> {
        let Some(address) = &self.options.vm.address else { return Ok(None) };
        let mut lan = match address.is_routed {
            true => Lan::routed(address.ip, device(address)?)?,
            false => Lan::open(address.ip, Interface::find(address.ip, address.parent.as_deref())?)?,
        };
        lan.given = Given { prefix: address.prefix, gateway: address.gateway, mac: address.mac };
        Ok(Some(lan))
    }

    /// Fails if a guest that goes on from a snapshot could take its address from the original.
    pub fn check_address_of_copy(&self) -> anyhow::Result<()> {
        let Some(address) = self.options.vm.address.as_ref().filter(|address| !address.is_routed) else {
            return Ok(());
        };
        let ip =
            address.ip.context("the lease in a snapshot may be in use: write `--net user` in place of --address")?;
        let mac = address.mac.unwrap_or(mac_of(ip));
        Interface::find(address.ip, address.parent.as_deref())?.check_free(ip, Some(mac))
    }

    /// Before the boot of `vm`: gives its card that address, and returns the kernel's other settings for it.
    pub fn claim_address(&self, vm: &str, card: &mut NetSpec) -> anyhow::Result<String> {
        let Some(mut address) = self.options.vm.address.clone() else { return Ok(String::new()) };
        let mac = address.mac.or(card.mac).unwrap_or_else(|| default_mac(vm, &address));
        let mtu = complete(&mut address, mac)?.min(card.card(vm).mtu);
        let ip = address.ip.zip(address.prefix).map_or("dhcp".into(), |(ip, prefix)| format!("{ip}/{prefix}"));
        let inner = card.ip.replace(ip).unwrap_or_default();
        card.gateway = address.gateway.map(|gateway| gateway.to_string());
        card.mac = Some(mac);
        let name = self.options.program.hostname.as_deref().and_then(|name| name.split('.').next()).unwrap_or(vm);
        let name =
            String::from_iter(name.chars().take(MAX_NAME).map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }));
        let ports = String::from_iter(self.options.vm.open_ports.iter().map(|ports| format!(" open={ports}")));
        Ok(format!(" inner={} lan_mtu={mtu} lan_name={name}{ports}", inner.split('/').next().unwrap_or_default()))
    }
}
