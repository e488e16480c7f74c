//! A network card: its link, and the addresses that the guest is told.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, bail, ensure};
use lockstep_hypervisor::net::spec::{Backend, NetSpec, SpecError, name_servers};
use lockstep_hypervisor::net::user::membership::{Membership, Networks};
use serde::{Deserialize, Serialize};

use crate::as_text;

/// The router of every guest with a routed address. It has the same addresses on all hosts, so a guest that has moved
/// need not look for it again.
pub const ROUTER: Ipv4Addr = Ipv4Addr::new(169, 254, 0, 1);

/// What a card is connected to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Link {
    /// User-mode networking.
    User,
    /// User-mode networking, as a member of networks between VMs.
    Member(#[serde(with = "as_text::one")] Membership),
    /// This TAP device.
    Tap(String),
    /// This stream socket.
    Socket(PathBuf),
    /// A TAP device that an agent creates and connects to its bridge.
    Bridge,
    /// A TAP device that an agent creates. The live host routes this address to it.
    Routed(Ipv4Addr),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Address {
    Dhcp,
    /// With the length of its prefix.
    Fixed(Ipv4Addr, u8),
}

/// A network card.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Card {
    pub(crate) link: Link,
    mac: Option<[u8; 6]>,
    /// With user-mode networking, the address and the gateway follow from the link.
    address: Option<Address>,
    gateway: Option<Ipv4Addr>,
    mtu: Option<u16>,
    offloads: bool,
    name_servers: Vec<IpAddr>,
    /// The settings as they were written. Records are compared as text, so another spelling would boot a VM anew.
    pub(crate) spelling: String,
}

impl Card {
    /// A card with this link, and no other settings.
    pub fn plain(link: Link) -> Self {
        let (mac, address, gateway, mtu, name_servers, spelling) = Default::default();
        Card { link, mac, address, gateway, mtu, offloads: true, name_servers, spelling }
    }

    /// A card with user-mode networking.
    pub fn user() -> Self {
        Card::plain(Link::User)
    }

    /// A card with user-mode networking, for a member of networks between VMs.
    pub fn member(membership: Membership) -> Self {
        Card { spelling: membership.to_string(), ..Card::plain(Link::Member(membership)) }
    }

    /// The reverse of [`net`](Self::net), which does not have a member's networks.
    pub(crate) fn of_net(net: &NetSpec, name_servers: Vec<IpAddr>) -> Result<Self, SpecError> {
        let address = net.ip.as_ref().map(|ip| {
            let fixed = ip.split_once('/').and_then(|(ip, bits)| ip.parse().ok().zip(bits.parse().ok()));
            let address = fixed.map(|(ip, bits)| Address::Fixed(ip, bits)).or((ip == "dhcp").then_some(Address::Dhcp));
            address.ok_or_else(|| SpecError::Ip(ip.clone()))
        });
        let gateway = net.gateway.as_ref().map(|ip| ip.parse().map_err(|_| SpecError::Gateway(ip.clone())));
        let (address, gateway) = (address.transpose()?, gateway.transpose()?);
        let card = match (&net.backend, address) {
            (Backend::Tap(device), _) => Card { address, gateway, ..Card::plain(Link::Tap(device.clone())) },
            (Backend::Socket(path), _) => Card { address, gateway, ..Card::plain(Link::Socket(path.clone())) },
            (Backend::User, Some(Address::Fixed(address, _))) if net.is_member() => {
                let mut membership = Membership::new("", Networks::new());
                membership.address = address;
                Card::member(membership)
            }
            (Backend::User, _) => Card::user(),
        };
        Ok(Card { mac: net.mac, mtu: net.mtu, offloads: net.offloads, name_servers, ..card })
    }

    /// A card with this link, and the other settings of `--net`.
    pub(crate) fn with_settings(link: Link, settings: &str) -> Result<Self, SpecError> {
        // Any device allows the same settings.
        let word = if link == Link::User { "user" } else { "tap=any" };
        let card: Card = if settings.is_empty() { word.parse() } else { format!("{word},{settings}").parse() }?;
        Ok(if link == Link::User { card } else { Card { link, ..card } })
    }

