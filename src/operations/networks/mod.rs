//! The networks between a cluster's VMs. [`local`] has those of `run`.
//!
//! One record lists the networks, and each member has its place in its own specification. Whoever gives a VM a network or
//! an address also rewrites that record, in the same transaction. So two VMs never get one address, and no network is
//! removed while a VM joins it.

pub mod linking;
pub mod local;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::state::watcher::Following;
use lockstep_cluster::state::writer::Written;
use lockstep_cluster::state::{Versioned, View};
use lockstep_docker::links::{PROJECT_LABEL, tables};
use lockstep_hypervisor::net::user::membership::{self, Member, Membership};
use lockstep_hypervisor::net::user::router::Directory;
use lockstep_spec::VmSpec;
use lockstep_spec::card::Card;
use lockstep_spec::document::{Document, MAX_BYTES, VERSION};
use serde::{Deserialize, Serialize};

use super::orders::Managed;

/// The record of a cluster's networks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    version: u32,
    names: BTreeSet<String>,
}

impl Default for Record {
    fn default() -> Self {
        Record { version: VERSION, names: BTreeSet::new() }
    }
}

impl Document for Record {
    fn version(&self) -> u32 {
        self.version
    }
}

/// A network, as it is listed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Network {
    /// The network's name.
    pub name: String,
    /// The network's VMs.
    pub members: Vec<ListedMember>,
    /// The hosts on which it is linked to Docker's.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<ListedLink>,
}

/// A [`Network`] on one host's Docker Engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ListedLink {
    /// The host whose Docker network is linked.
    pub host: String,
    /// Why it is down.
    pub problem: Option<String>,
    /// Docker's containers in that network.
    pub containers: Vec<ListedContainer>,
}

/// A container in a [`ListedLink`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ListedContainer {
    /// The container's name.
    pub name: String,
    /// The container's project in Docker Compose.
    pub project: Option<String>,
    /// Where the VMs see it.
    pub address: Ipv4Addr,
    /// The container's further names in the network.
    pub aliases: BTreeSet<String>,
}

/// A VM in a [`Network`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ListedMember {
    /// The VM's name.
    pub vm: String,
    /// The VM's address.
    pub address: Ipv4Addr,
    /// The VM's other names in this network.
    pub aliases: BTreeSet<String>,
}

impl Network {
    fn of(name: String, all: &[Member]) -> Self {
        let listed = |Member { vm, membership, .. }: &Member| {
            let aliases = membership.networks.get(&name)?.clone();
            Some(ListedMember { vm: vm.clone(), address: membership.address, aliases })
        };
        Network { members: all.iter().filter_map(listed).collect(), name, links: Vec::new() }
    }

    /// Fails if it has members.
    fn check_unused(&self) -> anyhow::Result<()> {
        let names: Vec<String> = self.members.iter().map(|member| format!("`{}`", member.vm)).collect();
        ensure!(names.is_empty(), "the network `{}` is in use by {} (lockstep rm)", self.name, names.join(", "));
        Ok(())
    }
}

/// The first address for this VM that is not `taken`.
fn free_address(vm: &str, taken: &BTreeSet<Ipv4Addr>) -> anyhow::Result<Ipv4Addr> {
    membership::addresses_for(vm).find(|address| !taken.contains(address)).context("all addresses for VMs are in use")
}

fn membership_of(spec: &VmSpec) -> Option<Membership> {
    spec.membership().cloned()
}

/// The memberships that a VM has now, from its next boot on, and after a rollback.
fn memberships(spec: &VmSpec) -> impl Iterator<Item = Membership> + use<> {
    let all = [membership_of(spec), membership_of(&spec.at_next_boot())];
    all.into_iter().flatten().chain(spec.rolled_back().as_ref().and_then(membership_of))
}

/// The VMs that are in a network, by what `settings` makes of their specifications.
fn members(view: &View, settings: impl Fn(&VmSpec) -> Option<Membership>) -> Vec<Member> {
    let member = |(name, vm): (&String, &lockstep_cluster::state::Vm)| {
        let consoles = vm.replicas.iter().map(|replica| replica.control.clone()).collect();
        let mut member = Member::new(name.clone(), settings(&vm.spec.as_ref()?.is)?, consoles);
        // A standby may still take over, to send the guest's last packets.
        member.has_ended = vm.has_ended() && vm.replicas.is_empty();
        Some(member)
    };
    view.vms.iter().filter_map(member).collect()
}

