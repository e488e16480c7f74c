//! A simulated cluster for agents. It uses the agents' real state machine and simple models of the VM processes, in
//! rounds of 100 ms.
//!
//! Hosts die, return without processes, are stopped and resume. Agents get the records late. If two agents write at
//! once, one is refused. Without a majority of the arbiters, nothing is decided. One link, host or disk may be
//! [faulty](super::faults). Effects and starts take time, and more of it in an [overload](super::overload).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use lockstep_agent::reconciler::{Here, Process as State};
use lockstep_agent::state_machine::{Agent, Bug, Effect, Input};
use lockstep_arbiter::Claim;
use lockstep_arbiter::removed::RemovedVms;
use lockstep_cluster::local_system::process::Process;
use lockstep_cluster::records::{Host, Replica};
use lockstep_cluster::state::watcher::Seen;
use lockstep_cluster::state::{HostView, Versioned, View, Vm};
use lockstep_hypervisor::status::Role;
use lockstep_replication::ReleaseOn;
use lockstep_replication::phase::Phase;
use lockstep_spec::VmSpec;
use lockstep_spec::document::VERSION;
use support::Random;

use super::faults::Parts;
use super::overload::{Load, PROCESSORS};
use super::volumes::Volume;

mod agent;
mod removal;

/// One round, ns.
pub const ROUND_NS: u64 = 100_000_000;
pub(super) const ROUND_MS: u64 = ROUND_NS / 1_000_000;
/// How many rounds the record of a dead process remains.
const SESSION_ROUNDS: u64 = 10;

/// The name of a machine that has only an arbiter.
pub const WITNESS: &str = "witness";

/// The state of a VM process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// It waits for a backup before it boots the guest. The number is the generation that it expects in the register.
    Waiting(u64),
    /// It restores the machine from its log. The number is the previous generation.
    Restoring(u64),
    /// It connects to the primary with this logging channel.
    Connecting(String),
    /// It gets the guest's state from this process.
    Joining(u64),
    /// It is the backup of this process.
    Following(u64),
    /// It runs the machine. The number is its backup's process.
    Live(Option<u64>),
}

#[derive(Clone, Debug)]
pub(super) struct Proc {
    pub(super) host: String,
    pub(super) number: u64,
    pub(super) part: Part,
    pub(super) generation: u64,
    /// The disk in its command line. It stands for all settings that cannot change while a guest lives.
    pub(super) disk: Option<lockstep_spec::disk::Disk>,
    /// Whether it boots the guest without a backup.
    starts_alone: bool,
    /// The round from which on it runs and has a record.
    pub(super) ready: u64,
    /// The processor time that it needs before that.
    pub(super) work_ms: u64,
    /// The round in which it died. Its record still exists.
    pub(super) dead: Option<u64>,
}

impl Proc {
    /// Whether it runs the guest or could take it over, while the register holds this generation.
    pub(super) fn has_guest(&self, held: u64) -> bool {
        self.dead.is_none() && self.generation >= held && matches!(self.part, Part::Live(_) | Part::Following(_))
    }

    /// Whether only a log could stop its outputs. Those of a primary whose backup has taken over wait for ever.
    pub(super) fn may_answer(&self, held: u64) -> bool {
        self.dead.is_none() && matches!(self.part, Part::Live(standby) if standby.is_none() || self.generation >= held)
    }
}

pub(super) struct Node {
    pub(super) alive: bool,
    pub(super) asleep: bool,
    /// The last round in which its agent has kept its record alive.
    pub(super) awake: u64,
    /// The record with which each agent begins, and the one that is published.
    pub(super) first: Host,
    pub(super) record: Host,
    /// Whether that record is of the present agent.
    pub(super) has_record: bool,
    pub(super) here: Here,
    pub(super) agent: Agent,
    /// What the arbiters have told its agent, and what that has last acted on.
    pub(super) seen: Option<Seen>,
    surveyed: Arc<View>,
    /// The effects that its agent has yet to carry out.
    pub(super) pending: VecDeque<Effect>,
    /// The reply to the effect that it is carrying out, and the round in which that comes.
    pub(super) reply: Option<Input>,
    busy_until: u64,
    /// Whether it did not reach the arbiters in the last round.
    is_cut_off: bool,
}

