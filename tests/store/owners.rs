//! Tests that only one machine has a volume, and that a machine stops when its volume is taken away.

use std::process::Command;

use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, lockstep, run};
use lockstep_testbed::store::Store;
use support::console::Console;
use support::eventually;
use support::pair::{Pair, Setup};

use crate::nodes::start;

const STRESS: &str = "disk operations=0 report=200 size=8388608 overlap=1 depth=32";

/// Starts a machine without a partner on the volume `v`.
fn machine(store: &Store) -> Process {
    let options = words("run --detached --disk chain://v").into_iter().chain(Setup::of(STRESS).boots());
    let mut command = lockstep(options);
    command.env("LOCKSTEP_ARBITER", &store.arbiter);
    Process::start("machine", command, None).unwrap()
}

/// Waits until a machine has stopped because it has lost its disk.
#[track_caller]
fn loses_disk(machine: &mut Process) {
    let status = machine.ends().unwrap();
    let said = machine.said();
    assert!(status.code() == Some(1) && said.iter().any(|line| line.contains("lost the ")), "{status}: {said:?}");
}

#[test]
fn a_released_volume_is_not_taken_back_and_has_one_new_owner() {
    let store = start(None, "16M");
    let (arbiter, options) = (Some(store.arbiter.clone()), words("--disk chain://v"));
    let mut pair = Pair::start(&Setup { relay: false, arbiter, options, ..Setup::of(STRESS) });
    pair.console().shows("operations, ok");
    store.volume("release v").unwrap();
    // The backup takes over from the primary, but not the volume.
    loses_disk(pair.side_mut(0));
    loses_disk(pair.side_mut(1));
    let mut owner = machine(&store);
    let console = Console::attach(&[owner.control().unwrap()], None);
    console.shows("operations, ok");
    // It has the same name.
    let refused = machine(&store).output().unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && said.contains("lockstep volume release v"), "{said}");
    assert_eq!(owner.ended(), None, "{:?}", owner.said());
    store.volume("release v").unwrap();
    loses_disk(&mut owner);
}

#[test]
fn a_volume_is_deleted_when_its_user_was_killed_and_not_before() {
    let store = start(None, "16M");
    // It makes no request after its claim.
    let mut command = lockstep(words("run --detached --disk chain://v --guest idle"));
    command.env("LOCKSTEP_ARBITER", &store.arbiter);
    let mut owner = Process::start("machine", command, None).unwrap();
    eventually("it has the volume", || store.volume("list --json").ok().filter(|it| it.contains("\"is_live\":true")));
    // For this, the nodes connect to each other as clients.
    (0..3).for_each(|node| run(&format!("nbdcopy {} null:", store.nbd(node))).unwrap());
    let refused = format!("{:#}", store.volume("delete v").unwrap_err());
    assert!(refused.contains("a process is connected"), "{refused}");
    owner.kill();
    store.volume("delete v").unwrap();
}

#[test]
fn nbd_clients_can_write_as_soon_as_a_machine_has_given_up_the_volume() {
    let store = start(None, "16M");
    let qemu_io = |command: &str, node| {
        let mut qemu = Command::new("qemu-io");
        qemu.args(["-f", "raw", "-c", command, &store.nbd(node)]);
        let said = Process::start("qemu-io", qemu, None).unwrap().succeeds().unwrap();
        assert!(!said.contains("failed"), "{command}: {said}");
    };
    let (write, read) = (|node| qemu_io("write -P 7 0 4k", node), |node| qemu_io("read -P 7 0 4k", node));
    (0..3).for_each(write);
    let mut owner = machine(&store);
    Console::attach(&[owner.control().unwrap()], None).shows("operations, ok");
    // The nodes know of the machine.
    eventually("the volume can only be read", || {
        let is_read_only = |node| run(&format!("nbdinfo --is read-only {}", store.nbd(node))).is_ok();
        (0..3).all(is_read_only).then_some(())
    });
    store.volume("release v").unwrap();
    (0..3).for_each(write);
    loses_disk(&mut owner);
    (0..3).for_each(read);
}
