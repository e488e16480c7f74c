//! Tests the machine log of a VM whose backup has taken over where it diverged.

use std::path::Path;

use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, lockstep};
use lockstep_testbed::store::Store;
use support::console::{Console, reports};
use support::diverging::{diverges_and_kills, goes_on, setup};
use support::linux::chain_length;
use support::load::kills;

use crate::logged::Logged;
use crate::nodes;

/// A guest that also writes to a volume.
fn start(store: &Store, directory: &tempfile::TempDir) -> (Logged, Console) {
    let mut setup = setup(directory.path());
    setup.primary_options.extend(words("-v data:/data:size=64M"));
    let mut vm = Logged::start(store, setup, "");
    vm.vm.follows.extend(words("--disk chain://data,format=volumes"));
    let console = vm.console();
    goes_on(&console);
    (vm, console)
}

fn cuts(vm: &mut Logged, console: &Console, letter: u8) {
    diverges_and_kills(&vm.vm, console, letter, [&vm.hosts[0].1, &vm.hosts[1].1]);
    vm.hosts.pop_front();
    hears(vm, "cut the log");
}

/// The successor's snapshots fail, because their directory `scratch` is renamed.
fn cuts_without_snapshot(store: &Store, vm: &mut Logged, console: &Console, scratch: &Path) {
    std::fs::create_dir(scratch).unwrap();
    let [first, second] = &vm.vm.hosts;
    let mut backup = lockstep(["backup", "--name", "vm", "--arbiter", &store.arbiter, "--primary", &first.channel]);
    backup
        .args(["--host", &second.name, "--control", &second.control, "--channel", &second.channel])
        .args(&vm.vm.follows)
        .env("TMPDIR", scratch);
    vm.hosts.push_back((1, Process::start("backup", backup, None).unwrap()));
    reports(&vm.hosts[1].1, "that it follows", |status| (status.state.as_str() == "following").then_some(()));
    std::fs::rename(scratch, scratch.with_extension("away")).unwrap();
    cuts(vm, console, b'v');
    hears(vm, "no new snapshot");
    reports(&vm.hosts[0].1, "why it is stalled", |status| {
        status.blocked_by().filter(|it| it.contains("a new snapshot") && it.contains("No such file")).map(str::to_owned)
    });
}

fn operates(vm: &Logged, command: &str) {
    let output = lockstep([command, &vm.vm.hosts[vm.hosts[0].0].control]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn hears(vm: &Logged, text: &str) {
    vm.hosts[0].1.hears(text, |line| line.contains(text).then_some(())).unwrap();
}

#[test]
fn a_restore_continues_the_host_that_has_cut_the_log() {
    let (store, directory) = (nodes::start(None, "16M"), tempfile::tempdir().unwrap());
    let (mut vm, console) = start(&store, &directory);
    for letter in std::iter::repeat_n(b'v', kills(1) as usize).chain([b'm']) {
        vm.joins();
        cuts(&mut vm, &console, letter);
        goes_on(&console);
        vm.vm.follows.push("--verify-outputs".into());
        vm.loses_all(0);
        vm.vm.follows.pop();
        reports(&vm.hosts[0].1, "that it runs", |status| (status.state.as_str() == "unprotected").then_some(()));
        goes_on(&console);
    }
    // A guest that ends gets no snapshot any more.
    vm.joins();
    cuts(&mut vm, &console, b'e');
    console.sees("its end", |seen| seen.ended.as_ref().map(|_| chain_length(&seen.text())));
    assert!(vm.hosts[0].1.ends().unwrap().success());
}

#[test]
fn nothing_leaves_without_a_new_snapshot_and_a_restore_says_what_is_left() {
    let (store, directory) = (nodes::start(None, "16M"), tempfile::tempdir().unwrap());
    let (mut vm, console) = start(&store, &directory);
    cuts_without_snapshot(&store, &mut vm, &console, &directory.path().join("scratch"));
    let seen = console.seen().text();
    let entries = reports(&vm.hosts[0].1, "its entries", |status| Some(status.entries));
    reports(&vm.hosts[0].1, "that the guest goes on", |status| (status.entries > entries + 30).then_some(()));
    assert_eq!(console.seen().text(), seen);
    // No host can replay this guest's old tail.
    vm.vm.follows.push("--mixed-hosts".into());
    vm.loses_all(0);
    hears(&vm, "from its volumes instead: lockstep protect vm --boot-anew");
}

#[test]
fn a_paused_guest_gets_its_snapshot_and_a_new_backup() {
    let (store, directory) = (nodes::start(None, "16M"), tempfile::tempdir().unwrap());
    let ((mut vm, console), scratch) = (start(&store, &directory), directory.path().join("scratch"));
    cuts_without_snapshot(&store, &mut vm, &console, &scratch);
    operates(&vm, "pause");
    // The sandbox would not allow a new directory.
    std::fs::rename(scratch.with_extension("away"), scratch).unwrap();
    reports(&vm.hosts[0].1, "its snapshot", |status| status.waits_for.is_none().then_some(()));
    vm.joins();
    operates(&vm, "resume");
    goes_on(&console);
    // The restore replays the entries of the pause.
    vm.loses_all(0);
    reports(&vm.hosts[0].1, "that it runs", |status| (status.state.as_str() == "unprotected").then_some(()));
    goes_on(&console);
}