pub(super) struct Machine {
    pub(super) register: Option<Claim>,
    pub(super) vm: Vm,
    pub(super) procs: Vec<Proc>,
    /// The round in which its guest has ended, and whether by a crash. `None` from the next boot on.
    pub(super) end: Option<(u64, bool)>,
    /// Whether a guest has started and not ended, so that its log can be continued.
    pub(super) has_guest: bool,
    pub(super) volume: Volume,
    /// Processes up to this number belong to earlier VMs of its name.
    last_earlier_process: u64,
}

/// Bugs that can be injected to test the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// No bug.
    None,
    /// The version of a reservation is not checked.
    NoReservations,
    /// A process that boots a guest takes any generation.
    NoRegister,
    /// The settings for the next boot take effect with any placement.
    EarlyChange,
    /// Whether a primary waits for a backup is decided only at its start.
    EndlessWait,
    /// A replica whose link loses long packets claims the VM as soon as its peer does.
    NoDeferral,
    /// A new VM repeats the generations of a removed one.
    GenerationsRestart,
    /// One of the state machine.
    InAgent(Bug),
}

impl InjectedBug {
    pub(super) fn agent(self, record: Host) -> Agent {
        Agent::with_bug(record, if let InjectedBug::InAgent(bug) = self { bug } else { Bug::None })
    }
}

/// The cluster.
pub struct World {
    pub round: u64,
    /// The machines with an arbiter. Empty: the arbiters are elsewhere, and never fail.
    pub arbiters: Vec<String>,
    /// Whether some processes fail to start, on any host.
    pub starts_fail: bool,
    pub parts: Parts,
    pub load: Load,
    pub(super) nodes: BTreeMap<String, Node>,
    pub(super) machines: BTreeMap<String, Machine>,
    reservations: BTreeMap<String, i32>,
    removed: Versioned<RemovedVms>,
    next: u64,
    pub(super) injected_bug: InjectedBug,
    /// How often each event occurred.
    pub seen: BTreeMap<&'static str, u64>,
}

impl World {
    pub fn new(hosts: &[Host], specs: &[(String, VmSpec)], injected_bug: InjectedBug) -> World {
        let mut world = World {
            round: 100,
            arbiters: Vec::new(),
            starts_fail: true,
            parts: Parts::default(),
            load: Load::default(),
            nodes: BTreeMap::new(),
            machines: BTreeMap::new(),
            reservations: BTreeMap::new(),
            removed: Versioned::default(),
            next: 1,
            injected_bug,
            seen: BTreeMap::new(),
        };
        for host in hosts {
            let process = world.process();
            let record = Host { version: VERSION, process, start_slots: Some(PROCESSORS as u32), ..host.clone() };
            let node = Node {
                alive: true,
                asleep: false,
                awake: world.round,
                agent: injected_bug.agent(record.clone()),
                first: record.clone(),
                record,
                has_record: true,
                here: Here::new(),
                seen: None,
                surveyed: Arc::default(),
                pending: VecDeque::new(),
                reply: None,
                busy_until: 0,
                is_cut_off: false,
            };
            world.nodes.insert(host.name.clone(), node);
        }
        for (name, spec) in specs {
            let vm = Vm { spec: Some(Versioned { is: spec.clone(), version: 0 }), ..Vm::default() };
            let (register, procs, end, has_guest, volume, last_earlier_process) = Default::default();
            world
                .machines
                .insert(name.clone(), Machine { register, vm, procs, end, has_guest, volume, last_earlier_process });
        }
        world
    }

    pub(super) fn process(&mut self) -> Process {
        self.next += 1;
        Process { number: format!("{:016x}", self.next), pid: self.next as u32, ..Process::default() }
    }

    pub(super) fn count(&mut self, what: &'static str) {
        *self.seen.entry(what).or_default() += 1;
    }

    /// The number of actions of the agents: placements written, and processes started, stopped, switched or killed.
    pub fn actions(&self) -> u64 {
        let actions = ["writes", "processes started", "sides that left", "sides that were killed", "switches"];
        actions.iter().filter_map(|action| self.seen.get(action)).sum()
    }

    /// The number of VMs.
    pub fn count_of_vms(&self) -> u64 {
        self.machines.len() as u64
    }

    pub fn hosts(&self) -> Vec<String> {
        self.nodes.keys().cloned().collect()
    }

