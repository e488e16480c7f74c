//! Faults of nodes, hosts and the network, and changes of the configuration.

use super::InjectedBug;
use super::host::Role;
use super::world::{END, Event, HEAL, MS, World};
use lockstep_store::machine_log::NodeId;
use lockstep_store::machine_log::configuration::{Configuration, Member, Replicas};
use lockstep_store::machine_log::node::{self, Node};
use lockstep_store::machine_log::writer;
use std::sync::Arc;

impl World {
    pub fn strike(&mut self) {
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        let node = nodes[self.random.range(0, nodes.len() as u64) as usize];
        let newest = self.hosts.len() as u64;
        let length = self.random.range(5 * MS, 700 * MS);
        let until = (self.now + length).min(HEAL);
        match self.random.range(0, 14) {
            0..=2 => self.fail(node, length),
            3 => {
                // All nodes lose power at once.
                self.fact("all nodes fail");
                nodes.into_iter().for_each(|node| self.fail(node, length));
            }
            4 => {
                self.log(|| format!("{node:?} is stopped for {} ms", length / MS));
                self.fact("a node is stopped for a while");
                self.machines.get_mut(&node).unwrap().paused_until = until;
            }
            5 | 6 => {
                self.log(|| format!("the host of generation {newest} is stopped for {} ms", length / MS));
                self.fact("a host is stopped for a while");
                self.hosts.get_mut(&newest).unwrap().paused_until = until;
            }
            7 => {
                self.log(|| format!("the host of generation {newest} dies"));
                self.fact("a host dies");
                self.hosts.get_mut(&newest).unwrap().role = Role::Stopped;
                let delay = self.random.range(MS, 200 * MS);
                self.after(delay, Event::Takeover);
            }
            8 | 9 => {
                // A host, and now and then another one, reaches only some of the nodes.
                self.log(|| format!("the network is divided for {} ms", length / MS));
                self.fact("the network is divided");
                for host in [newest, newest + 1] {
                    for node in &nodes {
                        if self.random.one_in(2) {
                            self.cuts.insert((host, *node), until);
                        }
                    }
                }
            }
            10 => {
                self.log(|| format!("the disk of {node:?} is full for {} ms", length / MS));
                self.machines.get_mut(&node).unwrap().full_until = until;
            }
            11 => self.damage(node),
            _ => self.replace(newest),
        }
    }

    /// A node finds an entry that it cannot read any more. Another one has it, since only one is damaged at a time.
    fn damage(&mut self, node: NodeId) {
        let end = self.told.len() as u64;
        if self.is_intact()
            && let Some(machine) = self.machines.get_mut(&node).filter(|machine| machine.is_up)
            && let Some(entry) = machine.disk.damage(end, &mut self.random)
        {
            self.log(|| format!("entry {entry} of {node:?} is damaged"));
            self.tell_node(node, node::Input::Damaged { entry });
        }
    }

    /// What a host that recovers is about to hear from the nodes was true before they failed.
    pub fn black_out(&mut self, host: u64) {
        self.log(|| format!("all nodes fail for a moment, and the host of generation {host} is stopped"));
        self.fact("all nodes fail during a recovery");
        self.hosts.get_mut(&host).unwrap().paused_until = self.now + 150 * MS;
        for node in self.machines.keys().copied().collect::<Vec<_>>() {
            let length = self.random.range(MS, 20 * MS);
            self.fail(node, length);
        }
    }

