//! A cluster and a Docker Engine whose services write all the time. The records are the real ones.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::records::{Host, Replica};
use lockstep_cluster::scheduling::features;
use lockstep_cluster::state::{HostView, Versioned, View, Vm};
use lockstep_hypervisor::status::Role;
use lockstep_operations::protect::{check_conflicts, check_holder, choose_hosts};
use lockstep_operations::services::marked;
use lockstep_spec::VmSpec;
use lockstep_spec::supervised::Versions;
use lockstep_store::catalogue::{Catalogue, NodeRecord};
use lockstep_store::growth::INITIAL_BYTES;
use lockstep_transport::features::{Feature, Features};

use super::files::volume_of;
use crate::{Move, Recorded, Saved};

pub const ENGINE: &str = "here";

/// A service, and how many of its writes a volume has.
pub type Writes = (String, u64);

#[derive(Clone, Debug, Default)]
pub struct DockerContainer {
    pub image: String,
    pub is_running: bool,
    pub is_barred: bool,
}

#[derive(Clone, Debug, Default)]
pub struct World {
    pub view: View,
    pub catalogue: Catalogue,
    pub networks: BTreeSet<String>,
    /// The services that run in each VM.
    pub running: BTreeMap<String, BTreeSet<String>>,
    /// Whether guests replace their containers, unlike those of release 0.8.
    pub replaces_containers: bool,
    /// The containers that the guest of each VM has.
    pub versions: BTreeMap<String, Versions>,
    /// The VMs in the middle of a failover.
    pub failing_over: BTreeSet<String>,
    pub listed: BTreeSet<String>,
    pub interrupted: BTreeSet<String>,
    pub stop_timeouts: BTreeMap<String, u64>,
    pub record: Option<Move>,
    pub recorded: Recorded,
    pub containers: BTreeMap<String, DockerContainer>,
    /// How many writes of a service each copy of its volume has: lockstep's by their numbers, Docker's by their names.
    pub in_store: BTreeMap<u64, Writes>,
    pub in_docker: BTreeMap<String, u64>,
    /// The snapshot before the last update, with the writes in each of its volumes.
    pub snapshot: Option<(Saved, BTreeMap<String, Writes>)>,
    /// How many writes each service has acknowledged.
    pub acknowledged: BTreeMap<String, u64>,
}

pub fn members(spec: &VmSpec) -> Vec<String> {
    let program = spec.program();
    match program.containers.is_empty() {
        true => Vec::from_iter(program.service.as_ref().map(|service| service.name.clone())),
        false => program.containers.iter().map(|container| container.name.clone()).collect(),
    }
}

fn versioned<T>(is: T) -> Option<Versioned<T>> {
    Some(Versioned { is, version: 0 })
}

impl World {
    /// Three hosts, each with so much memory.
    pub fn new(capacity_mib: u64) -> Self {
        let mut world = World::default();
        for name in ["x", "y", "z"] {
            let host = Host { name: name.into(), capacity_mib, labels: [features::label()].into(), ..Host::default() };
            world.view.hosts.insert(name.into(), HostView { record: Some(host), ..HostView::default() });
        }
        let (address, nbd, process, log_node, site, archive) = Default::default();
        world.catalogue.nodes.insert(1, NodeRecord { address, nbd, process, log_node, site, archive });
        world
    }

    pub fn spec(&self, vm: &str) -> anyhow::Result<VmSpec> {
        Ok(self.view.vms.get(vm).and_then(|it| it.spec.clone()).with_context(|| format!("there is no VM `{vm}`"))?.is)
    }

    /// Writes a record, unless a request would refuse it.
    pub fn specify(&mut self, vm: &str, spec: VmSpec) -> anyhow::Result<()> {
        check_conflicts(&self.view, vm, &spec)?;
        let next = spec.at_next_boot();
        ensure!(next.membership().iter().flat_map(|it| it.networks.keys()).all(|it| self.networks.contains(it)));
        for service in members(&next) {
            check_holder(&self.view, vm, &volume_of(&service), None)?;
            if !self.catalogue.volumes.contains_key(&volume_of(&service)) {
                self.create_volume(&volume_of(&service), (service, 0))?;
            }
        }
        self.install(vm, spec);
        Ok(())
    }

