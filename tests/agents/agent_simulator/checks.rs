//! Checks the simulated cluster: each new placement, the state at any time, and the state at the end.

use std::collections::BTreeMap;

use lockstep_cluster::records::placement::Why;
use lockstep_cluster::scheduling::filter::on_host;
use lockstep_cluster::scheduling::scheduler::{Act, Place, decide};
use lockstep_cluster::scheduling::times::{Times, restart_pause_ns};
use lockstep_cluster::state::{Condition, View, Vm};
use lockstep_replication::ReleaseOn;

use super::world::{Machine, Part, ROUND_NS, World};

/// Checks that these VMs may be on one host together.
fn fits(host: &str, capacity_mib: u64, vms: &BTreeMap<&String, &Vm>) {
    let spec = |vm: &Vm| vm.spec.as_ref().unwrap().is.clone();
    let sum: u64 = vms.values().map(|vm| spec(vm).memory_mib).sum();
    assert!(sum <= capacity_mib, "{sum} MiB are on {host}, which has {capacity_mib}: {:?}", vms.keys());
    for (name, vm) in vms {
        let avoid = spec(vm).avoid;
        let meets = vms.keys().find(|other| avoid.contains(**other));
        assert!(meets.is_none(), "{name} meets {meets:?} on {host}");
    }
}

impl World {
    /// Checks a placement before it takes effect.
    pub(super) fn is_sane(&self, saw: &View, place: &Place) {
        let placement = &place.placement;
        let primary = placement.primary.as_ref();
        assert!(primary.is_none() || primary != placement.standby.as_ref(), "both sides on one host: {place:?}");
        let machine = &self.machines[&place.vm];
        let before = machine.vm.placement.as_ref().map(|placement| placement.is.clone()).unwrap_or_default();
        let runner = saw.vms[&place.vm].runner();
        let spec = &machine.vm.spec.as_ref().unwrap().is;
        // A host that already had another role for this VM is not a new choice.
        let new = placement.standby.as_ref().filter(|host| before.standby.as_ref() != Some(*host));
        if let Some(host) = new.filter(|host| !saw.vms[&place.vm].replicas.iter().any(|replica| replica.host == **host))
        {
            let out = placement.out(host).filter(|out| out.why == Why::Lost);
            if let (Some(out), Some(seen)) = (out, &saw.hosts[host].record) {
                let silent = out.is_of(&seen.process, seen.beat);
                assert!(!silent, "a host that was lost and has not shown itself: {place:?}");
            }
        }
        for host in &place.added {
            // Include all placements that were written before.
            let mut placed: BTreeMap<&String, &Vm> =
                self.machines.iter().map(|(name, machine)| (name, &machine.vm)).collect();
            placed.retain(|name, vm| {
                **name == place.vm || vm.placement.as_ref().is_some_and(|it| it.is.names(host) && it.is.ended.is_none())
            });
            let runs_there = runner.is_some_and(|runner| runner.host == *host || runner.peer.as_ref() == Some(host));
            if !runs_there {
                fits(host, self.nodes[host].first.capacity_mib, &placed);
            }
            let has_a_side = saw.vms[&place.vm].replicas.iter().any(|replica| replica.host == *host);
            let record = &self.nodes[host].record;
            if let Some(runner) = runner.filter(|runner| runner.host != *host) {
                assert_eq!(self.nodes[&runner.host].record.cpu, record.cpu, "another kind of processor: {place:?}");
            }
            if has_a_side {
                continue;
            }
            for (key, value) in &spec.require {
                assert_eq!(record.labels.get(key), Some(value), "a label is missing: {place:?}");
            }
        }
        if before.boot != placement.boot && before.ended.is_some() {
            let (round, crashed) = machine.end.expect("a guest that has ended");
            assert!(spec.restart && crashed, "booted again although it is to stay down: {place:?}");
            let pause_ns = (self.round - round) * ROUND_NS;
            assert!(place.spec.is_some() || pause_ns >= restart_pause_ns(before.crashes), "no pause: {place:?}");
        } else if before.boot != placement.boot && placement.boot.is_some_and(|after| after > 0) {
            let after = placement.boot.unwrap();
            let is_fenced = spec.log.as_ref().is_some_and(|log| log.release_on != ReleaseOn::Backup);
            // A backup may have joined after the agents had given it up. If it is silent, the register alone stops it.
            let is_awaited =
                |host: &String| before.names(host) || before.out(host).is_none() || saw.hosts.contains_key(host);
            let holder = machine
                .procs
                .iter()
                .find(|it| (it.has_guest(after) && is_awaited(&it.host)) || (it.may_answer(after) && !is_fenced));
            assert!(holder.is_none(), "booted anew while {holder:?} has it");
            assert!(spec.restart);
        }
    }

