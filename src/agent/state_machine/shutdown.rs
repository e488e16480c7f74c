//! Moves the VMs of a host that shuts down to hosts that stay, and ends the rest: [`Stage::Vms`].

use std::collections::BTreeMap;
use std::time::Duration;

use lockstep_arbiter::ensemble::ELECTION;
use lockstep_cluster::records::Replica;
use lockstep_cluster::scheduling::filter::{Fitting, Wanted};
use lockstep_cluster::scheduling::times::{Times, is_somewhere, is_starting};
use lockstep_cluster::state::{Condition, View, Vm};
use lockstep_hypervisor::status::Role;

use super::SECOND_NS;
use super::host_state::{Leaving, Stage};
use super::majority::{self, Census};
use super::messages::{Demand, Effect, Request, Sample};
use super::requests::Requests;
use crate::replica_signals::MAX_GRACE;

/// Hosts that begin within this time shut down together, and move no VM to each other.
pub(crate) const SAME_SHUTDOWN: Duration = Duration::from_secs(2);
/// How long a VM may take to move, and how long if its state is being copied.
const MOVE_NS: u64 = 30 * SECOND_NS;
const TRANSFER_NS: u64 = 120 * SECOND_NS;
/// How long the last writes of a process may take, and how long a chain may take to remove a node.
pub(crate) const STORAGE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a guest may take to end.
const END_NS: u64 = (MAX_GRACE.as_secs() + STORAGE_TIMEOUT.as_secs()) * SECOND_NS;
/// How long the agents may take to allow the next boot of a VM that has ended.
const END_RECORD_NS: u64 = 10 * SECOND_NS;

/// The shutdown of this host.
pub(super) struct Shutdown {
    me: String,
    phase: Phase,
    /// When the phase began.
    since_ns: u64,
    census: Census,
    ends_majority: bool,
    /// Since when the arbiters have been awaited in vain.
    silent_since_ns: Option<u64>,
    moves: BTreeMap<String, Move>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Waits for the hosts that begin at the same time.
    Gathering,
    /// Finds out whether the [majority] powers off with this host.
    Counting,
    Moving,
    /// The replicas that could not move end.
    Ending,
    /// Waits until the VMs that end with the majority have done so, on all hosts.
    AwaitingEnds,
    /// Waits until those with a restart policy are allowed to boot, so that they need not wait for their last hosts.
    AwaitingEndRecords,
    /// The rest is [`Stage::Storage`].
    Over,
}

/// A VM that has yet to leave this host.
enum Move {
    /// `flush_at`: the console port of a guest that loses its cache if it stays.
    Going {
        limit_ns: u64,
        flush_at: Option<String>,
    },
    Flushing,
}

/// What the arbiters say.
#[derive(Clone, Copy)]
enum Sight<'a> {
    View(&'a View),
    /// Nothing yet. They may be electing a leader.
    Awaited,
    NoMajority,
}

/// What a VM needs next.
enum Step<'a> {
    Ask(&'a Replica, Demand),
    Wait,
    /// The VM is gone from this host, or cannot move.
    Done,
}

impl Shutdown {
    /// `view`: the last one before the shutdown.
    pub fn begin(me: &str, mut census: Census, view: &View, now_ns: u64) -> Self {
        census.observe(view);
        let (me, phase, moves) = (me.into(), Phase::Gathering, BTreeMap::new());
        Shutdown { me, phase, since_ns: now_ns, census, ends_majority: false, silent_since_ns: None, moves }
    }

    pub(crate) fn stage(&self) -> Stage {
        if self.phase == Phase::Over { Stage::Storage } else { Stage::Vms }
    }

    pub fn leaving(&self) -> Leaving {
        Leaving { stage: self.stage(), ends_majority: self.ends_majority }
    }

    pub(crate) fn probed(&mut self, voter: &str, answers: bool) {
        self.census.probed(voter, answers);
    }

    pub(crate) fn flushed(&mut self, vm: &str) {
        self.moves.remove(vm);
    }

