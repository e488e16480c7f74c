//! Tests the rule that with one faulty part the service answers, whatever the status says.
//!
//! The parts are in `agent_simulator/faults.rs`. `LOCKSTEP_SEED=n` repeats one run, and `LOCKSTEP_ROUNDS=n` sets the
//! number of runs.

use std::collections::BTreeMap;

use lockstep_agent::state_machine::{Bug, Sickness};
use lockstep_cluster::records::Host;
use lockstep_replication::ReleaseOn;
use lockstep_spec::card::Card;
use lockstep_spec::protection::MachineLog;
use lockstep_spec::{Guest, VmSpec};
use seeds::seeds;
use support::Random;

use crate::agent_simulator::faults::{Fault, Parts};
use crate::agent_simulator::world::{InjectedBug, WITNESS, World};

const TWO_AND_WITNESS: &[&str] = &["h0", "h1", WITNESS];
const THREE: &[&str] = &["h0", "h1", "h2"];
const FIVE: &[&str] = &["h0", "h1", "h2", "h3", "h4"];

/// The most rounds without an answer: 15 s.
const PAUSE: u64 = 150;
/// The same if the guest has crashed too. Its boot may fail on the faulty host first.
const PAUSE_AFTER_CRASH: u64 = 300;
/// The rounds after which a VM has left a slow host, if it can: a minute.
const ESCAPE: u64 = 600;
/// The kinds of faults, of which a seed selects one.
const KINDS: u64 = 14;
const MEMORY_MIB: u64 = 64;

fn service() -> VmSpec {
    let guest = Some(Guest { name: "kv".into(), ..Guest::default() });
    let net = Some(Card::for_agents("tap=tap0").unwrap());
    VmSpec { guest, net, disk: Some("chain://data".parse().unwrap()), memory_mib: MEMORY_MIB, ..VmSpec::default() }
}

/// A cluster, and a client of each VM.
struct Run {
    world: World,
    random: Random,
    /// For each VM, the rounds since its last answer, and their limit.
    pauses: BTreeMap<String, (u64, u64)>,
}

impl Run {
    /// All VMs are protected. `slots`: how many replicas fit on a host.
    fn new(machines: &[&str], slots: u64, specs: Vec<VmSpec>, mut random: Random, bug: InjectedBug) -> Self {
        let host = |name: &&str| Host {
            name: name.to_string(),
            addresses: vec![name.to_string()],
            capacity_mib: slots * MEMORY_MIB,
            ..Host::default()
        };
        let specs = Vec::from_iter(specs.into_iter().enumerate().map(|(index, spec)| (format!("vm{index}"), spec)));
        let mut world = World::new(&Vec::from_iter(machines.iter().map(host)), &specs, bug);
        (world.arbiters, world.starts_fail) = (world.hosts(), false);
        world.create_volumes();
        (0..30).for_each(|_| world.turn(&mut random, 100));
        world.is_settled().unwrap();
        Run { world, random, pauses: specs.into_iter().map(|(name, _)| (name, (0, PAUSE))).collect() }
    }

    fn serve(&mut self, rounds: u64) -> Result<(), String> {
        for _ in 0..rounds {
            self.world.turn(&mut self.random, 80);
            for (vm, (pause, limit)) in &mut self.pauses {
                (*pause, *limit) = if self.world.answers(vm) { (0, PAUSE) } else { (*pause + 1, *limit) };
                if pause > limit {
                    let mut records = self.world.view().vms.remove(vm).unwrap();
                    records.spec = None;
                    return Err(format!("{vm} does not answer with {:?}: {records:?}", self.world.parts.fault()));
                }
            }
        }
        Ok(())
    }

    /// Serves until all VMs answer.
    fn recover(&mut self) -> Result<(), String> {
        self.serve(1)?;
        while self.pauses.values().any(|(pause, _)| *pause > 0) {
            self.serve(1)?;
        }
        Ok(())
    }
}

