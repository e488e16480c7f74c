//! Flushes that fail. The node leaves its copy of the log, and begins an empty one when its disk works again.

use lockstep_kernels::random::{Random, mix};
use lockstep_store::machine_log::{NodeId, writer};

use super::InjectedBug;
use super::disk::Machine;
use super::host::Role;
use super::world::{Event, HEAL, MS, World};

impl World {
    /// These have random numbers of their own, so they do not change the other faults of a seed.
    pub fn plan_failed_flushes(&mut self, seed: u64) {
        let mut random = Random::new(mix(!seed));
        if random.one_in(3) {
            for _ in 0..random.range(1, 6) {
                let node = NodeId(random.range(0, self.identities));
                self.after(random.range(10 * MS, HEAL), Event::FlushFault(node));
            }
        }
    }

    /// Whether the log counts on a copy that its node has left.
    pub fn has_left_copy(&self) -> bool {
        self.configuration.members().any(|member| self.machines.get(&member.node).is_some_and(|it| it.is_left))
    }

    /// Whether the log can bear a fault that only the other nodes can mend.
    pub fn is_intact(&self) -> bool {
        !self.has_left_copy()
            && self.machines.values().all(|machine| machine.disk.damaged().is_none() && !machine.node.has_gap())
    }

    /// The copy that the disk of this node serves.
    fn newest_copy(&self, node: NodeId) -> Option<NodeId> {
        self.machines.iter().find(|(copy, machine)| copy.shares_disk(node) && !machine.is_left).map(|(copy, _)| *copy)
    }

    pub fn spoil_next_flush(&mut self, node: NodeId) {
        if let Some(copy) = self.newest_copy(node) {
            self.machines.get_mut(&copy).unwrap().is_failing = true;
        }
    }

    /// A flush of this node ends. Returns whether the node learns that it has failed.
    pub fn fails_flush(&mut self, node: NodeId) -> bool {
        if !self.machines[&node].is_failing || self.healed || !self.is_intact() {
            return false;
        }
        self.log(|| format!("a flush of {node:?} fails"));
        self.fact("a flush fails");
        let machine = self.machines.get_mut(&node).unwrap();
        machine.is_failing = false;
        if self.plant == InjectedBug::FlushAgain {
            machine.disk.cached_from.get_or_insert(machine.disk.stable);
            return false;
        }
        (machine.is_up, machine.is_left) = (false, true);
        let delay = self.random.range(MS, 200 * MS);
        self.after(delay, Event::NewCopy(node));
        true
    }

    pub fn begin_copy(&mut self, old: NodeId) {
        let Some(left) = self.machines.get(&old) else { return };
        let new = if self.plant == InjectedBug::KeepIdentity { old } else { old.of_copy(1) };
        // The snapshots stay.
        let machine = Machine { snapshot: left.snapshot, life: left.life + 1, ..Machine::new(left.flush_ns) };
        self.log(|| format!("{old:?} begins a new copy as {new:?}"));
        self.machines.insert(new, machine);
    }

    /// A writer asks the nodes that do not answer whether they have begun a new copy.
    pub fn look_for_new_copies(&mut self, generation: u64) {
        let Role::Writing(writer, _) = &self.hosts[&generation].role else { return };
        let configuration = writer.configuration();
        let wanted = configuration.next.as_ref().unwrap_or(&configuration.replicas);
        let silent = writer.nodes().filter(|node| node.is_unreachable);
        let copies = silent.filter_map(|node| self.newest_copy(node.node)).filter(|copy| self.machines[copy].is_up);
        let next = copies.fold(wanted.clone(), |next, copy| next.with_copy(copy));
        if next != *wanted {
            self.fact("a writer finds a new copy");
            self.tell_writer(generation, writer::Input::Change(next));
        }
    }
}
