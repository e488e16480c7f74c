//! Which hosts can give a VM its address on the LAN. Each agent announces its [`LanLink`] to each such address in a
//! label.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use lockstep_hypervisor::net::lan::{ALTERNATIVES, Interface};
use lockstep_spec::VmSpec;
use lockstep_spec::address::Address;

use crate::records::Host;
use crate::state::{View, Vm};

/// A host's link to a VM's LAN.
#[derive(Debug, PartialEq, Eq)]
pub enum LanLink {
    /// The host is in the subnet with this address and prefix length.
    Subnet(Ipv4Addr, u8),
    /// The host has a link, but no address there.
    Unnumbered,
    /// The host has none, for this reason.
    Missing(String),
}

impl LanLink {
    /// The link of a host that has found this.
    pub fn new(found: anyhow::Result<Interface>) -> Self {
        match found.map(|interface| interface.subnet()) {
            Ok(Some((address, prefix))) => LanLink::Subnet(address, prefix),
            Ok(None) => LanLink::Unnumbered,
            Err(error) => LanLink::Missing(format!("{error:#}")),
        }
    }

    /// `None`: the VM is on no LAN, or the agent has not looked yet.
    fn of(agent: &Host, spec: &VmSpec) -> Option<Self> {
        agent.labels.get(&label(&on_lan(spec)?)).map(|value| LanLink::decode(value))
    }

    /// The value of its label, which other releases read.
    pub fn encode(&self) -> String {
        match self {
            LanLink::Subnet(address, prefix) => format!("{address}/{prefix}"),
            LanLink::Unnumbered => "yes".into(),
            LanLink::Missing(why) => format!("no: {why}"),
        }
    }

    /// A value of a later release counts as a link.
    fn decode(value: &str) -> Self {
        if let Some(why) = value.strip_prefix("no: ") {
            return LanLink::Missing(why.into());
        }
        let subnet =
            |(address, prefix): (&str, &str)| Some(LanLink::Subnet(address.parse().ok()?, prefix.parse().ok()?));
        value.split_once('/').and_then(subnet).unwrap_or(LanLink::Unnumbered)
    }
}

fn on_lan(spec: &VmSpec) -> Option<Address> {
    spec.address().filter(|address| !address.is_routed)
}

fn label(Address { ip, parent, .. }: &Address) -> String {
    let parent = parent.as_ref().map(|name| format!("@{name}")).unwrap_or_default();
    format!("lan-{}{parent}", ip.map_or("dhcp".into(), |ip| ip.to_string()))
}

/// The addresses that these VMs have, or get at their next boots, by their labels.
pub fn wanted<'a>(vms: impl Iterator<Item = &'a Vm>) -> BTreeMap<String, Address> {
    let specs = vms.filter_map(|vm| Some(&vm.spec.as_ref()?.is));
    let all = specs.flat_map(|spec| [on_lan(spec), spec.next_boot.as_ref().and_then(|_| on_lan(&spec.at_next_boot()))]);
    all.flatten().map(|address| (label(&address), address)).collect()
}

/// Whether a host has a link to the VM's LAN, if that is known.
pub fn has_link(agent: &Host, spec: &VmSpec) -> Option<bool> {
    LanLink::of(agent, spec).map(|link| !matches!(link, LanLink::Missing(_)))
}

/// Fails unless this host is on the VM's LAN, together with the `other` host of its pair.
pub fn check(agent: &Host, other: Option<&Host>, spec: &VmSpec) -> Result<(), String> {
    let own = match LanLink::of(agent, spec) {
        Some(LanLink::Subnet(address, prefix)) => (address, prefix),
        Some(LanLink::Missing(why)) => return Err(why),
        Some(LanLink::Unnumbered) | None => return Ok(()),
    };
    if let Some(other) = other
        && let Some(LanLink::Subnet(address, prefix)) = LanLink::of(other, spec)
        && (address, prefix) != own
    {
        return Err(format!(
            "it is in {}/{} and {} in {address}/{prefix}, so they have no common segment: {ALTERNATIVES}",
            own.0, own.1, other.name
        ));
    }
    Ok(())
}

/// Why the hosts that run now could never boot this VM with its address.
pub fn obstacle(view: &View, spec: &VmSpec) -> Option<String> {
    on_lan(spec)?;
    let agents = Vec::from_iter(view.hosts.values().filter_map(|host| host.record.as_ref()));
    let partners = |first| agents.iter().filter(|agent| check(agent, Some(first), spec).is_ok()).count();
    let best =
        agents.iter().copied().filter(|agent| has_link(agent, spec) != Some(false)).max_by_key(|agent| partners(agent));
    let reasons =
        agents.iter().filter_map(|agent| Some(format!("{}: {}", agent.name, check(agent, best, spec).err()?)));
    let reasons = Vec::from_iter(reasons);
    (!reasons.is_empty() && agents.len() - reasons.len() <= spec.standbys as usize).then(|| reasons.join("; "))
}

#[cfg(test)]
mod tests {
    use lockstep_spec::Guest;

    use super::*;

    #[test]
    fn the_labels_of_release_0_6_are_read_and_written_unchanged() {
        for (value, link) in [
            ("192.168.1.0/24", LanLink::Subnet(Ipv4Addr::new(192, 168, 1, 0), 24)),
            ("yes", LanLink::Unnumbered),
            ("no: eth1: no link", LanLink::Missing("eth1: no link".into())),
        ] {
            assert_eq!(link.encode(), value);
            assert_eq!(LanLink::decode(value), link);
        }
    }

    #[test]
    fn a_pair_needs_a_link_and_no_two_subnets() {
        let guest = Some(Guest {
            options: lockstep_spec::options::Options::parse(&["--address=dhcp".into()]).unwrap().into(),
            ..Guest::default()
        });
        let spec = VmSpec { guest, ..VmSpec::default() };
        let host = |value: &str| Host {
            name: "b".into(),
            labels: [("lan-dhcp".into(), value.into())].into(),
            ..Host::default()
        };
        let pair = |own, other| check(&host(own), Some(&host(other)), &spec);
        for other in ["10.0.0.0/24", "yes", "no: down"] {
            assert_eq!((pair("10.0.0.0/24", other), pair("yes", other)), (Ok(()), Ok(())));
            assert_eq!(pair("no: down", other), Err("down".into()));
        }
        let refusal = pair("10.0.0.0/24", "10.0.1.0/24").unwrap_err();
        assert!(refusal.starts_with("it is in 10.0.0.0/24 and b in 10.0.1.0/24, so "), "{refusal}");
    }
}
