//! Other members become the head.

use lockstep_store::chain::config::{Config, NodeId};
use lockstep_store::chain::message::{Envelope, Message};
use lockstep_store::chain::node::{Action, Input, Node};

use super::{ARBITER, CALM, MS, What, World};

impl World {
    /// From now on, heads hand their place over. `is_abrupt`: the register changes without the head's knowledge, as by a
    /// proposal that arrives very late.
    pub fn add_handovers(&mut self, is_abrupt: bool) {
        self.later(MS, 1_500 * MS, What::Handover { is_abrupt });
    }

    pub(super) fn hand_over(&mut self, is_abrupt: bool) {
        if self.now >= CALM {
            return;
        }
        self.add_handovers(is_abrupt);
        let (chain, count) = (self.register.clone(), self.register.members.len());
        if count < 2 || chain.copies() < count {
            return;
        }
        let (head, to) = (chain.members[0].node, chain.members[self.random.range(1, count as u64) as usize].node);
        let now = self.clock(head);
        if is_abrupt {
            let mut next = Config { epoch: chain.epoch + 1, ..chain };
            next.members.sort_by_key(|member| member.node != to);
            self.set_register(next);
        } else if let Some(node) = &mut self.nodes.get_mut(&head).unwrap().node {
            node.begin_handover(now, chain.epoch, to);
            self.node_on(head, Input::Tick);
        }
    }

    pub(super) fn propose_handover(&mut self, id: NodeId) {
        let (now, simulated) = (self.clock(id), self.nodes.get_mut(&id).unwrap());
        let Some((next, _)) = simulated.node.as_mut().and_then(|node| node.take_next_chain(now)) else { return };
        let (process, after, reporters) = (simulated.process, next.epoch - 1, Vec::new());
        let config = self.network.works(id, ARBITER).then_some(next);
        self.later(MS, 300 * MS, What::Propose { node: id, process, after, config, reporters });
    }
}

/// For [`Bug::OvertakenStays`](super::Bug::OvertakenStays).
pub(super) fn commit_if_overtaken(node: &mut Node, (id, now): (NodeId, u64), input: &Input, out: &mut Vec<Action>) {
    let (Input::Config(next) | Input::Message(Envelope { message: Message::News(next), .. })) = input else { return };
    let place = |chain: &Config| chain.members.iter().position(|member| member.node == id);
    if next.epoch > node.config().epoch && place(next) > place(node.config()) {
        let message = Message::Told { id: 0, committed: node.status(now).last };
        node.on(now, Input::Message(Envelope { from: id, epoch: node.config().epoch, message }), out);
    }
}
