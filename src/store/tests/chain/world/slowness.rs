//! Hosts and disks that are slow, the trials with which the nodes find them, and the detours of clients.

use std::collections::BTreeMap;

use lockstep_store::chain::config::NodeId;
use lockstep_store::chain::detours::{Detours, Effect, PROBE_NS};
use lockstep_store::chain::message::Wish;
use lockstep_store::chain::slowness::{Culprit, Judge, Opinions, Outcome, Probe, TRIAL_NS, Trial};
use lockstep_store::chain::storage::Change;

use super::{ARBITER, Bug, MS, What, World};
use crate::disk::bytes_of;
use crate::network::Packet;

/// A starved host runs for the first time in each period, which is about the second.
const STARVATION: (u64, u64) = (20 * MS, 600 * MS);
/// A link that comes and goes is down for the first time, and then up for the second.
const FLAPPING: (u64, u64) = (3_000 * MS, 8_000 * MS);
/// The pause of a writer after each write.
const WRITER_PAUSE: u64 = 200 * MS;

#[derive(Default)]
pub(super) struct Slowness {
    /// By node and process.
    judges: BTreeMap<(NodeId, u64), Judge>,
    /// As the arbiter holds them.
    opinions: Opinions,
    detours: BTreeMap<NodeId, Detours>,
    /// The link that comes and goes.
    flapping: Option<(NodeId, NodeId)>,
}

pub(super) enum Step {
    Starve(NodeId),
    Flap,
    /// A node's judge looks whether its next trial of another node is due. The last one has ended at that time.
    Rest {
        node: NodeId,
        peer: NodeId,
        since: u64,
    },
    Tried {
        node: NodeId,
        peer: NodeId,
        trial: Trial,
        outcome: Outcome,
    },
    Probed {
        client: NodeId,
        node: NodeId,
        is_answered: bool,
    },
}

/// What a writer has seen.
#[derive(Clone, Copy, Debug)]
pub struct Service {
    pub writes: u64,
    pub longest_wait_ns: u64,
}

impl World {
    /// From now on, nodes give trials and clients take detours. Most schedules leave that out, which makes them faster.
    pub fn watch_slowness(&mut self) {
        self.slowness = Some(Slowness::default());
        for node in self.ids() {
            for peer in self.ids().into_iter().filter(|peer| *peer != node) {
                self.later(0, 4_000 * MS, What::Slowness(Step::Rest { node, peer, since: 0 }));
            }
        }
    }

    pub fn culprits(&self) -> Vec<Culprit> {
        self.slowness.as_ref().map_or(Vec::new(), |slowness| slowness.opinions.culprits())
    }

    /// Until [`World::heal_disks`].
    pub fn starve(&mut self, node: NodeId) {
        self.nodes.get_mut(&node).unwrap().sickness.is_starved = true;
        self.later(0, STARVATION.1, What::Slowness(Step::Starve(node)));
    }

    /// The same.
    pub fn slow_flushes(&mut self, node: NodeId, flush_ns: u64) {
        self.nodes.get_mut(&node).unwrap().sickness.flush_ns = flush_ns;
    }

    /// Lets a link come and go, in a network without other faults. `None` ends that.
    pub fn set_flapping(&mut self, link: Option<(NodeId, NodeId)>) {
        self.slowness.as_mut().unwrap().flapping = link;
        self.at(self.now, What::Slowness(Step::Flap));
    }

    /// The node does not run for so long.
    pub fn stall(&mut self, node: NodeId, duration_ns: u64) {
        self.nodes.get_mut(&node).unwrap().paused_until = self.now + duration_ns;
    }

    /// A client that has claimed the volume, and runs on the host of this node.
    pub fn add_writer(&mut self, host: Option<NodeId>) -> NodeId {
        let id = self.add_idle_client(1);
        self.network.hosts.extend(host.map(|host| (id, host)));
        id
    }