    pub fn install(&mut self, vm: &str, spec: VmSpec) {
        self.networks.extend(spec.membership().into_iter().flat_map(|it| it.networks.keys().cloned()));
        let created = || Vm {
            placement: versioned(Placement { ended: Some("created".into()), ..Placement::default() }),
            ..Vm::default()
        };
        self.view.vms.entry(vm.into()).or_insert_with(created).spec = versioned(spec);
    }

    pub fn create_volume(&mut self, name: &str, data: (String, u64)) -> anyhow::Result<u64> {
        self.catalogue.create(name, INITIAL_BYTES, &[1])?;
        let number = self.catalogue.volume(name)?.number;
        self.in_store.insert(number, data);
        Ok(number)
    }

    pub fn delete_volume(&mut self, name: &str) -> anyhow::Result<()> {
        let is_user = |vm: &Vm| !vm.has_ended() && vm.spec.as_ref().is_some_and(|it| it.is.volumes().contains(name));
        ensure!(!self.view.vms.values().any(is_user), "the volume `{name}` is in use");
        self.in_store.remove(&self.catalogue.volume(name)?.number);
        Ok(self.catalogue.delete(name)?)
    }

    pub fn set_aside(&mut self, name: &str) -> anyhow::Result<()> {
        let Some(volume) = self.catalogue.volumes.get(name) else { return Ok(()) };
        Ok(self.catalogue.rename(name, &format!("{name}.old{:x}", volume.number))?)
    }

    pub fn take_snapshot(&mut self) {
        let specs =
            self.view.vms.iter().filter_map(|(name, vm)| Some((name.clone(), (vm.spec.clone()?.is, !vm.has_ended()))));
        let vms = BTreeMap::from_iter(specs);
        let volumes = BTreeSet::from_iter(vms.values().flat_map(|(spec, _)| spec.volumes()));
        let data = |name: &String| (name.clone(), self.in_store[&self.catalogue.volumes[name].number].clone());
        self.snapshot =
            Some((Saved { vms, volumes: volumes.clone(), ..Saved::default() }, volumes.iter().map(data).collect()));
    }

    /// Changes which services of a pod start at a boot.
    pub fn mark(&mut self, vm: &str, change: impl Fn(&mut Vec<String>)) -> anyhow::Result<()> {
        let spec = marked(self.spec(vm)?, change);
        self.view.vms.entry(vm.into()).or_default().spec = versioned(spec);
        Ok(())
    }

    pub fn restarts_in_place(&self, vm: &str) -> bool {
        self.replaces_containers && !self.is_down(vm) && self.spec(vm).is_ok_and(|spec| spec.next_boot.is_none())
    }

    pub fn is_down(&self, vm: &str) -> bool {
        self.view.vms.get(vm).is_none_or(Vm::has_ended)
    }

    fn place(&mut self, vm: &str) -> anyhow::Result<()> {
        let hosts = choose_hosts(&self.view, vm, &self.spec(vm)?, true)?;
        let (standby, state) = (hosts.standby.ok().flatten(), self.view.vms.entry(vm.into()).or_default());
        let features = Features::from_iter(Feature::OF_REPLICAS.iter().copied()).to_string();
        let known = Replica { generation: 1, features, ..Replica::default() };
        let replica = |host: &String, role| Replica { host: host.clone(), role, ..known.clone() };
        state.replicas =
            vec![replica(&hosts.primary, if standby.is_some() { Role::Primary } else { Role::Unprotected })];
        state.replicas.extend(standby.iter().map(|host| replica(host, Role::Backup)));
        state.placement = versioned(Placement { primary: Some(hosts.primary), standby, ..Placement::default() });
        Ok(())
    }

