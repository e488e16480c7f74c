//! What happens to the nodes, their disks and their network.

use lockstep_store::chain::config::{Config, NodeId};
use lockstep_store::chain::message::{Consistency, Wish};
use lockstep_store::chain::node::{Node, Settings, Standing};
use lockstep_store::chain::storage::BLOCK_BYTES;

use super::managers::Managing;
use super::{ARBITER, BLOCKS, Bug, CALM, FIRST_CLIENT, MAX_BLOCKS, MS, NODES, What, World};
use crate::disk::Disk;

impl World {
    /// Starts a node, unless it runs.
    pub fn start(&mut self, id: NodeId) {
        let (now, ids, blocks) = (self.clock(id), self.ids(), self.blocks());
        let node = self.nodes.get_mut(&id).unwrap();
        if node.node.is_some() {
            return;
        }
        if std::mem::take(&mut node.is_wiped) {
            if let Some(chain) = self.register.without_disk(id) {
                self.register = chain;
            }
            node.disk = Disk::new(blocks, self.register.epoch);
        }
        let mut contents = node.disk.contents();
        let blocks = node.disk.newest().len() as u64;
        let settings = Settings { piece_blocks: 2, lease_ns: 1_000 * MS, ping_ns: 200 * MS, ..Settings::new(blocks) };
        if self.bug == Bug::OldPlace {
            contents.since = 0;
        }
        let started = node.node.insert(Node::new(now, id, settings, contents));
        let is_trusting = matches!(self.bug, Bug::OldPlace | Bug::TrustsItsDisk);
        started.keep_lineage(if is_trusting { 0 } else { self.register.epoch });
        started.set_shared(ids.len() > 1);
        node.managing = Some(Managing::new(id, now, ids));
        let process = node.process;
        self.at(self.now, What::Tick(id, process));
    }

    fn kill(&mut self, id: NodeId, power_fails: bool) {
        if self.end_process(id, power_fails) {
            self.later(10 * MS, 5_000 * MS, What::Start(id));
        }
    }

    /// Returns whether the node ran.
    pub(super) fn end_process(&mut self, id: NodeId, power_fails: bool) -> bool {
        let node = self.nodes.get_mut(&id).unwrap();
        if power_fails {
            node.disk.lose_power(self.random.range(0, node.disk.unsynced() as u64 + 1) as usize);
        }
        if node.node.take().is_none() {
            return false;
        }
        node.managing = None;
        (node.process, node.reads) = (node.process + 1, node.reads + 1);
        (node.paused_until, node.synced_at) = (0, 0);
        self.network.break_all(id);
        true
    }

    pub(super) fn fault(&mut self) {
        if self.now >= CALM {
            return;
        }
        let (one, other) = (self.random.range(1, NODES + 1), self.random.range(1, NODES + 1));
        match self.random.range(0, 20) {
            0..3 => {
                self.fact("a node dies");
                self.say(|| format!("node {one}"));
                let power_fails = self.random.one_in(2);
                self.kill(one, power_fails);
            }
            3 => {
                self.fact("two nodes die");
                self.kill(one, true);
                self.kill(other, true);
            }
            4 if self.random.one_in(3) => {
                self.fact("all nodes lose their power");
                for id in 1..=NODES {
                    self.kill(id, true);
                }
            }
            5 | 6 => {
                self.fact("a node is stopped for a while");
                let until = self.now + self.random.range(MS, 4_000 * MS);
                self.say(|| format!("node {one} until {} ms", until / MS));
                let node = self.nodes.get_mut(&one).unwrap();
                node.paused_until = until.max(node.paused_until);
            }
            7 | 8 => {
                self.fact("a node is cut off from the others");
                self.say(|| format!("node {one}"));
                for id in (1..=NODES).filter(|id| *id != one) {
                    self.network.cut(one, id);
                }
                // Clients still reach it. The arbiter may.
                if !self.random.one_in(3) {
                    self.network.cut(one, ARBITER);
                }
            }
            9 if one != other => {
                self.fact("a cable between two nodes is cut");
                self.network.cut(one, other);
            }
            10 if one != other => {
                self.fact("a connection breaks");
                self.network.break_off(one, other);
            }
            11 => {
                let newest = self.clients.values().map(|client| client.generation).max().unwrap();
                if self.random.one_in(3) {
                    self.fact("a new generation opens the volume");
                    self.add_client(newest + 1);
                }
            }
            12 => {
                self.fact("a client dies");
                let id = FIRST_CLIENT + self.random.range(0, self.clients.len() as u64);
                let client = self.clients.get_mut(&id).unwrap();
                let generation = client.generation;
                if !std::mem::replace(&mut client.has_failed, true) {
                    self.add_client(generation);
                }
            }
            13 => {
                self.fact("the network falls apart");
                // Clients and the arbiter reach both halves.
                let half = self.random.range(1, (1 << NODES) - 1);
                self.say(|| format!("halves {half:b}"));
                let side = |id: NodeId| half >> (id - 1) & 1;
                for from in 1..=NODES {
                    for to in (1..=NODES).filter(|to| side(*to) != side(from)) {
                        self.network.cut_one_way(from, to);
                    }
                }
            }
            14 if self.is_well() => {
                self.fact("a disk is replaced");
                self.say(|| format!("node {one}"));
                self.kill(one, true);
                self.nodes.get_mut(&one).unwrap().is_wiped = true;
            }
            15 if self.blocks() < MAX_BLOCKS => {
                self.fact("the volume grows");
                let blocks = self.blocks() + self.random.range(1, 4);
                self.register = Config { epoch: self.register.epoch + 1, blocks, ..self.register.clone() };
            }
            16 if one != other => {
                self.fact("a cable between two nodes is cut in one direction");
                self.network.cut_one_way(one, other);
            }
            17 if self.is_well() => {
                self.fact("all nodes lose their power, and one its disk");
                self.say(|| format!("node {one}"));
                for id in 1..=NODES {
                    self.kill(id, true);
                }
                self.nodes.get_mut(&one).unwrap().is_wiped = true;
            }
            _ => self.network.mend(),
        }
        self.later(10 * MS, 2_500 * MS, What::Fault);
    }

    /// The size of the volume.
    pub(super) fn blocks(&self) -> u64 {
        self.register.blocks.max(BLOCKS)
    }

    /// Whether every node has the volume, and can be reached. Only then may a disk get lost: another one must have what
    /// was flushed.
    fn is_well(&self) -> bool {
        let is_complete = |node: &Node| matches!(node.status(0).standing, Standing::Complete { .. });
        let mut nodes = self.nodes.values();
        nodes.all(|node| node.node.as_ref().is_some_and(is_complete) && node.paused_until <= self.now)
            && self.is_whole()
            && self.nodes.values().all(|node| node.sickness.is_over(self.now))
            && self.network.is_whole()
    }

    /// The faults end. The clients finish what they have begun, and one more reads everything.
    pub(super) fn calm(&mut self) {
        self.network.mend();
        self.heal_disks();
        let newest = self.clients.values().map(|client| client.generation).max().unwrap();
        let reader = self.add_client(newest);
        for block in 0..self.blocks() {
            let (at, length, consistency) = (block * BLOCK_BYTES, BLOCK_BYTES as u32, Consistency::Strong);
            self.ask(reader, Wish::Read { at, length, consistency });
        }
        self.final_reader = Some((reader, self.now));
    }
}