    /// The client makes one durable write after another for so long.
    pub fn keep_writing(&mut self, id: NodeId, duration_ns: u64) -> Service {
        let (end, mut service) = (self.now + duration_ns, Service { writes: 0, longest_wait_ns: 0 });
        while self.now < end {
            let began = self.now;
            self.next_value += 1;
            let change = Change::Write { at: 0, data: bytes_of(&[self.next_value]) };
            self.ask(id, Wish::Change { change, stable: true });
            while self.now < end && !self.has_written(id) {
                self.step();
            }
            service.writes += u64::from(self.has_written(id));
            service.longest_wait_ns = service.longest_wait_ns.max(self.now - began);
            let rested = self.now + WRITER_PAUSE;
            while self.now < rested {
                self.step();
            }
        }
        service
    }

    /// `None`: the node does not run, or has none.
    fn judge(&mut self, id: NodeId) -> Option<&mut Judge> {
        let (node, peers) = (&self.nodes[&id], self.nodes.keys().copied().filter(|peer| *peer != id));
        let slowness = self.slowness.as_mut().filter(|_| node.node.is_some())?;
        Some(slowness.judges.entry((id, node.process)).or_insert_with(|| {
            let mut judge = Judge::default();
            judge.set_peers(&Vec::from_iter(peers));
            judge
        }))
    }

    pub(super) fn on_slowness(&mut self, step: Step) {
        match step {
            Step::Starve(id) => {
                let node = self.nodes.get_mut(&id).unwrap();
                if node.sickness.is_starved {
                    // With equal periods, two starved hosts could always run together, and seem fast to each other.
                    let period = self.random.range(STARVATION.1 * 2 / 3, STARVATION.1 * 4 / 3);
                    node.paused_until = node.paused_until.max(self.now + period - STARVATION.0);
                    self.at(self.now + period, What::Slowness(step));
                }
            }
            Step::Flap => {
                let Some((one, other)) = self.slowness.as_ref().unwrap().flapping else { return };
                let was_up = self.network.is_whole();
                match was_up {
                    true => self.network.cut(one, other),
                    false => self.network.mend(),
                }
                self.at(self.now + if was_up { FLAPPING.0 } else { FLAPPING.1 }, What::Slowness(step));
            }
            Step::Rest { node, peer, since } => {
                let (clock, now) = (self.clock(node), self.now);
                let due = self.judge(node).filter(|judge| now >= since + judge.pause_ns(clock));
                match due.map(|judge| judge.trial(clock, peer)) {
                    Some(trial) => self.try_peer(node, peer, trial),
                    None => self.at(now + 125 * MS, What::Slowness(step)),
                }
            }
            Step::Tried { node, peer, trial, outcome } => {
                self.at(self.now, What::Slowness(Step::Rest { node, peer, since: self.now }));
                let (clock, mut opinions) = (self.clock(node), self.slowness.as_ref().unwrap().opinions.clone());
                let Some(judge) = self.judge(node) else { return };
                judge.on_outcome(clock, peer, trial, outcome);
                opinions.set(node, judge.opinion(clock, node, &opinions));
                if self.network.works(node, ARBITER) && self.slowness.as_ref().unwrap().opinions != opinions {
                    self.say(|| format!("{opinions:?}"));
                    self.slowness.as_mut().unwrap().opinions = opinions;
                }
            }
            Step::Probed { client, node, is_answered } => {
                let now = self.now;
                self.route(client, |detours, out| detours.on_probe(now, node, is_answered, out));
            }
        }
    }

    /// How long an echo takes, with the pauses of both ends.
    fn echo_ns(&mut self, from: NodeId, to: NodeId, is_long: bool) -> Option<u64> {
        let paused_until = [from, to].iter().filter_map(|end| Some(self.nodes.get(end)?.paused_until)).max()?;
        Some(self.network.echo_ns(from, to, is_long, &mut self.random)? + paused_until.saturating_sub(self.now))
    }