    pub fn is_up(&self, host: &str) -> bool {
        let node = &self.nodes[host];
        node.alive && !node.asleep
    }

    /// Whether a majority of the arbiters is among these machines.
    pub fn has_majority(&self, is_there: impl Fn(&String) -> bool) -> bool {
        self.arbiters.is_empty() || 2 * self.arbiters.iter().filter(|host| is_there(host)).count() > self.arbiters.len()
    }

    /// Whether two hosts are up.
    pub(super) fn has_pair(&self) -> bool {
        self.nodes.keys().filter(|host| *host != WITNESS && self.is_up(host)).count() > 1
    }

    /// The current records.
    pub fn view(&self) -> View {
        let mut view = View { reservations: self.reservations.clone(), ..View::default() };
        for (name, node) in &self.nodes {
            if name != WITNESS && node.awake + SESSION_ROUNDS >= self.round {
                let host = HostView { record: Some(node.record.clone()), ..HostView::default() };
                view.hosts.insert(name.clone(), host);
            }
        }
        for (name, machine) in &self.machines {
            let mut vm = machine.vm.clone();
            vm.register.clone_from(&machine.register);
            vm.replicas =
                machine.procs.iter().filter(|proc| self.is_listed(proc)).map(|proc| self.replica(name, proc)).collect();
            view.vms.insert(name.clone(), vm);
        }
        view.removed = Some(self.removed.clone());
        view.separate_orphans();
        view
    }

    fn is_listed(&self, proc: &Proc) -> bool {
        let node = &self.nodes[&proc.host];
        let since = proc.dead.unwrap_or(if node.asleep || node.is_cut_off { node.awake } else { self.round });
        !self.has_lost_session(proc) && proc.ready <= self.round && since + SESSION_ROUNDS >= self.round
    }

    fn replica(&self, vm: &str, proc: &Proc) -> Replica {
        let host_of = |number: u64| {
            let procs = &self.machines[vm].procs;
            procs.iter().find(|proc| proc.number == number).map(|proc| proc.host.clone())
        };
        let joins = self.machines[vm].procs.iter().any(|other| other.part == Part::Joining(proc.number));
        let (role, state, peer) = match &proc.part {
            Part::Waiting(_) => (Role::Waiting, Phase::Waiting, None),
            Part::Restoring(_) => (Role::Waiting, Phase::Asking, None),
            Part::Connecting(_) => (Role::Backup, Phase::Connecting, None),
            Part::Joining(primary) => (Role::Backup, Phase::Receiving, host_of(*primary)),
            Part::Following(primary) => (Role::Backup, Phase::Following, host_of(*primary)),
            Part::Live(Some(standby)) => (Role::Primary, Phase::Protected, host_of(*standby)),
            Part::Live(None) if joins => (Role::Unprotected, Phase::Transferring, None),
            Part::Live(None) => (Role::Unprotected, Phase::Unprotected, None),
        };
        let spec = self.machines[vm].vm.spec.as_ref().map(|spec| spec.is.memory_mib);
        Replica {
            version: VERSION,
            vm: vm.into(),
            host: proc.host.clone(),
            process: Process { number: format!("{:016x}", proc.number), pid: proc.number as u32, ..Process::default() },
            role,
            state,
            generation: proc.generation,
            peer,
            control: format!("{}:{}", proc.host, proc.number),
            channel: format!("{}:{}", proc.host, proc.number),
            memory_mib: spec,
            cpu: self.nodes[&proc.host].record.cpu.clone(),
            ..Replica::default()
        }
    }

    pub(super) fn ended(&mut self, vm: &str, proc: &Proc) {
        self.ended_as(vm, proc, State::Ended { guest: false, text: "the process was killed".into() });
    }

    pub(super) fn ended_as(&mut self, vm: &str, proc: &Proc, state: State) {
        let node = self.nodes.get_mut(&proc.host).unwrap();
        if let Some(started) = node.here.get_mut(vm).filter(|started| started.pid == proc.number as u32) {
            started.state = state;
        }
    }

