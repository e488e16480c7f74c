//! The liveness property: with a majority of the arbiters, each VM runs, or its advice names the step that it waits for.

use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::scheduling::advice::advice;
use lockstep_cluster::scheduling::times::boots;
use lockstep_cluster::state::{Versioned, Vm};
use lockstep_replication::ReleaseOn;

use super::world::World;

/// The only reasons for which a VM may stay down.
enum Excuse {
    /// Its guest has ended or was lost, and its owner wants no restart after that.
    NoPolicy,
    /// It is new, and there is one host.
    FirstStandby,
    /// This silent host may still run it, or boot it with old settings, and no log would fence that.
    Silent(String),
}

impl World {
    fn excuse(&self, name: &str, vm: &Vm) -> Option<Excuse> {
        let (machine, spec, placement) = (&self.machines[name], &vm.spec.as_ref()?.is, &vm.placement.as_ref()?.is);
        let held = machine.register.as_ref().map_or(0, |claim| claim.generation);
        if machine.procs.iter().any(|proc| proc.has_guest(held) && self.is_up(&proc.host)) {
            return None;
        }
        let silent = |host: &String| (!self.is_up(host)).then(|| Excuse::Silent(host.clone()));
        if placement.ended.is_some() {
            return (!spec.restart || machine.end.is_some_and(|(_, crashed)| !crashed)).then_some(Excuse::NoPolicy);
        }
        if placement.boot == Some(held) && spec.next_boot.is_some() {
            return placement.hosts().chain(placement.out.iter().map(|out| &out.host)).find_map(silent);
        }
        if placement.boot == Some(held) || boots(vm) {
            return (placement.boot == Some(0) && spec.standbys > 0 && !self.has_pair())
                .then_some(Excuse::FirstStandby);
        }
        match &spec.log {
            None if !spec.restart => Some(Excuse::NoPolicy),
            Some(log) if log.release_on != ReleaseOn::Backup && machine.has_guest => None,
            _ => placement.hosts().chain(machine.register.as_ref().map(|claim| &claim.host_name)).find_map(silent),
        }
    }

    /// Whether the property holds now.
    pub fn is_live(&self) -> Result<(), String> {
        let view = self.view();
        for (name, vm) in &view.vms {
            let words = match self.excuse(name, vm) {
                Some(Excuse::NoPolicy) => "--boot-anew".into(),
                Some(Excuse::FirstStandby) => "--backups 0".into(),
                Some(Excuse::Silent(host)) => host,
                None => {
                    self.runs_as_specified(name, vm)?;
                    continue;
                }
            };
            let advice = advice(&view, &Default::default(), name).unwrap_or_default();
            if !advice.contains(&words) || !advice.contains("lockstep ") {
                return Err(format!("the advice for {name} lacks `{words}` or a command: {advice}: {vm:?}"));
            }
        }
        Ok(())
    }

    /// An operator switches the silent hosts off, and takes the step for each VM that stays down.
    pub fn follow_advice(&mut self) {
        for host in self.hosts() {
            if !self.is_up(&host) {
                self.kill_host(&host);
            }
        }
        for (name, vm) in &self.view().vms {
            let Some(excuse) = self.excuse(name, vm) else { continue };
            let stays_new = vm.generation() == 0 && !self.has_pair();
            let records = &mut self.machines.get_mut(name).unwrap().vm;
            if stays_new || matches!(excuse, Excuse::FirstStandby) {
                let spec = records.spec.as_mut().unwrap();
                (spec.is.standbys, spec.version) = (0, spec.version + 1);
            }
            if !matches!(excuse, Excuse::FirstStandby) {
                let Versioned { is, version } = records.placement.as_mut().unwrap();
                *is = Placement { number: is.number + 1, boot: Some(vm.generation()), ..Placement::default() };
                *version += 1;
            }
            self.count(match excuse {
                Excuse::NoPolicy => "VMs without a policy",
                Excuse::FirstStandby => "waits for a first standby",
                Excuse::Silent(_) => "waits for a silent host",
            });
        }
    }
}
