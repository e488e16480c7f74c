//! Combines all that an ensemble stores about a cluster into one view.

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use lockstep_arbiter::Claim;
use lockstep_arbiter::register::from_text;
use lockstep_arbiter::removed::RemovedVms;
use lockstep_arbiter::zookeeper::{Session, Sessions};
use lockstep_hypervisor::status::{Role, VolumeStatus};
use lockstep_replication::phase::Phase;
use lockstep_spec::VmSpec;
use lockstep_spec::document::Document;
use lockstep_spec::program::Program;
use serde::Serialize;

use super::error::ClusterError;
use super::raw_nodes::Tree;
use crate::records::attached_images::GuestId;
use crate::records::paths::{Paths, host_of, node_of, vm_of};
use crate::records::placement::Placement;
use crate::records::{Host, Replica};

/// The hosts and VMs of a cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    /// The hosts by name: those whose agents run, and those that only appear in the records of replicas.
    pub hosts: BTreeMap<String, HostView>,
    /// The VMs, by name.
    pub vms: BTreeMap<String, Vm>,
    /// The versions of the hosts' reservations, by host.
    pub reservations: BTreeMap<String, i32>,
    /// The record of the removed VMs, if there is one that can be read.
    pub removed: Option<Versioned<RemovedVms>>,
    /// The replicas of removed VMs, whose hosts were away. They belong to none of the `vms`.
    pub orphans: Vec<Replica>,
    /// Nodes that hold no record that this program understands, with the reason.
    pub unreadable: Vec<(String, String)>,
    /// The VMs whose specifications are among those, with the reason. They are not VMs that run by hand.
    pub unreadable_specs: BTreeMap<String, Versioned<String>>,
}

/// A host.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HostView {
    /// The record of its agent; `None` if none runs.
    pub record: Option<Host>,
    /// The VMs that it runs.
    pub runs: Vec<String>,
    /// The VMs that it protects.
    pub protects: Vec<String>,
    /// Memory of the guests on it, in MiB, as far as known.
    pub guests_mib: u64,
    /// The host's processor type.
    pub cpu: Option<String>,
}

/// The content of a node that is written by compare-and-set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versioned<D> {
    /// The content.
    pub is: D,
    /// The node's version.
    pub version: i32,
}

/// A VM.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Vm {
    /// The register's value; `None` if there is none or it cannot be read.
    pub register: Option<Claim>,
    /// What the VM's owner wants; `None` if an operator runs the VM by hand.
    pub spec: Option<Versioned<VmSpec>>,
    /// The hosts of its replicas, as the agents have agreed.
    pub placement: Option<Versioned<Placement>>,
    /// The VM's replicas. The one that runs the VM is first.
    pub replicas: Vec<Replica>,
}

/// The condition of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Condition {
    /// No host runs it.
    Down,
    /// The VM's replicas wait: for a standby before the first start, or for the arbiter.
    Waiting,
    /// The VM runs, and would be lost with its host.
    Unprotected,
    /// The VM runs, and its state is being sent to a standby.
    Joining,
    /// The VM runs, and would survive the loss of its host.
    Protected,
}

impl std::fmt::Display for Condition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Condition::Down => "down",
            Condition::Waiting => "waiting",
            Condition::Unprotected => "unprotected",
            Condition::Joining => "joining",
            Condition::Protected => "protected",
        })
    }
}

impl Vm {
    /// The program of its guest. Without a specification, it has no settings.
    pub fn program(&self) -> &Program {
        self.spec.as_ref().map_or(Program::none(), |spec| spec.is.program())
    }

    /// The program of the VM's guest from the next boot on.
    pub fn next_program(&self) -> &Program {
        self.spec.as_ref().map_or(Program::none(), |spec| spec.is.next_program())
    }

    /// The guest that it has, has had last, or is about to boot.
    pub fn guest_id(&self) -> GuestId {
        let boot = self.placement.as_ref().and_then(|placement| placement.is.boot);
        GuestId { vm: self.spec.as_ref().and_then(|spec| spec.is.id), boot }
    }

    /// Whether the agents have recorded the end of its guest.
    pub fn has_ended(&self) -> bool {
        self.placement.as_ref().is_some_and(|placement| placement.is.ended.is_some())
    }

    /// Whether the agents have recorded the end of the VM's guest, and are not to boot it again.
    pub fn stays_down(&self) -> bool {
        let both = self.spec.as_ref().zip(self.placement.as_ref());
        self.has_ended() && both.is_some_and(|(spec, placement)| !placement.is.is_to_restart(&spec.is))
    }

