//! Tests that a VM whose log storage nodes keep survives the loss of all its hosts, and contradicts nothing that its
//! clients were told.

use std::collections::BTreeSet;
use std::time::Duration;

use lockstep_hypervisor::status::{LogNodeStatus, Role};
use lockstep_testbed::pair::words;
use lockstep_testbed::process::Process;
use lockstep_testbed::store::{Store, address};
use serde_json::Value;
use support::console::{Console, reports};
use support::disk_pair::operations;
use support::load::{Job, Load, kills};
use support::pair::Setup;
use support::{Random, eventually, seed};

use crate::logged::Logged;
use crate::nodes;

#[test]
fn a_vm_without_a_backup_survives_the_loss_of_its_host() {
    let mut store = nodes::start(None, "16M");
    let mut random = Random::new(seed());
    for (work, is_first) in [(Job::Typing, true), (Job::Computing, false)] {
        // A first log needs all its nodes, and one that replaces it only a quorum.
        store.nodes[0].process.kill();
        let mut vm = Logged::start(&store, work.setup(), "");
        if is_first {
            vm.hosts[0].1.hears("what it waits for", |line| line.contains("waits for its log").then_some(())).unwrap();
            store.nodes[0].process.restart().unwrap();
        }
        let mut load = Load::begin(work, vm.console(), &mut random);
        if !is_first {
            load.work_for(Duration::from_millis(100), &mut random);
            store.nodes[0].process.restart().unwrap();
        }
        for _ in 0..kills(3) {
            load.work_for(Duration::from_millis(random.below(500)), &mut random);
            let node = random.below(3) as usize;
            store.nodes[node].process.kill();
            vm.loses_all(0);
            store.nodes[node].process.restart().unwrap();
        }
        load.finish(&mut random);
    }
}

#[test]
fn a_pair_with_a_log_survives_the_loss_of_one_host_and_of_both() {
    let mut store = nodes::start(None, "16M");
    let mut random = Random::new(seed());
    for release_on in ["both", "quorum", "backup"] {
        let mut vm = Logged::start(&store, Job::Typing.setup(), &format!("--release-on {release_on}"));
        // The backup may connect before the guest boots.
        vm.joins();
        let mut load = Load::begin(Job::Typing, vm.console(), &mut random);
        load.work_for(Duration::from_millis(random.below(300)), &mut random);
        vm.loses_the_primary();
        load.work_for(Duration::from_millis(random.below(300)), &mut random);
        vm.joins();
        vm.switches();
        let node = random.below(3) as usize;
        store.nodes[node].process.kill();
        load.work_for(Duration::from_millis(random.below(300)), &mut random);
        // Outputs that only a backup has acknowledged are lost with both hosts.
        if release_on != "backup" {
            vm.loses_all(random.below(2) as usize);
            load.work_for(Duration::from_millis(random.below(300)), &mut random);
        }
        store.nodes[node].process.restart().unwrap();
        load.finish(&mut random);
    }
}

/// A node is lost for good, and later another one. The guest goes on, and nothing is missing when its host is lost,
/// too.
#[test]
fn a_lost_node_is_replaced_while_the_guest_runs() {
    let mut store = nodes::start(None, "16M");
    let mut random = Random::new(seed());
    let mut vm = Logged::start(&store, Job::Typing.setup(), "");
    let mut load = Load::begin(Job::Typing, vm.console(), &mut random);
    store.add().unwrap();
    store.nodes[2].process.kill();
    store.command("store --remove 3").unwrap();
    reports(&vm.hosts[0].1, "node 4 has the log", |status| {
        let log = status.machine_log.as_ref()?;
        let has_all = |node: &&LogNodeStatus| node.is_reachable && node.entries >= Some(log.durable_entries);
        let nodes: BTreeSet<_> = log.nodes.iter().filter(has_all).filter_map(|node| node.node).collect();
        (log.nodes.len() == 3 && nodes == BTreeSet::from([1, 2, 4])).then_some(())
    });
    store.nodes[0].process.kill();
    load.work_for(Duration::from_millis(random.below(300)), &mut random);
    vm.loses_all(0);
    load.finish(&mut random);
}

