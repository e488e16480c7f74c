//! What the hosts share: the arbiter, the machine log, the volume, the network, and a client that checks the outputs.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Debug;

use lockstep_arbiter::Claim;
use lockstep_kernels::random::Random;
use lockstep_replication::claim::{Answer, Question};
use lockstep_replication::coordinator::Config;
use lockstep_replication::message::Envelope;
use lockstep_replication::{Identity, Pairing, ReleaseOn};

use super::guest::{Entry, Guest, Output};
use super::{InjectedBug, Violation};

pub const MS: u64 = 1_000_000;

/// The kind of VM in one schedule.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub config: Config,
    pub pairing: Pairing,
    pub makes_snapshots: bool,
    /// Without one, an idle guest logs nothing.
    pub has_timer: bool,
}

impl Setup {
    pub fn draw(random: &mut Random) -> Self {
        let others = [None, Some(ReleaseOn::Backup), Some(ReleaseOn::Quorum)];
        let machine_log = if random.one_in(2) { Some(ReleaseOn::Both) } else { *random.pick(&others) };
        let is_equal = machine_log == Some(ReleaseOn::Quorum) || random.one_in(5);
        let setup = Setup {
            config: Config { machine_log, takes_checkpoints: false, needs_transfer: random.one_in(4) },
            pairing: if is_equal { Pairing::Equal } else { Pairing::Verified },
            makes_snapshots: random.one_in(2),
            has_timer: random.one_in(2),
        };
        let config = Config { machine_log: None, takes_checkpoints: true, needs_transfer: true };
        if random.one_in(6) { Setup { config, pairing: Pairing::Checkpoints, ..setup } } else { setup }
    }

    pub fn can_restore(&self) -> bool {
        matches!(self.config.machine_log, Some(ReleaseOn::Both | ReleaseOn::Quorum))
    }
}

pub struct Snapshot {
    pub guest: Guest,
    /// A write quorum has it. A restore may miss the others.
    pub is_safe: bool,
}

/// The nodes refuse the entries of older generations, but take their snapshots.
#[derive(Default)]
pub struct MachineLog {
    pub generation: u64,
    pub entries: Vec<Entry>,
    pub snapshots: Vec<Snapshot>,
    pub has_ended: bool,
}

#[derive(Default)]
pub struct Volume {
    pub generation: u64,
    pub writes: Vec<u64>,
}

/// A connection. Side 0 has accepted it.
#[derive(Default)]
pub struct Link {
    pub inboxes: [VecDeque<Envelope>; 2],
    pub is_closed: bool,
}

#[derive(Default)]
pub struct Outcome {
    pub violation: Option<Violation>,
    pub facts: BTreeSet<&'static str>,
}

pub struct Environment {
    pub now: u64,
    pub random: Random,
    pub setup: Setup,
    pub bug: InjectedBug,
    pub traces: bool,
    pub register: Option<Claim>,
    pub log: MachineLog,
    pub volume: Volume,
    pub links: Vec<Link>,
    /// Links that no primary has accepted yet.
    pub backlog: VecDeque<usize>,
    /// The outputs that have left.
    pub seen: Vec<u64>,
    /// The guest has ended, and a host has sent its last outputs.
    pub has_finished: bool,
    pub outcome: Outcome,
}

impl Environment {
    pub fn new(seed: u64, bug: InjectedBug, traces: bool) -> Self {
        let mut random = Random::new(seed);
        let setup = Setup::draw(&mut random);
        let (now, register, log, volume, links, backlog, seen, has_finished, outcome) = Default::default();
        Self { now, random, setup, bug, traces, register, log, volume, links, backlog, seen, has_finished, outcome }
    }

    pub fn trace(&self, host: u64, what: &dyn Debug) {
        if self.traces {
            println!("{} ms, host {host}: {what:?}", self.now / MS);
        }
    }

    pub fn note(&mut self, fact: &'static str) {
        self.note_if(true, fact);
    }

    pub fn note_if(&mut self, is_true: bool, fact: &'static str) {
        self.outcome.facts.extend(is_true.then_some(fact));
    }

    pub fn check(&mut self, holds: bool, otherwise: Violation) {
        if !holds {
            self.outcome.violation.get_or_insert(otherwise);
        }
    }

    pub fn arbitrate(&mut self, me: &Identity, question: Question) -> Answer {
        let holds = self.register.as_ref().map(|claim| claim.generation);
        let Question::Claim { expected, generation, shared_with } = question else { return Answer::Holds(holds) };
        if holds != expected {
            return Answer::Lost(self.register.clone().expect("no register is lost"));
        }
        self.register = Some(Claim { shared_with, ..me.claim(generation) });
        Answer::Won
    }

    /// Notes the log's end for its writer. Fails with the generation that has taken it over.
    pub fn end_log(&mut self, generation: u64) -> Result<(), u64> {
        if self.log.generation != generation {
            return Err(self.log.generation);
        }
        self.log.has_ended |= self.bug != InjectedBug::EndUnnoted;
        Ok(())
    }

    /// `guest` goes live. Unless a later one has done so, it has to continue all that has happened.
    pub fn claim_volume(&mut self, generation: u64, guest: &Guest) {
        if generation > self.volume.generation {
            self.volume.generation = generation;
            let outputs: Vec<_> = guest.outputs.iter().map(|output| output.value).collect();
            let writes: Vec<_> = guest.writes.iter().map(|write| write.value).collect();
            let has_its_data = writes.starts_with(&self.volume.writes) && guest.stable <= self.volume.writes.len();
            self.check(outputs.starts_with(&self.seen) && has_its_data, Violation::Contradiction);
        }
    }

    pub fn write(&mut self, index: usize, value: u64) {
        let agrees = repeats_or_extends(&mut self.volume.writes, index, value);
        self.check(agrees, Violation::Contradiction);
    }

    pub fn receive(&mut self, index: usize, output: Output) {
        let is_durable = !self.setup.can_restore() || output.entry < self.log.entries.len() as u64;
        self.check(is_durable && output.flushed <= self.volume.writes.len(), Violation::EarlyOutput);
        let agrees = repeats_or_extends(&mut self.seen, index, output.value);
        self.check(agrees, Violation::Contradiction);
    }
}

fn repeats_or_extends(history: &mut Vec<u64>, index: usize, value: u64) -> bool {
    if index == history.len() {
        history.push(value);
    }
    history.get(index) == Some(&value)
}