/// The directory for a replica of `vm`. While no arbiter answers, the members stay as they are.
pub fn directory(vm: &str, sessions: Arc<Sessions>) -> Directory {
    Directory::new(vm, async move |listed| {
        let mut reports = tables::reports(&sessions).follow_or_empty();
        let following = Following::members(sessions);
        let (mut views, mut view) = (following.views(), None);
        loop {
            tokio::select! {
                Ok(()) = views.changed() => {}
                Ok(()) = reports.changed() => {}
                else => return,
            }
            view = views.borrow_and_update().as_ref().ok().map(|seen| seen.view.clone()).or(view);
            if let Some((view, reports)) = view.as_ref().zip(reports.borrow_and_update().clone()) {
                let containers = reports.iter().flat_map(|(host, report)| report.members(view, host));
                listed(&Vec::from_iter(members(view, membership_of).into_iter().chain(containers)));
            }
        }
    })
}

/// Gives `spec` the address that its VM has by the `known` specification. Returns whether it joins no further network.
/// Such a write needs no [`Reading`], so the services of a project do not overtake each other.
pub(super) fn readmit(known: &VmSpec, spec: &mut VmSpec) -> bool {
    let all = (membership_of(spec), membership_of(&known.at_next_boot()), memberships(known).next());
    let (Some(mut wanted), Some(next), Some(first)) = all else { return false };
    let is_member = wanted.networks.keys().all(|name| next.networks.contains_key(name));
    wanted.address = first.address;
    spec.net = Some(Card::member(wanted));
    is_member
}

/// The networks, and a state of the cluster that is no older than their record.
pub(crate) struct Reading {
    record: Option<Versioned<Record>>,
    view: Arc<View>,
}

impl Reading {
    pub async fn of(managed: &Managed) -> anyhow::Result<Self> {
        let record = managed.writer.read_networks().await?;
        managed.renewed().await?;
        Ok(Reading { record, view: managed.view()? })
    }

    fn record(&self) -> Record {
        self.record.as_ref().map(|record| record.is.clone()).unwrap_or_default()
    }

    /// The record as it is to be written, and the version that it replaces.
    fn changed(&self, change: impl FnOnce(&mut Record)) -> (Vec<u8>, Option<i32>) {
        let mut record = self.record();
        change(&mut record);
        (record.to_bytes(), self.record.as_ref().map(|record| record.version))
    }

    /// Checks that the networks of `spec` exist, and gives it an address: its earlier one, or a free one. Returns what
    /// must be written together with it.
    pub fn admit(&self, vm: &str, spec: &mut VmSpec) -> anyhow::Result<(Vec<u8>, Option<i32>)> {
        let mut membership = membership_of(spec).context("it is in no network")?;
        let record = self.record();
        if let Some(name) = membership.networks.keys().find(|name| !record.names.contains(*name)) {
            bail!("there is no network `{name}`: lockstep network create {name}");
        }
        let addresses = |is_own: bool| {
            let vms = self.view.vms.iter().filter(move |(name, _)| (*name == vm) == is_own);
            vms.filter_map(|(_, vm)| vm.spec.as_ref()).flat_map(|spec| memberships(&spec.is)).map(|it| it.address)
        };
        membership.address =
            addresses(true).next().map_or_else(|| free_address(vm, &addresses(false).collect()), Ok)?;
        spec.net = Some(Card::member(membership));
        Ok(self.changed(|_| ()))
    }
}

/// Lists the networks.
pub async fn list(managed: &Managed) -> anyhow::Result<Vec<Network>> {
    let reading = Reading::of(managed).await?;
    let all = members(&reading.view, membership_of);
    let sessions = &managed.writer.sessions;
    let (links, reports) = (tables::links(sessions).peek().await?, tables::reports(sessions).peek().await?);
    let listed = |name: String| {
        let link = |host: &String| {
            let report = reports.get(host);
            let fault = tables::current(&reading.view, host, report).and_then(|report| report.check(&name)).err();
            let containers =
                report.iter().flat_map(|report| report.containers_in(&name)).map(|(it, place)| ListedContainer {
                    name: it.listing.name.clone(),
                    project: it.listing.labels.get(PROJECT_LABEL).cloned(),
                    address: place.address,
                    aliases: place.aliases.clone(),
                });
            let mut containers = Vec::from_iter(containers);
            containers.sort_by(|one, other| one.name.cmp(&other.name));
            ListedLink { host: host.clone(), problem: fault.map(|fault| fault.to_string()), containers }
        };
        let links = links.iter().filter(|(_, it)| it.networks.contains(&name)).map(|(host, _)| link(host)).collect();
        Network { links, ..Network::of(name, &all) }
    };
    Ok(reading.record().names.into_iter().map(listed).collect())
}

