//! Running comes before protection: keeps room for the VMs that are down and are to run again.
//!
//! Each such VM claims a host. No new standby takes its memory there, and if it is taken, standbys give way. The claims
//! are not stored. Each agent derives them from the view, and removes the standbys of the VMs that it is responsible for.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use lockstep_spec::VmSpec;

use super::filter::{Fitting, Wanted, on_host};
use super::sick_disk::Sickness;
use super::times::Times;
use crate::records::placement::{Placement, Why};
use crate::state::{View, Vm};

/// The claims in a view.
#[derive(Default)]
pub(super) struct Room {
    /// The view as if all were met. `None`: there are none.
    claimed: Option<View>,
    /// The standbys that give way, by their VMs.
    displaced: BTreeMap<String, Displaced>,
}

/// A standby that gives way.
pub(super) struct Displaced {
    pub hosts: BTreeSet<String>,
    /// The VM that needs its room.
    pub by: String,
}

/// The settings with which a VM is to run again, if it has no host for that. A new VM takes nothing from the others.
fn awaited_spec(vm: &Vm) -> Option<VmSpec> {
    let (spec, placement) = (&vm.spec.as_ref()?.is, &vm.placement.as_ref()?.is);
    let held = Some(vm.last_winner().filter(|_| vm.runner().is_none())?.generation);
    match (&placement.ended, &placement.primary) {
        (Some(_), _) => placement.is_to_restart(spec).then(|| spec.at_next_boot()),
        (None, None) if placement.restore == held => Some(spec.clone()),
        (None, None) => (placement.boot == held).then(|| spec.at_next_boot()),
        (None, Some(_)) => None,
    }
}

/// The VMs whose standbys on this host can give way. Those that are leaving already come last.
fn standbys_on<'a>(view: &'a View, host: &str) -> Vec<&'a str> {
    let can_give_way = |name: &&str| {
        let vm = &view.vms[*name];
        // A primary without an agent may be dead, and then its standby is all that is left.
        let agent = vm.runner().filter(|runner| runner.host != host).and_then(|runner| view.agent(&runner.host));
        let is_managed = vm.placement.as_ref().is_some_and(|it| it.is.primary.as_deref() != Some(host));
        is_managed && vm.spec.is_some() && agent.is_some()
    };
    let mut standbys = Vec::from_iter(on_host(view, host).into_keys().filter(can_give_way));
    standbys.sort_by_key(|name| !is_placed(&view.vms[*name], host));
    standbys
}

fn is_placed(vm: &Vm, host: &str) -> bool {
    vm.placement.as_ref().is_some_and(|placement| placement.is.names(host))
}

fn remove_standby(view: &mut View, name: &str, host: &str) {
    let Some(vm) = view.vms.get_mut(name) else { return };
    vm.replicas.retain(|replica| replica.host != host);
    let Placement { standby, leaving, .. } = &mut vm.placement.get_or_insert_default().is;
    [standby, leaving].into_iter().for_each(|part| _ = part.take_if(|named| named == host));
}

/// Standbys that must leave a host before a VM fits there, of which none could stay. `None`: it never fits.
fn in_the_way(view: &View, times: &Times, wanted: &Wanted, host: &str) -> Option<Vec<String>> {
    let fits = |view: &View| Fitting { view, times }.fits(wanted, host).is_ok();
    if fits(view) {
        return Some(Vec::new());
    }
    let standbys = Some(standbys_on(view, host)).filter(|standbys| !standbys.is_empty())?;
    let mut trial = view.clone();
    standbys.iter().for_each(|name| remove_standby(&mut trial, name, host));
    if !fits(&trial) {
        return None;
    }
    let must_leave = |name: &&str| {
        let without = trial.vms.insert((*name).into(), view.vms[*name].clone());
        let must_leave = !fits(&trial);
        trial.vms.extend(without.filter(|_| must_leave).map(|vm| ((*name).into(), vm)));
        must_leave
    };
    Some(standbys.into_iter().filter(must_leave).map(Into::into).collect())
}

impl Room {
    pub fn of(view: &View, times: &Times) -> Self {
        let (mut claimed, mut displaced) = (Cow::Borrowed(view), BTreeMap::new());
        for (name, spec) in view.vms.iter().filter_map(|(name, vm)| Some((name, awaited_spec(vm)?))) {
            let claimed = claimed.to_mut();
            // The claim outlasts the pause after a failure. Otherwise the standbys would come and go with each attempt.
            let before = std::mem::take(&mut claimed.vms.entry(name.clone()).or_default().placement);
            let before = before.unwrap_or_default().is;
            let wanted = Wanted { vm: name, spec: &spec, other: None };
            let options = view.hosts.keys().filter_map(|host| {
                let (agent, standbys) = (view.agent(host)?, in_the_way(claimed, times, &wanted, host)?);
                let is_unwell = Sickness::of(agent).is_some() || spec.net.is_some() && agent.uplink == Some(false);
                // For the same reason, it moves to another host ever more rarely.
                let failures = before.out(host).filter(|out| out.why == Why::Failed).map_or(1, |out| out.times.max(1));
                let cost = standbys.iter().filter(|name| is_placed(&view.vms[*name], host)).count();
                Some((failures.ilog2(), is_unwell, cost, host, standbys))
            });
            let Some((.., host, standbys)) = options.min() else { continue };
            for standby in standbys {
                remove_standby(claimed, &standby, host);
                let new = || Displaced { hosts: BTreeSet::new(), by: name.clone() };
                displaced.entry(standby).or_insert_with(new).hosts.insert(host.clone());
            }
            let vm = claimed.vms.entry(name.clone()).or_default();
            vm.placement.get_or_insert_default().is.primary = Some(host.clone());
            vm.spec.get_or_insert_default().is = spec;
        }
        Room { claimed: if let Cow::Owned(view) = claimed { Some(view) } else { None }, displaced }
    }

    /// The view in which to look for a host for the standby of the VM `name`.
    pub fn for_standby_of<'a>(&self, view: &'a View, name: &str) -> Cow<'a, View> {
        let Some(mut claimed) = self.claimed.clone() else { return Cow::Borrowed(view) };
        // The VM may have a claim itself, which it is about to use.
        claimed.vms.extend(view.vms.get(name).map(|vm| (name.into(), vm.clone())));
        Cow::Owned(claimed)
    }

    pub fn displaced(&self, vm: &str) -> Option<&Displaced> {
        self.displaced.get(vm)
    }
}
