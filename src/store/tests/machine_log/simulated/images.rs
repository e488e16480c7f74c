//! Nodes whose disks are restored from an earlier image: at any moment, or in the worst order, in which they form a read
//! quorum with the nodes that have missed the last entries.

use lockstep_kernels::random::{Random, mix};
use lockstep_store::machine_log::NodeId;
use lockstep_store::machine_log::node::Node;

use super::InjectedBug;
use super::host::Role;
use super::world::{Event, HEAL, MS, World};

/// The steps of these faults.
pub enum Step {
    /// The image of the first node is taken, for a power failure in the worst order.
    Image(Evidence),
    /// The nodes write the log's mark.
    Mark,
    /// As many nodes as the log can do without are cut off.
    CutOff,
    /// Everything loses its power, and the first node's disk goes back to so many records.
    PowerFailure(Evidence, usize),
    /// The image of this node is taken, and restored after this time, ns.
    AnyImage(NodeId, u64),
    /// The disk of this node goes back to so many records, while the others run.
    Restore(NodeId, usize),
}

/// What shows that an old disk and the lagging nodes lack durable entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The node's own mark. The lagging nodes have the log up to its mark, so that one shows nothing.
    NodeMark,
    /// The log's mark, for a node of release 0.8. It protects nothing that was released later.
    LogMark,
    /// A volume, which depends on all released entries. The image is too recent for the arbiter's marks.
    Volume,
}

impl World {
    /// A schedule whose only faults are lost messages, and an old disk in the worst order.
    pub fn with_old_disk(seed: u64, evidence: Evidence, plant: InjectedBug, trace: bool) -> Self {
        let mut world = World::new(seed, plant, trace);
        world.events.retain(|(at, _), event| {
            *at == 0 || !matches!(event, Event::Fault | Event::FlushFault(_) | Event::Takeover)
        });
        world.has_rivals = false;
        let at = world.random.range(200 * MS, 600 * MS);
        world.after(at, Event::OldDisk(Step::Image(evidence)));
        world
    }

    /// The schedule of this seed, in which disks go back too.
    pub fn with_old_disks_among_faults(seed: u64, plant: InjectedBug, trace: bool) -> Self {
        let (mut world, mut random) = (World::new(seed, plant, trace), Random::new(mix(seed ^ 1 << 63)));
        for _ in 0..3 {
            let (node, at) = (NodeId(random.range(0, world.identities)), random.range(0, HEAL / 2));
            world.after(at, Event::OldDisk(Step::AnyImage(node, random.range(MS, HEAL / 2))));
        }
        world
    }

    pub fn on_old_disk(&mut self, step: Step) {
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        // The first node is the old one, and the next ones are behind.
        let read_quorum = self.configuration.replicas.read_quorum();
        let cut_off = |world: &mut World| nodes[1..read_quorum].iter().for_each(|node| world.fail(*node, HEAL));
        match step {
            Step::Image(evidence) => {
                let records = self.machines[&nodes[0]].disk.stable;
                self.after(700 * MS, Event::OldDisk(Step::PowerFailure(evidence, records)));
                match evidence {
                    Evidence::NodeMark => self.after(300 * MS, Event::OldDisk(Step::Mark)),
                    Evidence::LogMark | Evidence::Volume => cut_off(self),
                }
            }
            Step::Mark => {
                self.raise_mark();
                self.after(150 * MS, Event::OldDisk(Step::CutOff));
            }
            Step::CutOff => cut_off(self),
            Step::PowerFailure(evidence, records) => {
                match evidence {
                    Evidence::NodeMark => {}
                    Evidence::LogMark => {
                        self.raise_mark();
                        self.forget_released_from(self.floor.mark.number);
                    }
                    Evidence::Volume => self.floor.entries = self.told.len() as u64,
                }
                if self.plant == InjectedBug::IgnoreFloor {
                    self.floor = Default::default();
                }
                self.hosts.values_mut().for_each(|host| host.role = Role::Stopped);
                self.events.retain(|_, event| !matches!(event, Event::Request(..) | Event::Reply(..)));
                nodes.iter().for_each(|node| self.fail(*node, 400 * MS));
                self.restore_disk(nodes[0], records, evidence == Evidence::NodeMark);
                let ends = nodes[..read_quorum].iter().map(|node| self.machines[node].node.state().log.end);
                if ends.max() < Some(self.told.len() as u64) {
                    self.fact("a read quorum lacks released entries");
                }
                nodes[..read_quorum].iter().for_each(|node| self.restart(*node));
                self.after(MS, Event::Takeover);
            }
            Step::AnyImage(node, age) => {
                if let Some(records) = self.machines.get(&node).map(|machine| machine.disk.stable) {
                    self.after(age, Event::OldDisk(Step::Restore(node, records)));
                }
            }
            Step::Restore(node, records) => {
                // An earlier restore may have taken the disk further back than this image.
                let is_there = self.machines.get(&node).is_some_and(|it| !it.is_left && records <= it.disk.stable);
                if is_there && self.is_intact() {
                    self.fail(node, 20 * MS);
                    self.restore_disk(node, records, true);
                    self.fact("a disk goes back");
                }
            }
        }
    }

    /// The arbiter gets the newest mark that a node knows.
    pub fn raise_mark(&mut self) {
        self.floor.mark = self.machines.values().filter_map(|it| it.node.mark()).fold(self.floor.mark, Ord::max);
    }

    /// The disk of a node that is off goes back to so many records. `is_noticed`: its own mark shows that.
    fn restore_disk(&mut self, node: NodeId, records: usize, is_noticed: bool) {
        self.log(|| format!("the disk of {node:?} goes back to {records} records"));
        let machine = self.machines.get_mut(&node).unwrap();
        (machine.node, machine.before) = (Node::new(machine.disk.fail(records, self.plant)), records);
        if is_noticed && self.plant != InjectedBug::CountOldDisk {
            machine.node.go_back(self.configuration.token());
        }
    }
}