/// The nodes keep two snapshots, and the archive has the older ones.
#[test]
fn a_copy_starts_from_an_archived_moment() {
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let archive = files.path().join("archive");
    std::fs::create_dir(&archive).unwrap();
    let options = format!("--snapshot-every 1 --history 0s --archive file://{}", archive.display());
    let store = Store::start_with(None, files, "16M", &options).unwrap();
    let _vm = Logged::start(&store, Job::Typing.setup(), "");
    let moment = eventually("a moment that only the archive has", || {
        let history = store.command("history vm --json").ok()?;
        let mut snapshots = history.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        snapshots.find(|snapshot| snapshot["archive"].is_string())?["entry"].as_u64()
    });
    let control = format!("{}:7701", address());
    let copy = format!("restore vm --at {} --as copy --control {control} --arbiter {}", moment + 1, store.arbiter);
    // Its console is at an end, so the guest ends soon.
    let said = Process::lockstep("copy", None, words(&copy)).unwrap().succeeds().unwrap();
    assert!(said.contains("transcript"), "{said}");
}

/// A guest whose disk is a volume of the same nodes, and which compares it with what it has written.
fn disk_stress(options: &str) -> Setup {
    let stress = format!("disk operations=0 report=200 size=8388608 overlap=1 depth=32 seed={}", seed());
    Setup { options: words(&format!("--disk chain://v {options}")), ..Setup::of(&stress) }
}

/// Waits until that guest has reached `goal`, and sets the next one.
pub fn goes_on(console: &Console, goal: &mut u64) {
    console.sees("the stress test goes on", |seen| {
        let text = seen.text();
        assert!(!text.contains("WRONG") && seen.ended.is_none(), "{text}");
        text.lines().filter_map(operations).max().filter(|done| done >= goal).map(|done| *goal = done + 400)
    });
}

#[test]
fn a_restored_vm_finds_its_disk_as_it_left_it() {
    let mut store = nodes::start(None, "16M");
    let mut random = Random::new(seed());
    let mut vm = Logged::start(&store, disk_stress(""), "");
    let (console, mut goal) = (vm.console(), 400);
    for _ in 0..=kills(3) {
        goes_on(&console, &mut goal);
        let node = random.below(3) as usize;
        store.nodes[node].process.kill();
        vm.loses_all(0);
        store.nodes[node].process.restart().unwrap();
    }
}

/// The nodes make no snapshots. A backup joins while the primary tracks changed pages for its own.
#[test]
fn a_vm_is_restored_from_the_increments_that_its_hosts_have_made() {
    let store = nodes::start_with(None, "16M", "--snapshot-every 0");
    // With little memory, a digest would turn the dirty log off, which ends a series.
    let mut vm = Logged::start(&store, Setup { memory_mib: 3072, ..disk_stress("--snapshot-after 20ms") }, "");
    let (console, mut goal) = (vm.console(), 400);
    let increments = || {
        let logs = store.nodes[0].data.join("logs").read_dir().into_iter().flatten().flatten();
        let files = logs.flat_map(|log| log.path().join("snapshots").read_dir()).flatten().flatten();
        BTreeSet::from_iter(files.map(|file| file.path()).filter(|path| path.extension() == Some("increment".as_ref())))
    };
    let makes_an_increment = || {
        let known = increments();
        eventually("there is a new increment", || (!increments().is_subset(&known)).then_some(()));
    };
    for round in 0..kills(2) {
        makes_an_increment();
        vm.joins();
        makes_an_increment();
        if round % 2 == 1 {
            vm.loses_the_primary();
            makes_an_increment();
        }
        goes_on(&console, &mut goal);
        vm.loses_all(0);
        reports(&vm.hosts[0].1, "the end of the restore", |status| (status.role == Role::Unprotected).then_some(()));
    }
    goal += 400;
    goes_on(&console, &mut goal);
}