    /// Simulates one round: first the VM processes, then each agent.
    pub fn turn(&mut self, random: &mut Random, sees: u64) {
        self.round += 1;
        self.parts.rounds += 1;
        self.share_processors();
        let has_majority = self.has_majority(|host| self.is_up(host));
        if !has_majority {
            self.count("rounds without a majority");
        }
        for name in self.machines.keys().filter(|_| has_majority).cloned().collect::<Vec<_>>() {
            self.protocol(&name);
            self.repair_chain(&name);
        }
        for host in self.hosts() {
            if !self.is_up(&host) {
                continue;
            }
            let has_contact = self.reaches_arbiters(&host);
            self.nodes.get_mut(&host).unwrap().is_cut_off = has_majority && !has_contact;
            if !has_contact || random.below(100) < sees {
                // It lacks the writes of this round.
                let read_at_ns = self.round * ROUND_NS - 1;
                let seen = has_contact.then(|| Seen { view: Arc::new(self.view()), read_at_ns });
                self.nodes.get_mut(&host).unwrap().seen = seen;
            }
            if host != WITNESS {
                self.agent(&host, random);
            }
            let node = self.nodes.get_mut(&host).unwrap();
            if has_contact && node.has_record {
                node.awake = self.round;
            }
        }
        self.holds();
    }

