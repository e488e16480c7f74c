//! The one part of the simulated cluster that half works, and what a client sees of each VM.

use lockstep_agent::state_machine::Sickness;

use super::world::{Machine, Part, Proc, World};

/// A faulty part.
#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// Nothing passes between two machines.
    Cut(String, String),
    /// Nothing passes from the first machine to the second.
    OneWay(String, String),
    /// Nothing passes between a machine and all others.
    Silent(String),
    /// Nothing passes between a host and the guests' clients.
    Uplink(String),
    /// Its agent and its new processes get little processor time.
    SlowHost(String),
    /// Each survey of its agent takes over a second, and no replica there answers a question.
    SlowAgent(String),
    /// Its new processes need long to read their images.
    SlowDisk(String),
    Disk(String, Sickness),
    /// Its links lose some packets: now and then so many that a connection times out.
    Lossy(String),
    /// Its links lose all long packets. The arbiters and the agents need none.
    LosesLongPackets(String),
}

/// The rounds after which the storage nodes have named a host that is slow or loses packets.
const TRIAL_ROUNDS: u64 = 60;
/// A lossy link times out once in so many rounds.
const TIME_OUT_ROUNDS: u64 = 170;

/// The faulty part, if there is one.
#[derive(Clone, Default)]
pub struct Parts {
    fault: Option<Fault>,
    /// For how many rounds it has lasted.
    pub(super) rounds: u64,
}

impl Parts {
    pub fn with(fault: Option<Fault>) -> Self {
        Parts { fault, rounds: 0 }
    }

    pub fn fault(&self) -> Option<&Fault> {
        self.fault.as_ref()
    }

    /// Whether a short message arrives.
    fn hears(&self, listener: &str, speaker: &str) -> bool {
        let is_lost = match &self.fault {
            Some(Fault::Cut(one, other)) => [one, other] == [speaker, listener] || [other, one] == [speaker, listener],
            Some(Fault::OneWay(from, to)) => [from, to] == [speaker, listener],
            Some(Fault::Silent(host)) => host == speaker || host == listener,
            Some(_) | None => false,
        };
        !is_lost || listener == speaker
    }

    /// A connection needs both directions.
    pub(super) fn connects(&self, one: &str, other: &str) -> bool {
        self.hears(one, other) && self.hears(other, one)
    }

    /// Whether a log or a volume's data arrives.
    pub(super) fn gets_data(&self, listener: &str, speaker: &str) -> bool {
        let is_lost = match &self.fault {
            Some(Fault::LosesLongPackets(host)) => host == speaker || host == listener,
            Some(Fault::Lossy(host)) => (host == speaker || host == listener) && self.rounds % TIME_OUT_ROUNDS == 99,
            Some(_) | None => false,
        };
        self.hears(listener, speaker) && (!is_lost || listener == speaker)
    }

    pub(super) fn carries_data(&self, one: &str, other: &str) -> bool {
        self.gets_data(one, other) && self.gets_data(other, one)
    }

    pub(super) fn loses_long_packets(&self, host: &str) -> bool {
        matches!(&self.fault, Some(Fault::LosesLongPackets(it)) if it == host)
    }

    /// The host that the storage nodes have named for its late or lost messages.
    pub fn culprit(&self) -> Option<&String> {
        match self.fault.as_ref().filter(|_| self.rounds >= TRIAL_ROUNDS)? {
            Fault::SlowHost(host) | Fault::Lossy(host) | Fault::LosesLongPackets(host) => Some(host),
            _ => None,
        }
    }

    pub(super) fn has_uplink(&self, host: &str) -> bool {
        !matches!(&self.fault, Some(Fault::Uplink(it) | Fault::Silent(it)) if it == host)
    }

    pub(super) fn is_slow(&self, host: &str) -> bool {
        matches!(&self.fault, Some(Fault::SlowHost(it)) if it == host)
    }

    pub(super) fn has_slow_agent(&self, host: &str) -> bool {
        matches!(&self.fault, Some(Fault::SlowAgent(it)) if it == host)
    }

    /// The most rounds that a new process needs until it is listed. The agents' first time limit is 30.
    pub(super) fn start_rounds(&self, host: &str) -> u64 {
        if matches!(&self.fault, Some(Fault::SlowHost(it) | Fault::SlowDisk(it)) if it == host) { 50 } else { 5 }
    }

    pub(super) fn disk(&self, host: &str) -> Option<Sickness> {
        let Some(Fault::Disk(it, sickness)) = &self.fault else { return None };
        (it == host).then_some(*sickness)
    }
}

impl Machine {
    /// The process that runs the guest.
    pub(super) fn runner(&self) -> Option<&Proc> {
        let held = self.register.as_ref().map_or(0, |claim| claim.generation);
        self.procs.iter().find(|proc| proc.has_guest(held) && matches!(proc.part, Part::Live(_)))
    }
}

impl World {
    /// Whether a host reaches an arbiter that reaches a majority.
    pub(super) fn reaches_arbiters(&self, host: &str) -> bool {
        let works = |from: &str, to: &str| self.is_up(to) && self.parts.connects(from, to);
        let serves = |arbiter: &String| works(host, arbiter) && self.has_majority(|other| works(arbiter, other));
        self.arbiters.is_empty() || self.arbiters.iter().any(serves)
    }

    /// Whether a client gets an answer to a write now, whatever the records say.
    pub fn answers(&self, vm: &str) -> bool {
        let machine = &self.machines[vm];
        let Some(Proc { host, part, .. }) = machine.runner() else { return false };
        let acknowledges = |standby: u64| {
            let mut procs = machine.procs.iter().filter(|proc| proc.number == standby && proc.dead.is_none());
            procs.any(|proc| self.is_up(&proc.host) && self.parts.carries_data(host, &proc.host))
        };
        self.is_up(host)
            && self.parts.has_uplink(host)
            && !self.parts.loses_long_packets(host)
            && !matches!(self.parts.disk(host), Some(Sickness::Hung | Sickness::Failing))
            && !matches!(part, Part::Live(Some(standby)) if !acknowledges(*standby))
            && machine.volume.chain.iter().all(|node| self.can_write(host, node))
    }
}
