//! Ends the VMs without a machine log on all hosts, before the arbiters' majority powers off.
//!
//! After a power cut of that host, no chain could drop its copies, so they would stay current. A VM that ran on would
//! leave its data to a minority of the hosts, which may never return. And one that only stalled could not save them at
//! its own host's shutdown. So it ends now, while all copies take its last writes.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_cluster::state::{View, Vm};
use lockstep_hypervisor::disk::spec::Remote;
use lockstep_hypervisor::status::Role;

use super::SECOND_NS;
use super::host_state::{Leaving, Stage};
use super::messages::{Departure, Effect};
use crate::reconciler::{Action, What};

/// A host's arbiter ends within this time after its agent.
const ARBITER_LINGER_NS: u64 = 5 * SECOND_NS;
/// How long a silent voter is awaited. It may be rebooting, and the end of a VM cannot be taken back.
pub(super) const VOTER_TIMEOUT_NS: u64 = 30 * SECOND_NS;

/// Whether a VM has to end. One with a log stalls instead, and loses nothing at a shutdown.
pub(super) fn is_affected(vm: &Vm) -> bool {
    let Some(spec) = vm.spec.as_ref().map(|spec| &spec.is).filter(|spec| spec.log.is_none()) else { return false };
    spec.has_layers()
        || spec.disk_spec().is_some_and(|disk| matches!(disk.remote, Some(Remote::Chain(_))) && !disk.read_only)
}

/// Whether a host has said that it takes the majority with it.
pub(super) fn is_announced(view: &View) -> bool {
    Leaving::all(view).any(|host| host.ends_majority)
}

/// Whether the voters that stay are too few. A sole one does not count: VMs outlive the maintenance of any one host.
fn is_lost(stays: &[bool]) -> bool {
    let leaving = stays.iter().filter(|stays| !**stays).count();
    leaving > 1 && 2 * leaving >= stays.len()
}

/// Finds out whether the majority powers off with this host.
pub(super) struct Census {
    me: String,
    voters: BTreeMap<String, Voter>,
    /// When the first probe was sent.
    probing_since_ns: Option<u64>,
    timeout_ns: u64,
}

/// What is known of a machine with a vote.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Voter {
    Leaves,
    Stays,
    /// The machine has no agent: it is a witness, or it is down.
    Unknown,
    Probed,
    Silent,
}

impl Census {
    pub fn new(me: &str, departure: Departure, timeout_ns: u64) -> Self {
        let voters = match departure {
            Departure::Harmless => Vec::new(),
            Departure::PowerOff { voters } => voters,
        };
        let known = |name: String| (name.clone(), if name == me { Voter::Leaves } else { Voter::Unknown });
        Census { me: me.into(), voters: voters.into_iter().map(known).collect(), probing_since_ns: None, timeout_ns }
    }

    /// Notes the hosts that shut down. Their records go before their arbiters do.
    pub fn observe(&mut self, view: &View) {
        for (name, voter) in &mut self.voters {
            match view.agent(name).map(Stage::of) {
                Some(Some(_)) => *voter = Voter::Leaves,
                // It is back from a reboot.
                Some(None) if *voter == Voter::Leaves && *name != self.me => *voter = Voter::Unknown,
                Some(None) | None => {}
            }
        }
    }

    pub fn probed(&mut self, name: &str, answers: bool) {
        if let Some(voter @ Voter::Probed) = self.voters.get_mut(name) {
            *voter = if answers { Voter::Stays } else { Voter::Silent };
        }
    }

    /// Whether VMs have to end. `None`: that depends on voters that are being probed.
    pub fn count(&mut self, view: &View, effects: &mut Vec<Effect>, now_ns: u64) -> Option<bool> {
        self.observe(view);
        let leaves = |name: &String| *name == self.me || self.voters.get(name) == Some(&Voter::Leaves);
        let matters = view.vms.values().any(is_affected)
            && view.agents().any(|agent| !leaves(&agent.name) && Stage::of(agent).is_none());
        let stays = |name: &str, voter| voter == Voter::Stays || voter != Voter::Leaves && view.agent(name).is_some();
        let surely = Vec::from_iter(self.voters.iter().map(|(name, voter)| stays(name, *voter)));
        if !matters || !is_lost(&surely) {
            return Some(false);
        }
        let may_hold = !is_lost(&Vec::from_iter(self.voters.values().map(|voter| *voter != Voter::Leaves)));
        let since_ns = *self.probing_since_ns.get_or_insert(now_ns);
        let is_within_timeout = now_ns.saturating_sub(since_ns) < self.timeout_ns;
        for (name, voter) in self.voters.iter_mut().filter(|_| may_hold) {
            if !stays(name, *voter) && (*voter == Voter::Unknown || *voter == Voter::Silent && is_within_timeout) {
                if *voter == Voter::Unknown {
                    effects.push(Effect::Note(format!("the arbiters keep their majority only if {name} answers")));
                }
                *voter = Voter::Probed;
                effects.push(Effect::Probe { voter: name.clone() });
            }
        }
        if may_hold && self.voters.values().any(|voter| *voter == Voter::Probed) {
            return None;
        }
        let news =
            "the arbiters lose their majority with this host: VMs that keep files and have no log end on all hosts";
        effects.push(Effect::Note(news.into()));
        Some(true)
    }
}

/// The part of a host that stays.
#[derive(Default)]
pub(super) struct Minority {
    /// No affected VM starts here before this time.
    holds_until_ns: Option<u64>,
    /// The processes that have got their signal.
    terminated: BTreeSet<u32>,
}

