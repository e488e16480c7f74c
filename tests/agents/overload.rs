//! Tests that thirty VMs come back on three hosts whose processors other programs compete for, and that the recovery adds
//! no work of its own: no slow replica is given up, and no VM is restored twice.
//!
//! The model is in `agent_simulator/overload.rs`. `LOCKSTEP_SEED=n` repeats one run, and `LOCKSTEP_ROUNDS=n` sets the
//! number of runs.

use lockstep_agent::state_machine::Bug;
use lockstep_cluster::records::Host;
use lockstep_replication::ReleaseOn;
use lockstep_spec::protection::MachineLog;
use lockstep_spec::{Guest, VmSpec};
use seeds::seeds;
use support::Random;

use crate::agent_simulator::faults::{Fault, Parts};
use crate::agent_simulator::overload::{Load, PROCESSORS};
use crate::agent_simulator::world::{InjectedBug, World};

const HOSTS: [&str; 3] = ["h0", "h1", "h2"];
/// The rounds in which other programs compete.
const OVERLOAD: u64 = 450;
/// The rounds after which all VMs answer, and those after which they are protected.
const ANSWER: u64 = 600;
const PROTECT: u64 = 300;

struct Run {
    world: World,
    random: Random,
    vms: Vec<String>,
}

impl Run {
    /// All VMs are protected, and have a machine log.
    fn new(vms: u64, seed: u64, bug: Bug) -> Self {
        let hosts = HOSTS.map(|name| Host { name: name.into(), capacity_mib: 64 * vms, ..Host::default() });
        let guest = Some(Guest { name: "kv".into(), ..Guest::default() });
        let log = Some(MachineLog { quorum: "2/3".parse().unwrap(), release_on: ReleaseOn::Both });
        let spec = VmSpec { guest, log, memory_mib: 64, timeout_ms: 1000, ..VmSpec::default() };
        let vms = Vec::from_iter((0..vms).map(|index| format!("vm{index}")));
        let specs = Vec::from_iter(vms.iter().map(|name| (name.clone(), spec.clone())));
        let mut world = World::new(&hosts, &specs, InjectedBug::InAgent(bug));
        (world.arbiters, world.starts_fail) = (world.hosts(), false);
        let mut run = Run { world, random: Random::new(seed), vms };
        run.until(PROTECT, Run::is_protected).unwrap();
        run.world.load = Load { start_ms: 1500, ..Load::default() };
        run.world.seen.clear();
        run
    }

    fn answers(&self) -> Result<(), String> {
        self.vms.iter().find(|vm| !self.world.answers(vm)).map_or(Ok(()), |vm| Err(format!("{vm} does not answer")))
    }

    fn is_protected(&self) -> Result<(), String> {
        self.answers().and_then(|()| self.world.is_settled())
    }

    fn until(&mut self, rounds: u64, goal: impl Fn(&Run) -> Result<(), String>) -> Result<(), String> {
        for _ in 0..rounds {
            self.world.turn(&mut self.random, 80);
            if goal(self).is_ok() {
                break;
            }
        }
        goal(self)
    }

    fn cut_power(&mut self) {
        HOSTS.iter().for_each(|host| self.world.kill_host(host));
        (0..20).for_each(|_| self.world.turn(&mut self.random, 80));
        HOSTS.iter().for_each(|host| self.world.revive(host));
    }

    fn count(&self, what: &str) -> u64 {
        self.world.seen.get(what).copied().unwrap_or(0)
    }
}

/// Even seeds have a power cut, and odd ones the loss of one host.
fn recover(seed: u64, bug: Bug) -> Result<(), String> {
    let (mut run, is_power_cut) = (Run::new(30, seed, bug), seed.is_multiple_of(2));
    if is_power_cut {
        run.cut_power()
    } else {
        run.world.kill_host(run.random.pick::<&str>(&HOSTS))
    }
    run.world.load.busy_threads = 16 + run.random.below(16);
    (0..OVERLOAD).for_each(|_| run.world.turn(&mut run.random, 80));
    run.world.load.busy_threads = 0;
    run.until(ANSWER - OVERLOAD, Run::answers)?;
    let early_backups = run.count("protections");
    run.until(PROTECT, Run::is_protected)?;
    let Load { most_primaries, most_starts, .. } = run.world.load;
    let mut faults = Vec::new();
    if most_primaries > PROCESSORS || most_starts > 2 * PROCESSORS {
        faults.push(format!("{most_starts} starts at once, {most_primaries} of them restores"));
    }
    if run.count("hosts that were given up") > 0 || run.count("VMs restored") > if is_power_cut { 30 } else { 0 } {
        faults.push(format!("a slow replica was given up: {:?}", run.world.seen));
    }
    if is_power_cut && early_backups > 10 {
        faults.push(format!("{early_backups} backups came before the last restore"));
    }
    if faults.is_empty() { Ok(()) } else { Err(faults.join("; ")) }
}

/// The agent that is responsible for the restores needs over a second for each round.
fn recover_with_slow_agent(bug: Bug) -> Result<(), String> {
    let mut run = Run::new(3, 1, bug);
    run.world.parts = Parts::with(Some(Fault::SlowAgent(HOSTS[0].into())));
    run.cut_power();
    run.until(ANSWER, Run::is_protected)
}

#[test]
fn thirty_vms_come_back_when_an_overload_ends() {
    for seed in seeds!(4, "LOCKSTEP_ROUNDS") {
        recover(seed, Bug::None).unwrap();
    }
}

#[test]
fn an_agent_with_slow_rounds_restores_its_vms() {
    recover_with_slow_agent(Bug::None).unwrap();
}

#[test]
fn starts_that_hang_lose_their_slots_and_are_given_up() {
    let mut run = Run::new(9, 1, Bug::None);
    run.cut_power();
    // The first restores take all slots of their hosts.
    let mut hung = Vec::new();
    while hung.len() < 6 {
        run.world.turn(&mut run.random, 80);
        hung.extend(run.vms.iter().filter(|vm| run.world.hang_start(vm)).cloned());
        assert!(run.world.round < 1000, "only {hung:?} have started");
    }
    run.until(ANSWER, Run::answers).unwrap();
}

#[test]
fn the_bugs_that_prolong_an_overload_are_found() {
    let fails_with =
        |result: Result<(), String>, words| assert!(result.as_ref().is_err_and(|it| it.contains(words)), "{result:?}");
    fails_with(recover_with_slow_agent(Bug::SlowRoundResetsTimers), "does not answer");
    fails_with(recover(0, Bug::UnboundedStarts), "starts at once");
    fails_with(recover(1, Bug::IgnoresLoad), "given up");
}