    /// Whether the agents are about to boot it.
    pub fn is_to_boot(&self) -> bool {
        let Some(spec) = &self.spec else { return false };
        self.placement.as_ref().map(|placement| &placement.is).map_or(self.generation() == 0, |it| {
            // A primary uses the permission up before its guest starts.
            let waits =
                self.replicas.iter().any(|it| matches!(it.state, Phase::Waiting | Phase::Claiming | Phase::Preparing));
            it.is_to_restart(&spec.is) || (it.ended.is_none() && (waits || it.boot == Some(self.generation())))
        })
    }

    /// Whether the VM was lost with all its replicas, and has neither a log nor a restart policy to bring it back.
    pub fn is_lost_for_good(&self) -> bool {
        let Some((spec, placement)) = self.spec.as_ref().zip(self.placement.as_ref()) else { return false };
        let is_lost = placement.is.lost == Some(self.generation()) && placement.is.boot != placement.is.lost;
        is_lost && self.replicas.is_empty() && !self.has_ended() && spec.is.log.is_none() && !spec.is.restarts()
    }

    /// The newest generation in the register and in all records.
    pub fn generation(&self) -> u64 {
        let told = self.replicas.iter().map(|replica| replica.generation).max().unwrap_or(0);
        told.max(self.register.as_ref().map_or(0, |claim| claim.generation))
    }

    /// Whether this replica's record is outdated, because another one runs the VM now. A record may remain for some
    /// seconds after its process has ended.
    pub fn is_over(&self, replica: &Replica) -> bool {
        runs(replica) && replica.generation < self.generation()
    }

    /// The replica that runs the VM.
    pub fn runner(&self) -> Option<&Replica> {
        self.replicas.iter().find(|replica| runs(replica) && !self.is_over(replica))
    }

    /// The replicas that protect the VM, or are joining.
    pub fn standbys(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|replica| replica.role == Role::Backup && !self.is_replaced(replica))
    }

    /// Whether another standby protects the VM, in a later generation. The record of a dead one remains for a while.
    fn is_replaced(&self, standby: &Replica) -> bool {
        self.runner().is_some_and(|runner| {
            let has_other = runner.peer.as_ref().is_some_and(|peer| *peer != standby.host);
            runner.role == Role::Primary && has_other && (1..runner.generation).contains(&standby.generation)
        })
    }

    /// The volume that is its disk, if it has fewer copies than it shall have.
    pub fn degraded_volume(&self) -> Option<&VolumeStatus> {
        self.runner()?.volume.as_ref().filter(|volume| volume.is_degraded())
    }

    /// Whether the VM has its standby, but its disk lacks copies. The agents have nothing to do then, so this is no
    /// [`Condition`]. People are told instead of "protected".
    pub(crate) fn is_degraded(&self) -> bool {
        self.condition() == Condition::Protected && self.degraded_volume().is_some()
    }

    /// The VM's state, for people.
    pub fn state(&self) -> String {
        if self.is_degraded() { "degraded".into() } else { self.condition().to_string() }
    }

    /// The VM's condition.
    pub fn condition(&self) -> Condition {
        match self.runner() {
            Some(replica) if replica.role == Role::Primary => Condition::Protected,
            Some(replica) if matches!(replica.state, Phase::Transferring | Phase::Joining) => Condition::Joining,
            Some(_) => Condition::Unprotected,
            None if self.replicas.iter().any(|replica| replica.role == Role::Waiting) => Condition::Waiting,
            None => Condition::Down,
        }
    }
}

fn runs(replica: &Replica) -> bool {
    // A replica may begin with this record, whatever its role.
    let is_starting = replica.state == Phase::Unknown && replica.generation == 0;
    matches!(replica.role, Role::Primary | Role::Unprotected) && !is_starting
}

impl View {
    /// The record of a host's agent, if that runs.
    pub fn agent(&self, host: &str) -> Option<&Host> {
        self.hosts.get(host)?.record.as_ref()
    }

    /// The records of all agents that run.
    pub fn agents(&self) -> impl Iterator<Item = &Host> {
        self.hosts.values().filter_map(|host| host.record.as_ref())
    }

    /// Fails if a specification cannot be read, or if one that `matters` has a setting of a later release. Whatever
    /// chooses VMs by their specifications would skip such a VM.
    pub fn check_specs(&self, matters: impl Fn(&str, &Vm) -> bool) -> anyhow::Result<()> {
        let chosen = self.vms.iter().filter(|(name, vm)| matters(name, vm)).map(|(name, _)| name);
        self.unreadable_specs.keys().chain(chosen).try_for_each(|name| self.check_spec(name))
    }

    /// Like `check_specs`, for the VMs that may belong to a Compose project.
    pub fn check_project(&self, project: &str) -> anyhow::Result<()> {
        self.check_specs(|_, vm| vm.next_program().service.as_ref().is_some_and(|service| service.project == project))
    }

