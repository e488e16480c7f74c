//! Chooses the hosts of each VM's replicas. The decisions are a function of the cluster's state as the agent sees it,
//! the agent's host, and how long each state has lasted.
//!
//! ```text
//!                    ┌─ a host runs it ──► does the chosen standby protect it? ── no ──► choose another
//!  a VM's placement ─┤                     does another host run it now? does an operator want to move it?
//!                    └─ no host runs it ─► has it never run? ──► choose where it boots
//!                                          has every host lost it? ──► choose where it is restored from its log
//!                                          has it no log, and is it to be restarted? ──► choose where it boots
//!                                          has its guest crashed, and is it to be restarted? ──► the same, after a pause
//! ```
//!
//! One agent is responsible for each VM: that of the host which runs it, or else the first one by name. Agents that see
//! different states may both believe that they are responsible. Then both write, but each write depends on the version
//! that its agent has read, so only one succeeds.
//!
//! A placement says where replicas are to be *started*. It does not decide which of them runs the VM; the VM's register
//! does.

use std::borrow::Cow;
use std::collections::BTreeSet;

use lockstep_hypervisor::status::Role;
use lockstep_replication::ReleaseOn;
use lockstep_replication::phase::Phase;
use lockstep_spec::VmSpec;

use super::filter::{Fitting, Wanted};
use super::room::Room;
use super::slow_hosts::{self, Remedy};
use super::times::{Times, boots, is_somewhere};
use crate::records::placement::{Out, Placement, Why};
use crate::records::{GuestEnd, Host, Replica};
use crate::state::{View, Vm};

/// The most placements of one decision. Each costs a pass over all VMs and a write, for which the agent's other work waits.
const MAX_PLACEMENTS: usize = 8;

/// An action for a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Act {
    /// Write its placement.
    Place(Box<Place>),
    /// Ask the replica at `control` to hand the VM over to its standby.
    Switch {
        /// The VM.
        vm: String,
        /// The console port of the replica that runs it.
        control: String,
        /// The version of the placement that requires this.
        version: i32,
    },
}

/// A placement that is to be written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The VM.
    pub vm: String,
    /// The version that it replaces; `None`: there is none yet.
    pub instead_of: Option<i32>,
    /// The version of the specification that it is based on.
    pub spec_version: i32,
    /// The placement.
    pub placement: Placement,
    /// The hosts that were not in the old placement.
    pub added: Vec<String>,
    /// The specification that is written with it, if the settings for the next boot take effect. Then no host is added.
    pub spec: Option<VmSpec>,
}

/// The host whose agent is responsible for a VM.
pub fn responsible<'a>(view: &'a View, vm: &Vm) -> Option<&'a str> {
    let has_agent = |host: &&'a String| view.hosts[*host].record.is_some();
    let runs = vm.runner().and_then(|replica| view.hosts.get_key_value(&replica.host));
    let runs = runs.map(|(host, _)| host).filter(has_agent);
    runs.or_else(|| view.hosts.keys().find(has_agent)).map(String::as_str)
}

/// Whether a VM's guest starts without a standby. Only a new VM waits for one that no host can be: nobody depends on it yet.
pub fn boots_alone(vm: &Vm) -> bool {
    let Some((spec, placement)) = vm.spec.as_ref().zip(vm.placement.as_ref()) else { return false };
    spec.is.standbys == 0 || (placement.is.boot > Some(placement.is.created_after) && placement.is.standby.is_none())
}

/// The actions of the agent of host `me`: at most one for each VM, and first for those that do not run. Further ones
/// follow from the result.
pub fn decide(view: &View, me: &str, times: &Times) -> Vec<Act> {
    decide_with(view, me, times, true)
}

