//! Simulates three VMs that exchange early packets, with the real [rules](lockstep_replication::dependencies). Their
//! guests, pairs and logs are models, and packets are delayed, lost and reordered.
//!
//! Primaries fail over. Pairs die, or are cut off and run on beside their restores. Logs lose their storage, and all loses
//! its power. VMs boot anew, stay down for good, or run a release without early packets.
//!
//! No output may be contradicted, and no guest may remember a packet that its living sender has not sent. When the faults
//! cease, all outputs must leave, whatever has become of the neighbours.
//!
//! `LOCKSTEP_SEED=N` runs one schedule and prints it. `LOCKSTEP_SEEDS=N` sets the number of schedules.

mod vm;
mod world;

use std::collections::BTreeSet;

use seeds::seeds;
use world::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Violation {
    /// A guest does not continue an answer or a write of a volume that has left.
    Contradiction,
    /// A guest remembers a packet that its living sender has not sent.
    Orphan,
    /// A VM had to boot anew, although its log had storage whenever the others had.
    NeedlessBoot,
    /// An output still waits, long after the last fault.
    Stuck,
}

/// A rule that the simulation breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    Nothing,
    /// A packet leaves early whatever its sender depends on.
    PassesDependenciesOn,
    /// A packet for an earlier writer is admitted.
    AnyRecipient,
    /// A packet does not wait for the backup either.
    NoBackup,
    /// Outputs wait only for the VM's own log.
    OutputWhenDurable,
    /// So do snapshots.
    SnapshotWhenDurable,
    /// A backup that takes over does not look for dependencies.
    SurvivorForgets,
    /// A living orphan goes on.
    OrphanLives,
    /// A restore notes no end.
    NoEnd,
    /// A restore ends the log before a pinned entry.
    IgnoresPin,
    /// Nobody recovers the log of a VM that stays down.
    NoRecovery,
    /// Its position is pinned instead.
    PinsAtOnce,
}

#[test]
fn nothing_is_contradicted_and_no_neighbour_holds_outputs_for_ever() {
    let (seeds, mut facts) = (seeds!(20_000), BTreeSet::new());
    for seed in seeds {
        let world = World::run(seed, InjectedBug::Nothing, seeds::is_repetition());
        assert_eq!(world.violation, None, "{:#?}", world.facts);
        if seeds.is_fixed(seed) {
            facts.extend(world.facts);
        }
    }
    if !seeds.has_statistics() {
        return;
    }
    for fact in [
        "a backup takes over with dependencies",
        "a deposed pair sends early",
        "a living orphan ends",
        "a neighbour recovers a log",
        "a packet for an earlier writer is refused",
        "a packet waits for a third VM",
        "a pin makes a VM boot anew",
        "a position in an ended log is kept",
        "a restore is cut",
        "a restore is lost before it notes its end",
    ] {
        assert!(facts.contains(fact), "in no schedule: {fact}");
    }
}

#[test]
fn each_injected_bug_is_found() {
    use Violation::{Contradiction, NeedlessBoot, Orphan, Stuck};
    for (bug, violations) in [
        (InjectedBug::PassesDependenciesOn, &[Orphan, Contradiction][..]),
        (InjectedBug::AnyRecipient, &[Orphan, Contradiction]),
        (InjectedBug::NoBackup, &[Orphan]),
        (InjectedBug::OutputWhenDurable, &[Contradiction]),
        (InjectedBug::SnapshotWhenDurable, &[Orphan]),
        (InjectedBug::SurvivorForgets, &[Orphan]),
        (InjectedBug::OrphanLives, &[Orphan]),
        (InjectedBug::NoEnd, &[Orphan]),
        (InjectedBug::IgnoresPin, &[Orphan, Contradiction]),
        (InjectedBug::NoRecovery, &[Stuck]),
        (InjectedBug::PinsAtOnce, &[NeedlessBoot]),
    ] {
        let finds = |seed: &u64| World::run(*seed, bug, false).violation.is_some_and(|it| violations.contains(&it));
        let seed = (0..200_000).find(finds).unwrap_or_else(|| panic!("{bug:?} is not found"));
        assert_eq!(World::run(seed, InjectedBug::Nothing, false).violation, None, "LOCKSTEP_SEED={seed}");
        println!("{bug:?}: seed {seed}");
    }
}
