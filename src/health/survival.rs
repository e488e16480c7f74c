//! Finds out whether a cluster, in its present state, would survive the loss of some machines.

use std::fmt;

use serde::{Serialize, Serializer};

/// Something that does not work after a loss.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    /// The arbiters have no majority, so no VM fails over.
    NoMajority,
    /// No host runs this VM.
    VmDown(String),
    /// This VM makes no progress.
    VmStalled(String),
    /// This volume has no copy that takes writes.
    NoCopy(String),
    /// This volume waits for one of its nodes.
    VolumeWaits(String),
    /// The log of this VM has no write quorum.
    NoQuorum(String),
    /// No copy of this volume has room.
    VolumeFull(String),
}

impl fmt::Display for Harm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Harm::NoMajority => f.write_str("the arbiters have no majority"),
            Harm::VmDown(vm) => write!(f, "VM {vm} is down"),
            Harm::VmStalled(vm) => write!(f, "VM {vm} is stalled"),
            Harm::NoCopy(volume) => write!(f, "volume {volume} has no copy"),
            Harm::VolumeWaits(volume) => write!(f, "volume {volume} waits"),
            Harm::VolumeFull(volume) => write!(f, "volume {volume} is full"),
            Harm::NoQuorum(vm) => write!(f, "too few hosts can save the state of {vm}"),
        }
    }
}

impl Serialize for Harm {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Machines of which some are needed.
#[derive(Clone, Debug, Default)]
pub(super) struct Quorum {
    /// The machines that can be counted on.
    pub machines: Vec<String>,
    /// How many are needed.
    pub needed: usize,
    /// Whether the quorum is set up to survive the loss of a machine.
    pub is_redundant: bool,
}

impl Quorum {
    fn survives(&self, lost: &[&String]) -> bool {
        self.machines.iter().filter(|machine| !lost.contains(machine)).count() >= self.needed
    }
}

/// A VM, a volume or a log, and the machines that it needs.
#[derive(Clone, Debug)]
pub(super) struct Dependency {
    /// What happens without them.
    pub harm: Harm,
    pub quorum: Quorum,
    /// The hosts that could restore a VM from its log.
    pub restorers: Vec<String>,
}

/// What depends on which machines.
#[derive(Clone, Debug, Default)]
pub(super) struct Dependencies {
    /// The arbiters. None is needed if they were not asked.
    pub arbiters: Quorum,
    /// All else.
    pub others: Vec<Dependency>,
    /// What does not work now.
    pub stopped: Vec<Harm>,
    /// The pairs of living machines that do not reach each other.
    pub cut_links: Vec<[String; 2]>,
}

impl Dependencies {
    /// What would fail without these machines, and the quorum that it would lack.
    fn failures<'a>(&'a self, lost: &'a [&String]) -> impl Iterator<Item = (&'a Harm, &'a Quorum)> {
        let arbiters = (&Harm::NoMajority, &self.arbiters, &[][..]);
        let all = [arbiters].into_iter().chain(self.others.iter().map(|it| (&it.harm, &it.quorum, &it.restorers[..])));
        let outcomes = self.outcomes(lost);
        all.filter_map(move |(harm, quorum, restorers)| {
            let fails = |lost: &Vec<&String>| !quorum.survives(lost) && restorers.iter().all(|it| lost.contains(&it));
            outcomes.iter().any(fails).then_some((harm, quorum))
        })
    }

    /// The sets of machines that may be missing after a loss. Two that are left and do not reach each other cannot work
    /// together, and it is not known which of them the others would leave out. So the first ends of all cut links are
    /// left out, or the second ones.
    fn outcomes<'a>(&'a self, lost: &[&'a String]) -> [Vec<&'a String>; 2] {
        let remaining = || self.cut_links.iter().filter(|ends| ends.iter().all(|end| !lost.contains(&end)));
        [0, 1].map(|end| lost.iter().copied().chain(remaining().map(|ends| &ends[end])).collect())
    }

    /// What would not work if these machines were lost, with what is stopped already. Empty: the loss is survived.
    pub(crate) fn harm(&self, lost: &[&String]) -> Vec<Harm> {
        let mut harm: Vec<Harm> = self.failures(lost).map(|(harm, _)| harm).chain(&self.stopped).cloned().collect();
        harm.sort();
        harm.dedup();
        harm
    }

    /// What works now, is set up to survive the loss of this machine, and would not.
    pub(crate) fn unexpected_harm(&self, lost: &String) -> Vec<Harm> {
        let lost = [lost];
        let unexpected =
            self.failures(&lost).filter(|(harm, quorum)| quorum.is_redundant && !self.stopped.contains(harm));
        let mut harm: Vec<Harm> = unexpected.map(|(harm, _)| harm.clone()).collect();
        harm.dedup();
        harm
    }

    /// How many of these machines may be lost at once, whichever they are. Five arbiters allow two at most.
    pub fn tolerance(&self, machines: &[String]) -> usize {
        if machines.is_empty() || machines.iter().any(|one| !self.harm(&[one]).is_empty()) {
            return 0;
        }
        let survives_with = |one| machines.iter().all(|other| self.harm(&[one, other]).is_empty());
        if machines.iter().all(survives_with) { 2 } else { 1 }
    }
}
