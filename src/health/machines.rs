//! Finds out which process runs on which machine, what is wrong with each machine, and which ones can be counted on.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use lockstep_cluster::files::images;
use lockstep_cluster::local_system::report::{Disk, DiskFault, HostReport, Service};
use lockstep_store::chain::config::NodeId;
use lockstep_store::chain::slowness::{Culprit, Symptom};
use lockstep_store::wire::DiskHealth;
use lockstep_transport::roster::{Kind, Member, SeatState};
use serde::Serialize;

use super::finding::{Finding, Problem, Subject};
use super::observation::{ArbiterMode, Observation};
use super::survival::{Dependencies, Harm, Quorum};

/// A larger difference between two clocks is reported, in seconds.
const CLOCK_DIFFERENCE_S: u64 = 10;

/// How a machine is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MachineHealth {
    /// The machine's state.
    pub state: MachineState,
    /// The role of its arbiter, if it has one.
    pub arbiter: Option<ArbiterRole>,
    /// The machine's disks, as far as it reports them.
    pub disks: Vec<Disk>,
    /// What would not work if it were lost now. Empty: the loss would be survived.
    pub if_lost: Vec<Harm>,
}

/// The state of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MachineState {
    /// Nothing is wrong with it.
    Up,
    /// The machine answers, but has a problem.
    Impaired,
    /// The machine is being removed.
    Leaving,
    /// None of its processes answers.
    Down,
}

/// The role of an arbiter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ArbiterRole {
    /// The arbiter leads the others.
    Leader,
    /// The arbiter votes, or should.
    Voter,
    /// The arbiter is joining or leaving, and does not vote.
    Changing,
}

/// The processes of a machine.
#[derive(Default)]
struct Machine<'a> {
    /// The machine's entry in the roster, if there is one.
    member: Option<&'a Member>,
    arbiters: Vec<ArbiterMode>,
    nodes: Vec<NodeId>,
}

/// See the module.
pub(super) struct Machines<'a> {
    seen: &'a Observation,
    all: BTreeMap<String, Machine<'a>>,
}

/// The name of the machine with a process at `address`: that of the one member or host with its IP address. Processes
/// on loopback addresses are taken for separate machines, as they are in trials on one computer.
fn machine_at(seen: &Observation, address: &str) -> String {
    let ip_of = |address: &str| address.parse().ok().map(|address: SocketAddr| address.ip());
    let Some(ip) = ip_of(address).filter(|ip| !ip.is_loopback()) else {
        let name = address.rsplit_once(':').map(|(name, _)| name);
        return name.filter(|name| seen.view.hosts.contains_key(*name)).unwrap_or(address).to_owned();
    };
    let members = seen.roster.iter().flat_map(|roster| roster.machines());
    let member = members.filter(|(.., address)| *address == ip).map(|(name, ..)| name);
    let agents = seen.view.hosts.values().filter_map(|host| host.record.as_ref());
    let agents = agents.filter(|agent| agent.addresses.iter().any(|address| address.parse::<IpAddr>() == Ok(ip)));
    let replicas =
        seen.view.vms.values().flat_map(|vm| &vm.replicas).filter(|replica| ip_of(&replica.control) == Some(ip));
    let mut names = member.chain(agents.map(|agent| &agent.name)).chain(replicas.map(|replica| &replica.host));
    names.next().cloned().unwrap_or_else(|| ip.to_string())
}

impl<'a> Machines<'a> {
    pub fn of(seen: &'a Observation) -> Self {
        let mut all: BTreeMap<String, Machine> =
            seen.view.hosts.keys().map(|name| (name.clone(), Machine::default())).collect();
        for (name, member, _) in seen.roster.iter().flat_map(|roster| roster.machines()) {
            all.entry(name.clone()).or_default().member = Some(member);
        }
        for (address, mode) in &seen.arbiters {
            all.entry(machine_at(seen, address)).or_default().arbiters.push(*mode);
        }
        for (number, node) in &seen.catalogue.nodes {
            all.entry(machine_at(seen, &node.address)).or_default().nodes.push(*number);
        }
        Machines { seen, all }
    }

