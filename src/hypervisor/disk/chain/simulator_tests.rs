//! Simulates the hosts that claim a VM's volume and machine log, with the real catalogue and recovery. A host may be away
//! between any two of its steps. Meanwhile its VM is removed and created again, with or without the volume.
//!
//! No host gets the volume or the log of a later VM. Each rule has an injected bug that must be found.
//! `LOCKSTEP_SEED` repeats one schedule, and `LOCKSTEP_SEEDS` sets the number of schedules.

use std::collections::{BTreeMap, VecDeque};

use lockstep_arbiter::removed::RemovedVms;
use lockstep_kernels::random::{Random, mix};
use lockstep_store::catalogue::NodeRecord;
use lockstep_store::machine_log::NodeId;
use lockstep_store::machine_log::configuration::{Configuration, Member, Replicas};
use lockstep_store::machine_log::recovery::{Action, Input, Recovery};
use seeds::seeds;

use super::*;
use crate::disk::spec::Mode;

const VM: &str = "vm";
const VOLUME: &str = "data";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    None,
    /// A new VM begins with generation 1.
    GenerationsRestart,
    /// A host takes whichever volume has the name.
    VolumeByName,
    /// A new log has no generation until its host recovers it.
    UnclaimedLog,
}

/// What a host of a removed VM has got from a later one.
#[derive(Debug, PartialEq, Eq)]
enum Taken {
    Volume,
    Log,
}

enum Step {
    BeginLog { replaces: Option<u64> },
    RecoverLog,
    TakeVolume,
}

/// A host that has won a generation.
struct Host {
    /// Counts the VMs that have had the name.
    vm: u64,
    generation: u64,
    /// The number of the volume that it has opened, and of the entry that it saw.
    volume: u64,
    seen: u64,
    steps: VecDeque<Step>,
}

struct World {
    bug: InjectedBug,
    catalogue: Catalogue,
    removed: RemovedVms,
    vm: u64,
    /// The generation in the register.
    generation: u64,
    hosts: Vec<Host>,
    /// The newest VM to which each volume and log belongs, by its number.
    owners: BTreeMap<u64, u64>,
}

impl World {
    fn new(bug: InjectedBug) -> Self {
        let mut catalogue = Catalogue::default();
        let (address, nbd, log_node, site, archive) = Default::default();
        catalogue.nodes.insert(1, NodeRecord { address, nbd, process: 1, log_node, site, archive });
        catalogue.create(VOLUME, 4096, &[1]).unwrap();
        let (removed, hosts, owners) = Default::default();
        World { bug, catalogue, removed, vm: 0, generation: 0, hosts, owners }
    }

    fn log(&self) -> Option<u64> {
        self.catalogue.logs.get(VM).map(|log| log.number)
    }

    /// Another host boots the VM, or takes it over.
    fn win(&mut self) {
        let boots = self.hosts.last().is_none_or(|host| host.vm < self.vm);
        let begin = boots.then(|| Step::BeginLog { replaces: self.log() });
        let steps = begin.into_iter().chain([Step::RecoverLog, Step::TakeVolume]).collect();
        let seen = entry(&self.catalogue, VOLUME).unwrap().map_or(0, |(number, _)| number);
        self.generation += 1;
        let volume = self.catalogue.volumes[VOLUME].number;
        self.hosts.push(Host { vm: self.vm, generation: self.generation, volume, seen, steps });
    }

    fn remove_and_create(&mut self, with_volume: bool) {
        self.catalogue.delete_log(VM);
        if self.bug != InjectedBug::GenerationsRestart {
            self.removed.add(VM, self.generation);
        }
        (self.vm, self.generation) = (self.vm + 1, self.removed.start_of(VM));
        if with_volume {
            self.catalogue.delete(VOLUME).unwrap();
            self.catalogue.create(VOLUME, 4096, &[1]).unwrap();
            self.owners.insert(self.catalogue.volumes[VOLUME].number, self.vm);
        }
    }

    /// Runs a recovery until it asks the storage nodes. Returns the number of the log, if it gets that far.
    fn recover_log(&mut self, generation: u64) -> Option<u64> {
        let (log, mut recovery) = (self.log()?, Recovery::new(generation, 1));
        loop {
            let (held, mut actions) = (self.catalogue.log(log).unwrap().clone(), Vec::new());
            recovery.on(0, Input::Configuration(held.into()), &mut actions);
            match &actions[0] {
                Action::SetConfiguration(next) => _ = self.catalogue.change_log(log, next).unwrap(),
                Action::Lost { .. } => return None,
                Action::Send { .. } | Action::ReadConfiguration | Action::Recovered { .. } => return Some(log),
            }
        }
    }

    /// Lets a host take its next step. If that is refused, it tries the later ones all the same, as one without a log would.
    fn step(&mut self, host: usize) -> Result<(), Taken> {
        let Host { vm, generation, volume, seen, .. } = self.hosts[host];
        let (number, what) = match self.hosts[host].steps.pop_front() {
            Some(Step::BeginLog { replaces }) if replaces == self.log() => {
                let replicas = Replicas::new(vec![Member { node: NodeId(1), site: String::new() }], 1).unwrap();
                let claimed = if self.bug == InjectedBug::UnclaimedLog { 0 } else { generation };
                (Some(self.catalogue.begin_log(VM, Configuration::begun_by(claimed, replicas))), Taken::Log)
            }
            Some(Step::RecoverLog) => (self.recover_log(generation), Taken::Log),
            Some(Step::TakeVolume) => {
                let named = self.catalogue.volumes[VOLUME].number;
                let wanted = if self.bug == InjectedBug::VolumeByName { named } else { volume };
                let metadata = ImageMetadata { generation, ..ImageMetadata::new(VM, Mode::Shared).unwrap() };
                let entered = enter_live(&mut self.catalogue, (VOLUME, wanted), &metadata, seen).unwrap();
                let is_newest = (vm, generation) == (self.vm, self.generation);
                assert!(entered.is_ok() || !is_newest || self.bug != InjectedBug::None, "the newest host is refused");
                (entered.ok().map(|_| named), Taken::Volume)
            }
            Some(Step::BeginLog { .. }) | None => return Ok(()),
        };
        let owner = number.and_then(|number| self.owners.insert(number, vm));
        if owner > Some(vm) { Err(what) } else { Ok(()) }
    }
}

fn run(seed: u64, bug: InjectedBug) -> Result<(), Taken> {
    let (mut random, mut world) = (Random::new(mix(seed)), World::new(bug));
    world.win();
    for _ in 0..60 {
        let hosts = world.hosts.len();
        match random.range(0, 10) {
            0 => world.remove_and_create(random.one_in(2)),
            1 | 2 => world.win(),
            3..6 => world.step(random.range(0, hosts as u64) as usize)?,
            _ => world.step(hosts - 1)?,
        }
    }
    Ok(())
}

#[test]
fn no_host_of_a_removed_vm_gets_the_volume_or_the_log_of_a_later_one() {
    for seed in seeds!(300) {
        assert_eq!(run(seed, InjectedBug::None), Ok(()), "seed {seed}");
    }
}

#[test]
fn each_injected_bug_is_found() {
    for (bug, taken) in [
        (InjectedBug::GenerationsRestart, Taken::Volume),
        (InjectedBug::GenerationsRestart, Taken::Log),
        (InjectedBug::VolumeByName, Taken::Volume),
        (InjectedBug::UnclaimedLog, Taken::Log),
    ] {
        assert!((0..300).any(|seed| run(seed, bug).err().as_ref() == Some(&taken)), "{bug:?}: {taken:?}");
    }
}
