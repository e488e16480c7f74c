//! The manager of each node, as the daemon runs it: it reports, hears the others, and changes the register.

use std::collections::BTreeMap;

use lockstep_store::chain::config::NodeId;
use lockstep_store::chain::lineage::{Doubt, Lineage};
use lockstep_store::chain::liveness::{FailureDetector, LateMembers};
use lockstep_store::chain::manager::{Manager, PATIENCE_NS, Proposal, Reason, Verdict};
use lockstep_store::chain::node::{Standing, Status};
use lockstep_store::marks::{Batching, Marks};

use super::{ARBITER, Bug, MS, What, World};
use crate::network::Packet;

/// What a node's process has besides its part of the chain.
pub(super) struct Managing {
    pub manager: Manager,
    /// A proposal is on its way to the arbiter.
    is_busy: bool,
    reported: Option<(Status, u64)>,
    /// When the register is read next.
    reads_at: u64,
    /// When each other node has last reported.
    heard_at: BTreeMap<NodeId, u64>,
    /// The process of each node that has last reported directly.
    reporters: BTreeMap<NodeId, u64>,
    pub detector: FailureDetector,
    late: LateMembers,
    marks: Batching,
    /// When the mark is looked at next.
    marks_at: u64,
    pub doubt: Option<Doubt>,
}

impl Managing {
    pub fn new(me: NodeId, now: u64, nodes: Vec<NodeId>) -> Self {
        let manager = Manager::on_node(me, now, nodes, PATIENCE_NS);
        let (heard_at, reporters, marks) = Default::default();
        Managing {
            manager,
            is_busy: false,
            reported: None,
            reads_at: 0,
            heard_at,
            reporters,
            detector: FailureDetector::default(),
            late: LateMembers::default(),
            marks,
            marks_at: 0,
            doubt: None,
        }
    }
}

impl World {
    pub(super) fn manage(&mut self, id: NodeId) {
        let (now, reaches_arbiter) = (self.clock(id), self.network.works(id, ARBITER));
        let nodes = self.nodes.len() as u64;
        let simulated = self.nodes.get_mut(&id).unwrap();
        let (Some(node), Some(managing)) = (&simulated.node, &mut simulated.managing) else { return };
        if simulated.sickness.is_noticed {
            return self.send(ARBITER, id, Packet::Register(self.register.clone()));
        }
        if now >= managing.marks_at {
            managing.marks_at = now + 1_000 * MS;
            let due = managing.marks.on_second(now, &Marks::from([(0, node.confirmed())]));
            if let Some(due) = due.filter(|_| reaches_arbiter) {
                self.mark = self.mark.max(due[&0]);
                managing.marks.on_written();
            }
        }
        let (chain, mut status, manager) = (node.config(), node.status(now), &mut managing.manager);
        if reaches_arbiter {
            // A proposal arrives only with the arbiter, and so never without a fresh mark.
            if self.bug != Bug::IgnoresMark {
                manager.set_mark(self.mark);
            }
            self.choice.iter().for_each(|choice| manager.set_choice(choice));
        }
        if self.bug != Bug::StarvedNodeBlames {
            managing.detector.on_tick(now, 65 * MS);
            managing.detector.retain_suspects(&mut status.silent, &mut managing.late);
            manager.set_starved(managing.detector.is_starved(now));
        }
        let lineage = manager.needs_lineage(chain, &status).then(|| node.lineage());
        let reported = manager.report(now, chain, status.clone(), lineage.clone());
        status = match (manager.verdict(chain), self.bug) {
            (Some(Verdict::Keep(_)), Bug::JoinsAnyChain) | (Some(Verdict::Discard), Bug::TrustsVersions) => {
                manager.report(now, chain, status, None)
            }
            (Some(Verdict::Discard), _) => return self.discard(id),
            _ => reported,
        };
        managing.doubt = manager.doubt(now, chain);
        managing.reporters.insert(id, simulated.process);
        let mut reporters = Vec::new();
        let next_of = |mut proposal: Proposal| {
            if self.bug == Bug::StartsAlone && !proposal.equal_copies().is_empty() {
                proposal.config.members.truncate(1);
            }
            reporters.extend(proposal.equal_copies().into_iter().map(|node| (node, managing.reporters[&node])));
            proposal.config
        };
        let answers = |node| node == id || managing.heard_at.get(&node).is_some_and(|at| now <= at + PATIENCE_NS);
        let may_recover = self.bug != Bug::WaitsForMostNodes
            || chain.members.iter().all(|member| !member.complete || answers(member.node))
            || 2 * (1..=nodes).filter(|node| answers(*node)).count() as u64 > nodes;
        let proposal = if managing.is_busy { None } else { manager.decide(now, chain) };
        let next = proposal.filter(|it| may_recover || !matches!(it.reason, Reason::Recovered(_))).map(next_of);
        managing.is_busy |= next.is_some();
        let is_known = managing.reported.as_ref().is_some_and(|(old, at)| {
            (old.epoch, old.standing, &old.silent) == (status.epoch, status.standing, &status.silent)
                && now < at + 200 * MS
        });
        if !is_known {
            managing.reported = Some((status.clone(), now));
        }
        let reads = now >= managing.reads_at;
        if reads {
            managing.reads_at = now + 500 * MS;
        }
        let (process, after) = (simulated.process, chain.epoch);
        for other in self.ids().into_iter().filter(|other| *other != id && !is_known) {
            self.send(id, other, Packet::Status(id, Box::new((status.clone(), lineage.clone()))));
        }
        if let Some(config) = next {
            let config = reaches_arbiter.then_some(config);
            self.later(MS, 300 * MS, What::Propose { node: id, process, after, config, reporters });
        }
        if reads {
            self.send(ARBITER, id, Packet::Register(self.register.clone()));
        }
    }

    /// Whether a start from several disks is on its way to the arbiter.
    pub fn proposes_equal_copies(&self) -> bool {
        self.events.values().any(|what| matches!(what, What::Propose { reporters, .. } if !reporters.is_empty()))
    }

    /// The arbiter has answered a proposal, or the node has given up.
    pub(super) fn on_proposed(&mut self, id: NodeId, process: u64) {
        let simulated = self.nodes.get_mut(&id).unwrap();
        if let Some(managing) = simulated.managing.as_mut().filter(|_| simulated.process == process) {
            managing.is_busy = false;
            self.send(ARBITER, id, Packet::Register(self.register.clone()));
        }
    }

    /// Node `id` gets the report of `origin` from `sender`.
    pub(super) fn on_report(
        &mut self,
        id: NodeId,
        sender: NodeId,
        origin: NodeId,
        (status, lineage): (Status, Option<Lineage>),
    ) {
        // The connection of an earlier process is broken.
        let (now, process) = (self.clock(id), self.nodes[&sender].process);
        let simulated = self.nodes.get_mut(&id).unwrap();
        let (Some(node), Some(managing)) = (&simulated.node, &mut simulated.managing) else { return };
        managing.heard_at.insert(origin, now);
        let manager = &mut managing.manager;
        if sender != origin {
            return manager.on_relayed(now, origin, status);
        }
        managing.reporters.insert(origin, process);
        if matches!(status.standing, Standing::Entering { .. }) && status.epoch == node.config().epoch {
            managing.detector.on_answer(now, origin);
        }
        manager.on_report(now, origin, status.clone(), lineage);
        for other in manager.relays(node.config(), origin) {
            self.send(id, other, Packet::Status(origin, Box::new((status.clone(), None))));
        }
    }
}
