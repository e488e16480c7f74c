//! Simulates whole hosts with the real protocol, coordinator, rules of a cut and output gates. The guest, its volume, the
//! machine log and the arbiter are models. Each thread of a host runs at a random speed of its own.
//!
//! Backups replay or get checkpoints, and the first one may never come. They join and diverge, hosts die and are
//! restored, also while they still live, and an operator switches, pauses and stops.
//!
//! No output may leave early or be contradicted, and no guest may get another one's data. When the faults
//! cease, every output must leave and a backup must join. Then the guest must answer, and a stop must end it.
//!
//! `LOCKSTEP_SEED=N` runs one schedule and prints it. `LOCKSTEP_SEEDS=N` sets the number of schedules.

mod backup;
mod environment;
mod guest;
mod host;
mod primary;
mod vcpu;
mod world;

use std::collections::BTreeMap;

use seeds::seeds;
use world::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Violation {
    /// An output has left before its entry was durable, or before the writes that it follows were stable.
    EarlyOutput,
    /// A guest does not continue the outputs that have left, or the data on its volume.
    Contradiction,
    /// A host has ended in order, but without its last outputs.
    LostOutput,
    /// A host lacks entries that the machine log lacks, too.
    Gap,
    /// A backup with checkpoints has to execute the guest for a switch, which its processor may not reproduce.
    ReplayAtSwitch,
    /// Something still waits, long after the last fault.
    Stuck,
}

/// A way in which the simulated driver overrides the state machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    Nothing,
    /// A transfer begins as soon as the snapshot after a cut is stored.
    JoinDuringCut,
    /// Entries stay withheld for a transfer that the guest's end has cancelled.
    EndWithheld,
    /// Only a paused guest logs an entry on request.
    NoEntryFromIdleGuest,
    /// Only the first primary ends the pause at the start.
    SurvivorStaysPaused,
    /// A stop waits for the switch of a guest that has exited.
    StopAwaitsSwitch,
    /// The machine log gets only entries that an output awaits.
    LogNotSent,
    /// A backup gets a state whose earlier entries are not durable.
    StateBeforeDurable,
    /// The protocol learns of the guest's end at once.
    EndBeforeDurable,
    /// A survivor's gates do not wait for the machine log until the coordinator's first poll.
    GatesOpenAtTakeover,
    /// After a cut, outputs leave without a new snapshot.
    NoSnapshot,
    /// They leave as soon as it is stored.
    NoEntryAfterSnapshot,
    /// A restore that meets a cut goes on from there like any other.
    RestoreIgnoresCut,
    /// A restore relies on a snapshot that the next one may miss.
    RestoreTrustsSnapshot,
    /// After a cut, the last outputs leave before the log has ended.
    EndUnnoted,
    /// The vCPU's last report does not wait for the checkpoint before it.
    ReportBeforeCheckpoint,
    /// It waits for the checkpoint of a backup that is lost.
    ReportAwaitsLostBackup,
    /// So does the pause for a switch.
    SwitchAwaitsLostBackup,
    /// Only the protocol learns that the guest is to start alone.
    AloneButPaused,
    /// A primary gets that order only once, whatever its state is.
    AloneOnlyOnce,
}

#[test]
fn every_wait_ends_and_nothing_is_contradicted() {
    let seeds = seeds!(3_000);
    let mut facts: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in seeds {
        let outcome = World::run(seed, InjectedBug::Nothing, seeds::is_repetition());
        assert_eq!(outcome.violation, None, "seed {seed}");
        if seeds.is_fixed(seed) {
            outcome.facts.iter().for_each(|fact| *facts.entry(fact).or_default() += 1);
        }
    }
    if !seeds.has_statistics() {
        return;
    }
    println!("of the fixed schedules: {facts:#?}");
    for fact in [
        "a standby joins",
        "a standby waits for a cut",
        "a cut log ends",
        "a guest answers after the faults",
        "a guest ends in a replay",
        "a guest is stopped without its disk",
        "a guest is taken back",
        "a guest starts alone",
        "a guest starts alone after the loss of its first standby",
        "a host is fenced",
        "a host takes over early writes",
        "a paused guest is taken over",
        "a restore distrusts its snapshot",
        "a restore meets a cut",
        "the last report waits for a checkpoint",
        "the roles change",
        "the roles change with checkpoints",
        "the vCPU is stalled",
    ] {
        assert!(facts.contains_key(fact), "in no schedule: {fact}");
    }
}

#[test]
fn each_injected_bug_is_found() {
    for (bug, violation) in [
        (InjectedBug::JoinDuringCut, Violation::Stuck),
        (InjectedBug::EndWithheld, Violation::Stuck),
        (InjectedBug::NoEntryFromIdleGuest, Violation::Stuck),
        (InjectedBug::SurvivorStaysPaused, Violation::Stuck),
        (InjectedBug::StopAwaitsSwitch, Violation::Stuck),
        (InjectedBug::ReportAwaitsLostBackup, Violation::Stuck),
        (InjectedBug::SwitchAwaitsLostBackup, Violation::Stuck),
        (InjectedBug::AloneButPaused, Violation::Stuck),
        (InjectedBug::AloneOnlyOnce, Violation::Stuck),
        (InjectedBug::ReportBeforeCheckpoint, Violation::ReplayAtSwitch),
        (InjectedBug::LogNotSent, Violation::Stuck),
        (InjectedBug::StateBeforeDurable, Violation::Gap),
        (InjectedBug::EndBeforeDurable, Violation::LostOutput),
        (InjectedBug::GatesOpenAtTakeover, Violation::EarlyOutput),
        (InjectedBug::NoSnapshot, Violation::Contradiction),
        (InjectedBug::NoEntryAfterSnapshot, Violation::Contradiction),
        (InjectedBug::RestoreIgnoresCut, Violation::Contradiction),
        (InjectedBug::RestoreTrustsSnapshot, Violation::Contradiction),
        (InjectedBug::EndUnnoted, Violation::Contradiction),
    ] {
        let seed = (0..30_000).find(|seed| World::run(*seed, bug, false).violation == Some(violation));
        let seed = seed.unwrap_or_else(|| panic!("{bug:?} is not found"));
        assert_eq!(World::run(seed, InjectedBug::Nothing, false).violation, None, "LOCKSTEP_SEED={seed}");
        println!("{bug:?}: seed {seed}");
    }
}