/// Like `decide`. Only a simulator's injected bug does without `keeps_room`.
pub fn decide_with(view: &View, me: &str, times: &Times, keeps_room: bool) -> Vec<Act> {
    let room_in = |view: &View| if keeps_room { Room::of(view, times) } else { Room::default() };
    // A copy, so that the choice for each VM takes the new placements of earlier ones into account.
    let mut planned = Cow::Borrowed(view);
    let mut own = Vec::from_iter(view.vms.iter().filter(|(_, vm)| responsible(view, vm) == Some(me)));
    own.sort_by_key(|(_, vm)| vm.runner().is_some());
    let (mut acts, mut placements, mut room) = (Vec::new(), 0, None);
    for (name, _) in own {
        let case = Case::of(&planned, times, room.get_or_insert_with(|| room_in(&planned)), name);
        let Some(act) = case.and_then(Case::decide) else { continue };
        if let Act::Place(place) = &act
            && let Some(vm) = planned.to_mut().vms.get_mut(name)
        {
            vm.placement.get_or_insert_default().is = place.placement.clone();
            (placements, room) = (placements + 1, None);
        }
        acts.push(act);
        if placements == MAX_PLACEMENTS {
            break;
        }
    }
    acts
}

/// The decision about one VM.
struct Case<'a> {
    fitting: Fitting<'a>,
    room: &'a Room,
    name: &'a str,
    vm: &'a Vm,
    spec: &'a VmSpec,
    spec_version: i32,
    before: Placement,
    next: Placement,
    /// Whether the settings for the next boot take effect.
    changes_spec: bool,
}

/// The VM's replica on a host.
fn replica_on<'a>(vm: &'a Vm, host: &str) -> Option<&'a Replica> {
    vm.replicas.iter().find(|replica| replica.host == host)
}

impl<'a> Case<'a> {
    fn of(view: &'a View, times: &'a Times, room: &'a Room, name: &'a str) -> Option<Self> {
        let vm = view.vms.get(name)?;
        let spec = vm.spec.as_ref()?;
        let before = vm.placement.as_ref().map(|placement| placement.is.clone()).unwrap_or_default();
        let (fitting, next) = (Fitting { view, times }, before.clone());
        let (spec, spec_version) = (&spec.is, spec.version);
        Some(Case { fitting, room, name, vm, spec, spec_version, before, next, changes_spec: false })
    }

    fn decide(mut self) -> Option<Act> {
        let switch = match self.vm.runner() {
            // A standby has just gone live. Only its next record says whether the old primary protects it.
            Some(replica) if replica.state == Phase::Live => None,
            Some(replica) => self.it_runs(replica),
            None => {
                self.is_not_running();
                None
            }
        };
        let known = self.vm.placement.as_ref();
        if self.next == self.before {
            let version = known?.version;
            return switch.map(|replica| Act::Switch {
                vm: self.name.into(),
                control: replica.control.clone(),
                version,
            });
        }
        let parts = |of: &Placement| (of.primary.clone(), of.standby.clone(), of.asked, of.boot, of.restore);
        if parts(&self.next) != parts(&self.before) {
            self.next.number += 1;
        }
        let before: BTreeSet<&String> = self.before.hosts().collect();
        let added = self.next.hosts().filter(|host| !before.contains(host)).cloned().collect();
        Some(Act::Place(Box::new(Place {
            vm: self.name.into(),
            instead_of: known.map(|placement| placement.version),
            spec_version: self.spec_version,
            added,
            spec: self.changes_spec.then(|| self.spec.booted()),
            placement: self.next,
        })))
    }