/// One part fails for good. Meanwhile each guest crashes once, which is no fault of the cluster.
fn break_a_part(seed: u64, bug: InjectedBug) -> Result<World, String> {
    let mut random = Random::new(seed);
    let machines = *random.pick(&[TWO_AND_WITNESS, THREE, THREE, FIVE]);
    let hosts = machines.iter().filter(|name| **name != WITNESS).count();
    let specs = Vec::from_iter((0..hosts).map(|_| {
        let log = MachineLog { quorum: "2/3".parse().unwrap(), release_on: ReleaseOn::Both };
        VmSpec { restart: true, log: (hosts > 2 && random.below(2) == 0).then_some(log), ..service() }
    }));
    // With two slots, all hosts are full.
    let slots = *random.pick(&[2, 2, 3, 5]);
    let mut run = Run::new(machines, slots, specs, random, bug);
    let first = run.random.index(machines.len());
    let second = (first + 1 + run.random.index(machines.len() - 1)) % machines.len();
    let [one, other] = [first, second].map(|index| machines[index].to_owned());
    run.world.parts = Parts::with(match seed % KINDS {
        0 | 1 => {
            run.world.kill_host(&one);
            None
        }
        2 | 3 => Some(Fault::Cut(one, other)),
        4 => Some(Fault::OneWay(one, other)),
        5 => Some(Fault::Silent(one)),
        6 => Some(Fault::Uplink(one)),
        7 => Some(Fault::SlowHost(one)),
        8 => Some(Fault::SlowDisk(one)),
        9 => Some(Fault::Disk(one, Sickness::Full)),
        10 => Some(Fault::Disk(one, Sickness::Hung)),
        11 => Some(Fault::Disk(one, Sickness::Failing)),
        12 => Some(Fault::Lossy(one)),
        _ => Some(Fault::LosesLongPackets(one)),
    });
    run.serve(PAUSE + 1)?;
    if let Some(slow) = run.world.parts.culprit().cloned().filter(|_| hosts > 2 && slots > 2) {
        run.serve(ESCAPE - PAUSE)?;
        let view = run.world.view();
        if let Some(replica) = view.vms.values().flat_map(|vm| &vm.replicas).find(|replica| replica.host == slow) {
            return Err(format!("a replica stays with {:?}: {replica:?}", run.world.parts.fault()));
        }
    }
    for vm in Vec::from_iter(run.pauses.keys().cloned()) {
        run.world.end_guest(&vm, true);
        run.pauses.insert(vm, (0, PAUSE_AFTER_CRASH));
        run.recover()?;
        let rounds = run.random.below(50);
        run.serve(rounds)?;
    }
    // The repair must do no harm either.
    run.world.parts = Parts::default();
    machines.iter().for_each(|host| run.world.revive(host));
    run.serve(50)?;
    run.recover().map(|()| run.world)
}

/// A VM with the default restart policy and no log runs on `h0` and `h1`. One of them powers off for maintenance, while
/// the third machine is silent for so many rounds.
fn maintain_a_host(seed: u64, silence: u64, bug: InjectedBug) -> Result<World, String> {
    let mut random = Random::new(seed);
    let (machines, host) = (*random.pick(&[TWO_AND_WITNESS, THREE]), *random.pick(&["h0", "h1"]));
    let mut run = Run::new(machines, 1, vec![service()], random, bug);
    run.world.parts = Parts::with(Some(Fault::Silent(machines[2].into())));
    run.world.power_off(host);
    run.serve(silence)?;
    run.world.parts = Parts::default();
    run.serve(PAUSE + 1)?;
    assert!(!run.world.is_up(host), "{host} does not power off");
    run.recover().map(|()| run.world)
}

#[test]
fn with_one_faulty_part_the_service_answers() {
    let (seeds, mut seen) = (seeds!(56, "LOCKSTEP_ROUNDS"), BTreeMap::<_, u64>::new());
    for seed in seeds {
        let world = break_a_part(seed, InjectedBug::None).unwrap();
        for (what, count) in world.seen.into_iter().filter(|_| seeds.is_fixed(seed)) {
            *seen.entry(what).or_default() += count;
        }
    }
    println!("in the fixed runs: {seen:?}");
    for what in ["take-overs", "switches", "copies that were dropped", "sides that did not start"] {
        assert!(seen.contains_key(what) || !seeds.has_statistics(), "never: {what}");
    }
}

#[test]
fn a_short_silence_during_a_power_off_ends_no_vm() {
    for seed in seeds!(12, "LOCKSTEP_ROUNDS") {
        let world = maintain_a_host(seed, seed % 12 * 25, InjectedBug::None).unwrap();
        assert_eq!(world.seen["guests booted"], 1);
    }
}

#[test]
fn a_vm_without_a_log_ends_before_the_majority_is_gone_for_good() {
    for host in ["h0", "h1"] {
        let mut run = Run::new(TWO_AND_WITNESS, 1, vec![service()], Random::new(1), InjectedBug::None);
        run.world.kill_host(WITNESS);
        run.world.power_off(host);
        for _ in 0..400 {
            run.world.turn(&mut run.random, 100);
        }
        assert!(!run.world.is_up(host) && !run.world.answers("vm0"));
        assert_eq!(run.world.seen["guests that were asked to end"], 1);
    }
}

#[test]
fn the_bugs_that_stopped_a_service_are_found() {
    let is_found = |result: Result<World, String>| result.is_err_and(|wrong| wrong.contains("does not answer"));
    assert!((0..20).any(|run| is_found(break_a_part(KINDS * run, InjectedBug::InAgent(Bug::StandbysComeFirst)))));
    assert!((0..20).any(|run| is_found(break_a_part(KINDS * run + 13, InjectedBug::NoDeferral))));
    assert!(is_found(maintain_a_host(0, 100, InjectedBug::InAgent(Bug::OneProbe))));
}