/// Creates a network. `false`: there is one of this name.
pub async fn create(managed: &Managed, name: &str) -> anyhow::Result<bool> {
    membership::check_network(name).map_err(anyhow::Error::msg)?;
    // After a lost answer, the next attempt finds the work of this one.
    let mut is_new = false;
    loop {
        let reading = Reading::of(managed).await?;
        if reading.record().names.contains(name) {
            return Ok(is_new);
        }
        let (bytes, version) = reading.changed(|record| _ = record.names.insert(name.into()));
        ensure!(bytes.len() <= MAX_BYTES, "there are too many networks: their names fill {MAX_BYTES} bytes");
        is_new = true;
        if managed.writer.write_networks(&bytes, version).await? == Written::Done {
            return Ok(true);
        }
    }
}

/// Removes a network that no VM is in, nor boots into, with its links. `false`: there is none of this name.
pub async fn remove(managed: &Managed, name: &str) -> anyhow::Result<bool> {
    let mut has_existed = false;
    loop {
        let reading = Reading::of(managed).await?;
        if !reading.record().names.contains(name) {
            return Ok(has_existed);
        }
        reading.view.check_specs(|_, _| false)?;
        Network::of(name.into(), &members(&reading.view, membership_of)).check_unused()?;
        Network::of(name.into(), &members(&reading.view, |spec| membership_of(&spec.at_next_boot()))).check_unused()?;
        linking::unlink(managed, name, None).await?;
        let (bytes, version) = reading.changed(|record| _ = record.names.remove(name));
        has_existed = true;
        if managed.writer.write_networks(&bytes, version).await? == Written::Done {
            return Ok(true);
        }
    }
}

#[cfg(test)]
mod tests {
    use lockstep_cluster::state::Vm;

    use super::*;

    fn spec(membership: &Membership) -> VmSpec {
        VmSpec { net: Some(Card::member(membership.clone())), ..VmSpec::default() }
    }

    #[test]
    fn only_a_vm_that_joins_a_network_needs_the_record() {
        let member = |vm, network: &str| spec(&Membership::new(vm, [(network.into(), [].into())].into()));
        let (known, mut wanted) = (member("with another address", "app"), member("db", "app"));
        assert_ne!(wanted, known);
        assert!(readmit(&known, &mut wanted));
        assert_eq!(wanted, known);
        assert!(!readmit(&known, &mut member("db", "other")) && !readmit(&VmSpec::default(), &mut wanted));
    }

    #[test]
    fn a_vm_keeps_its_address_and_gets_none_that_another_may_boot_with() {
        let wanted = Membership::new("db", [("app".into(), [].into())].into());
        let admitted = |others: &[(&str, &VmSpec)], network: &str| {
            let vm = |spec: &VmSpec| Vm { spec: Some(Versioned { is: spec.clone(), version: 0 }), ..Vm::default() };
            let vms = others.iter().map(|(name, spec)| ((*name).into(), vm(spec))).collect();
            let record = Versioned { is: Record { names: [network.into()].into(), ..Record::default() }, version: 4 };
            let (reading, mut spec) =
                (Reading { record: Some(record), view: Arc::new(View { vms, ..View::default() }) }, spec(&wanted));
            assert_eq!(reading.admit("db", &mut spec)?.1, Some(4));
            anyhow::Ok(spec)
        };
        let (first, plain) = (spec(&wanted), VmSpec { guest: Some(Default::default()), ..VmSpec::default() });
        assert_eq!(admitted(&[], "app").unwrap(), first);
        let second = admitted(&[("other", &first)], "app").unwrap();
        assert_ne!(second, first);
        let left = VmSpec { net: first.net.clone(), ..plain.clone() }.until_boot_of(&plain).booted();
        for other in [plain.until_boot_of(&first), left] {
            assert_eq!(admitted(&[("other", &other)], "app").unwrap(), second);
        }
        assert_eq!(admitted(&[("db", &second)], "app").unwrap(), second);
        assert!(admitted(&[], "other").unwrap_err().to_string().contains("lockstep network create app"));
    }
}
