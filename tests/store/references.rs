//! Tests that whoever replays a log gets the data of the reads that it has by reference.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;

use lockstep_hypervisor::status::{Role, Status};
use lockstep_replication::phase::Phase;
use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, lockstep, run};
use lockstep_testbed::store::Store;
use nix::sys::signal::Signal;
use serde_json::Value;
use support::console::reports;
use support::load::kills;
use support::pair::Setup;
use support::{Random, eventually, seed};

use crate::logged::Logged;
use crate::machine_log::goes_on;
use crate::nodes;

const MIB: u64 = 1 << 20;
const BLOCK: usize = 4096;

/// Boots a guest that reads a volume of random data for ever. Its host makes no snapshots for its work.
fn reader(store: &Store) -> Logged {
    reader_with(store, "")
}

/// The same with more options for both replicas.
fn reader_with(store: &Store, options: &str) -> Logged {
    let (image, mut random) = (store.files.path().join("image"), Random::new(seed()));
    std::fs::write(&image, Vec::from_iter((0..MIB / 2).flat_map(|_| random.next_u64().to_le_bytes()))).unwrap();
    store.has_copies(3).unwrap();
    run(&format!("qemu-img convert -n -f raw -O raw {} {}", image.display(), store.nbd(0))).unwrap();
    let guest = Setup::of("disk bench read size=131072 depth=2 operations=1000000000");
    let options = words(&format!("--disk chain://v --snapshot-after 1h {options}"));
    Logged::start(store, Setup { options, ..guest }, "")
}

/// Damages another third of the [reader]'s blocks on each node.
fn damage_every_copy(store: &Store) {
    let image = std::fs::read(store.files.path().join("image")).unwrap();
    for (index, node) in store.nodes.iter().enumerate() {
        let (path, mut chosen) =
            (node.data.join("blocks"), BTreeSet::<_>::from_iter(image.chunks(BLOCK).skip(index).step_by(3)));
        let file = File::options().write(true).open(&path).unwrap();
        for (slot, block) in std::fs::read(&path).unwrap().chunks(BLOCK).enumerate() {
            if chosen.remove(block) {
                file.write_all_at(&[!block[0]], (slot * BLOCK) as u64).unwrap();
            }
        }
        assert_eq!(chosen.len(), 0, "blocks that were not found");
    }
}

fn referenced(status: &Status) -> u64 {
    status.disk.as_ref().map_or(0, |disk| disk.referenced_bytes)
}

/// Waits until a replica has logged or replayed another MiB by reference.
#[track_caller]
fn refers(replica: &Process) {
    let before = reports(replica, "its disk", |status| Some(referenced(status)));
    reports(replica, "reads by reference", |status| (referenced(status) > before + MIB).then_some(()));
}

/// The same for the host that has booted the guest, until those entries are durable. Returns a number after theirs.
#[track_caller]
fn refers_durably(primary: &Process) -> u64 {
    refers(primary);
    // `status.entries` lacks those that still wait for an output, as references may.
    let entries = reports(primary, "its log", |status| Some(status.log_kinds.iter().map(|kind| kind.entries).sum()));
    reports(primary, "durable entries", |status| {
        (status.machine_log.as_ref()?.durable_entries >= entries).then_some(())
    });
    entries
}

fn log_snapshots(store: &Store) -> Vec<String> {
    let status: Value = serde_json::from_str(&store.volume("status v --json").unwrap()).unwrap();
    status["volume"]["log_snapshots"].as_object().into_iter().flat_map(|all| all.keys().cloned()).collect()
}

#[test]
fn backups_and_restores_read_from_the_copies_that_are_left() {
    let mut store = nodes::start(None, "4M");
    let mut vm = reader(&store);
    vm.joins();
    refers(&vm.hosts[1].1);
    let name = log_snapshots(&store).remove(0);
    assert!(!store.volume("list").unwrap().contains('@'));
    let refusal = store.volume(&format!("delete v@{name}")).unwrap_err().to_string();
    assert!(refusal.contains("cannot be the name of a snapshot"), "{refusal}");

    refers_durably(&vm.hosts[0].1);
    store.nodes[0].process.kill();
    vm.loses_all(1);
    // While a node is down, a new primary logs by value. So these bytes are those of its replay.
    let replayed = |status: &Status| (status.role == Role::Unprotected).then(|| referenced(status));
    assert!(reports(&vm.hosts[0].1, "the end of the restore", replayed) > 0);
}

