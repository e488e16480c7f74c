//! Moves another member to the head of the chain, without the loss of a copy.
//!
//! Each member must have all records of those behind it. So a member that is overtaken leaves the chain, unless it
//! knows that all its records are committed. That alone makes any new order safe, whenever it is set. To keep all
//! members, the head first holds new changes back until the earlier ones are done.

use super::{Action, Node};
use crate::chain::config::{Config, NodeId};
use crate::chain::message::{Refusal, Reply};

/// How long the earlier changes may take, and after them the arbiter, in leases.
const PATIENCE_LEASES: u64 = 5;

/// The head's attempt.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Handover {
    to: NodeId,
    epoch: u64,
    /// When the head takes changes again, ns.
    ends_at: u64,
    is_proposed: bool,
    /// The client and the number of each request that was held back. Its client sends it again.
    held: Vec<(u64, u64)>,
}

fn ahead_of(config: &Config, node: NodeId) -> impl Iterator<Item = (NodeId, u64)> {
    config.members.iter().take_while(move |member| member.node != node).map(|member| (member.node, member.since))
}

impl Node {
    /// Begins to make `to` the head. It has no effect unless this node is the head of a sound chain in this `epoch`.
    /// No member may be of release 0.8, which would stay when it is overtaken.
    pub fn begin_handover(&mut self, now: u64, epoch: u64, to: NodeId) {
        let is_sound = self.config.copies() == self.config.members.len()
            && self.lease.is_valid(&self.config, self.me, now)
            && !self.serving.is_any_full();
        let is_head = self.config.epoch == epoch && self.config.head() == Some(self.me) && self.has_volume();
        if is_sound && is_head && self.config.others(self.me).any(|node| node == to) {
            let ends_at = now + PATIENCE_LEASES * self.settings.lease_ns;
            self.handover.get_or_insert(Handover { to, epoch, ends_at, is_proposed: false, held: Vec::new() });
        }
    }

    /// The chain that the register should get, and until when, ns. Each handover has one, once its changes are done.
    pub fn take_next_chain(&mut self, now: u64) -> Option<(Config, u64)> {
        let is_drained = self.passing.committed == self.passing.last && !self.serving.has_changes();
        let handover = self.handover.as_mut().filter(|it| it.epoch == self.config.epoch && !it.is_proposed);
        let handover = handover.filter(|it| is_drained && now < it.ends_at)?;
        (handover.is_proposed, handover.ends_at) = (true, now + PATIENCE_LEASES * self.settings.lease_ns);
        let mut next = Config { epoch: self.config.epoch + 1, ..self.config.clone() };
        next.members.sort_by_key(|member| member.node != handover.to);
        Some((next, now + self.settings.lease_ns))
    }

    /// The arbiter has answered a proposal, and holds the chain of this epoch.
    pub fn on_proposal_answered(&mut self, epoch: u64) {
        if let Some(handover) = self.handover.as_mut().filter(|it| it.is_proposed && it.epoch == epoch) {
            handover.ends_at = 0;
        }
    }

    /// Holds a change or a flush back, if a handover is under way.
    pub(super) fn hold(&mut self, client: u64, id: u64) -> Result<bool, Refusal> {
        let Some(handover) = self.handover.as_mut().filter(|it| it.epoch == self.config.epoch) else {
            return Ok(false);
        };
        if handover.held.len() >= self.settings.max_waiting {
            return Err(Refusal::NotNow);
        }
        handover.held.push((client, id));
        Ok(true)
    }

    pub(super) fn continue_handover(&mut self, now: u64, out: &mut Vec<Action>) {
        let Some(handover) = &self.handover else { return };
        let has_changed = handover.epoch != self.config.epoch;
        // With the lease, all members know the new chain. A client that came earlier would be refused, and pause.
        if now >= handover.ends_at || (has_changed && self.lease.is_valid(&self.config, self.me, now)) {
            let refusal = if has_changed { Refusal::Epoch(self.config.clone()) } else { Refusal::NotNow };
            let held = self.handover.take().into_iter().flat_map(|handover| handover.held);
            out.extend(held.map(|(client, id)| Action::Reply { client, id, reply: Reply::Refused(refusal.clone()) }));
        } else if !has_changed && self.takes_part(now) {
            // The next head would not know what this one has confirmed.
            self.write_notes(now, out);
        }
    }

    /// Takes this member's place in a new chain. `false`: it may have records that a member ahead of it lacks.
    pub(super) fn keeps_place(&mut self, now: u64, before: &Config, out: &mut Vec<Action>) -> bool {
        let was_ahead = |member| ahead_of(before, self.me).any(|earlier| earlier == member);
        if !ahead_of(&self.config, self.me).all(was_ahead) {
            // The acknowledgements from behind no longer speak for all members.
            self.serving.refuse_changes(out);
            return self.passing.committed == self.passing.last;
        }
        if self.config.head() == Some(self.me) && before.head() != Some(self.me) {
            self.inherit_notes(now);
        }
        true
    }
}
