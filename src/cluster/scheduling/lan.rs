//! Which hosts can give a VM its address on the LAN. Each agent has a label for each such address: its subnet there, or
//! why it has none.

use std::collections::BTreeMap;

use lockstep_hypervisor::net::lan::{ALTERNATIVES, Interface};

use crate::records::Host;
use crate::spec::Spec;
use crate::spec::address::Address;
use crate::state::{View, Vm};

const FAILURE: &str = "no: ";
/// In place of the subnet, if the host has no address there.
const UNNUMBERED: &str = "yes";

fn on_lan(spec: &Spec) -> Option<Address> {
    spec.address().filter(|address| !address.is_routed)
}

fn label(Address { ip, parent, .. }: &Address) -> String {
    let parent = parent.as_ref().map(|name| format!("@{name}")).unwrap_or_default();
    format!("lan-{}{parent}", ip.map_or("dhcp".into(), |ip| ip.to_string()))
}

/// The addresses that these VMs have, or get at their next boots, by their labels.
pub(crate) fn wanted<'a>(vms: impl Iterator<Item = &'a Vm>) -> BTreeMap<String, Address> {
    let specs = vms.filter_map(|vm| Some(&vm.spec.as_ref()?.is));
    let all = specs.flat_map(|spec| [on_lan(spec), spec.next_boot.as_ref().and_then(|_| on_lan(&spec.at_next_boot()))]);
    all.flatten().map(|address| (label(&address), address)).collect()
}

/// The value of the label of a host that has found this.
pub(crate) fn value(found: anyhow::Result<Interface>) -> String {
    found
        .map_or_else(|error| format!("{FAILURE}{error:#}"), |interface| interface.subnet().unwrap_or(UNNUMBERED.into()))
}

/// The host's subnet, or why it has none. `None`: the VM is on no LAN, or the agent has not looked yet.
fn report<'a>(agent: &'a Host, spec: &Spec) -> Option<Result<&'a str, &'a str>> {
    let value = agent.labels.get(&label(&on_lan(spec)?))?;
    Some(value.strip_prefix(FAILURE).map_or(Ok(value), Err))
}

/// Whether a host has a link to the VM's LAN, if that is known.
pub(crate) fn has_link(agent: &Host, spec: &Spec) -> Option<bool> {
    report(agent, spec).map(|report| report.is_ok())
}

/// Fails unless this host is on the VM's LAN, together with the `other` host of its pair.
pub(crate) fn check(agent: &Host, other: Option<&Host>, spec: &Spec) -> Result<(), String> {
    let theirs = other.and_then(|other| Some((&other.name, report(other, spec)?.ok()?)));
    match report(agent, spec).transpose()?.zip(theirs) {
        Some((own, (other, theirs))) if own != theirs && ![own, theirs].contains(&UNNUMBERED) => {
            Err(format!("it is in {own} and {other} in {theirs}, so they have no common segment: {ALTERNATIVES}"))
        }
        _ => Ok(()),
    }
}

/// Why the hosts that run now could never boot this VM with its address.
pub(crate) fn obstacle(view: &View, spec: &Spec) -> Option<String> {
    on_lan(spec)?;
    let agents = Vec::from_iter(view.hosts.values().filter_map(|host| host.record.as_ref()));
    let partners = |first| agents.iter().filter(|agent| check(agent, Some(first), spec).is_ok()).count();
    let best =
        agents.iter().copied().filter(|agent| has_link(agent, spec) != Some(false)).max_by_key(|agent| partners(agent));
    let reasons =
        agents.iter().filter_map(|agent| Some(format!("{}: {}", agent.name, check(agent, best, spec).err()?)));
    let reasons = Vec::from_iter(reasons);
    (!reasons.is_empty() && agents.len() - reasons.len() <= spec.backups as usize).then(|| reasons.join("; "))
}