#[test]
fn a_restore_and_its_new_backup_get_the_data_although_no_copy_is_whole() {
    let store = nodes::start(None, "4M");
    let mut vm = reader(&store);
    refers_durably(&vm.hosts[0].1);
    // Its own reads would repair the blocks.
    vm.hosts[0].1.signal(Signal::SIGSTOP);
    damage_every_copy(&store);
    vm.loses_all(1);
    let replayed = |status: &Status| (status.role == Role::Unprotected).then(|| referenced(status));
    assert!(reports(&vm.hosts[0].1, "the end of the restore", replayed) > 0);
    vm.joins();
    refers(&vm.hosts[1].1);
}

#[test]
fn the_last_seconds_of_a_backup_replay_without_the_nodes() {
    let (mut store, directory) = (nodes::start(None, "4M"), tempfile::tempdir().unwrap());
    let mut vm = reader_with(&store, &format!("--keep-last 1s --recordings {}", directory.path().display()));
    vm.joins();
    let backup = &vm.hosts[1].1;
    reports(backup, "a stretch", |status| status.stretch.filter(|stretch| stretch.length_ms >= 500));
    refers(backup);
    let command = |line: &[&str]| Process::start("command", lockstep(line.iter().copied()), None)?.succeeds();
    // A guest that is faster than the snapshots loses its stretch now and then.
    let said = eventually("a recording", || command(&["save", &backup.control().unwrap()]).ok());
    store.nodes.iter_mut().for_each(|node| node.process.kill());
    let recording = said.trim_end().split_once(": saved ").expect("the answer names the file").1;
    command(&["replay", recording]).unwrap();
    assert!(command(&["log", recording, "--summary"]).unwrap().contains("\ndisk "));
}

#[test]
fn snapshots_go_when_no_replay_needs_them() {
    let store = nodes::start(None, "4M");
    let mut vm = reader(&store);
    vm.joins();
    refers(&vm.hosts[1].1);
    let inherited = log_snapshots(&store).remove(0);
    vm.loses_the_primary();
    eventually("the inherited snapshot is deleted", || (!log_snapshots(&store).contains(&inherited)).then_some(()));
    refers(&vm.hosts[0].1);
    let stop = lockstep(["stop", "--grace", "0", &vm.vm.hosts[1].control]);
    Process::start("command", stop, None).unwrap().succeeds().unwrap();
    eventually("the ended log's snapshots are deleted", || log_snapshots(&store).is_empty().then_some(()));
}

#[test]
fn a_backup_that_records_gets_the_data() {
    let store = nodes::start(None, "4M");
    let vm = reader(&store);
    refers(&vm.hosts[0].1);
    let file = store.files.path().join("recording").display().to_string();
    let backup = vm.vm.backup(&vm.vm.hosts[1], &vm.vm.hosts[0].channel, &["--log", &file]).unwrap();
    let replayed =
        |status: &Status| (status.state == Phase::Following && status.log_bytes > 32 * MIB).then(|| referenced(status));
    assert_eq!(reports(&backup, "a long log", replayed), 0);
}

#[test]
fn nodes_make_snapshots_by_replaying_references() {
    let store = nodes::start_with(None, "4M", "--snapshot-every 1");
    let vm = reader(&store);
    let entries = refers_durably(&vm.hosts[0].1);
    eventually("a snapshot after the references", || {
        let newest: Value = serde_json::from_str(store.command("history vm --json").ok()?.lines().last()?).ok()?;
        (newest["entry"].as_u64()? > entries).then_some(())
    });
}

/// The guest overwrites and discards what it reads, with overlapping requests, and compares every read.
#[test]
fn references_stay_right_while_the_guest_writes_and_its_hosts_die() {
    let (mut store, mut random) = (nodes::start(None, "64M"), Random::new(seed()));
    let stress = format!("disk operations=0 report=200 overlap=1 depth=32 seed={}", seed());
    let mut vm = Logged::start(&store, Setup { options: words("--disk chain://v"), ..Setup::of(&stress) }, "");
    let (console, mut goal) = (vm.console(), 400);
    for round in 0..kills(3) {
        vm.joins();
        refers(&vm.hosts[1].1);
        if round % 2 == 0 {
            vm.loses_the_primary();
        } else {
            vm.switches();
        }
        refers(&vm.hosts[0].1);
        let node = random.below(3) as usize;
        store.nodes[node].process.kill();
        vm.loses_all(0);
        reports(&vm.hosts[0].1, "the end of the restore", |status| (status.role == Role::Unprotected).then_some(()));
        goes_on(&console, &mut goal);
        store.nodes[node].process.restart().unwrap();
        store.has_copies(3).unwrap();
    }
}
