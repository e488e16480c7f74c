//! One schedule: the steps of the hosts, the faults, and the checks.

use std::collections::BTreeSet;

use lockstep_kernels::random::Random;
use lockstep_machine::log::entry::{LogPosition, WriterId};
use lockstep_replication::dependencies::{Fate, LogEnds};

use super::vm::{Entry, Log, Packet, Pair};
use super::{InjectedBug, Violation};

const VMS: usize = 3;
const STEPS: usize = 300;
/// Each one gives every host all its steps.
const HEALING_ROUNDS: usize = 12;

#[derive(Default)]
struct Vm {
    log: Log,
    /// It runs a release without early packets.
    is_older: bool,
    /// Its log has no quorum, while the others have.
    lacks_storage: bool,
    has_lacked_storage: bool,
    /// No host can restore it.
    stays_down: bool,
}

pub struct World {
    random: Random,
    bug: InjectedBug,
    traces: bool,
    vms: [Vm; VMS],
    /// Also those that have been deposed, and do not know it.
    pairs: Vec<Pair>,
    ends: LogEnds,
    in_flight: Vec<Packet>,
    /// The outputs that have left, with their logs.
    left: Vec<(u64, u64)>,
    last_id: u64,
    pub facts: BTreeSet<&'static str>,
    pub violation: Option<Violation>,
}

impl World {
    pub fn run(seed: u64, bug: InjectedBug, traces: bool) -> Self {
        let (vms, pairs, ends, in_flight, left, facts, violation) = Default::default();
        let random = Random::new(seed);
        let mut world = World { random, bug, traces, vms, pairs, ends, in_flight, left, last_id: 0, facts, violation };
        world.vms[0].is_older = world.random.one_in(8);
        (0..VMS).for_each(|vm| world.boot(vm));
        let fault_period = world.random.range(10, 80);
        for _ in 0..STEPS {
            if world.random.one_in(fault_period) { world.fault() } else { world.step() }
        }
        world.heal();
        world.check();
        world
    }