impl Minority {
    /// Ends the affected guests on the host `me`, and amends its `actions`: their standbys leave, and none starts.
    pub fn follow(&mut self, now_ns: u64, view: &View, me: &str, actions: &mut Vec<Action>) -> Vec<Effect> {
        let (is_announced, mut effects) = (is_announced(view), Vec::new());
        self.holds_until_ns.take_if(|until_ns| *until_ns <= now_ns);
        // The host that has announced it withdraws its record, but keeps its arbiter while others shut down.
        if is_announced || self.holds_until_ns.is_some() && Leaving::all(view).next().is_some() {
            self.holds_until_ns = Some(now_ns + ARBITER_LINGER_NS);
        }
        if self.holds_until_ns.is_none() {
            self.terminated.clear();
            return effects;
        }
        actions.retain(|it| !(matches!(it.what, What::Start { .. }) && is_affected(&view.vms[&it.vm])));
        for (name, vm) in view.vms.iter().filter(|(_, vm)| is_announced && is_affected(vm)) {
            let Some((runner, placement)) = vm.runner().zip(vm.placement.as_ref()) else { continue };
            if let Some(standby) = vm.standbys().find(|standby| standby.host == me) {
                let what = What::Leave { control: standby.control.clone() };
                actions.push(Action { vm: name.clone(), version: placement.version, what });
            } else if runner.host == me
                && runner.role == Role::Unprotected
                && self.terminated.insert(runner.process.pid)
            {
                let news = format!("`{name}` has no log, and ends because the majority of the arbiters powers off");
                effects.extend([Effect::Note(news), Effect::Terminate(runner.process.clone())]);
            }
        }
        effects
    }
}

#[cfg(test)]
mod tests {
    use lockstep_cluster::records::{Host, Replica};
    use lockstep_cluster::state::Versioned;
    use lockstep_spec::VmSpec;
    use lockstep_spec::protection::MachineLog;

    use super::*;
    use crate::reconciler::Origin;

    #[test]
    fn the_maintenance_of_one_host_ends_no_vm() {
        let fewest =
            |voters| (0..=voters).find(|leaving| is_lost(&Vec::from_iter((0..voters).map(|it| it >= *leaving))));
        assert_eq!([1, 3, 5].map(fewest), [None, Some(2), Some(3)]);
    }

    /// The verdict of `b` and its second, if the witness answers from this second on.
    fn verdict(back_at_s: u64) -> Option<(bool, u64)> {
        let mut view = View::default();
        let spec = VmSpec { disk: Some("chain://data".parse().unwrap()), ..VmSpec::default() };
        view.vms.insert("vm".into(), Vm { spec: Some(Versioned { is: spec, version: 0 }), ..Vm::default() });
        let agent = Host { name: "a".into(), ..Host::default() };
        view.hosts.entry("a".into()).or_default().record = Some(agent);
        let voters = ["a", "b", "witness"].map(Into::into).into();
        let mut census = Census::new("b", Departure::PowerOff { voters }, VOTER_TIMEOUT_NS);
        (0..100).find_map(|second| {
            let verdict = census.count(&view, &mut Vec::new(), second * SECOND_NS);
            census.probed("witness", second >= back_at_s);
            Some((verdict?, second))
        })
    }

    #[test]
    fn a_silent_witness_is_awaited_but_not_for_ever() {
        assert_eq!([0, 10, 99].map(verdict), [Some((false, 1)), Some((false, 11)), Some((true, 30))]);
    }

    #[test]
    fn a_vm_with_a_volume_and_no_log_ends_and_does_not_start_while_the_arbiter_lingers() {
        let log = MachineLog { quorum: "2/3".parse().unwrap(), release_on: lockstep_replication::ReleaseOn::Both };
        let (mut view, volume) = (View::default(), Some("chain://data"));
        for (name, disk, log) in [("diskless", None, None), ("logged", volume, Some(log)), ("plain", volume, None)] {
            let spec = Some(Versioned {
                is: VmSpec { disk: disk.map(|disk| disk.parse().unwrap()), log, ..VmSpec::default() },
                version: 0,
            });
            let replica = |host: &str, role| Replica { host: host.into(), role, generation: 1, ..Replica::default() };
            let replicas = vec![replica("b", Role::Primary), replica("c", Role::Backup)];
            view.vms.insert(name.into(), Vm { spec, replicas, placement: Some(Versioned::default()), ..Vm::default() });
        }
        let (mut announced, mut minority, began) = (view.clone(), Minority::default(), 0);
        let leaver = announced.hosts.entry("b".into()).or_default().record.insert(Host::default());
        Leaving { stage: Stage::Vms, ends_majority: true }.store(leaver);
        let start = What::Start { number: 1, boot: Some(1), origin: Origin::Boot { after: 1 }, spec: Box::default() };
        let mut amended = |view: &View, now| {
            let action = |vm: &String| Action { vm: vm.clone(), version: 0, what: start.clone() };
            let mut actions = Vec::from_iter(view.vms.keys().map(action));
            minority.follow(now, view, "c", &mut actions);
            assert_eq!([&actions[0].what, &actions[1].what], [&start; 2]);
            actions.get(2).map(|action| action.what.clone())
        };
        assert_eq!(amended(&view, began), Some(start.clone()));
        assert_eq!(amended(&announced, began), Some(What::Leave { control: String::new() }));
        assert_eq!(amended(&view, began + ARBITER_LINGER_NS / 2), None);
        assert_eq!(amended(&view, began + ARBITER_LINGER_NS), Some(start.clone()));
    }
}
