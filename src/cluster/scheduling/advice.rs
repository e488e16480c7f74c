//! Tells the operator what is wrong with a VM and what to do about it. It uses the same view and the same rules as the
//! agents' decisions.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use lockstep_hypervisor::status::Role;
use lockstep_replication::ReleaseOn;
use lockstep_spec::VmSpec;
use lockstep_spec::program::ServiceId;

use super::filter::{Fitting, PlacementErrors, Wanted};
use super::room::Room;
use super::scheduler::boots_alone;
use super::times::{Times, boots, restart_pause_ns};
use crate::records::Host;
use crate::records::placement::{Placement, Why};
use crate::state::{View, Vm};

fn list<'a>(hosts: impl IntoIterator<Item = &'a String>) -> String {
    let hosts: BTreeSet<&str> = hosts.into_iter().map(String::as_str).collect();
    hosts.into_iter().collect::<Vec<_>>().join(", ")
}

/// The command that boots a VM which has ended.
pub fn boot_command(name: &str, spec: &VmSpec) -> String {
    let program = spec.next_program();
    let others: String = program.containers.iter().skip(1).map(|other| format!(" {}", other.name)).collect();
    match program.own_service() {
        Some(ServiceId { project, name: service, .. }) => {
            format!("lockstep compose -p {project} start {service}{others}")
        }
        None => format!("lockstep protect {name} --boot-anew"),
    }
}

/// What ends the wait of a new VM for its first standby.
fn remedies_for_first_standby(name: &str, spec: &VmSpec) -> String {
    let step = match spec.program().service {
        Some(_) => "put `x-lockstep: {backups: 0}` into its Compose file, and repeat the command".into(),
        None => format!("lockstep protect {name} --backups 0"),
    };
    format!("Start or add another host (lockstep cluster token), or run it unprotected: {step}")
}

/// Prints the remedies, unless this command has: it may check and await several VMs, each several times.
pub fn warn_of_first_standby(name: &str, spec: &VmSpec, reasons: &PlacementErrors) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let remedies = remedies_for_first_standby(name, spec);
    if PRINTED.lock().unwrap_or_else(PoisonError::into_inner).insert(remedies.clone()) {
        note!("no host can be its standby yet, and its guest starts only with a standby: {reasons}. {remedies}");
    }
}

/// Why no host can be the first standby for which a new VM waits.
pub fn lacks_first_standby(view: &View, name: &str) -> Option<PlacementErrors> {
    let vm = view.vms.get(name).filter(|vm| vm.runner().is_none() && vm.is_to_boot() && !boots_alone(vm))?;
    let (spec, placement) = (&vm.spec.as_ref()?.is, &vm.placement.as_ref()?.is);
    let primary =
        placement.primary.as_deref().filter(|_| placement.standby.is_none() && !placement.asked && !vm.has_ended())?;
    Fitting { view, times: &Times::default() }.choose(&Wanted { vm: name, spec, other: Some(primary) }, None).err()
}