    /// Like `check_specs`, for one VM.
    pub fn check_spec(&self, name: &str) -> anyhow::Result<()> {
        if let Some(Versioned { is: why, .. }) = self.unreadable_specs.get(name) {
            bail!(
                "the record of the VM `{name}` is unusable: {why}. Use the release that has written it, or give \
                 up the VM and keep its volumes: lockstep rm --force {name}"
            );
        }
        let mut spec = self.vms.get(name).into_iter().flat_map(|vm| &vm.spec);
        spec.try_for_each(|spec| spec.is.check_decoded())
            .with_context(|| format!("the VM `{name}` needs a later release"))
    }

    /// Reads the view in the state that this session's server knows.
    pub async fn read(sessions: &Sessions, session: &Session) -> Result<View, ClusterError> {
        Ok(View::of(&Tree::read(sessions, session).await?, &Paths::below(sessions.root())))
    }

    /// Builds the view from the nodes.
    pub fn of(tree: &Tree, paths: &Paths) -> View {
        let mut view = View::default();
        for (node, held) in tree.below(&paths.hosts()) {
            let Some(host) = view.document::<Host>(format!("{}/{node}", paths.hosts()), &held.data) else { continue };
            // A host has one agent. If a second one runs, prefer the record under the host's own name.
            if host.process.number.is_empty() || node_of(&host.name) == node || !view.hosts.contains_key(&host.name) {
                let (name, cpu) = (host.name.clone(), Some(host.cpu.clone()));
                view.hosts.insert(name, HostView { record: Some(host), cpu, ..HostView::default() });
            }
        }
        for (node, held) in tree.below(&paths.reservations()) {
            view.reservations.insert(host_of(node), held.version);
        }
        for (node, _) in tree.below(&paths.vms()) {
            let name = vm_of(node);
            let mut vm = Vm::default();
            let path = paths.register(&name);
            if let Some(held) = tree.get(&path) {
                match from_text(&name, &held.data) {
                    Ok(claim) => vm.register = Some(claim),
                    Err(flaw) => view.unreadable.push((path, flaw.to_string())),
                }
            }
            let path = paths.spec(&name);
            match tree.get(&path).map(|held| (held.spec(), held.version)) {
                Some((Ok(spec), version)) => vm.spec = Some(Versioned { is: spec.clone(), version }),
                Some((Err(why), version)) => {
                    view.unreadable.push((path, why.clone()));
                    view.unreadable_specs.insert(name.clone(), Versioned { is: why.clone(), version });
                }
                None => {}
            }
            vm.placement = view.versioned(tree, paths.placement(&name));
            let replicas = paths.replicas(&name);
            let read = tree
                .below(&replicas)
                .filter_map(|(node, held)| view.document(format!("{replicas}/{node}"), &held.data));
            vm.replicas = read.collect();
            view.vms.insert(name, vm);
        }
        if let Some(held) = tree.get(&paths.removed()) {
            match RemovedVms::from_bytes(&held.data) {
                Ok(is) => view.removed = Some(Versioned { is, version: held.version }),
                Err(error) => view.unreadable.push((paths.removed(), error.to_string())),
            }
        }
        view.separate_orphans();
        view.put_together();
        view
    }

    fn document<D: Document>(&mut self, path: String, bytes: &[u8]) -> Option<D> {
        match D::from_bytes(bytes) {
            Ok(document) => Some(document),
            Err(error) => {
                self.unreadable.push((path, error.to_string()));
                None
            }
        }
    }

    fn versioned<D: Document>(&mut self, tree: &Tree, path: String) -> Option<Versioned<D>> {
        let held = tree.get(&path)?;
        let version = held.version;
        self.document(path, &held.data).map(|is| Versioned { is, version })
    }

    /// After this call, reads on this session return everything that was written before the call.
    pub async fn renew(sessions: &Sessions, session: &Session) -> Result<(), ClusterError> {
        let (location, root) = (sessions.location(), sessions.root());
        let failed = |source| ClusterError::Read { location: location.into(), path: root.into(), source };
        session.barrier(root).await.map_err(failed)
    }

