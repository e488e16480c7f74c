//! Finds the interface of this host through which a guest gets its address.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, ensure};
use caps::{CapSet, Capability};
use lockstep_inet::lan::is_inner;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::libc::ARPHRD_ETHER;
use nix::net::if_::InterfaceFlags;

use crate::net::tap;

/// The end of a message that says why a guest cannot have an address on the LAN.
pub const ALTERNATIVES: &str = "publish its ports instead, or use a routed address (IP,routed)";

/// An Ethernet interface that has a link.
#[derive(Clone, Debug)]
pub struct Interface {
    /// Its name.
    pub name: String,
    /// Its MTU.
    pub mtu: u16,
    /// This host's address there, with the length of its prefix.
    pub own: Option<(Ipv4Addr, u8)>,
    /// This host's default router, if that is there.
    pub gateway: Option<Ipv4Addr>,
    pub(super) mac: [u8; 6],
}

pub(super) fn address_of(entry: &InterfaceAddress) -> Option<(Ipv4Addr, u8)> {
    Some((entry.address?.as_sockaddr_in()?.ip(), entry.netmask?.as_sockaddr_in()?.ip().to_bits().leading_ones() as u8))
}

fn contains((own, prefix): (Ipv4Addr, u8), ip: Ipv4Addr) -> bool {
    (own.to_bits() ^ ip.to_bits()).leading_zeros() >= prefix.into()
}

/// The words of each line in one of the kernel's tables, including its heading.
pub(super) fn table(name: &str) -> Vec<Vec<String>> {
    let text = std::fs::read_to_string(Path::new("/proc/thread-self/net").join(name)).unwrap_or_default();
    text.lines().map(|line| line.split_whitespace().map(String::from).collect()).collect()
}

/// The default routes with their interfaces, the preferred one first.
fn default_routes() -> Vec<(String, Ipv4Addr)> {
    let route = |words: Vec<String>| match &words[..] {
        [name, _, router, _, _, _, _, mask, ..] if mask == "00000000" => {
            Some((name.clone(), u32::from_str_radix(router, 16).ok()?.to_ne_bytes().into()))
        }
        _ => None,
    };
    table("route").into_iter().filter_map(route).collect()
}

fn is_wireless(name: &str) -> bool {
    Path::new("/sys/class/net").join(name).join("phy80211").exists()
}

/// What to do about a parent that does not exist. `found`: the interface that would be used without it.
fn absent(name: &str, found: Option<&str>, exists: impl Fn(&str) -> bool) -> String {
    let is_vlan = |(card, id): &(&str, &str)| !card.is_empty() && matches!(id.parse::<u16>(), Ok(1..=4094));
    let advice = match (name.rsplit_once('.').filter(is_vlan), found) {
        (Some((card, id)), _) => format!(
            "unlike Docker, lockstep creates no VLAN. Add it to each host's network configuration, or until the next \
             boot run `ip link add link {} name {name} up type vlan id {id}`",
            if exists(card) { card } else { "CARD" }
        ),
        (None, Some(found)) if found != name => format!(
            "without a parent, each host finds its own, here {found}. In Compose, write `x-lockstep.address` and \
             `ports` in place of the macvlan network"
        ),
        (None, _) => ALTERNATIVES.into(),
    };
    format!("there is no Ethernet interface {name}: {advice}")
}

impl Interface {
    /// The one named `parent`, or else that in the subnet of `ip`, or else that of the default route.
    pub fn find(ip: Option<Ipv4Addr>, parent: Option<&str>) -> anyhow::Result<Self> {
        let (all, routes) = (Vec::from_iter(getifaddrs()?), default_routes());
        let link = |name: &str| {
            let mut own = all.iter().filter(|entry| entry.interface_name == name);
            own.find_map(|entry| Some((*entry.address?.as_link_addr()?, entry.flags)))
        };
        let is_ethernet = |name: &str| link(name).is_some_and(|(link, _)| link.hatype() == ARPHRD_ETHER);
        let has_carrier =
            |name: &str| link(name).is_some_and(|(_, flags)| flags.contains(InterfaceFlags::IFF_LOWER_UP));
        // An address may have a label, as in `eth0:1`.
        let addresses =
            all.iter().filter_map(|entry| Some((entry.interface_name.split(':').next()?, address_of(entry)?)));
        let addresses = addresses.filter(|(_, own)| ip.is_none_or(|ip| contains(*own, ip)));
        let mut candidates = Vec::from_iter(addresses.clone().map(|(name, _)| name).filter(|name| *name != "lo"));
        if ip.is_none() && candidates.len() != 1 {
            candidates = routes.iter().map(|(name, _)| name.as_str()).collect();
        }
        let best =
            candidates.into_iter().min_by_key(|name| (!is_ethernet(name), is_wireless(name), !has_carrier(name)));
        let name = parent.or(best).with_context(|| match ip {
            Some(ip) => format!("no interface is in the subnet of {ip}: name one (parent=NAME), or {ALTERNATIVES}"),
            None => "no default route shows the interface to the LAN: name it (dhcp,parent=NAME)".into(),
        })?;
        let (link, _) = link(name).with_context(|| absent(name, best, is_ethernet))?;
        ensure!(is_ethernet(name), "{name} is no Ethernet interface: {ALTERNATIVES}");
        ensure!(!is_wireless(name), "{name} is Wi-Fi, which carries only the host's own MAC address: {ALTERNATIVES}");
        ensure!(has_carrier(name), "{name} has no link");
        let own = addresses.clone().find(|(other, _)| *other == name).map(|(_, own)| own);
        ensure!(!own.is_some_and(|(own, _)| is_inner(own.into())), "{name} is in 198.18.0.0/15, which lockstep needs");
        let mut routers = routes.iter().filter(|(other, _)| other == name).map(|(_, router)| *router);
        Ok(Interface {
            name: name.into(),
            mtu: tap::mtu(name).with_context(|| format!("{name} is gone"))?,
            own,
            gateway: routers.find(|router| own.is_some_and(|own| contains(own, *router))),
            mac: link.addr().unwrap_or_default(),
        })
    }

    /// Fails unless this process may attach a guest to an interface.
    pub fn check_privileges() -> anyhow::Result<()> {
        let has = |capability| caps::has_cap(None, CapSet::Effective, capability).unwrap_or(false);
        let may = has(Capability::CAP_NET_RAW) && has(Capability::CAP_NET_ADMIN);
        ensure!(may, "an address on the LAN needs root: publish its ports instead");
        Ok(())
    }

    /// All IPv4 addresses that it has now.
    pub(super) fn addresses(&self) -> Vec<Ipv4Addr> {
        let all = getifaddrs().into_iter().flatten();
        let own = all.filter(|entry| entry.interface_name.split(':').next() == Some(self.name.as_str()));
        own.filter_map(|entry| Some(address_of(&entry)?.0)).collect()
    }

    /// Its subnet's address and prefix length.
    pub fn subnet(&self) -> Option<(Ipv4Addr, u8)> {
        let (own, prefix) = self.own?;
        Some((own & Ipv4Addr::from(!u32::MAX.checked_shr(prefix.into()).unwrap_or(0)), prefix))
    }
}