/// The message about a VM. `times` may know what the guests need. `None`: there is nothing to report.
pub fn advice(view: &View, times: &Times, name: &str) -> Option<String> {
    let vm = view.vms.get(name)?;
    if vm.register.is_none() && vm.runner().is_some_and(|runner| runner.generation > 0) {
        return Some("its register is lost, so no failover is possible (lockstep register --help)".into());
    }
    let spec = &vm.spec.as_ref()?.is;
    let placement = vm.placement.as_ref().map(|placement| &placement.is);
    if !view.hosts.values().any(|host| host.record.is_some()) {
        return Some("no agent runs, so this VM is not managed (lockstep agent)".into());
    }
    let fitting = Fitting { view, times };
    let anew = format!("lockstep protect {name} --boot-anew");
    if let Some(placement) = placement
        && let Some(end) = &placement.ended
    {
        if placement.is_to_restart(spec) {
            let (kind, ends) = (if placement.has_crashed() { "crash" } else { "end" }, placement.ends_in_a_row());
            let pause_s = restart_pause_ns(ends) / 1_000_000_000;
            return Some(format!("{end}; {kind} {ends} in a row, so it is booted again after {pause_s} s"));
        }
        let boot = boot_command(name, spec);
        if placement.boot.is_none() && vm.last_winner().is_none() {
            return Some(format!("{end}, and never started; to start it: {boot}"));
        }
        if placement.has_crashed() && spec.restarts() {
            return Some(format!("{end}; --restart {} is used up. To boot it again: {boot}", spec.restart_name()));
        }
        return Some(format!("{end}; to boot it again: {boot}"));
    }
    let Some(runner) = vm.runner() else {
        return is_not_running(vm, &fitting, &Wanted { vm: name, spec, other: None }, &anew);
    };
    let placement = placement?;
    if runner.role == Role::Unprotected && spec.standbys > 0 && placement.standby.is_none() {
        let wanted = Wanted { vm: name, spec, other: Some(&runner.host) };
        let view = &Room::of(view, times).for_standby_of(view, name);
        if let Err(reasons) = (Fitting { view, times }).choose(&wanted, None) {
            return Some(format!("no host can be its standby: {reasons}"));
        }
    }
    if let Some(wish) = &placement.wish {
        return Some(format!("on its way to {}", list(std::iter::once(&wish.primary).chain(&wish.standby))));
    }
    placement.note.clone().or_else(|| unreachable(view, name)).or_else(|| pending(spec))
}

/// Why clients do not reach a VM through some hosts.
pub fn unreachable(view: &View, name: &str) -> Option<String> {
    let agents = view.hosts.values().filter_map(|host| host.record.as_ref());
    let lacks_lan = |agent: &Host| {
        let vm = view.vms.get(name).filter(|vm| vm.replicas.iter().any(|replica| replica.host == agent.name))?;
        super::lan::check(agent, None, &vm.spec.as_ref()?.is).err()
    };
    let reason = |agent: &Host| lacks_lan(agent).or_else(|| agent.unreachable.get(name).cloned());
    let reasons = agents.filter_map(|agent| Some(format!("on {}: {}", agent.name, reason(agent)?)));
    reasons.reduce(|all, reason| format!("{all}; {reason}"))
}

/// What waits for the next boot.
fn pending(spec: &VmSpec) -> Option<String> {
    spec.next_boot.as_ref().map(|_| format!("its next boot changes the {}", spec.pending_changes().join(", ")))
}

/// Which hosts to start after a restore has failed. `None`: there are none.
fn hosts_for_restore(view: &View, placement: &Placement) -> Option<String> {
    let lost = placement.out.iter().filter(|out| out.why == Why::Lost && view.agent(&out.host).is_none());
    lost.map(|out| format!("{} ({})", out.host, out.text)).reduce(|all, host| format!("{all} or {host}"))
}