    /// Parses the `--net` of `lockstep protect`, whose links are those that agents can make.
    pub fn for_agents(text: &str) -> anyhow::Result<Self> {
        let is_link = |word: &&str| *word == "user" || word.starts_with("tap=") || word.starts_with("routed=");
        let (links, words): (Vec<&str>, Vec<&str>) = text.split(',').partition(is_link);
        let link = match links[..] {
            [] => Link::Bridge,
            ["user"] => Link::User,
            [link] if link != "tap=" && link.starts_with("tap=") => Link::Tap(link["tap=".len()..].into()),
            [link] if link.starts_with("routed=") => {
                let address = link["routed=".len()..].parse::<Ipv4Addr>().ok();
                let address = address.filter(|ip| !matches!(ip.octets(), [0 | 127 | 224.., ..] | [169, 254, ..]));
                let address = address.context("routed= needs the IPv4 address of a machine (like 10.50.0.5)")?;
                let has_address = words.iter().any(|word| word.starts_with("ip=") || word.starts_with("gw="));
                ensure!(!has_address, "routed= is the guest's address: omit ip= and gw=");
                let addresses = format!("ip={address}/32,gw={ROUTER}");
                let settings = [&[addresses.as_str()][..], &words].concat().join(",");
                return Ok(Card::with_settings(Link::Routed(address), &settings)?);
            }
            _ => bail!("at most one of `user`, tap=NAME and routed=IP is possible"),
        };
        let card = Card::with_settings(link, &words.join(","))?;
        ensure!(card.membership().is_none(), "use --network NAME to join a network");
        Ok(card)
    }

    /// What it is connected to.
    pub fn link(&self) -> &Link {
        &self.link
    }

    /// This card's link without the guest's settings, for a replica that boots nothing.
    pub(crate) fn without_settings(&self) -> Self {
        if self.membership().is_some() { Card::user() } else { Card::plain(self.link.clone()) }
    }

    /// The card's place in networks between VMs.
    pub fn membership(&self) -> Option<&Membership> {
        if let Link::Member(membership) = &self.link { Some(membership) } else { None }
    }

    /// The guest's name servers. If there are none, it has those of DHCP or of its image.
    pub fn name_servers(&self) -> &[IpAddr] {
        &self.name_servers
    }

    /// Fails if the guest could not answer the clients of published ports.
    pub(crate) fn check_route(&self) -> anyhow::Result<()> {
        ensure!(
            self.gateway.is_some() || !matches!(self.address, Some(Address::Fixed(..))),
            "--publish needs a guest with a default route: add gw= to --net"
        );
        Ok(())
    }

    /// The card as the hypervisor takes it. Fails if an agent has yet to create its device.
    pub fn net(&self) -> anyhow::Result<NetSpec> {
        let ip = self.address.map(|address| match address {
            Address::Dhcp => "dhcp".into(),
            Address::Fixed(ip, bits) => format!("{ip}/{bits}"),
        });
        let gateway = self.gateway.map(|gateway| gateway.to_string());
        let linked = |backend| NetSpec { backend, ip, gateway, ..NetSpec::user() };
        let net = match &self.link {
            Link::User => NetSpec::user(),
            Link::Member(membership) => NetSpec::member(membership),
            Link::Tap(device) => linked(Backend::Tap(device.clone())),
            Link::Socket(path) => linked(Backend::Socket(path.clone())),
            Link::Bridge | Link::Routed(_) => bail!("only an agent can connect this network card"),
        };
        Ok(NetSpec { mac: self.mac, mtu: self.mtu, offloads: self.offloads, ..net })
    }
}

/// Parses the `--net` of a command that runs the VM itself.
impl FromStr for Card {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        let net: NetSpec = text.parse()?;
        if let Ok(membership) = text.parse() {
            return Ok(Card::member(membership));
        }
        let is_link = |word: &str| word == "user" || word.starts_with("tap=") || word.starts_with("socket=");
        let settings: Vec<&str> = text.split(',').filter(|word| !is_link(word)).collect();
        Ok(Card { spelling: settings.join(","), ..Card::of_net(&net, name_servers(text)?)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hypervisor_gets_the_card_that_was_written() {
        for text in [
            "user",
            "user,mac=52:54:00:AB:00:01,mtu=1400,offload=off,dns=10.0.0.1",
            "user,member=198.18.200.7,network=back+db",
            "gw=10.9.0.1,tap=t,ip=10.9.0.2/24",
            "socket=/s,ip=dhcp",
        ] {
            let (card, net): (Card, NetSpec) = (text.parse().unwrap(), text.parse().unwrap());
            assert_eq!(card.net().unwrap(), net, "{text}");
            assert_eq!(Card::of_net(&net, Vec::new()).unwrap().net().unwrap(), net, "{text}");
        }
    }
}
