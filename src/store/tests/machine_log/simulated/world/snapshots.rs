//! Snapshots of the machine, which the nodes of its log keep.

use super::World;
use crate::simulated::host::Role;
use crate::simulated::{Broken, InjectedBug};
use lockstep_store::machine_log::client::Progress;
use lockstep_store::machine_log::{NodeId, writer};

impl World {
    /// A host stores the snapshot that it has taken of its running machine, if it may.
    pub(super) fn store_own_snapshot(&mut self, generation: u64) {
        let (plant, host) = (self.plant, self.host(generation));
        let progress = Progress { durable: Some(host.durable), ..Progress::default() };
        let allowed = host.taken.take_if(|entry| match plant {
            InjectedBug::SnapshotAtOnce => true,
            InjectedBug::SnapshotWithoutNextEntry => *entry <= host.durable,
            _ => progress.allows_snapshot(*entry),
        });
        if let Some(entry) = allowed {
            self.fact("a host stores its own snapshot");
            self.snapshots_by_hosts.push((entry, generation));
            self.take_snapshot(generation, entry);
        }
    }

    /// Some nodes store a snapshot of the machine before entry `start`. If a write quorum has it, older entries may go.
    pub(super) fn take_snapshot(&mut self, generation: u64, start: u64) {
        let log = &self.hosts[&generation].log[..start as usize];
        if log.len() <= self.snapshot.len() {
            return;
        }
        self.snapshot = log.to_vec();
        let configuration = self.configuration.clone();
        for member in configuration.members() {
            let stores = !self.random.one_in(5);
            if let Some(machine) = self.machines.get_mut(&member.node).filter(|machine| machine.is_up && stores) {
                machine.snapshot = Some(start);
            }
        }
        let held = |node| self.machines.get(&node)?.snapshot.filter(|entry| *entry == start);
        if configuration.durable(held).is_some() {
            self.fact("a snapshot covers old entries");
            self.tell_writer(generation, writer::Input::Snapshot { start });
        }
    }

    /// While nodes are being replaced, their writer has the new ones copy the newest snapshot that it finds.
    pub(super) fn look_at_snapshots(&mut self, generation: u64) {
        let Role::Writing(writer, _) = &self.hosts[&generation].role else { return };
        let configuration = writer.configuration().clone();
        let Some(next) = configuration.next.clone() else { return };
        let answers = |node: NodeId| {
            let is_cut = self.cuts.get(&(generation, node)).is_some_and(|until| *until > self.now);
            !is_cut && self.machines.get(&node).is_some_and(|machine| machine.is_up && machine.paused_until <= self.now)
        };
        let answering: Vec<NodeId> =
            configuration.members().map(|member| member.node).filter(|node| answers(*node)).collect();
        if !configuration.is_read_quorum(|node| answering.contains(&node)) {
            return;
        }
        let newest = answering.iter().filter_map(|node| self.machines[node].snapshot).max();
        let held = |node| self.machines.get(&node)?.snapshot.filter(|_| answering.contains(&node));
        let has_it = |node| held(node).filter(|entry| Some(*entry) == newest);
        if self.plant == InjectedBug::ReplaceWithoutSnapshot || configuration.only(next).durable(has_it).is_some() {
            return self.tell_writer(generation, writer::Input::Prepared { epoch: configuration.epoch });
        }
        for node in answering {
            if self.random.one_in(4) {
                self.machines.get_mut(&node).unwrap().snapshot = newest;
                self.fact("a node copies a snapshot");
            }
        }
    }

    /// How many entries the newest snapshot covers that a host finds. It asks a read quorum.
    pub(super) fn find_snapshot(&mut self, generation: u64) -> usize {
        let configuration = self.configuration.clone();
        if configuration.generation != generation {
            // Its nodes may be gone. It only has to learn that it has lost.
            return self.snapshot.len();
        }
        let mut asked: Vec<NodeId> = configuration.members().map(|member| member.node).collect();
        while let which = self.random.range(0, asked.len() as u64) as usize
            && configuration.is_read_quorum(|node| node != asked[which] && asked.contains(&node))
        {
            asked.remove(which);
        }
        let newest = asked.iter().filter_map(|node| self.machines.get(node)?.snapshot).max();
        self.expect(newest.is_some(), Broken::NoSnapshot);
        newest.unwrap_or(0) as usize
    }

    pub fn tell_writer(&mut self, generation: u64, input: writer::Input) {
        self.tell_host(generation, |role, now, out| {
            if let Role::Writing(writer, _) = role {
                writer.on(now, input, &mut out.writer);
            }
        });
    }
}