    fn try_peer(&mut self, node: NodeId, peer: NodeId, trial: Trial) {
        let (echo_ns, clock) = (self.echo_ns(node, peer, trial.is_long).filter(|ns| *ns < TRIAL_NS), self.clock(peer));
        let (sickness, is_linked) =
            (&self.nodes[&peer].sickness, self.network.works(node, peer) && self.network.works(peer, node));
        let took_ns = sickness.flush_ns + MS;
        let probe = Probe { number: self.now / (took_ns + 500 * MS), took_ns, was_busy: false };
        let (is_hung, bug) = (sickness.is_noticed, self.bug);
        let (after_ns, outcome) = match (self.judge(peer).filter(|_| !is_hung), echo_ns) {
            _ if !is_linked && bug == Bug::OutagesIgnored => (TRIAL_NS, Outcome::Refused),
            _ if !is_linked => (TRIAL_NS, Outcome::Unconnected),
            (None, _) => (MS, Outcome::Refused),
            (Some(_), None) => (TRIAL_NS, Outcome::Unanswered),
            (Some(judge), Some(echo_ns)) => {
                if trial.is_urgent {
                    judge.on_urgent_trial(clock);
                }
                (echo_ns, Outcome::Answered(echo_ns, probe))
            }
        };
        self.at(self.now + after_ns, What::Slowness(Step::Tried { node, peer, trial, outcome }));
    }

    /// Does what the daemon does before its manager decides.
    pub(super) fn tell_culprits(&mut self, id: NodeId) {
        let is_outside = self.register.member(id).is_none();
        let is_blind = self.bug == Bug::JudgedByPings || (self.bug == Bug::NoProbation && is_outside);
        let (culprits, has_writer) = (self.culprits(), self.network.hosts.values().any(|host| *host == id));
        let manager = self.nodes.get_mut(&id).unwrap().managing.as_mut().map(|managing| &mut managing.manager);
        if let Some(manager) = manager.filter(|_| self.network.works(id, ARBITER)) {
            manager.set_culprits(if is_blind { Vec::new() } else { culprits }, has_writer);
        }
    }

    pub(super) fn note_request(&mut self, client: NodeId, node: NodeId) {
        let now = self.now;
        self.route(client, |detours, _| detours.on_send(now, node));
    }

    pub(super) fn note_delivery(&mut self, from: NodeId, to: NodeId, packet: &Packet) {
        match packet {
            _ if self.slowness.is_none() => {}
            Packet::Reply(..) | Packet::Data(..) => self.route(to, |detours, _| detours.on_answer(from)),
            Packet::Request(request) if request.asks_for_chain() => {
                let now = self.clock(to);
                self.judge(to).into_iter().for_each(|judge| judge.on_wait(now));
                let managing = self.nodes.get_mut(&to).unwrap().managing.as_mut();
                managing.into_iter().for_each(|managing| managing.manager.on_wait(now));
            }
            Packet::Status(..) => {
                let now = self.clock(to);
                self.judge(to).into_iter().for_each(|judge| judge.on_heard(now, from));
            }
            Packet::Request(_) | Packet::Chain(_) | Packet::Register(_) => {}
        }
    }

    pub(super) fn look_for_detours(&mut self, client: NodeId) {
        if self.slowness.is_some() && self.bug != Bug::NoDetours {
            let (now, chain) = (self.now, self.clients[&client].client.config().clone());
            self.route(client, |detours, out| detours.on_tick(now, &chain, out));
        }
    }

    fn route(&mut self, client: NodeId, input: impl FnOnce(&mut Detours, &mut Vec<Effect>)) {
        let (Some(slowness), mut effects) = (&mut self.slowness, Vec::new()) else { return };
        input(slowness.detours.entry(client).or_default(), &mut effects);
        for effect in effects {
            match effect {
                Effect::Probe(node) => {
                    let echo_ns = self.echo_ns(client, node, true).filter(|ns| *ns < PROBE_NS && self.runs(node));
                    let step = Step::Probed { client, node, is_answered: echo_ns.is_some() };
                    self.at(self.now + echo_ns.unwrap_or(PROBE_NS), What::Slowness(step));
                }
                Effect::Reconnect(node) => {
                    let relay = self.slowness.as_ref().unwrap().detours[&client].relay(node);
                    self.fact(if relay.is_some() { "a client takes a detour" } else { "a detour ends" });
                    self.network.reconnect(client, node, relay);
                    if relay.is_none() && self.bug == Bug::DetourWithoutProbation {
                        self.slowness.as_mut().unwrap().detours.remove(&client);
                    }
                    self.clients.get_mut(&client).unwrap().client.on_connection();
                }
            }
        }
    }
}
