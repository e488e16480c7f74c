//! A VM's own address in its specification, and the ports that are open there.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

pub use lockstep_compose::Address;
use lockstep_hypervisor::net::user::publish::{Ports, Protocol};

use super::VmSpec;
use crate::card::{Card, Link};

/// Consecutive ports at the address, and where the first one leads: `PROTOCOL:PORT:TARGET:COUNT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpenPorts {
    protocol: Protocol,
    /// `4` or `6` after the protocol, if they are open for only that version of IP.
    version: &'static str,
    port: u16,
    target: u16,
    count: u16,
}

impl OpenPorts {
    /// The open ports for these published ports. One that is bound to another address stays closed.
    pub fn of(address: &Address, published: &[Ports]) -> Vec<Self> {
        let is_open = |ports: &&Ports| ports.ip().is_none_or(|ip| ip.is_unspecified()) || is_only_at(address, ports);
        let mut all = Vec::from_iter(published.iter().filter(is_open).flat_map(|ports| {
            let version = ports.ip().map_or("", |ip| if ip.is_ipv4() { "4" } else { "6" });
            ports.pairs().map(move |(protocol, port, target)| OpenPorts { protocol, version, port, target, count: 1 })
        }));
        all.sort();
        all.dedup();
        all.dedup_by(|next, run| {
            let end = [run.port, run.target].map(|first| first.checked_add(run.count));
            let continues = (next.protocol, next.version) == (run.protocol, run.version)
                && end == [next.port, next.target].map(Some);
            run.count += u16::from(continues);
            continues
        });
        all
    }

    /// The ports that clients use, such as `8000-8009/tcp`.
    pub fn outer(&self) -> String {
        let last = (self.count > 1).then(|| format!("-{}", self.port.saturating_add(self.count - 1)));
        format!("{}{}/{}", self.port, last.unwrap_or_default(), self.protocol)
    }
}

/// Whether these ports are bound to the VM's own address, so that no host opens them.
pub fn is_only_at(address: &Address, ports: &Ports) -> bool {
    ports.ip().is_some() && ports.ip() == address.ip.map(IpAddr::V4)
}

impl fmt::Display for OpenPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}:{}:{}:{}", self.protocol, self.version, self.port, self.target, self.count)
    }
}

impl FromStr for OpenPorts {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (protocol, numbers) = text.split_once(':').unwrap_or_default();
        let version = ["4", "6"].into_iter().find(|version| protocol.ends_with(version)).unwrap_or_default();
        let protocol = [Protocol::Tcp, Protocol::Udp].into_iter().find(|known| format!("{known}{version}") == protocol);
        match (protocol, &Vec::from_iter(numbers.split(':').map(str::parse))[..]) {
            (Some(protocol), &[Ok(port), Ok(target), Ok(count)]) => {
                Ok(OpenPorts { protocol, version, port, target, count })
            }
            _ => Err("write PROTOCOL:PORT:TARGET:COUNT"),
        }
    }
}

impl VmSpec {
    /// The VM's `--address`.
    pub fn address(&self) -> Option<Address> {
        self.guest.as_ref()?.options.vm.address.clone()
    }

    /// The address that its live host routes, from `--address` or `--net`.
    pub fn routed_address(&self) -> Option<Ipv4Addr> {
        match self.net.as_ref().map(Card::link)? {
            Link::Routed(ip) => Some(*ip),
            Link::Bridge | Link::Tap(_) | Link::User | Link::Member(_) | Link::Socket(_) => {
                self.address().filter(|it| it.is_routed)?.ip
            }
        }
    }

    /// The VM's routed address, or a fixed one on the LAN.
    pub fn fixed_address(&self) -> Option<Ipv4Addr> {
        self.routed_address().or_else(|| self.address()?.ip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_open_as_written() {
        let written =
            "8080:80 127.0.0.1:5432:5432 10.0.0.1:22:22 10.0.0.50:53:53/udp 7000-7002:9000-9002 7003:9003 443";
        let published = Vec::from_iter(written.split(' ').map(|text| text.parse().unwrap()));
        let open = OpenPorts::of(&"10.0.0.50".parse().unwrap(), &published);
        let expected = ["tcp:443:443:1", "tcp:7000:9000:4", "tcp:8080:80:1", "udp4:53:53:1"];
        assert_eq!(open, expected.map(|text| text.parse().unwrap()));
    }
}