fn is_not_running(vm: &Vm, fitting: &Fitting, wanted: &Wanted, anew: &str) -> Option<String> {
    let placement = vm.placement.as_ref().map(|placement| &placement.is);
    let held = vm.register.as_ref().map_or(0, |claim| claim.generation);
    let booting = boots(vm);
    let is_silent = |host: &&String| fitting.view.agent(host).is_none();
    if let Some(placement) = placement.filter(|placement| placement.boot == Some(held) && placement.asked) {
        let hosts = placement.hosts().chain(placement.out.iter().map(|out| &out.host));
        let silent = list(hosts.filter(is_silent));
        return (!silent.is_empty()).then(|| {
            format!("it boots with its new settings when {silent} are back. Only if they do not boot it: {anew}")
        });
    }
    if booting || placement.map_or(held == 0, |placement| placement.boot == Some(held)) {
        let standby = placement.and_then(|placement| placement.standby.as_ref());
        let primary = placement.and_then(|placement| placement.primary.as_deref());
        if primary.is_some() && (standby.is_some() || boots_alone(vm)) {
            return None;
        }
        let reasons = fitting.choose(&Wanted { other: primary, ..*wanted }, None).err()?;
        if primary.is_none() {
            return Some(format!("no host can boot it: {reasons}"));
        }
        let remedies = remedies_for_first_standby(wanted.vm, wanted.spec);
        return Some(format!("no host can be its first standby, for which it waits: {reasons}. {remedies}"));
    }
    let failed =
        placement.filter(|it| it.restore.is_some()).and_then(|it| it.out.iter().rfind(|out| out.why == Why::Failed));
    let failure = failed.map(|out| format!("; {} has failed: {}", out.host, out.text)).unwrap_or_default();
    let cure = failed.and(placement).and_then(|placement| hosts_for_restore(fitting.view, placement));
    let cure = cure.map(|hosts| format!("; start {hosts}")).unwrap_or_default();
    let asking = vm.replicas.iter().filter(|replica| replica.role == Role::Waiting);
    let asking: Vec<&String> = asking.map(|replica| &replica.host).collect();
    if !asking.is_empty() && placement.is_some_and(|placement| placement.restore.is_some()) {
        return Some(format!("{} restores it from its log{cure}{failure}", list(asking)));
    }
    if !asking.is_empty() {
        return Some(format!("{} has its state, and waits for the arbiter's answer", list(asking)));
    }
    let holder = vm.register.iter().map(|claim| &claim.host_name);
    let hosts = Vec::from_iter(placement.into_iter().flat_map(|placement| placement.hosts()).chain(holder));
    let (name, silent, hosts) = (wanted.vm, list(hosts.iter().copied().filter(is_silent)), list(hosts));
    let restore = placement.and_then(|placement| placement.restore);
    if placement.is_some_and(|placement| placement.asked) && !silent.is_empty() {
        let has_log = wanted.spec.log.is_some() && restore != Some(held);
        let step = if has_log { format!("restore {name} --replace") } else { format!("restart {name}") };
        return Some(format!("lost; start {silent}, which may still run it. Only if it runs nowhere: lockstep {step}"));
    }
    if let Some(log) = &wanted.spec.log {
        // After an attempt, the register and the placement name the host that has made it.
        let lost =
            if restore.is_some() { "lost with its hosts".into() } else { format!("lost with its hosts ({hosts})") };
        return Some(match fitting.choose(wanted, None) {
            Err(reasons) => format!("{lost}{cure}; no host can restore it from its log: {reasons}"),
            Ok(_) if log.release_on == ReleaseOn::Backup && restore.is_none() => {
                format!("lost; it is restored from its log when {hosts} are back and none of them runs it")
            }
            Ok(_) => format!("{lost}{cure}; another one restores it from its log{failure}"),
        });
    }
    if wanted.spec.at_next_boot().guest.is_none() {
        return Some(format!("lost with its hosts ({hosts}); it was booted by hand, and can only be booted so again"));
    }
    if wanted.spec.restart {
        return Some(format!("lost; it is booted again when {hosts} are back and none of them runs it"));
    }
    Some(format!("lost with its hosts ({hosts}). Only if none of them runs it when they are back: {anew}"))
}

#[cfg(test)]
mod tests {
    use lockstep_arbiter::Claim;

    use super::*;
    use crate::records::Replica;

    #[test]
    fn a_vm_that_cannot_fail_over_is_not_passed_over_in_silence() {
        let replica = Replica { host: "a".into(), role: Role::Primary, generation: 2, ..Replica::default() };
        let mut view = View::default();
        view.vms.insert("vm".into(), Vm { replicas: vec![replica], ..Vm::default() });
        assert!(advice(&view, &Default::default(), "vm").is_some_and(|advice| advice.contains("its register is lost")));
        let claim = Claim { generation: 2, host: 1, host_name: "a".into(), shared_with: None, control: None };
        view.vms.get_mut("vm").expect("it is there").register = Some(claim);
        assert_eq!(advice(&view, &Default::default(), "vm"), None);
    }
}
