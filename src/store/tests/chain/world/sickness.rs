//! Disks that hang, are slow or are full, and what the daemon tells its state machines about them.

use std::collections::BTreeSet;
use std::ops::Range;

use lockstep_store::chain::config::NodeId;
use lockstep_store::chain::message::{Consistency, Wish};
use lockstep_store::chain::node::Input;
use lockstep_store::chain::storage::{BLOCK_BYTES, Change, Event};

use super::{Bug, CALM, MS, What, World};
use crate::disk::bytes_of;
use crate::network::Packet;

/// The longest time that the daemon needs to notice a hung disk.
const NOTICED: u64 = 5_000 * MS;

/// How much room a disk has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Room {
    #[default]
    Spare,
    /// It will soon be full.
    Little,
    Full,
}

/// What has become of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    Done,
    NoSpace,
    Waits,
}

/// What is wrong with a disk.
#[derive(Default)]
pub(super) struct Sickness {
    /// When it completes nothing.
    hung: Range<u64>,
    /// Whether the daemon knows that it hangs.
    pub is_noticed: bool,
    /// Until then it is behind, and the messages of other nodes wait for it.
    slow_until: u64,
    /// Each flush takes at least so long, ns.
    pub flush_ns: u64,
    /// Its whole host runs only now and then.
    pub is_starved: bool,
    room: Room,
}

impl Sickness {
    pub fn hangs(&self, now: u64) -> bool {
        self.hung.contains(&now)
    }

    pub fn is_over(&self, now: u64) -> bool {
        !self.hangs(now) && now >= self.slow_until && self.room != Room::Full
    }
}

impl World {
    /// A schedule of [`World::new`], in which disks are sick too.
    pub fn with_sick_disks(seed: u64, trace: bool) -> Self {
        let mut world = World::new(seed, Bug::Nothing, trace);
        world.at(1_000 * MS, What::DiskFault);
        world
    }

    pub(super) fn disk_fault(&mut self) {
        if self.now >= CALM {
            return;
        }
        let (node, ns) = (self.random.range(1, self.nodes.len() as u64 + 1), self.random.range(MS, 9_000 * MS));
        match self.random.range(0, 8) {
            0 => self.hang_disk(node, ns),
            1 => self.slow_disk(node, ns / 3),
            2 => self.ids().into_iter().for_each(|node| self.set_room(node, Room::Little)),
            3..6 => self.set_room(node, Room::Full),
            _ => self.set_room(node, Room::Spare),
        }
        self.later(10 * MS, 2_000 * MS, What::DiskFault);
    }

    fn sickness(&mut self, node: NodeId) -> &mut Sickness {
        &mut self.nodes.get_mut(&node).unwrap().sickness
    }

    /// The disk completes nothing for so long.
    pub fn hang_disk(&mut self, node: NodeId, duration_ns: u64) {
        let now = self.now;
        if !self.sickness(node).hangs(now) {
            self.say(|| format!("the disk of node {node} hangs for {} ms", duration_ns / MS));
            self.sickness(node).hung = now..now + duration_ns;
        }
    }

    /// The disk works, but takes no more records for so long.
    pub fn slow_disk(&mut self, node: NodeId, duration_ns: u64) {
        self.fact("a disk is slow");
        self.sickness(node).slow_until = self.sickness(node).slow_until.max(self.now + duration_ns);
    }

    pub fn set_room(&mut self, node: NodeId, room: Room) {
        self.say(|| format!("the disk of node {node}: {room:?}"));
        self.sickness(node).room = room;
    }

    /// All disks get room. Those that hang or are slow recover by themselves.
    pub fn heal_disks(&mut self) {
        for sickness in self.nodes.values_mut().map(|node| &mut node.sickness) {
            (sickness.room, sickness.flush_ns, sickness.is_starved) = (Room::Spare, 0, false);
        }
    }

    /// Until when an event waits for the disk of its node.
    pub(super) fn disk_wait(&self, node: NodeId, what: &mut What) -> u64 {
        let sickness = &self.nodes[&node].sickness;
        match what {
            What::Durable(..) | What::Read { .. } => sickness.hung.end,
            What::Deliver { packet: Packet::Chain(envelope), .. } if self.now < sickness.slow_until => {
                if self.bug != Bug::PingsWait && envelope.message.overtake() { 0 } else { sickness.slow_until }
            }
            _ => 0,
        }
    }

    /// Does what the daemon does at each tick.
    pub(super) fn watch_disk(&mut self, id: NodeId) {
        let is_enough = |room| room == Room::Spare || (room == Room::Little && self.bug == Bug::AnyRoomIsEnough);
        let spare = self.nodes.iter().filter(|(_, node)| is_enough(node.sickness.room));
        let spare: BTreeSet<NodeId> = spare.map(|(id, _)| *id).collect();
        let simulated = self.nodes.get_mut(&id).unwrap();
        let (Some(node), Some(managing)) = (&mut simulated.node, &mut simulated.managing) else { return };
        let sickness = &mut simulated.sickness;
        let is_late = self.now >= sickness.hung.start + NOTICED;
        sickness.is_noticed = sickness.hangs(self.now) && is_late && self.bug != Bug::HungNodeAnswers;
        node.set_disk_works(!sickness.is_noticed);
        node.set_spare_room(&spare);
        managing.manager.set_spare_room(&spare);
        let (is_full, is_noticed) = (sickness.room == Room::Full, sickness.is_noticed);
        if node.status(0).is_full != is_full {
            self.node_on(id, Input::Storage(Event::Full(is_full)));
        }
        if self.register.member(id).is_none() && (is_full || is_noticed) {
            let fact = if is_full { "a full node is outside" } else { "a hung node is outside" };
            self.facts.insert(fact, 1);
        }
    }

    /// A new client writes durably, and reads, from the node `near` if it can. It waits for so long at most.
    pub fn write_and_read(&mut self, near: NodeId, limit_ns: u64) -> Written {
        let (id, end) = (self.add_idle_client(1), self.now + limit_ns);
        self.clients.get_mut(&id).unwrap().client.read_from(near);
        self.next_value += 1;
        let change = Change::Write { at: 0, data: bytes_of(&[self.next_value]) };
        self.ask(id, Wish::Change { change, stable: true });
        self.ask(id, Wish::Read { at: 0, length: BLOCK_BYTES as u32, consistency: Consistency::Strong });
        while self.now < end && !self.clients[&id].waiting.is_empty() {
            self.step();
        }
        match &self.clients[&id] {
            client if !client.waiting.is_empty() => Written::Waits,
            client if client.found_no_space => Written::NoSpace,
            _ => Written::Done,
        }
    }
}