    fn agent(&self, host: &str) -> Option<&'a Host> {
        self.fitting.view.agent(host)
    }

    /// Decides for a VM that `replica` runs. Returns `replica` if it is to hand the VM over to its standby now.
    fn it_runs(&mut self, replica: &'a Replica) -> Option<&'a Replica> {
        (self.next.ended, self.next.asked, self.next.restore) = (None, false, None);
        self.next.boot_error = None;
        if self.fitting.times.is_stable(self.name, &self.before) {
            (self.next.crashes, self.next.exits) = (0, 0);
        }
        let protector = replica.peer.clone().filter(|_| replica.role == Role::Primary);
        if self.next.primary.as_ref() != Some(&replica.host) {
            self.changed_hands(replica, protector.as_ref());
        }
        if self.gives_way(protector.as_ref()) {
            return None;
        }
        match protector {
            Some(protector) => self.it_is_protected(replica, protector),
            None => {
                self.it_is_unprotected(replica);
                None
            }
        }
    }

    /// Gives up a standby whose room a VM needs to run. Returns whether that is the one which protects this VM.
    fn gives_way(&mut self, protector: Option<&String>) -> bool {
        let Some(displaced) = self.room.displaced(self.name) else { return false };
        let is_displaced = |host: Option<&String>| host.is_some_and(|host| displaced.hosts.contains(host));
        if is_displaced(protector) || is_displaced(self.next.standby.as_ref()) {
            // The reconciler will ask it to leave.
            (self.next.standby, self.next.protected, self.next.leaving) = (None, false, None);
            self.give_up_wish(format!("`{}` needs the room", displaced.by));
        }
        is_displaced(protector)
    }

    fn changed_hands(&mut self, replica: &Replica, protector: Option<&String>) {
        let before = self.next.primary.replace(replica.host.clone());
        self.next.leaving.take_if(|leaving| *leaving == replica.host);
        if let Some(protector) = protector {
            // After a planned switch, or for a pair that an operator has started.
            (self.next.standby, self.next.protected, self.next.leaving) = (Some(protector.clone()), true, None);
            return;
        }
        if let Some(before) = before {
            self.leave_out(&before, Why::Lost, "it ran the VM and was lost".into());
            self.give_up_wish(format!("{before} was lost"));
        }
        // If another host was about to become the standby, it still is.
        if self.next.standby.as_ref() == Some(&replica.host) {
            (self.next.standby, self.next.protected) = (None, false);
        }
    }

    fn it_is_protected(&mut self, replica: &'a Replica, protector: String) -> Option<&'a Replica> {
        match self.next.standby.clone() {
            Some(standby) if standby == protector => {
                (self.next.protected, self.next.leaving) = (true, None);
                // Forget earlier failures of these two hosts: only failures in a row prolong an exclusion.
                self.next.out.retain(|out| out.host != protector && out.host != replica.host);
            }
            // The reconciler will ask the standby to leave.
            None if self.spec.standbys == 0 => return None,
            None => (self.next.standby, self.next.protected) = (Some(protector.clone()), true),
            Some(successor) => match self.trouble(&successor, true) {
                // The old standby protects the VM until the new one has joined.
                None => {
                    (self.next.leaving, self.next.protected) = (Some(protector), false);
                    return None;
                }
                Some((why, trouble)) => {
                    self.leave_out(&successor, why, trouble.clone());
                    self.give_up_wish(format!("{successor}: {trouble}"));
                    (self.next.standby, self.next.protected) = (Some(protector.clone()), true);
                    self.next.leaving = None;
                }
            },
        }
        if self.spec.standbys == 0 {
            (self.next.standby, self.next.protected, self.next.wish) = (None, false, None);
            return None;
        }
        if let Some(wish) = self.next.wish.clone() {
            let wanted = if wish.primary == replica.host { wish.standby.as_ref() } else { Some(&wish.primary) };
            match wanted {
                Some(wanted) if *wanted == protector && wish.primary == protector => return Some(replica),
                Some(wanted) if *wanted != protector => self.replace_standby(wanted, protector),
                _ => (self.next.wish, self.next.note) = (None, None),
            }
            return None;
        }
        if self.escapes_broken_disk(replica, &protector) {
            return Some(replica);
        }
        let is_cut_off = self.has_lan(&replica.host) == Some(false)
            || self.spec.net.is_some() && self.fitting.times.is_cut_off(&replica.host);
        if !is_cut_off && self.has_lan(&protector) != Some(false) {
            return self.escape_slow_host(replica, protector);
        }
        let reached = |host: &str| {
            let links = [self.has_lan(host), self.agent(host).and_then(|agent| agent.uplink)];
            links.contains(&Some(true)) && !links.contains(&Some(false))
        };
        if reached(&protector) {
            return Some(replica);
        }
        // The standby's host does not reach the guest's clients. Look for a third one that does.
        let question = Wanted { vm: self.name, spec: self.spec, other: Some(&replica.host) };
        if let Some(third) = self.choose(&question, None).filter(|third| reached(third)) {
            self.replace_standby(&third, protector);
        }
        None
    }

    fn has_lan(&self, host: &str) -> Option<bool> {
        super::lan::has_link(self.agent(host)?, self.spec)
    }

    /// Whether the VM is to leave a host whose disk can block it, for a standby that has no such trouble.
    fn escapes_broken_disk(&self, replica: &Replica, protector: &str) -> bool {
        self.can_run_on(protector) && self.fitting.times.has_better_disk(&replica.host, protector)
    }

    /// Whether the VM would be served after a switch to its standby.
    fn can_run_on(&self, protector: &str) -> bool {
        // The guest would stand still for a standby that does not reach the arbiters, and so has no record.
        let follows = replica_on(self.vm, protector).is_some_and(|standby| standby.state == Phase::Following);
        let is_cut_off = self.spec.net.is_some() && self.agent(protector).is_some_and(|it| it.uplink == Some(false));
        follows && !is_cut_off && self.has_lan(protector) != Some(false)
    }

    /// Takes the pair off a slow host or link. Returns `replica` if it is to hand the VM over to its standby.
    fn escape_slow_host(&mut self, replica: &'a Replica, protector: String) -> Option<&'a Replica> {
        let (own, standby) = (self.agent(&replica.host)?, self.agent(&protector)?);
        match slow_hosts::remedy(own, standby)? {
            Remedy::Switch => (self.can_run_on(&protector) && !super::sick_disk::is_broken(standby)).then_some(replica),
            Remedy::OtherStandby => {
                let question = Wanted { vm: self.name, spec: self.spec, other: Some(&replica.host) };
                let third = self.choose(&question, None)?;
                if !slow_hosts::is_slow_for(own, self.agent(&third)?) && self.has_lan(&third) != Some(false) {
                    self.replace_standby(&third, protector);
                }
                None
            }
        }
    }

    /// Replaces the standby that protects the VM by the one that an operator wants.
    fn replace_standby(&mut self, wanted: &str, protector: String) {
        let other = self.next.primary.clone();
        let question = Wanted { vm: self.name, spec: self.spec, other: other.as_deref() };
        let fits = Fitting { view: &self.view_for(&question), ..self.fitting }.fits(&question, wanted);
        match fits {
            Ok(()) => {
                self.next.standby = Some(wanted.into());
                (self.next.protected, self.next.leaving) = (false, Some(protector));
            }
            Err(reason) => self.give_up_wish(format!("{wanted}: {reason}")),
        }
    }

    fn it_is_unprotected(&mut self, replica: &Replica) {
        if self.next.protected
            && let Some(standby) = self.next.standby.take()
        {
            self.leave_out(&standby, Why::Lost, "it was the VM's standby and was lost".into());
            self.give_up_wish(format!("{standby} was lost"));
        }
        (self.next.protected, self.next.leaving) = (false, None);
        if let Some(standby) = self.next.standby.clone()
            && let Some((why, trouble)) = self.trouble(&standby, true)
        {
            self.leave_out(&standby, why, trouble.clone());
            self.give_up_wish(format!("{standby}: {trouble}"));
            self.next.standby = None;
        }
        if self.spec.standbys == 0 {
            (self.next.standby, self.next.wish) = (None, None);
        } else if self.next.standby.is_none() {
            let wish = self.next.wish.clone();
            let named =
                wish.and_then(|wish| if wish.primary == replica.host { wish.standby } else { Some(wish.primary) });
            self.choose_standby(named.as_deref());
        }
    }

    fn choose_standby(&mut self, named: Option<&str>) {
        let other = self.next.primary.clone();
        let question = Wanted { vm: self.name, spec: self.spec, other: other.as_deref() };
        let chosen = self.choose(&question, named);
        self.next.standby = chosen;
    }

    /// The best host. Takes the hosts into account that this decision has just excluded, which are not in the view yet.
    fn choose(&self, question: &Wanted, named: Option<&str>) -> Option<String> {
        let mut view = self.view_for(question);
        if self.next.out.iter().any(|out| !self.before.out.contains(out))
            && let Some(vm) = view.to_mut().vms.get_mut(self.name)
        {
            vm.placement.get_or_insert_default().is.out = self.next.out.clone();
        }
        Fitting { view: &view, ..self.fitting }.choose(question, named).ok()
    }

    /// A standby gets only the room that no VM needs to run.
    fn view_for(&self, question: &Wanted) -> Cow<'a, View> {
        match question.other {
            Some(_) => self.room.for_standby_of(self.fitting.view, self.name),
            None => Cow::Borrowed(self.fitting.view),
        }
    }

    /// Why a chosen host has not done its part; `None` if there is no problem. `deadline`: whether its time limit
    /// applies. A host without an agent counts as lost, not as failed: it can be chosen again as soon as its agent is
    /// back.
    fn trouble(&self, host: &str, deadline: bool) -> Option<(Why, String)> {
        if !self.before.names(host) {
            return None;
        }
        if let Some(failure) = self.failure(host) {
            return Some((Why::Failed, failure));
        }
        if self.fitting.times.is_gone(host) && replica_on(self.vm, host).is_none() {
            return Some((Why::Lost, "its agent is gone".into()));
        }
        (deadline && self.fitting.times.is_late(self.name)).then(|| (Why::Failed, "it did not start in time".into()))
    }

    /// The error that a host reports for its part in this placement.
    fn failure(&self, host: &str) -> Option<String> {
        let failure = self.agent(host)?.failed.get(self.name)?;
        (failure.number == self.before.number).then(|| failure.text.clone())
    }

    fn leave_out(&mut self, host: &str, why: Why, text: String) {
        let agent = self.agent(host).map(|agent| (agent.process.number.clone(), agent.beat)).unwrap_or_default();
        let again = self.next.out(host).filter(|out| out.why == Why::Failed && why == Why::Failed);
        let times = again.map_or(1, |out| out.times.saturating_add(1));
        self.next.out.retain(|out| out.host != host);
        self.next.out.push(Out { host: host.into(), agent, why, times, text });
    }

    fn give_up_wish(&mut self, why: String) {
        if let Some(wish) = self.next.wish.take() {
            let wanted: Vec<String> = std::iter::once(wish.primary).chain(wish.standby).collect();
            self.next.note = Some(format!("not moved to {}: {why}", wanted.join(", ")));
        }
    }

    fn is_not_running(&mut self) {
        let held = self.vm.register.as_ref().map_or(0, |claim| claim.generation);
        if self.vm.placement.is_none() && held == 0 && self.spec.guest.is_some() {
            self.next.boot = Some(0);
        }
        // An operator's order replaces the placement, and an agent of release 0.8 drops the field.
        if self.vm.last_winner().is_none() && self.next.boot == Some(held) {
            self.next.created_after = held;
        }
        if self.next.ended.is_some() {
            return self.it_has_ended(held);
        }
        let (may_boot, booting) = (self.next.boot == Some(held), boots(self.vm));
        if may_boot && self.spec.next_boot.is_some() {
            return self.it_is_corrected(held);
        }
        if may_boot || booting {
            return self.it_is_to_boot(booting);
        }
        // A replica is asking the arbiter whether it may run the VM, or is replaying the log.
        if self.vm.replicas.iter().any(|replica| replica.role == Role::Waiting) {
            return;
        }
        if let Some(GuestEnd { text, crashed, exited, .. }) = self.its_end() {
            // A restore has found no log to continue. `lockstep stop` would have recorded the end of such a VM.
            if self.before.restore == Some(held) && !crashed && !exited && self.spec.restarts() {
                return self.it_is_lost_without_log(held);
            }
            (self.next.ended, self.next.wish, self.next.leaving) = (Some(text), None, None);
            self.next.crashes = if crashed { self.before.crashes.saturating_add(1) } else { 0 };
            self.next.exits = if exited { self.before.exits.saturating_add(1) } else { 0 };
        } else if self.vm.placement.is_some() {
            self.it_is_missing(held);
        }
    }

    /// Boots a guest that has ended again, if its owner wants that.
    fn it_has_ended(&mut self, held: u64) {
        // A standby may still win a generation, to send the guest's last outputs.
        if !self.before.is_to_restart(self.spec) || is_somewhere(self.vm) {
            return;
        }
        if self.spec.next_boot.is_some() || self.fitting.times.may_restart(self.name, &self.before) {
            self.boot_anew(held);
        }
    }

    /// The specification has changed before the guest could boot. It takes effect when no process is left that could
    /// still boot the old one. If one is faster, the change waits for the boot after that.
    fn it_is_corrected(&mut self, held: u64) {
        self.next.boot_error = None;
        if self.none_has_it(self.before.out.iter().map(|out| out.host.clone()).collect()) {
            self.boot_anew(held);
        }
    }

    /// Allows a new guest to boot, with the settings for the next boot. The next decision chooses its hosts.
    fn boot_anew(&mut self, held: u64) {
        self.changes_spec = self.spec.next_boot.is_some();
        let Placement { number, lost, .. } = self.next;
        self.next = Placement { number, boot: Some(held), lost, ..Placement::default() };
        if !self.changes_spec {
            (self.next.crashes, self.next.exits) = (self.before.crashes, self.before.exits);
            self.next.restarts = self.before.restarts.saturating_add(1);
        }
    }

    /// No replica runs the VM, and no agent has reported the end of its guest.
    fn it_is_missing(&mut self, held: u64) {
        if held > 0 && self.fitting.times.is_lost(self.name, self.spec.timeout_ms) {
            self.next.lost = Some(held);
        }
        if self.before.restore == Some(held) {
            self.it_is_to_be_restored(held);
        } else if let Some(log) = &self.spec.log {
            let is_lost = match log.release_on {
                // If one of its hosts still runs the VM, the storage nodes have ended its outputs before the VM goes on
                // elsewhere.
                ReleaseOn::Quorum | ReleaseOn::Both => self.fitting.times.is_lost(self.name, self.spec.timeout_ms),
                // The outputs do not wait for the storage nodes, so a host that is cut off could contradict the others.
                ReleaseOn::Backup => self.nobody_has_it(),
            };
            if is_lost {
                self.it_is_to_be_restored(held);
            }
        } else if self.spec.restarts() {
            self.it_is_lost_without_log(held);
        }
    }

    /// Boots a VM with a restart policy again, when it is certain that no host runs it.
    fn it_is_lost_without_log(&mut self, held: u64) {
        if !self.nobody_has_it() {
            return;
        }
        self.next.lost = Some(held);
        if self.spec.next_boot.is_some() {
            return self.boot_anew(held);
        }
        // Its processes may die whenever the guest starts.
        if !self.fitting.times.may_restart(self.name, &self.before) {
            return;
        }
        self.next.crashes = self.before.crashes.saturating_add(1);
        self.next.restarts = self.before.restarts.saturating_add(1);
        (self.next.boot, self.next.primary, self.next.standby) = (Some(held), None, None);
        (self.next.protected, self.next.leaving, self.next.restore) = (false, None, None);
        self.it_is_to_boot(false);
    }

    /// Chooses the host that restores the VM from its log, after all its hosts were lost.
    fn it_is_to_be_restored(&mut self, held: u64) {
        // An earlier restored one may have been lost before anybody noted that it ran.
        if self.next.restore != Some(held) {
            // A restore wins its generation before it replays, so it may also have failed.
            let restorer = self.before.restore.and(self.before.primary.clone());
            if let Some((text, host)) = restorer.and_then(|host| Some((self.failure(&host)?, host))) {
                self.leave_out(&host, Why::Failed, text);
            }
            self.note_lost_holder();
            (self.next.primary, self.next.standby) = (None, None);
            (self.next.protected, self.next.leaving) = (false, None);
            self.give_up_wish("all its hosts were lost".into());
        } else if let Some(primary) = self.next.primary.clone()
            && let Some((why, trouble)) = self.trouble(&primary, true)
        {
            self.leave_out(&primary, why, trouble);
            self.next.primary = None;
        }
        (self.next.restore, self.next.lost, self.next.asked) = (Some(held), Some(held), false);
        if self.next.primary.is_none() {
            let question = Wanted { vm: self.name, spec: self.spec, other: None };
            self.next.primary = self.choose(&question, None);
        }
    }

    /// The log may need the processor of the host that has written it, and each restore replaces that in the register.
    fn note_lost_holder(&mut self) {
        let (view, is_first) = (self.fitting.view, self.before.restore.is_none());
        if is_first {
            self.next.out.retain(|out| view.agent(&out.host).is_some());
        }
        if let Some(claim) = self.vm.register.as_ref().filter(|claim| view.agent(&claim.host_name).is_none()) {
            let text = if is_first { "it ran the VM and was lost" } else { "it was lost during a restore" };
            self.leave_out(&claim.host_name, Why::Lost, text.into());
        }
    }

    fn it_is_to_boot(&mut self, booting: bool) {
        self.next.asked = false;
        let mut error = None;
        if let Some(primary) = self.next.primary.clone().filter(|_| !booting)
            && let Some((why, trouble)) = self.trouble(&primary, true)
        {
            // The cause of a first failure may pass: storage nodes that are still starting, for example.
            let again = self.before.out(&primary).is_some_and(|out| out.why == Why::Failed);
            error = self.failure(&primary).filter(|_| again).map(|text| format!("{primary}: {text}"));
            self.leave_out(&primary, why, trouble);
            self.next.primary = None;
        }
        if self.next.primary.is_none() {
            let question = Wanted { vm: self.name, spec: self.spec, other: None };
            self.next.primary = self.choose(&question, self.spec.primary.as_deref());
            if self.next.primary.is_none() {
                if self.next.out == self.before.out {
                    // Write nothing. `advice` tells the operator why no host is suitable.
                    self.next = self.before.clone();
                } else {
                    // The exclusion must be written, because the time until the next attempt counts from then.
                    (self.next.standby, self.next.boot_error) = (None, error);
                }
                return;
            }
            self.next.boot_error = None;
            self.next.standby.take_if(|standby| Some(&*standby) == self.next.primary.as_ref());
        }
        if self.spec.standbys == 0 {
            self.next.standby = None;
            return;
        }
        if let Some(standby) = self.next.standby.clone()
            && let Some((why, trouble)) = self.trouble(&standby, booting)
        {
            self.leave_out(&standby, why, trouble);
            self.next.standby = None;
        }
        if self.next.standby.is_none() {
            self.choose_standby(self.spec.standby.as_deref());
        }
    }

    /// How the guest has ended, if an agent has reported it. It has crashed or exited only if all reports say so.
    fn its_end(&self) -> Option<GuestEnd> {
        let agents = self.fitting.view.hosts.values().filter_map(|host| host.record.as_ref());
        let ends = agents.filter_map(|agent| agent.ended.get(self.name)).filter(|end| end.boot == self.before.boot);
        let ends: Vec<&GuestEnd> = ends.collect();
        let (crashed, exited) = (ends.iter().all(|end| end.crashed), ends.iter().all(|end| end.exited));
        Some(GuestEnd { crashed, exited, ..(*ends.first()?).clone() })
    }

    /// Whether no host can continue the guest. A silent one that the placement has given up is not awaited: it would have
    /// to win the next generation, like the boot or the restore, and only one of them can.
    fn nobody_has_it(&mut self) -> bool {
        let is_heard = |host: &&String| self.agent(host).is_some() || replica_on(self.vm, host).is_some();
        let out = self.before.out.iter().map(|out| &out.host).filter(is_heard);
        let others = out.chain(self.vm.register.as_ref().map(|claim| &claim.host_name)).cloned().collect();
        self.none_has_it(others)
    }

    /// Whether neither the placement's hosts nor `others` have a process of the VM. First asks them. All must answer.
    fn none_has_it(&mut self, others: Vec<String>) -> bool {
        if !self.before.asked {
            self.next.asked = true;
            return false;
        }
        let without = |host: &String| {
            let answer = self.agent(host).and_then(|agent| agent.without.get(self.name));
            answer == Some(&self.before.number) && replica_on(self.vm, host).is_none()
        };
        self.before.hosts().chain(&others).all(without)
    }
}