    /// Sorts the replicas, and counts what runs on each host.
    pub fn put_together(&mut self) {
        for vm in self.vms.values_mut() {
            let newest = vm.generation();
            vm.replicas.sort_by_key(|replica| (!(runs(replica) && replica.generation == newest), replica.host.clone()));
        }
        for (name, vm) in &self.vms {
            let runner = vm.runner();
            for replica in &vm.replicas {
                let host = self.hosts.entry(replica.host.clone()).or_default();
                if runner == Some(replica) {
                    host.runs.push(name.clone());
                } else if vm.standbys().any(|standby| standby == replica) {
                    host.protects.push(name.clone());
                }
                host.guests_mib += replica.memory_mib.unwrap_or(0);
                host.cpu.get_or_insert_with(|| replica.cpu.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(host: &str, role: Role, state: Phase, generation: u64) -> Replica {
        Replica { host: host.into(), role, state, generation, memory_mib: Some(64), ..Replica::default() }
    }

    fn vm(register: u64, replicas: &[Replica]) -> Vm {
        let claim = Claim { generation: register, host: 1, host_name: "a".into(), shared_with: None, control: None };
        Vm { register: (register > 0).then_some(claim), replicas: replicas.to_vec(), ..Vm::default() }
    }

    #[test]
    fn a_replica_that_has_not_reported_yet_does_not_run_the_vm() {
        assert_eq!(vm(0, &[replica("b", Role::Unprotected, Phase::Unknown, 0)]).runner(), None);
    }

    #[test]
    fn a_vm_is_still_to_boot_when_its_primary_has_just_won() {
        let placement = Some(Versioned { is: Placement { boot: Some(0), ..Placement::default() }, version: 0 });
        let won = vm(1, &[replica("a", Role::Waiting, Phase::Claiming, 0)]);
        assert!(Vm { spec: Some(Versioned::default()), placement, ..won }.is_to_boot());
    }

    #[test]
    fn how_a_vm_is() {
        let protected = replica("a", Role::Primary, Phase::Protected, 1);
        let standby = replica("b", Role::Backup, Phase::Following, 1);
        for (vm, condition) in [
            (vm(0, &[]), Condition::Down),
            (vm(3, &[replica("a", Role::Retired, Phase::Stopped, 2)]), Condition::Down),
            (vm(0, &[replica("a", Role::Waiting, Phase::Waiting, 0)]), Condition::Waiting),
            (vm(1, &[protected.clone(), standby.clone()]), Condition::Protected),
            (vm(1, &[replica("a", Role::Unprotected, Phase::Unprotected, 1), standby.clone()]), Condition::Unprotected),
            (vm(1, &[replica("a", Role::Unprotected, Phase::Joining, 1), standby.clone()]), Condition::Joining),
            // The primary died a moment ago, and its record is still there. First no host runs the VM, then the standby
            // does.
            (vm(2, &[protected.clone(), replica("b", Role::Waiting, Phase::Asking, 1)]), Condition::Waiting),
            (
                vm(2, &[protected.clone(), replica("b", Role::Unprotected, Phase::Unprotected, 2)]),
                Condition::Unprotected,
            ),
            (
                vm(0, &[protected.clone(), replica("b", Role::Unprotected, Phase::Unprotected, 2)]),
                Condition::Unprotected,
            ),
        ] {
            assert_eq!(vm.condition(), condition, "{vm:?}");
        }
        let after = vm(2, &[protected, replica("b", Role::Unprotected, Phase::Unprotected, 2)]);
        assert_eq!(after.runner().map(|replica| replica.host.as_str()), Some("b"));
        assert!(after.is_over(&after.replicas[0]) && !after.is_over(&after.replicas[1]));
    }

    #[test]
    fn a_backup_that_was_replaced_protects_nothing() {
        let primary = Replica { peer: Some("c".into()), ..replica("a", Role::Primary, Phase::Protected, 2) };
        let standby = |host, generation| replica(host, Role::Backup, Phase::Following, generation);
        let mut view = View::default();
        view.vms.insert("vm".into(), vm(2, &[primary, standby("b", 1), standby("c", 2)]));
        view.put_together();
        assert_eq!(view.vms["vm"].standbys().map(|standby| standby.host.as_str()).collect::<Vec<_>>(), ["c"]);
        assert_eq!(["b", "c"].map(|host| view.hosts[host].protects.len()), [0, 1]);
    }

    #[test]
    fn what_is_on_which_host() {
        let mut view = View::default();
        let over = replica("a", Role::Primary, Phase::Protected, 1);
        view.vms.insert(
            "one".into(),
            vm(
                2,
                &[
                    over,
                    replica("b", Role::Primary, Phase::Protected, 2),
                    replica("c", Role::Backup, Phase::Following, 2),
                ],
            ),
        );
        view.vms.insert("two".into(), vm(1, &[replica("c", Role::Unprotected, Phase::Unprotected, 1)]));
        view.hosts.insert("d".into(), HostView { record: Some(Host::default()), ..HostView::default() });
        view.put_together();
        let of = |host: &str| {
            (view.hosts[host].runs.join(","), view.hosts[host].protects.join(","), view.hosts[host].guests_mib)
        };
        assert_eq!(of("a"), ("".into(), "".into(), 64));
        assert_eq!(of("b"), ("one".into(), "".into(), 64));
        assert_eq!(of("c"), ("two".into(), "one".into(), 128));
        assert_eq!(of("d"), ("".into(), "".into(), 0));
        assert_eq!(view.vms["one"].replicas[0].host, "b", "who runs it comes first");
    }
}
