//! Tests the decisions of agents in a simulated cluster. VMs must stay protected although agents get old records, act
//! at the same time, are stopped and die.
//!
//! These conditions hold at any time:
//!
//! - the two processes of a VM are on different hosts;
//! - a host never has more VMs than its capacity allows, nor two VMs that avoid each other;
//! - an agent never selects a host that was just lost or has another kind of processor;
//! - only one agent acts for a VM;
//! - a VM is never booted again while a host runs it, or a backup that the agents know of has its state;
//! - a guest that has ended is booted again only after a crash, if its owner wants that, and after a pause;
//! - new backups get the settings of the guest that runs, whatever was changed for its next boot;
//! - a VM is not restored from its log while a host runs it whose outputs do not wait for the log.
//!
//! When all hosts are back, every VM is protected again, and then the agents do nothing more.
//!
//! The cluster is in `agent_simulator/world.rs`. `LOCKSTEP_SEED=n` repeats one run, and `LOCKSTEP_ROUNDS=n` sets the
//! number of runs.

use std::collections::BTreeMap;

use lockstep_arbiter::Claim;
use lockstep_cluster::local_system::process::Process;
use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::records::{Host, Replica};
use lockstep_cluster::scheduling::scheduler::{Act, decide};
use lockstep_cluster::scheduling::times::Times;
use lockstep_cluster::state::{HostView, Versioned, View, Vm};
use lockstep_hypervisor::status::Role;
use lockstep_replication::ReleaseOn;
use lockstep_replication::phase::Phase;
use lockstep_spec::protection::MachineLog;
use lockstep_spec::{Guest, VmSpec};
use seeds::seeds;
use support::Random;

use crate::agent_simulator::world::{InjectedBug, ROUND_NS, World};

/// The rounds with faults.
const TROUBLE: u64 = 300;
/// The rounds after the last fault in which the cluster must recover. A host that has failed five times is only tried
/// again after 48 s.
const PEACE: u64 = 1500;
/// The rounds after the recovery in which nothing may change.
const QUIET: u64 = 150;
/// The average limit of the agents' actions per VM: placements written, processes started, stopped or switched.
const CALM: u64 = 30;

fn world(random: &mut Random, injected_bug: InjectedBug) -> World {
    let count = 3 + random.below(4);
    // Choose the number of VMs so that all can be protected with one host missing. Hosts that are not suitable are
    // added later.
    let vms = 1 + random.below(4);
    // Half of the clusters are almost full: every host has room for two processes, and several VMs compete for each
    // place.
    let tight = random.below(2) == 0;
    let (count, vms) = if tight { (6, 4) } else { (count, vms) };
    let memory = |random: &mut Random| if tight { 64 } else { 32 * (1 + random.below(3)) };
    let mut specs = Vec::new();
    for vm in 0..vms {
        let spec = VmSpec {
            guest: Some(Guest { name: "kv".into(), ..Guest::default() }),
            memory_mib: memory(random),
            standbys: u32::from(random.below(6) > 0),
            restart: random.below(3) == 0,
            log: (random.below(2) == 0).then(|| MachineLog {
                quorum: "2/3".parse().unwrap(),
                release_on: *random.pick(&[ReleaseOn::Backup, ReleaseOn::Quorum, ReleaseOn::Both]),
            }),
            ..VmSpec::default()
        };
        specs.push((format!("vm{vm}"), spec));
    }
    // Two VMs that avoid each other need four hosts, and a fifth one to replace a lost host.
    if !tight && count >= 5 && specs.len() >= 2 && random.below(2) == 0 {
        specs[0].1.avoid.insert("vm1".into());
    }
    let sum: u64 = specs.iter().map(|(_, spec)| spec.memory_mib).sum();
    let label: BTreeMap<String, String> = [("disk".to_owned(), "fast".to_owned())].into();
    let mut hosts: Vec<Host> = (0..count)
        .map(|host| Host {
            name: format!("h{host}"),
            capacity_mib: if tight { 128 } else { sum + random.below(200) },
            cpu: "one kind".into(),
            labels: label.clone(),
            ..Host::default()
        })
        .collect();
    if random.below(2) == 0 {
        specs.iter_mut().for_each(|(_, spec)| spec.require = label.clone());
        hosts.push(Host { name: "a-slow".into(), capacity_mib: 10_000, cpu: "one kind".into(), ..Host::default() });
    }
    if random.below(2) == 0 {
        let small = Host {
            name: "a-small".into(),
            capacity_mib: 100,
            cpu: "one kind".into(),
            labels: label.clone(),
            ..Host::default()
        };
        hosts.push(small);
    }
    World::new(&hosts, &specs, injected_bug)
}