    /// The machine of a storage node. `None`: the node was removed.
    pub(crate) fn of_node(&self, node: NodeId) -> Option<&String> {
        self.all.iter().find(|(_, machine)| machine.nodes.contains(&node)).map(|(name, _)| name)
    }

    fn reports(&self, name: &str) -> impl Iterator<Item = &'a HostReport> + use<'a> {
        self.seen.daemons.get(name).map(|daemon| &daemon.report).into_iter().chain(self.seen.agents.get(name))
    }

    /// The disks of a machine. The directories of a member's agent are left out where they say nothing new.
    fn disks(&self, name: &str) -> Vec<Disk> {
        let mut disks: Vec<Disk> = Vec::new();
        for disk in self.reports(name).flat_map(|report| &report.disks) {
            let is_same = |outer: &Disk| {
                disk.path.starts_with(&outer.path)
                    && disk.size_bytes == outer.size_bytes
                    && (outer.fault.is_some() || disk.fault.is_none())
            };
            if !disks.iter().any(is_same) {
                disks.push(disk.clone());
            }
        }
        disks
    }

    /// What is wrong with a machine's disks, by its own probes or by the verdict of its storage nodes.
    fn disk_fault(&self, name: &str) -> Option<(Option<String>, DiskFault)> {
        let probed = self.disks(name).into_iter().find_map(|disk| Some((Some(disk.path), disk.fault?)));
        let verdict = self.all.get(name)?.nodes.iter().find_map(|node| self.seen.sick_nodes.get(node));
        probed.or(verdict.map(|verdict| match verdict {
            DiskHealth::Full => (None, DiskFault::Full),
            DiskHealth::Hung => (None, DiskFault::Hung { seconds: None }),
            _ => (None, DiskFault::Failing { error: "its storage node gets I/O errors".into() }),
        }))
    }

    /// Whether a process that uses this machine's disk may block or fail at any time.
    pub(crate) fn has_broken_disk(&self, name: &str) -> bool {
        self.disk_fault(name).is_some_and(|(_, fault)| fault != DiskFault::Full)
    }

    /// Whether those processes of a machine that answer can be counted on. A member on which nobody examines the disk
    /// cannot: a hung disk may be what silences its daemon.
    pub fn is_sound(&self, name: &str) -> bool {
        let is_member = self.all.get(name).is_some_and(|machine| machine.member.is_some());
        (self.disk_fault(name).is_none() || self.has_only_full_volume(name))
            && !self.loses_long_packets(name)
            && (!is_member || self.reports(name).next().is_some())
    }

    /// Whether a volume here is full, but the disk still takes the writes of arbiters and logs.
    fn has_only_full_volume(&self, name: &str) -> bool {
        let mut full = self.seen.catalogue.volumes.values().filter(|volume| self.seen.is_full(volume));
        self.disk_fault(name) == Some((None, DiskFault::Full))
            && full.any(|volume| self.all[name].nodes.iter().any(|node| volume.nodes.contains(node)))
    }

    /// Whether an agent runs there that takes new work.
    pub(crate) fn takes_vms(&self, name: &str) -> bool {
        let is_leaving = self.all.get(name).and_then(|machine| machine.member).is_some_and(|member| member.is_leaving);
        self.has_agent(name) && self.is_sound(name) && !is_leaving
    }

    fn has_agent(&self, name: &str) -> bool {
        self.seen.view.hosts.get(name).is_some_and(|host| host.record.is_some())
    }

    fn lives(&self, name: &str, machine: &Machine) -> bool {
        self.seen.daemons.contains_key(name)
            || self.seen.view.hosts.contains_key(name)
            || machine.arbiters.iter().any(|mode| *mode != ArbiterMode::Silent)
            || machine.nodes.iter().any(|node| self.seen.nodes.contains_key(node))
    }

    /// The machines of which a process is heard from.
    pub(crate) fn living(&self) -> Vec<String> {
        self.all.iter().filter(|(name, machine)| self.lives(name, machine)).map(|(name, _)| name.clone()).collect()
    }