    /// Checks the conditions that hold at any time.
    pub(super) fn holds(&self) {
        for (name, machine) in &self.machines {
            let held = machine.register.as_ref().map_or(0, |claim| claim.generation);
            // A live process of an older generation is on a stopped host, and will end when it resumes.
            let live = machine.procs.iter().filter(|proc| proc.dead.is_none() && matches!(proc.part, Part::Live(_)));
            let live: Vec<_> = live.filter(|proc| proc.generation >= held).collect();
            assert!(live.len() <= 1, "two hosts run {name}: {live:?}");
            let disk = &machine.vm.spec.as_ref().unwrap().is.disk;
            assert!(live.iter().all(|proc| proc.disk == *disk), "backups of {name} would get {disk:?}: {live:?}");
        }
        for (host, node) in &self.nodes {
            let is_here =
                |machine: &&Machine| machine.procs.iter().any(|proc| proc.host == *host && proc.dead.is_none());
            let here: BTreeMap<&String, &Vm> = self
                .machines
                .iter()
                .filter(|(_, machine)| is_here(machine))
                .map(|(name, machine)| (name, &machine.vm))
                .collect();
            fits(host, node.first.capacity_mib, &here);
        }
    }

    /// Checks that of all agents with the same records, only one acts for a VM.
    pub fn one_agent_acts(&self) {
        let view = self.view();
        let mut acts: BTreeMap<String, Vec<&String>> = BTreeMap::new();
        let mut times = Times::default();
        times.poll(self.round * ROUND_NS, &view);
        for host in self.nodes.keys() {
            for act in decide(&view, host, &times) {
                let vm = match act {
                    Act::Place(place) => place.vm,
                    Act::Switch { vm, .. } => vm,
                };
                acts.entry(vm).or_default().push(host);
            }
        }
        for (vm, hosts) in acts {
            assert!(hosts.len() == 1, "{hosts:?} act for {vm}");
        }
    }

    /// Whether a VM runs, and is protected as far as the available hosts allow.
    pub(super) fn runs_as_specified(&self, name: &str, vm: &Vm) -> Result<(), String> {
        let has_backup = vm.spec.as_ref().unwrap().is.standbys > 0 && self.has_pair();
        if vm.condition() != if has_backup { Condition::Protected } else { Condition::Unprotected } {
            return Err(format!("{name} is {}: {vm:?}", vm.condition()));
        }
        let placement = &vm.placement.as_ref().unwrap().is;
        if (placement.wish.is_some() && self.has_pair()) || placement.leaving.is_some() {
            return Err(format!("{name} is on its way: {placement:?}"));
        }
        let runner = vm.runner().unwrap();
        if placement.primary.as_ref() != Some(&runner.host) || (has_backup && placement.standby != runner.peer) {
            return Err(format!("{name} is not where it is placed: {vm:?}"));
        }
        if vm.replicas.len() != 1 + usize::from(has_backup) {
            return Err(format!("{name} has sides too many: {:?}", vm.replicas));
        }
        Ok(())
    }

    /// Whether all VMs do, and no host is overbooked.
    pub fn is_settled(&self) -> Result<(), String> {
        let view = self.view();
        view.vms.iter().try_for_each(|(name, vm)| self.runs_as_specified(name, vm))?;
        for host in self.nodes.keys() {
            let sum: u64 = on_host(&view, host).values().sum();
            if sum > self.nodes[host].record.capacity_mib {
                return Err(format!("{host} has {sum} MiB on it"));
            }
        }
        Ok(())
    }
}