fn run(seed: u64, injected_bug: InjectedBug) -> World {
    let mut random = Random::new(seed);
    let mut world = world(&mut random, injected_bug);
    let hosts = world.hosts();
    // In some runs, agents read the records rarely and act on data that is seconds old.
    let sees = if random.below(3) == 0 { 4 + random.below(20) } else { 30 + random.below(70) };
    for _ in 0..TROUBLE {
        world.disturb(&mut random, &hosts);
        world.turn(&mut random, sees);
        world.one_agent_acts();
    }
    for host in &hosts {
        world.revive(host);
    }
    let (mut settled, mut actions) = (0, 0);
    let before = world.actions();
    for _ in 0..PEACE {
        world.boot_what_is_lost();
        world.turn(&mut random, 100);
        let done = world.actions();
        let is_quiet = world.is_settled().is_ok() && done == actions;
        (settled, actions) = (if is_quiet { settled + 1 } else { 0 }, done);
        if settled == QUIET {
            let calm = (world.actions() - before) / world.count_of_vms();
            assert!(calm <= CALM, "seed {seed}: {calm} deeds for each VM, though nothing was amiss any more");
            return world;
        }
    }
    let wrong = world.is_settled().err().unwrap_or_else(|| "something happens all the time".into());
    panic!("seed {seed}: {wrong}; quiet for {settled} rounds");
}

#[test]
fn whatever_happens_everything_is_protected_again() {
    let seeds = seeds!(20, "LOCKSTEP_ROUNDS");
    let mut seen: BTreeMap<&'static str, u64> = BTreeMap::new();
    for seed in seeds {
        let world = run(seed, InjectedBug::None);
        if seeds.is_fixed(seed) {
            world.seen.into_iter().for_each(|(what, count)| *seen.entry(what).or_default() += count);
        }
    }
    if !seeds.has_statistics() {
        return;
    }
    let runs = seeds.count();
    println!("{runs} runs of {TROUBLE} rounds of trouble and {PEACE} of peace; in the fixed ones: {seen:?}");
    // Some events are rare, and are only expected after many runs.
    let rare: &[&str] = if runs < 300 { &[] } else { &["deeds that were not confirmed"] };
    let common = [
        "take-overs",
        "switches",
        "writes that were overtaken",
        "sides that left",
        "VMs restored",
        "guests that crashed",
        "specifications that took effect",
    ];
    for what in common.iter().chain(rare) {
        assert!(seen.get(what).is_some_and(|count| *count > 0), "never: {what}");
    }
}

/// Tests the checks: with an injected bug, some run must violate a condition.
#[test]
fn mistakes_are_found() {
    // A panic in this thread is expected. Panics in other threads must still be reported.
    let (hook, me) = (std::panic::take_hook(), std::thread::current().id());
    std::panic::set_hook(Box::new(move |found| {
        if std::thread::current().id() != me {
            hook(found);
        }
    }));
    for (injected_bug, first) in
        [(InjectedBug::NoReservations, 40), (InjectedBug::NoRegister, 167), (InjectedBug::EarlyChange, 28)]
    {
        // The search begins where it was found last.
        let found = (first..first + 200).find(|&seed| std::panic::catch_unwind(|| run(seed, injected_bug)).is_err());
        println!("{injected_bug:?}: found by seed {found:?}");
        assert!(found.is_some(), "{injected_bug:?} was not found");
    }
}

