//! Computes the expected result for a VM from the failures. It only knows machines and links; it has no clock and does
//! not use lockstep's code.
//!
//! A host that has lost its partner may continue only if it reaches a majority of the arbiters. A healthy pair does not
//! ask them. An agent acts only if it reaches a majority.

use std::collections::BTreeSet;

use lockstep_testbed::site::{Cable, Machine};

use super::fault::Injection;
use super::{ARBITERS, HOSTS};

/// All current failures.
#[derive(Clone, Debug, Default)]
pub struct World(BTreeSet<Injection>);

/// The expected result for a pair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It continues unchanged.
    Stays,
    /// It continues, and the VM moves to one of these hosts, which the clients can reach.
    Moves(Vec<usize>),
    /// It continues. The VM may move to a host that the clients can reach or not, because the arbiters do not hear the
    /// agent of the host that runs it.
    Undecided,
    /// One of these hosts goes on, in a new generation.
    OneOf(Vec<usize>),
    /// No host continues until a repair.
    Nobody,
    /// No host has the VM's state.
    Lost,
}

/// The expected result for a VM that runs on a host without protection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alone {
    /// The hosts that can protect it.
    pub protectors: Vec<usize>,
    /// The hosts where its clients can finally reach it. Empty: nowhere.
    pub served_at: Vec<usize>,
}

impl World {
    /// Adds a failure.
    pub fn inject(&mut self, injection: Injection) {
        self.0.insert(injection);
    }

    /// All current failures.
    pub fn injections(&self) -> Vec<Injection> {
        self.0.iter().copied().collect()
    }

    fn is_killed(&self, machine: Machine) -> bool {
        self.0.contains(&Injection::Kill(machine))
    }

    /// Whether a machine's processes run.
    pub fn is_up(&self, machine: Machine) -> bool {
        !self.is_killed(machine) && !self.0.contains(&Injection::Freeze(machine))
    }

    fn is_cut(&self, cable: Cable) -> bool {
        self.0.contains(&Injection::Cut(cable))
    }

    fn hear_each_other(&self, one: usize, other: usize) -> bool {
        let channel = |host| self.is_up(Machine::Host(host)) && !self.is_cut(Cable::Channel(host));
        let between = [Cable::Between(one, other), Cable::Between(other, one)];
        channel(one) && channel(other) && !between.into_iter().any(|cable| self.is_cut(cable))
    }

    /// Whether a majority of the arbiters reach each other.
    pub fn has_majority(&self) -> bool {
        let there = |arbiter: &usize| self.is_up(Machine::Arbiter(*arbiter)) && !self.is_cut(Cable::Arbiter(*arbiter));
        2 * (0..ARBITERS).filter(there).count() > ARBITERS
    }

    /// Whether a host reaches a majority of the arbiters.
    fn is_heard(&self, host: usize) -> bool {
        self.is_up(Machine::Host(host)) && !self.is_cut(Cable::Manage(host)) && self.has_majority()
    }

    /// Whether the guest's clients reach a host.
    pub fn is_reached(&self, host: usize) -> bool {
        !self.is_cut(Cable::Guests(host))
    }

    /// The expected result for a pair.
    pub fn pair(&self, primary: usize, backup: usize) -> Fate {
        if !self.hear_each_other(primary, backup) {
            return self.parted(primary, backup);
        }
        if self.is_reached(primary) || !self.has_majority() {
            return Fate::Stays;
        }
        if !self.is_heard(primary) {
            return Fate::Undecided;
        }
        let better = |host: &usize| self.is_heard(*host) && self.is_reached(*host);
        let third = |host: &usize| better(host) && *host != backup && self.hear_each_other(primary, *host);
        match (better(&backup), others(&[primary]).find(third)) {
            (true, _) => Fate::Moves(vec![backup]),
            (false, Some(third)) => Fate::Moves(vec![third]),
            (false, None) => Fate::Stays,
        }
    }

    fn parted(&self, primary: usize, backup: usize) -> Fate {
        let pair = [primary, backup];
        if pair.iter().all(|host| self.is_killed(Machine::Host(*host))) {
            return Fate::Lost;
        }
        let may: Vec<usize> = pair.into_iter().filter(|host| self.is_heard(*host)).collect();
        if may.is_empty() { Fate::Nobody } else { Fate::OneOf(may) }
    }

    /// The expected result for a VM that runs on a host without protection.
    pub fn alone(&self, host: usize) -> Alone {
        let can = |other: &usize| self.is_heard(host) && self.is_heard(*other) && self.hear_each_other(host, *other);
        let protectors: Vec<usize> = others(&[host]).filter(can).collect();
        let served_at = if self.is_reached(host) {
            vec![host]
        } else {
            protectors.iter().copied().filter(|other| self.is_reached(*other)).collect()
        };
        Alone { protectors, served_at }
    }
}

fn others(hosts: &[usize]) -> impl Iterator<Item = usize> {
    (0..HOSTS).filter(move |host| !hosts.contains(host))
}

#[test]
fn the_model_says_what_a_person_would() {
    let fate = |injections: &[Injection]| {
        let mut world = World::default();
        injections.iter().for_each(|injection| world.inject(*injection));
        world.pair(0, 1)
    };
    let kill = |host| Injection::Kill(Machine::Host(host));
    let freeze = |host| Injection::Freeze(Machine::Host(host));
    let arbiters = [Injection::Kill(Machine::Arbiter(0)), Injection::Cut(Cable::Arbiter(2))];
    assert_eq!(fate(&[]), Fate::Stays);
    assert_eq!(fate(&[kill(0)]), Fate::OneOf(vec![1]));
    assert_eq!(fate(&[freeze(1)]), Fate::OneOf(vec![0]));
    assert_eq!(fate(&[kill(0), kill(1)]), Fate::Lost);
    assert_eq!(fate(&[kill(0), freeze(1)]), Fate::Nobody);
    assert_eq!(fate(&arbiters), Fate::Stays);
    assert_eq!(fate(&[arbiters[0], arbiters[1], kill(0)]), Fate::Nobody);
    assert_eq!(fate(&[arbiters[0], kill(0)]), Fate::OneOf(vec![1]));
    assert_eq!(fate(&[Injection::Cut(Cable::Between(0, 1))]), Fate::OneOf(vec![0, 1]));
    assert_eq!(fate(&[Injection::Cut(Cable::Between(0, 1)), Injection::Cut(Cable::Manage(1))]), Fate::OneOf(vec![0]));
    assert_eq!(fate(&[Injection::Cut(Cable::Guests(0))]), Fate::Moves(vec![1]));
    assert_eq!(fate(&[Injection::Cut(Cable::Guests(0)), Injection::Cut(Cable::Guests(1))]), Fate::Moves(vec![2]));
    assert_eq!(fate(&[Injection::Cut(Cable::Guests(0)), Injection::Cut(Cable::Manage(0))]), Fate::Undecided);
}