    /// The living machines that this one does not reach.
    fn unreachable(&self, name: &str) -> Vec<String> {
        let lives = |other: &&String| self.all.get(*other).is_some_and(|machine| self.lives(other, machine));
        self.reports(name).flat_map(|report| &report.unreachable).filter(lives).cloned().collect()
    }

    /// The pairs of living machines of which one does not reach the other.
    pub(crate) fn cut_links(&self) -> Vec<[String; 2]> {
        let from =
            |name: &String| self.unreachable(name).into_iter().map(|other| [name.clone(), other]).collect::<Vec<_>>();
        let mut links: Vec<[String; 2]> = self.all.keys().flat_map(from).collect();
        links.iter_mut().for_each(|ends| ends.sort());
        links.sort();
        links.dedup();
        links
    }

    /// The members of which no process is heard from.
    pub(crate) fn silent_members(&self) -> Vec<String> {
        let silent = self.all.iter().filter(|(name, machine)| machine.member.is_some() && !self.lives(name, machine));
        silent.map(|(name, _)| name.clone()).collect()
    }

    /// The arbiters. One that does not say otherwise is taken for a voter, which asks for the larger majority.
    pub fn arbiters(&self) -> Quorum {
        let all = self.all.iter().flat_map(|(name, machine)| machine.arbiters.iter().map(move |mode| (name, *mode)));
        let voters = all.clone().filter(|(_, mode)| *mode != ArbiterMode::Observer).count();
        let working = all
            .filter(|(name, mode)| matches!(mode, ArbiterMode::Leader | ArbiterMode::Follower) && self.is_sound(name));
        Quorum {
            machines: working.map(|(name, _)| name.clone()).collect(),
            needed: if voters == 0 { 0 } else { voters / 2 + 1 },
            is_redundant: voters >= 3,
        }
    }

    /// The processes that a machine should have and that do not answer, with their addresses where those are known.
    fn silent_services(&self, name: &str, machine: &Machine) -> Vec<(Service, Option<String>)> {
        // Without the records, nothing is known of agents and storage nodes.
        let is_host = machine.member.is_some_and(|member| member.kind == Kind::Host) && self.seen.error.is_none();
        let mut silent = Vec::new();
        silent.extend(
            (machine.member.is_some() && !self.seen.daemons.contains_key(name)).then_some((Service::Daemon, None)),
        );
        let arbiters = self
            .seen
            .arbiters
            .iter()
            .filter(|(at, mode)| **mode == ArbiterMode::Silent && machine_at(self.seen, at) == name);
        silent.extend(arbiters.map(|(address, _)| (Service::Arbiter, Some(address.clone()))));
        let nodes = machine.nodes.iter().filter(|node| !self.seen.nodes.contains_key(node));
        silent.extend(nodes.map(|node| (Service::Store, Some(self.seen.catalogue.nodes[node].address.clone()))));
        silent.extend((is_host && machine.nodes.is_empty()).then_some((Service::Store, None)));
        silent.extend((is_host && !self.has_agent(name)).then_some((Service::Agent, None)));
        silent
    }

    /// What the storage nodes have found slow about a machine. A link is reported at its first end.
    fn slowness(&self, machine: &Machine) -> Vec<Problem> {
        let problem = |culprit| match culprit {
            Culprit::Node(node, symptom) => {
                machine.nodes.contains(&node).then_some(Problem::Slow { peer: None, symptom })
            }
            Culprit::Link([node, other], symptom) => {
                let peer = self.of_node(other).filter(|_| machine.nodes.contains(&node))?;
                Some(Problem::Slow { peer: Some(peer.clone()), symptom })
            }
        };
        self.seen.catalogue.opinions.culprits().into_iter().filter_map(problem).collect()
    }

    /// Whether a machine's messages may not arrive, although it answers.
    fn loses_long_packets(&self, name: &str) -> bool {
        let is_it = |it: &Problem| *it == Problem::Slow { peer: None, symptom: Symptom::LongPacketsLost };
        self.all.get(name).is_some_and(|machine| self.slowness(machine).iter().any(is_it))
    }