    /// Goes on as far as possible. `last`: the view from before the arbiters may have fallen silent.
    pub fn follow(&mut self, poll: &Sample, last: &View, requests: &mut Requests, now_ns: u64) -> Vec<Effect> {
        let is_silent = poll.cluster.is_err() && self.phase != Phase::Gathering;
        self.silent_since_ns = is_silent.then(|| self.silent_since_ns.unwrap_or(now_ns));
        let silent_for = Duration::from_nanos(now_ns.saturating_sub(self.silent_since_ns.unwrap_or(now_ns)));
        let sight = match &poll.cluster {
            Ok(seen) => Sight::View(&seen.view),
            Err(_) if silent_for < ELECTION => Sight::Awaited,
            Err(_) => Sight::NoMajority,
        };
        let mut effects = Vec::new();
        loop {
            let spent_ns = now_ns.saturating_sub(self.since_ns);
            let awaits = |limit_ns, counts: fn(&Vm) -> bool| match sight {
                Sight::View(view) => {
                    spent_ns < limit_ns && view.vms.values().any(|vm| majority::is_affected(vm) && counts(vm))
                }
                Sight::Awaited => true,
                Sight::NoMajority => false,
            };
            self.phase = match self.phase {
                Phase::Gathering if Duration::from_nanos(spent_ns) < SAME_SHUTDOWN => break,
                Phase::Gathering => Phase::Counting,
                Phase::Counting => {
                    match sight {
                        Sight::View(view) => {
                            let Some(ends_majority) = self.census.count(view, &mut effects, now_ns) else { break };
                            self.ends_majority = ends_majority;
                            self.plan_moves(view);
                        }
                        Sight::Awaited => break,
                        Sight::NoMajority => self.plan_moves(last),
                    }
                    Phase::Moving
                }
                Phase::Moving => {
                    self.move_vms(sight, spent_ns, &mut effects, requests, now_ns);
                    if !self.moves.is_empty() {
                        break;
                    }
                    effects.push(Effect::EndReplicas);
                    Phase::Ending
                }
                Phase::Ending if poll.runs_replicas && spent_ns < END_NS => break,
                Phase::Ending => Phase::AwaitingEnds,
                Phase::AwaitingEnds if self.ends_majority && awaits(END_NS, is_somewhere) => break,
                Phase::AwaitingEnds => Phase::AwaitingEndRecords,
                Phase::AwaitingEndRecords if self.ends_majority && awaits(END_RECORD_NS, lacks_recorded_end) => break,
                Phase::AwaitingEndRecords => {
                    effects.push(Effect::LeaveChains { silent_for });
                    Phase::Over
                }
                Phase::Over => break,
            };
            self.since_ns = now_ns;
        }
        effects
    }

    fn own<'a>(&self, vm: &'a Vm) -> Option<&'a Replica> {
        vm.replicas.iter().find(|replica| replica.host == self.me)
    }

    fn plan_moves(&mut self, view: &View) {
        for (name, vm) in &view.vms {
            let Some(spec) = vm.spec.as_ref().filter(|_| self.own(vm).is_some()) else { continue };
            let flush_at = vm.runner().filter(|_| spec.is.log.is_none()).map(|runner| runner.control.clone());
            self.moves.insert(name.clone(), Move::Going { limit_ns: MOVE_NS, flush_at });
        }
    }

    fn move_vms(&mut self, sight: Sight, spent_ns: u64, effects: &mut Vec<Effect>, asked: &mut Requests, now_ns: u64) {
        let mut moves = std::mem::take(&mut self.moves);
        moves.retain(|name, state| {
            let Move::Going { limit_ns, flush_at } = state else { return true };
            // In the middle of a switch, the records do not tell who runs the VM.
            if matches!(sight, Sight::Awaited) || spent_ns < *limit_ns && asked.recent(now_ns).any(|it| it.vm == *name)
            {
                return true;
            }
            if let Sight::View(view) = sight
                && spent_ns < *limit_ns
            {
                let Some(vm) = view.vms.get(name) else { return false };
                if vm.condition() == Condition::Joining || is_starting(view, name) {
                    *limit_ns = TRANSFER_NS;
                }
                match self.next_step(view, name, vm) {
                    Step::Done => return false,
                    Step::Wait => {}
                    Step::Ask(replica, demand) => {
                        let request = Request { vm: name.clone(), control: replica.control.clone(), demand };
                        effects.push(asked.send(request, now_ns));
                    }
                }
                return true;
            }
            effects.push(Effect::Note(format!("`{name}` cannot move now")));
            // Without the arbiters, neither replica can go on alone. So this may be the guest's last chance to write.
            let Some(control) = flush_at.take() else { return false };
            effects.push(Effect::Flush { vm: name.clone(), control });
            *state = Move::Flushing;
            true
        });
        self.moves = moves;
    }

    fn next_step<'a>(&self, view: &View, name: &str, vm: &'a Vm) -> Step<'a> {
        let (me, own) = (self.me.as_str(), self.own(vm));
        let may_move = !((self.ends_majority || majority::is_announced(view)) && majority::is_affected(vm));
        let stays = |host: &String| may_move && view.agent(host).and_then(Stage::of).is_none();
        let Some(runner) = vm.runner() else {
            // A replica may be asking the arbiters. A guest that has not started has nothing to save.
            let has_started = vm.replicas.iter().any(|it| it.generation > 0 && it.peer.is_some());
            return if has_started { Step::Wait } else { Step::Done };
        };
        if runner.host != me {
            return match own {
                Some(standby) => Step::Ask(standby, Demand::Leave),
                None if runner.role == Role::Primary && runner.peer.as_deref() == Some(me) => Step::Wait,
                None => Step::Done,
            };
        }
        if runner.role == Role::Primary {
            // Otherwise that standby is about to leave.
            return if runner.peer.as_ref().is_some_and(stays) {
                Step::Ask(runner, Demand::Switch)
            } else {
                Step::Wait
            };
        }
        let fits =
            |spec| Fitting { view, times: &Times::default() }.choose(&Wanted { vm: name, spec, other: Some(me) }, None);
        match &vm.spec {
            Some(spec) if may_move && spec.is.standbys > 0 && fits(&spec.is).is_ok() => Step::Wait,
            _ => Step::Done,
        }
    }
}

/// Whether the agents have yet to allow the next boot of a VM with a restart policy.
fn lacks_recorded_end(vm: &Vm) -> bool {
    vm.spec.as_ref().is_some_and(|spec| spec.is.restarts()) && !vm.has_ended() && !vm.is_to_boot()
}