/// A host whose agent is gone does not carry out its placement. That does not count as a failure, so the host can be
/// selected again as soon as its agent is back.
#[test]
fn a_host_whose_agent_was_gone_is_chosen_as_soon_as_it_is_back() {
    const MS: u64 = 1_000_000;
    let host = |name: &str| {
        let process = Process { number: name.into(), ..Process::default() };
        let record = Host { name: name.into(), process, capacity_mib: 1024, cpu: "one kind".into(), ..Host::default() };
        HostView { record: Some(record), ..HostView::default() }
    };
    let replica = Replica {
        host: "a".into(),
        role: Role::Unprotected,
        state: Phase::Unprotected,
        generation: 1,
        ..Replica::default()
    };
    let placement =
        Placement { number: 1, primary: Some("a".into()), standby: Some("b".into()), ..Placement::default() };
    let vm = Vm {
        register: Some(Claim { generation: 1, host: 1, host_name: "a".into(), shared_with: None, control: None }),
        spec: Some(Versioned { is: VmSpec { memory_mib: 64, standbys: 1, ..VmSpec::default() }, version: 0 }),
        placement: Some(Versioned { is: placement, version: 0 }),
        replicas: vec![replica],
    };
    let mut view = View::default();
    view.hosts.insert("a".into(), host("a"));
    view.vms.insert("vm".into(), vm);
    let (mut times, mut now_ms) = (Times::default(), 0);
    let mut decided = |view: &mut View, after_ms: u64| {
        now_ms += after_ms;
        times.poll(now_ms * MS, view);
        let acts = decide(view, "a", &times);
        let placed = acts.into_iter().find_map(|act| match act {
            Act::Place(place) => Some(place.placement),
            Act::Switch { .. } => None,
        });
        if let Some(placed) = &placed {
            view.vms.get_mut("vm").unwrap().placement.get_or_insert_default().is = placed.clone();
        }
        placed.and_then(|placed| placed.standby)
    };
    assert_eq!(decided(&mut view, 0), None);
    assert_eq!(decided(&mut view, 1000), None, "its agent is gone");
    let given_up = view.vms["vm"].placement.as_ref().and_then(|placement| placement.is.standby.clone());
    assert_eq!(given_up, None, "it is given up");
    view.hosts.insert("b".into(), host("b"));
    assert_eq!(decided(&mut view, 1).as_deref(), Some("b"), "its agent is back");
}

/// A VM was restored, and its new host was lost before any agent had noted that it ran. No agent knows a reason to ask
/// the hosts again, so the next host must start at once.
#[test]
fn a_vm_that_is_lost_right_after_it_was_restored_is_restored_again() {
    let process = Process { number: "a".into(), ..Process::default() };
    let record = Host {
        name: "a".into(),
        process,
        capacity_mib: 1024,
        cpu: "one kind".into(),
        without: BTreeMap::from([("vm".into(), 1)]),
        ..Host::default()
    };
    let spec = VmSpec {
        memory_mib: 64,
        guest: Some(Guest { name: "kv".into(), ..Guest::default() }),
        log: Some(MachineLog { quorum: "2/3".parse().unwrap(), release_on: ReleaseOn::Backup }),
        ..VmSpec::default()
    };
    // All hosts were asked, and none has the VM.
    let placement = Placement { number: 1, boot: Some(0), restore: Some(1), asked: true, ..Placement::default() };
    let vm = Vm {
        register: Some(Claim { generation: 2, host: 1, host_name: "a".into(), shared_with: None, control: None }),
        spec: Some(Versioned { is: spec, version: 0 }),
        placement: Some(Versioned { is: placement, version: 0 }),
        replicas: Vec::new(),
    };
    let mut view = View::default();
    view.hosts.insert("a".into(), HostView { record: Some(record), ..HostView::default() });
    view.vms.insert("vm".into(), vm);
    let mut times = Times::default();
    times.poll(0, &view);
    let placed = decide(&view, "a", &times).into_iter().find_map(|act| match act {
        Act::Place(place) => Some(place.placement),
        Act::Switch { .. } => None,
    });
    let placed = placed.expect("it is placed");
    assert_eq!((placed.restore, placed.asked, placed.primary.as_deref()), (Some(2), false, Some("a")));
}

