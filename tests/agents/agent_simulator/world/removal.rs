//! An operator removes a VM and creates it again, while one of its hosts is away.

use lockstep_cluster::state::Versioned;
use lockstep_spec::VmSpec;

use super::{InjectedBug, Machine, Part, Proc, World};

impl Machine {
    /// Whether a process belongs to an earlier VM of this name.
    pub(super) fn is_orphan(&self, proc: &Proc) -> bool {
        proc.number <= self.last_earlier_process
    }
}

impl World {
    /// The hosts that have a process of a VM.
    pub fn hosts_of(&self, name: &str) -> Vec<String> {
        self.machines[name].procs.iter().filter(|proc| proc.dead.is_none()).map(|proc| proc.host.clone()).collect()
    }

    /// Ends the processes of a VM on all hosts but `away`, removes it, and creates another with the same name.
    pub fn remove_and_create(&mut self, name: &str, away: &str) {
        let machine = self.machines.get_mut(name).unwrap();
        for proc in Vec::from_iter(machine.procs.extract_if(.., |proc| proc.host != away)) {
            self.ended(name, &proc);
        }
        let mut view = self.view();
        let old = view.vms.remove(name).unwrap();
        if self.injected_bug != InjectedBug::GenerationsRestart {
            self.removed.is = view.removed_with(name, old.generation()).is;
        }
        self.removed.version += 1;
        view.removed = Some(self.removed.clone());
        let first = view.first_records(name, None);
        let spec = VmSpec {
            disk: Some(format!("/new{}", self.round).parse().unwrap()),
            ..old.spec.unwrap().is.at_next_boot()
        };
        let machine = self.machines.get_mut(name).unwrap();
        machine.vm.spec = Some(Versioned { is: spec, version: 0 });
        machine.vm.placement = first.clone().map(|first| Versioned { is: first.placement, version: 0 });
        (machine.register, machine.last_earlier_process) = (first.map(|first| first.register), self.next);
        (machine.end, machine.has_guest) = (None, false);
    }

    /// Whether the agent of a host has acted on a view from before a removal, so that its writes are overtaken.
    pub(super) fn has_missed_removal(&self, host: &str) -> bool {
        self.nodes[host].surveyed.removed.as_ref().is_some_and(|seen| seen.version != self.removed.version)
    }

    /// Checks that no process of a removed VM has a part in the new one.
    pub fn removed_vms_stay_removed(&self) {
        let view = self.view();
        for (name, machine) in &self.machines {
            for orphan in machine.procs.iter().filter(|proc| machine.is_orphan(proc)) {
                let wins = machine.register.as_ref().is_some_and(|claim| claim.host == orphan.number);
                assert!(!wins, "a removed VM has won the register of {name}: {orphan:?}");
                let runs = view.vms[name].runner().is_some_and(|runner| runner.process.pid == orphan.number as u32);
                assert!(!runs, "a removed VM is said to run {name}: {orphan:?}");
                let protects = |proc: &Proc| !machine.is_orphan(proc) && proc.part == Part::Live(Some(orphan.number));
                assert!(!machine.procs.iter().any(protects), "a removed VM protects {name}: {orphan:?}");
            }
        }
    }

    /// Whether a process of a removed VM is left.
    pub fn has_orphans(&self) -> bool {
        self.machines.values().any(|machine| machine.procs.iter().any(|proc| machine.is_orphan(proc)))
    }
}