    fn problems(&self, name: &str, machine: &Machine) -> Vec<Problem> {
        if let Some((_, reason)) = self.seen.obstacle.as_ref().filter(|(own, _)| own == name) {
            return vec![Problem::CannotTakePart { reason: reason.clone() }];
        }
        if machine.member.is_some() && !self.lives(name, machine) {
            return vec![Problem::MachineDown { member: name.into() }];
        }
        let mut problems = Vec::new();
        if let Some((path, fault)) = self.disk_fault(name) {
            // The disk is the cause. That processes end or fall silent on it is only the symptom.
            let is_it =
                |disk: &Disk| disk.lacks_inodes && fault == DiskFault::Full && path.as_ref() == Some(&disk.path);
            problems.push(match self.disks(name).into_iter().find(is_it) {
                Some(Disk { path, .. }) => Problem::NoInodes { path },
                None => Problem::SickDisk { path, fault },
            });
        } else if !self.loses_long_packets(name) {
            for (service, address) in self.silent_services(name, machine) {
                let failure = self.reports(name).flat_map(|report| &report.failures).find(|it| it.service == service);
                problems.push(match failure {
                    Some(failure) => Problem::ServiceFails { service, error: failure.error.clone() },
                    None => Problem::ServiceSilent { service, address },
                });
            }
            let is_isolated = self.seen.error.is_none() && machine.arbiters.contains(&ArbiterMode::Isolated);
            problems.extend(is_isolated.then_some(Problem::ArbiterIsolated));
        }
        let is_outdated = self.reports(name).any(|report| report.has_outdated_arbiter);
        problems.extend(is_outdated.then_some(Problem::ArbiterOutdated));
        problems.extend(self.slowness(machine));
        problems.extend(self.reports(name).find_map(|report| report.failed_trial.clone()).map(Problem::TrialFailed));
        let agent = self.seen.view.hosts.get(name).and_then(|host| host.record.as_ref());
        let image = agent.and_then(|agent| agent.labels.get(images::DAMAGED_LABEL)).cloned();
        problems.extend(image.map(|image| Problem::DamagedImage { image }));
        let machines = self.unreachable(name);
        problems.extend((!machines.is_empty()).then_some(Problem::Unreachable { machines }));
        let seconds = self.seen.daemons.get(name).map_or(0, |daemon| daemon.clock_difference_s);
        problems.extend((seconds > CLOCK_DIFFERENCE_S).then_some(Problem::ClockDiffers { seconds }));
        problems.extend(machine.member.filter(|it| it.is_leaving).map(|_| Problem::Leaving { member: name.into() }));
        problems
    }

    /// What is wrong with the machines.
    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (name, machine) in &self.all {
            let finding = |problem| Finding { subject: Subject::Machine(name.clone()), problem };
            findings.extend(self.problems(name, machine).into_iter().map(finding));
        }
        findings
    }

    /// How each machine is.
    pub fn health(&self, dependencies: &Dependencies) -> BTreeMap<String, MachineHealth> {
        let is_made_up_for = |problem: &Problem| matches!(problem, Problem::TrialFailed(it) if it.falls_back);
        let health = |name: &String, machine: &Machine| {
            let state = match (self.lives(name, machine), machine.member.is_some_and(|member| member.is_leaving)) {
                (false, _) => MachineState::Down,
                (true, true) => MachineState::Leaving,
                (true, false) if self.problems(name, machine).iter().all(is_made_up_for) => MachineState::Up,
                (true, false) => MachineState::Impaired,
            };
            let is_seated = machine.member.and_then(|it| it.seat).is_none_or(|seat| seat.state == SeatState::Voting);
            let arbiter = machine.arbiters.first().map(|mode| match mode {
                ArbiterMode::Leader if self.seen.error.is_none() => ArbiterRole::Leader,
                ArbiterMode::Leader | ArbiterMode::Follower => ArbiterRole::Voter,
                ArbiterMode::Isolated | ArbiterMode::Silent if is_seated => ArbiterRole::Voter,
                ArbiterMode::Observer | ArbiterMode::Isolated | ArbiterMode::Silent => ArbiterRole::Changing,
            });
            MachineHealth { state, arbiter, disks: self.disks(name), if_lost: dependencies.harm(&[name]) }
        };
        self.all.iter().map(|(name, machine)| (name.clone(), health(name, machine))).collect()
    }
}