    /// Boots a VM with what waits in its record. A pod starts no service.
    pub fn boot(&mut self, vm: &str) -> anyhow::Result<()> {
        self.mark(vm, Vec::clear)?;
        let spec = self.spec(vm)?.booted();
        self.specify(vm, spec.clone())?;
        self.place(vm)?;
        let alone = members(&spec).into_iter().filter(|_| spec.program().containers.is_empty());
        self.running.insert(vm.into(), alone.collect());
        self.versions.insert(vm.into(), spec.versions());
        Ok(())
    }

    pub fn stop(&mut self, vm: &str) {
        self.running.remove(vm);
        self.versions.remove(vm);
        self.failing_over.remove(vm);
        if let Some(state) = self.view.vms.get_mut(vm) {
            state.placement = versioned(Placement { ended: Some("stopped".into()), ..Placement::default() });
            state.replicas.clear();
        }
    }

    /// The VMs that the host has run are without a primary until a step waits for them.
    pub fn lose_host(&mut self, host: &str) {
        self.view.hosts.entry(host.into()).or_default().record = None;
        for (name, vm) in &mut self.view.vms {
            if vm.runner().is_some_and(|runner| runner.host == host) {
                self.failing_over.insert(name.clone());
            } else if vm.standbys().any(|standby| standby.host == host) {
                vm.replicas[0].role = Role::Unprotected;
            }
            vm.replicas.retain(|replica| replica.host != host);
        }
    }

    pub fn await_failover(&mut self, vm: &str) -> anyhow::Result<()> {
        if self.failing_over.remove(vm) { self.place(vm) } else { Ok(()) }
    }

    /// Lets each service that runs acknowledge a write. Fails if one runs twice or on old data, or if no copy has all that
    /// a service has acknowledged.
    pub fn serve(&mut self) -> anyhow::Result<()> {
        let mut served = BTreeSet::new();
        let in_vms = self.running.values().flatten().map(|service| (service, false));
        let in_docker = self.containers.iter().filter(|(_, it)| it.is_running).map(|(service, _)| (service, true));
        for (service, is_container) in in_vms.chain(in_docker) {
            ensure!(served.insert(service), "`{service}` runs twice");
            let writes = match is_container {
                true => self.in_docker.entry(volume_of(service)).or_default(),
                false => &mut self.in_store.entry(self.catalogue.volume(&volume_of(service))?.number).or_default().1,
            };
            let acknowledged = self.acknowledged.entry(service.clone()).or_default();
            ensure!(writes == acknowledged, "`{service}` runs with {writes} of its {acknowledged} writes");
            (*writes, *acknowledged) = (*writes + 1, *writes + 1);
        }
        for (service, &writes) in self.acknowledged.iter().filter(|(_, writes)| **writes > 0) {
            let is_stored = self.in_store.values().any(|(own, copy)| own == service && *copy == writes);
            ensure!(is_stored || self.in_docker.get(&volume_of(service)) == Some(&writes), "`{service}` has lost data");
        }
        Ok(())
    }

    /// What a user sees: each service with its place, its image, and whether it runs.
    pub fn summary(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (vm, state) in &self.view.vms {
            let spec = &state.spec.as_ref().expect("each VM has one").is;
            let running = self.running.get(vm).cloned().unwrap_or_default();
            lines.push(format!("{vm}: {:?} {:?} {running:?}", spec.guest.as_ref().map(|it| &it.root), spec.publish));
            lines.extend(self.versions.get(vm).map(|versions| format!("{versions:?}")));
        }
        let running = self.containers.iter().filter(|(_, container)| container.is_running);
        lines.extend(running.map(|(service, container)| format!("{service} in Docker: {}", container.image)));
        lines.push(format!("{:?} {:?}", self.record.as_ref().map(|record| record.phase), self.recorded));
        lines
    }
}