    /// A node loses its power, and returns after a time.
    pub fn fail(&mut self, node: NodeId, length: u64) {
        if let Some(machine) = self.machines.get_mut(&node).filter(|machine| machine.is_up) {
            machine.is_up = false;
            machine.life += 1;
            // The disk may have written more than it was told to.
            let (stable, written) = (machine.disk.stable, machine.disk.records.len());
            let kept = self.random.range(stable as u64, written as u64 + 1) as usize;
            let kept = machine.disk.cached_from.take().unwrap_or(kept);
            let plant = self.plant;
            let machine = self.machines.get_mut(&node).unwrap();
            let has_gap = machine.node.has_gap();
            machine.node = Node::new(machine.disk.fail(kept, plant));
            if has_gap {
                machine.node.go_back(self.configuration.token());
            }
            machine.before = kept;
            machine.is_flushing = false;
            self.log(|| format!("{node:?} fails for {} ms, and loses {} records", length / MS, written - kept));
            self.fact(if kept < written { "a node loses what was not flushed" } else { "a node fails" });
            self.after(length, Event::Restart(node));
        }
    }

    pub fn restart(&mut self, node: NodeId) {
        if let Some(machine) = self.machines.get_mut(&node).filter(|machine| !machine.is_up && !machine.is_left) {
            machine.is_up = true;
            let damaged = machine.disk.damaged();
            self.log(|| format!("{node:?} returns"));
            if let Some(entry) = damaged {
                self.tell_node(node, node::Input::Damaged { entry });
            }
            for host in 1..=self.hosts.len() as u64 {
                self.tell_host(host, |role, now, out| {
                    if let Role::Writing(writer, _) = role {
                        writer.on(now, writer::Input::Connected(node), &mut out.writer);
                    }
                });
            }
        }
    }

    /// Someone wants other nodes to keep the log, or wants to take that back.
    fn replace(&mut self, host: u64) {
        let replicas = self.configuration.replicas.clone();
        let members = replicas.members();
        let target = if self.configuration.next.is_some() && self.random.one_in(2) {
            self.fact("a change of nodes is taken back");
            replicas
        } else {
            let leaving = self.random.range(1, members.len() as u64) as usize;
            let mut members = members.to_vec();
            for member in members.iter_mut().take(leaving) {
                let node = self.add_machine();
                *member = Member { node, site: member.site.clone() };
            }
            Replicas::new(members, replicas.write_quorum()).unwrap()
        };
        self.log(|| {
            format!("a change to {:?} begins", target.members().iter().map(|member| member.node.0).collect::<Vec<_>>())
        });
        self.tell_host(host, |role, now, out| {
            if let Role::Writing(writer, _) = role {
                writer.on(now, writer::Input::Change(target), &mut out.writer);
            }
        });
    }

    /// The arbiter holds a new configuration.
    pub fn configured(&mut self, mut configuration: Configuration) {
        if self.plant == InjectedBug::ReplaceAtOnce
            && let Some(next) = configuration.next.take()
        {
            configuration.replicas = next;
        }
        self.log(|| format!("epoch {}: {configuration:?}", configuration.epoch));
        if configuration.next.is_none() && self.configuration.next.is_some() {
            self.fact("a change of nodes ends");
            // The machines that are not needed any more are used for something else.
            self.machines.retain(|node, _| configuration.members().any(|member| member.node.shares_disk(*node)));
        }
        self.configuration = Arc::new(configuration);
    }

    pub fn heal(&mut self) {
        self.log(|| "everything is repaired".into());
        self.healed = true;
        self.cuts.clear();
        let nodes: Vec<NodeId> = self.machines.keys().copied().collect();
        nodes.iter().for_each(|node| self.restart(*node));
        // One node less must not keep the next host from going on, whatever only this node has.
        let node = nodes[self.random.range(0, nodes.len() as u64) as usize];
        let delay = self.random.range(0, 60 * MS);
        self.after(delay, Event::Loss(node));
    }

    /// A node is lost for good, unless another one needs it to repair an entry, to get a new copy, or to make up
    /// for its old disk.
    pub fn lose(&mut self, node: NodeId) {
        let floor = self.floor.mark.number.max(self.floor.entries);
        let is_dispensable = self.machines.iter().any(|(other, it)| *other != node && it.node.state().log.end >= floor);
        if self.is_intact() && is_dispensable {
            self.fact("a node is lost for good");
            self.fail(node, END);
        }
    }
}