#[test]
fn a_vm_boots_on_a_host_that_has_a_partner() {
    let host = |(name, cpu, capacity_mib): (&str, &str, u64)| Host {
        name: name.into(),
        cpu: cpu.into(),
        capacity_mib,
        ..Host::default()
    };
    let hosts = [("a", "rare kind", 1024), ("b", "one kind", 64), ("c", "one kind", 64)].map(host);
    let spec =
        VmSpec { guest: Some(Guest { name: "kv".into(), ..Guest::default() }), standbys: 1, ..VmSpec::default() };
    let (mut world, mut random) = (World::new(&hosts, &[("vm".into(), spec)], InjectedBug::None), Random::new(1));
    (0..QUIET).for_each(|_| world.turn(&mut random, 100));
    world.is_settled().unwrap();
}

/// The pause after a crash doubles up to a limit, and a guest that has run for a minute starts again with the first.
#[test]
fn a_guest_that_keeps_crashing_waits_longer_each_time() {
    let host = Host { name: "a".into(), capacity_mib: 64, ..Host::default() };
    let guest = Some(Guest { name: "kv".into(), ..Guest::default() });
    let spec = VmSpec { guest, standbys: 0, restart: true, ..VmSpec::default() };
    let (mut world, mut random) = (World::new(&[host], &[("vm".into(), spec)], InjectedBug::None), Random::new(1));
    let mut pause_after = |(rounds, is_killed): (u64, bool)| {
        while world.is_settled().is_err() {
            world.turn(&mut random, 100);
            assert!(world.round < 100_000, "it does not boot");
        }
        (0..rounds).for_each(|_| world.turn(&mut random, 100));
        let booted = world.view().vms["vm"].placement.as_ref().unwrap().is.boot;
        if is_killed {
            world.kill_one(&mut random)
        } else {
            world.end_guest("vm", true)
        }
        let is_down = |_: &u64| {
            world.turn(&mut random, 100);
            world.view().vms["vm"].placement.as_ref().unwrap().is.boot == booted
        };
        (0..10_000).take_while(is_down).count() as u64 * ROUND_NS / 1_000_000_000
    };
    assert_eq!([(5, false); 8].map(&mut pause_after), [1, 2, 4, 8, 16, 32, 64, 64]);
    assert_eq!([(610, false), (5, false)].map(&mut pause_after), [1, 2]);
    assert_eq!([(610, true), (5, true), (5, true)].map(pause_after), [0, 1, 2], "its process dies instead");
}

/// A primary may win the register before its record appears. The time before its boot does not count as a loss.
#[test]
fn a_vm_that_has_just_booted_is_not_lost() {
    let (mut view, mut times) = (View::default(), Times::default());
    view.vms.insert("vm".into(), Vm::default());
    times.poll(0, &view);
    let claim = Claim { generation: 1, host: 1, host_name: "a".into(), shared_with: None, control: None };
    view.vms.insert("vm".into(), Vm { register: Some(claim), ..Vm::default() });
    let is_lost_at = |seconds: u64| {
        times.poll(seconds * 1_000_000_000, &view);
        times.is_lost("vm", 200)
    };
    assert_eq!([10, 20].map(is_lost_at), [false, true]);
}