    /// Simulates the processes of a VM.
    fn protocol(&mut self, name: &str) {
        let up: BTreeSet<String> = self.hosts().into_iter().filter(|host| self.is_up(host)).collect();
        let in_contact = BTreeSet::from_iter(up.iter().filter(|host| self.reaches_arbiters(host)));
        let (round, injected_bug, parts) = (self.round, self.injected_bug, &self.parts);
        let machine = self.machines.get_mut(name).unwrap();
        machine.procs.retain(|proc| proc.dead.is_none_or(|since| since + SESSION_ROUNDS >= round));
        let works = |proc: &Proc| proc.dead.is_none() && proc.ready <= round && up.contains(&proc.host);
        let held = machine.register.as_ref().map_or(0, |claim| claim.generation);
        let (mut gone, mut too_late) = (Vec::new(), Vec::new());
        let log = machine.vm.spec.as_ref().and_then(|spec| spec.is.log.as_ref());
        // The storage nodes do not end the outputs of a host that is cut off.
        let only_if_lost = log.is_some_and(|log| log.release_on == ReleaseOn::Backup);
        let mut register = machine.register.clone();
        let claim = |register: &mut Option<Claim>, proc: &Proc, after: u64| {
            let won = register.as_ref().map_or(0, |claim| claim.generation) == after
                || injected_bug == InjectedBug::NoRegister && matches!(proc.part, Part::Waiting(_));
            if won {
                let (host_name, host) = (proc.host.clone(), proc.number);
                let generation = register.as_ref().map_or(0, |claim| claim.generation).max(after) + 1;
                *register = Some(Claim { generation, host, host_name, shared_with: None, control: None });
            }
            won
        };
        let mut events: Vec<&'static str> = Vec::new();
        for index in 0..machine.procs.len() {
            // Use the current state, which includes the actions of the processes before this one.
            let procs = machine.procs.clone();
            let find = |number: u64| procs.iter().find(|proc| proc.number == number);
            let proc = machine.procs[index].clone();
            // Without the arbiters, it can neither win nor learn that it has lost.
            if !works(&proc) || !in_contact.contains(&proc.host) {
                continue;
            }
            let hears = |other: &Proc| works(other) && parts.gets_data(&proc.host, &other.host);
            let reaches = |other: &Proc| works(other) && parts.carries_data(&proc.host, &other.host);
            let defers_to = |peer: u64| {
                let competes = find(peer).is_some_and(|peer| works(peer) && in_contact.contains(&peer.host));
                competes && parts.loses_long_packets(&proc.host) && injected_bug != InjectedBug::NoDeferral
            };
            let channel = format!("{}:{}", proc.host, proc.number);
            let caller = machine
                .procs
                .iter()
                .position(|other| reaches(other) && other.part == Part::Connecting(channel.clone()));
            match proc.part {
                // It has won its generation for a backup, which may have been another one.
                Part::Waiting(_) if let Some(at) = caller.filter(|_| proc.generation > 0 && !proc.starts_alone) => {
                    assert_eq!(proc.generation, held, "{name} boots in an old generation");
                    machine.procs[index].part = Part::Live(Some(machine.procs[at].number));
                    (machine.procs[at].part, machine.procs[at].generation) = (Part::Following(proc.number), held);
                    (machine.end, machine.has_guest) = (None, true);
                    events.push("guests booted");
                }
                Part::Waiting(after) if proc.starts_alone || caller.is_some() => {
                    if !claim(&mut register, &proc, after) {
                        gone.push(proc.number);
                        continue;
                    }
                    let holder = procs.iter().find(|other| other.has_guest(held) && other.may_answer(held));
                    assert!(holder.is_none(), "{name} is booted anew while {holder:?} has it");
                    let generation = register.as_ref().unwrap().generation;
                    let part = if proc.starts_alone { Part::Live(None) } else { Part::Waiting(generation) };
                    (machine.procs[index].part, machine.procs[index].generation) = (part, generation);
                    if proc.starts_alone {
                        (machine.end, machine.has_guest) = (None, true);
                        events.push("guests booted alone");
                    }
                }
                Part::Restoring(after) if after == held && !machine.has_guest => too_late.push(proc.number),
                Part::Restoring(after) => {
                    if claim(&mut register, &proc, after) {
                        let holder = procs.iter().find(|other| other.may_answer(held));
                        assert!(!only_if_lost || holder.is_none(), "{name} is restored while {holder:?} runs it");
                        let generation = register.as_ref().unwrap().generation;
                        (machine.procs[index].part, machine.procs[index].generation) = (Part::Live(None), generation);
                        events.push("VMs restored");
                    } else {
                        gone.push(proc.number);
                    }
                }
                Part::Live(Some(standby)) => {
                    let there =
                        find(standby).is_some_and(|other| hears(other) && other.part == Part::Following(proc.number));
                    // A process that was stopped and replaced meanwhile has lost.
                    if held > proc.generation {
                        gone.push(proc.number);
                    } else if !there && !defers_to(standby) && claim(&mut register, &proc, proc.generation) {
                        let generation = proc.generation + 1;
                        (machine.procs[index].part, machine.procs[index].generation) = (Part::Live(None), generation);
                    }
                }
                // It has no reason to ask the arbiter.
                Part::Live(None) if machine.is_orphan(&proc) => {}
                Part::Live(None) if held > proc.generation => gone.push(proc.number),
                Part::Live(None) => {
                    let joining = machine.procs.iter().position(|other| other.part == Part::Joining(proc.number));
                    match (joining, caller) {
                        (Some(at), _) if reaches(&machine.procs[at]) => {
                            machine.procs[index].part = Part::Live(Some(machine.procs[at].number));
                            machine.procs[at].part = Part::Following(proc.number);
                            events.push("protections");
                        }
                        (Some(at), _) => machine.procs[at].part = Part::Connecting(channel),
                        (None, Some(at)) => {
                            (machine.procs[at].part, machine.procs[at].generation) =
                                (Part::Joining(proc.number), proc.generation);
                        }
                        (None, None) => {}
                    }
                }
                Part::Following(primary) => {
                    let there =
                        find(primary).is_some_and(|other| hears(other) && other.part == Part::Live(Some(proc.number)));
                    if held > proc.generation {
                        gone.push(proc.number);
                    } else if !there && !defers_to(primary) && claim(&mut register, &proc, proc.generation) {
                        let generation = proc.generation + 1;
                        (machine.procs[index].part, machine.procs[index].generation) = (Part::Live(None), generation);
                        events.push("take-overs");
                    }
                }
                Part::Joining(primary) if !find(primary).is_some_and(works) => {
                    let at = find(primary)
                        .map_or_else(|| "nowhere".into(), |other| format!("{}:{}", other.host, other.number));
                    (machine.procs[index].part, machine.procs[index].generation) = (Part::Connecting(at), 0);
                }
                Part::Waiting(_) | Part::Connecting(_) | Part::Joining(_) => {}
            }
        }
        machine.register = register;
        gone.extend(&too_late);
        let (gone, left): (Vec<Proc>, Vec<Proc>) =
            std::mem::take(&mut machine.procs).into_iter().partition(|proc| gone.contains(&proc.number));
        machine.procs = left;
        for proc in gone {
            if too_late.contains(&proc.number) {
                self.ended_as(name, &proc, State::Ended { guest: true, text: "its log has ended".into() });
                continue;
            }
            self.ended(name, &proc);
            events.push("sides that had lost");
        }
        events.into_iter().for_each(|event| self.count(event));
    }
}
