//! Bounds how many replicas a host starts at once. Thirty restores at once would all take thirty times as long, and miss
//! their timeouts.
//!
//! | start | waits for | ends when |
//! | --- | --- | --- |
//! | a boot or a restore | a slot that no other one of these has | the guest runs |
//! | the first standby of a guest that boots | nothing, because its primary has a slot and waits for it | it follows |
//! | a transfer to a new standby | a slot on both hosts that no start has or waits for | it follows |
//!
//! The host's record [lists](Host::starting) the starts that wait or are under way, and their timeouts do not run
//! meanwhile. After [`SLOT_NS`], a start goes on without its slot and unlisted, so a stuck one is given up.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_cluster::records::Host;
use lockstep_cluster::scheduling::scheduler::{boots_alone, responsible};
use lockstep_cluster::scheduling::times::boots;
use lockstep_cluster::state::{Condition, View, Vm};
use lockstep_hypervisor::status::Role;

use super::SECOND_NS;
use crate::reconciler::{Here, Origin, Process};

/// How long a start keeps its slot, on a host that is not starved.
pub(super) const SLOT_NS: u64 = 10 * SECOND_NS;

/// The kinds of starts, the most urgent first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    FirstStandby,
    /// A boot or a restore.
    Primary,
    Transfer {
        from: String,
    },
}

impl Kind {
    pub fn of(vm: &Vm, origin: &Origin) -> Kind {
        match (origin, vm.runner()) {
            (Origin::Boot { .. } | Origin::Log { .. }, _) => Kind::Primary,
            (Origin::Primary { .. }, None) => Kind::FirstStandby,
            (Origin::Primary { .. }, Some(runner)) => Kind::Transfer { from: runner.host.clone() },
        }
    }

    /// Whether such a start on the host `me` has no more work to do.
    fn is_complete(&self, vm: &Vm, me: &str) -> bool {
        match (self, vm.runner()) {
            (Kind::Primary, Some(_)) => true,
            (Kind::Primary, None) => {
                let lacks_standby = vm.placement.as_ref().is_none_or(|placement| placement.is.standby.is_none());
                boots(vm) && lacks_standby && !boots_alone(vm)
            }
            (Kind::FirstStandby | Kind::Transfer { .. }, runner) => {
                runner.is_some_and(|it| it.host == me || it.role == Role::Primary && it.peer.as_deref() == Some(me))
            }
        }
    }
}

/// A start whose process runs.
struct Active {
    kind: Kind,
    since_ns: u64,
}

/// The starts of one host, by VM.
#[derive(Default)]
pub(super) struct StartQueue {
    active: BTreeMap<String, Active>,
    /// The starts that were refused a slot in this round.
    waiting: BTreeSet<String>,
    /// How many slots of each host are used by the starts of other hosts.
    used_by_others: BTreeMap<String, u32>,
    now_ns: u64,
}

impl StartQueue {
    /// Begins a round on the host `me`, and frees slots. `now_ns` is a time without starvation.
    pub fn begin_round(&mut self, now_ns: u64, view: &View, me: &str, here: &Here) {
        self.now_ns = now_ns;
        self.waiting.clear();
        self.active.retain(|name, start| {
            let runs = here.get(name).is_some_and(|started| started.state == Process::Runs);
            let is_complete = view.vms.get(name).is_none_or(|vm| start.kind.is_complete(vm, me));
            runs && !is_complete && now_ns - start.since_ns < SLOT_NS
        });
        self.used_by_others.clear();
        for agent in view.agents().filter(|agent| agent.name != me) {
            for vm in agent.starting.iter().filter_map(|name| view.vms.get(name)) {
                let users = match vm.runner() {
                    None => vec![&agent.name],
                    Some(runner) if vm.condition() == Condition::Joining => vec![&agent.name, &runner.host],
                    // A transfer that waits must not count, or two hosts would wait for each other.
                    Some(_) => Vec::new(),
                };
                users.into_iter().for_each(|host| *self.used_by_others.entry(host.clone()).or_default() += 1);
            }
        }
    }

    /// Whether a start on the host `me` may begin now. If not, it is listed as waiting. Ask for the most urgent first.
    pub fn admit(&mut self, view: &View, me: &Host, name: &str, kind: &Kind) -> bool {
        let active = |kind: &Kind| self.active.values().filter(|start| start.kind == *kind).count() as u32;
        let has_slot = |host: &Host, own: u32| {
            let others = self.used_by_others.get(&host.name).copied().unwrap_or(0);
            host.start_slots.is_none_or(|slots| own + others < slots)
        };
        let is_free = match kind {
            Kind::FirstStandby => true,
            Kind::Primary => me.start_slots.is_none_or(|slots| active(kind) < slots),
            Kind::Transfer { from } => {
                has_slot(me, self.active.len() as u32) && view.agent(from).is_none_or(|it| has_slot(it, active(kind)))
            }
        };
        // An agent of release 0.8 would give up a host that lets its VM wait.
        let judge = responsible(view, &view.vms[name]).and_then(|host| view.agent(host));
        let is_admitted = is_free || judge.is_none_or(|judge| judge.start_slots.is_none());
        if !is_admitted {
            self.waiting.insert(name.into());
        }
        is_admitted
    }

    /// Notes that the process of an admitted start runs.
    pub fn started(&mut self, name: &str, kind: Kind) {
        self.active.insert(name.into(), Active { kind, since_ns: self.now_ns });
    }

    /// The VMs whose starts wait or are under way.
    pub fn listed(&self) -> BTreeSet<String> {
        self.active.keys().chain(&self.waiting).cloned().collect()
    }
}