    fn note(&mut self, vm: usize, fact: &'static str) {
        if self.traces {
            println!("VM {vm}: {fact}");
        }
        self.facts.insert(fact);
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn writes_log(&self, pair: &Pair) -> bool {
        self.vms[pair.vm].log.writer() == pair.writer
    }

    fn current_pair(&self, vm: usize) -> Option<usize> {
        self.pairs.iter().position(|pair| pair.vm == vm && self.writes_log(pair))
    }

    fn step(&mut self) {
        let (vm, choice) = (self.random.index(VMS), self.random.index(32));
        if self.current_pair(vm).is_none() && self.random.one_in(4) {
            return self.restore(vm, true);
        }
        if self.pairs.is_empty() {
            return;
        }
        let pair = self.random.index(self.pairs.len());
        if self.pairs[pair].replayed.is_some() {
            let is_patient = !self.random.one_in(8);
            return self.replay(pair, is_patient);
        }
        match choice {
            0..7 => self.send(pair, vm),
            7..14 => self.receive(pair),
            14 => {
                let id = self.new_id();
                self.pairs[pair].append(Entry::Output(id));
            }
            15..20 => self.acknowledge(pair),
            20..26 => self.release(pair),
            26..28 => self.flush(pair),
            28 => self.snapshot(pair),
            _ => {
                let is_patient = !self.random.one_in(8);
                self.resolve(pair, is_patient);
            }
        }
    }

    fn send(&mut self, pair: usize, to: usize) {
        let (id, recipient) = (self.new_id(), self.vms[to].log.writer());
        let Pair { vm, writer, acked, ref history, ref dependencies, .. } = self.pairs[pair];
        // An announcement may be outdated.
        let known = dependencies.newest().map(|position| position.writer).find(|known| known.log == recipient.log);
        let recipient = known.filter(|_| self.random.one_in(2)).unwrap_or(recipient);
        let is_offered = acked.is_some() && !self.vms[vm].is_older && !self.vms[to].is_older;
        let is_allowed = dependencies.allows_early_packet(recipient) || self.bug == InjectedBug::PassesDependenciesOn;
        let position = LogPosition { writer, entry: history.len() as u64 };
        if to == vm {
            return;
        }
        if is_offered && !is_allowed {
            self.note(vm, "a packet waits for a third VM");
        }
        let stamp = (is_offered && is_allowed).then_some((position, recipient));
        self.pairs[pair].append(Entry::Sent(Packet { id, log: writer.log, to, stamp }));
    }

    fn receive(&mut self, pair: usize) {
        let Pair { vm, writer, .. } = self.pairs[pair];
        let first = self.random.index(2);
        let Some(index) = (first..self.in_flight.len()).find(|index| self.in_flight[*index].to == vm) else { return };
        let packet = self.in_flight.remove(index);
        if packet.stamp.is_some_and(|(_, recipient)| recipient != writer) && self.bug != InjectedBug::AnyRecipient {
            return self.note(vm, "a packet for an earlier writer is refused");
        }
        self.pairs[pair].append(Entry::Received(packet));
    }

    /// The backup gets all entries, or a new one joins.
    fn acknowledge(&mut self, pair: usize) {
        let pair = &mut self.pairs[pair];
        if pair.acked.is_some() || pair.safe() == pair.history.len() {
            pair.acked = Some(pair.history.len());
        }
    }

    fn release(&mut self, pair: usize) {
        while let Some(&number) = self.pairs[pair].held.front() {
            let own = &self.pairs[pair];
            let is_acked = own.acked.is_none_or(|acked| number < acked);
            let safe = if self.bug == InjectedBug::OutputWhenDurable { own.durable } else { own.safe() };
            match own.history[number] {
                Entry::Sent(packet) if is_acked && number < own.safe() => {
                    self.in_flight.push(Packet { stamp: None, ..packet });
                }
                Entry::Sent(packet) if packet.stamp.is_some() && (is_acked || self.bug == InjectedBug::NoBackup) => {
                    self.in_flight.push(packet);
                    if !self.writes_log(own) {
                        self.note(own.vm, "a deposed pair sends early");
                    }
                }
                Entry::Output(id) if is_acked && number < safe => self.left.push((own.writer.log, id)),
                _ => return,
            }
            self.pairs[pair].held.pop_front();
        }
    }

    /// The entries that one node has become durable, and that node gets the next ones.
    fn flush(&mut self, pair: usize) {
        let (writes_log, pair) = (self.writes_log(&self.pairs[pair]), &mut self.pairs[pair]);
        let Vm { log, lacks_storage, .. } = &mut self.vms[pair.vm];
        if writes_log && !*lacks_storage {
            log.durable = if self.random.one_in(2) { pair.history.len() } else { log.entries.len() };
            log.entries.clone_from(&pair.history);
            pair.durable = log.durable;
        }
    }

    fn snapshot(&mut self, pair: usize) {
        let pair = &self.pairs[pair];
        if self.writes_log(pair) {
            let entry = if self.bug == InjectedBug::SnapshotWhenDurable { pair.durable } else { pair.safe() };
            self.vms[pair.vm].log.snapshot = entry;
        }
    }

    /// The steps of the resolver. One that is not patient has waited for its time.
    fn decide(&mut self, own: usize, LogPosition { writer, entry }: LogPosition, is_patient: bool) -> Fate {
        let Some(vm) = self.vms.iter().position(|vm| vm.log.number == writer.log) else {
            self.note(own, "a position in an ended log is kept");
            return self.ends.pin(writer, u64::MAX);
        };
        let (noted, has_quorum) = (self.ends.fate(writer), !self.vms[vm].lacks_storage);
        let probed = Fate { kept_below: if has_quorum { self.vms[vm].log.durable as u64 } else { 0 }, is_final: false };
        let fate = if noted.keeps(entry).is_some() { noted } else { probed };
        if fate.keeps(entry).is_some() || is_patient || self.vms[own].lacks_storage {
            return fate;
        }
        if !has_quorum || self.bug == InjectedBug::PinsAtOnce {
            return self.ends.pin(writer, entry + 1);
        }
        if self.bug != InjectedBug::NoRecovery {
            self.note(own, "a neighbour recovers a log");
            self.recover(vm);
            if !self.note_end(vm) {
                return self.ends.pin(writer, entry + 1);
            }
        }
        self.ends.fate(writer)
    }

    fn resolve(&mut self, pair: usize, is_patient: bool) {
        let vm = self.pairs[pair].vm;
        for position in Vec::from_iter(self.pairs[pair].dependencies.newest()) {
            let mut fate = self.decide(vm, position, is_patient);
            if fate.keeps(position.entry) == Some(false) {
                self.note(vm, "a living orphan ends");
                if self.bug != InjectedBug::OrphanLives {
                    return drop(self.pairs.remove(pair));
                }
                fate.kept_below = u64::MAX;
            }
            self.pairs[pair].dependencies.keep(position.writer, fate.kept_below);
        }
    }

    fn boot(&mut self, vm: usize) {
        self.vms[vm].log = Log { number: self.new_id(), ..Log::default() };
        self.pairs.push(Pair { acked: Some(0), ..Pair::new(vm, &self.vms[vm].log) });
    }

    fn recover(&mut self, vm: usize) {
        let log = &mut self.vms[vm].log;
        log.recover(self.random.range(log.durable as u64, log.entries.len() as u64 + 1) as usize);
    }

    fn note_end(&mut self, vm: usize) -> bool {
        let log = &self.vms[vm].log;
        self.bug == InjectedBug::NoEnd
            || self.ends.restore(log.writer(), log.durable as u64)
            || self.bug == InjectedBug::IgnoresPin
    }

    fn restore(&mut self, vm: usize, may_fail: bool) {
        if self.vms[vm].lacks_storage || self.vms[vm].stays_down {
            return;
        }
        self.recover(vm);
        if may_fail && self.random.one_in(8) {
            return self.note(vm, "a restore is lost before it notes its end");
        }
        if !self.note_end(vm) {
            self.note(vm, "a pin makes a VM boot anew");
            if !self.vms[vm].has_lacked_storage {
                self.violation = Some(Violation::NeedlessBoot);
            }
            return self.boot(vm);
        }
        self.note(vm, "a restore begins");
        let log = &self.vms[vm].log;
        self.pairs.push(Pair { replayed: Some(log.snapshot), ..Pair::new(vm, log) });
    }

    /// A restore replays as far as the fates of its dependencies are known.
    fn replay(&mut self, pair: usize, is_patient: bool) {
        let Pair { vm, replayed: Some(first), .. } = self.pairs[pair] else { return };
        let (end, snapshot) = (self.pairs[pair].history.len(), self.vms[vm].log.snapshot);
        for number in first..end {
            let Some(position) = self.pairs[pair].history[number].dependency() else { continue };
            match self.decide(vm, position, is_patient).keeps(position.entry) {
                Some(true) => {}
                None => return self.pairs[pair].replayed = Some(number),
                Some(false) => {
                    self.note(vm, "a restore is cut");
                    self.pairs[pair].history[number..].fill(Entry::Skipped);
                    break;
                }
            }
        }
        // The simulator of hosts checks the steps of a cut.
        if self.writes_log(&self.pairs[pair]) {
            self.vms[vm].log.entries.clone_from(&self.pairs[pair].history);
        }
        self.pairs[pair].replayed = None;
        self.pairs[pair].repeat_from(snapshot);
    }

    fn fail_over(&mut self, vm: usize) {
        let Some(pair) = self.current_pair(vm) else { return };
        let old = self.pairs.remove(pair);
        let Some(acked) = old.acked.filter(|_| !self.vms[vm].lacks_storage) else { return };
        self.recover(vm);
        let mut new = Pair::new(vm, &self.vms[vm].log);
        new.history = old.history[..acked.max(new.durable)].to_vec();
        // The primary has reported no more as left than was safe.
        let left = old.safe().min(old.held.front().copied().unwrap_or(usize::MAX));
        if self.bug != InjectedBug::SurvivorForgets {
            (left..new.history.len()).for_each(|number| new.depend(number, new.history[number]));
        }
        if new.dependencies.newest().next().is_some() {
            self.note(vm, "a backup takes over with dependencies");
        }
        new.repeat_from(left);
        self.pairs.push(new);
    }

    fn fault(&mut self) {
        let vm = self.random.index(VMS);
        match self.random.index(16) {
            0..3 => self.fail_over(vm),
            3..7 => {
                self.note(vm, "both replicas die");
                self.pairs.retain(|pair| pair.vm != vm);
            }
            7..9 => {
                self.note(vm, "all loses its power");
                (self.pairs, self.in_flight) = Default::default();
            }
            // Its pair is only cut off.
            9 | 10 => self.restore(vm, true),
            11 if !self.vms[vm].lacks_storage => {
                self.note(vm, "a VM boots anew");
                self.boot(vm);
            }
            12 => self.current_pair(vm).into_iter().for_each(|pair| self.pairs[pair].acked = None),
            13 => self.vms[vm].stays_down ^= true,
            14 => {
                self.note(vm, "a log loses its storage, or gets it back");
                self.vms[vm].lacks_storage ^= true;
                self.vms[vm].has_lacked_storage = true;
            }
            _ => self.in_flight.clear(),
        }
    }

    /// The faults cease. VMs that stay down or lack their storage do so at first for good.
    fn heal(&mut self) {
        self.settle();
        let waits = |pair: &Pair| pair.replayed.is_some() || !pair.held.is_empty();
        if self.pairs.iter().any(|pair| waits(pair) && !self.vms[pair.vm].lacks_storage) {
            self.violation.get_or_insert(Violation::Stuck);
        }
        self.vms.iter_mut().for_each(|vm| (vm.stays_down, vm.lacks_storage) = (false, false));
        self.settle();
    }

    fn settle(&mut self) {
        for round in 0..HEALING_ROUNDS {
            let (pairs, is_patient) = (std::mem::take(&mut self.pairs), round < HEALING_ROUNDS / 3);
            self.pairs = pairs.into_iter().filter(|pair| self.writes_log(pair)).collect();
            for vm in 0..VMS {
                let Some(pair) = self.current_pair(vm) else {
                    self.restore(vm, false);
                    continue;
                };
                if self.pairs[pair].replayed.is_some() {
                    self.replay(pair, is_patient);
                    continue;
                }
                (0..2).for_each(|_| self.flush(pair));
                self.acknowledge(pair);
                self.release(pair);
                self.resolve(pair, is_patient);
            }
        }
    }

    fn check(&mut self) {
        let has_sent = |log: u64, id: u64| {
            let is_of = |WriterId { log: own, .. }| own == log;
            let sender = self.pairs.iter().find(|pair| is_of(pair.writer) && self.writes_log(pair));
            sender.is_none_or(|pair| pair.history.iter().any(|entry| entry.id() == Some(id)))
        };
        let is_orphan = |entry: &Entry| matches!(entry, Entry::Received(packet) if !has_sent(packet.log, packet.id));
        let found = if (0..VMS).any(|vm| self.current_pair(vm).is_none()) {
            Some(Violation::Stuck)
        } else if !self.left.iter().all(|(log, id)| has_sent(*log, *id)) {
            Some(Violation::Contradiction)
        } else {
            self.pairs.iter().flat_map(|pair| &pair.history).any(is_orphan).then_some(Violation::Orphan)
        };
        self.violation = self.violation.or(found);
    }
}
