//! Tests that a VM is not restored onto a disk that somebody else has changed since it was lost.

use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, run};
use lockstep_testbed::store::{Store, address};
use support::console::Console;
use support::eventually;
use support::pair::Setup;

use crate::nodes;

const STRESS: &str = "disk operations=0 report=50 size=1048576";

/// Starts a process with the disk `disk`.
fn start(store: &Store, command: &str, disk: &str) -> (Process, String) {
    let ip = address();
    let (control, boots) = (format!("{ip}:7701"), !command.starts_with("restore"));
    let place = format!("--arbiter {} --control {control} --channel {ip}:7700 --disk {disk}", store.arbiter);
    let guest = if boots { Setup::of(STRESS).boots() } else { Vec::new() };
    let options = words(&format!("{command} --replace {place}")).into_iter().chain(guest);
    (Process::lockstep("host", None, options).unwrap(), control)
}

/// Runs a guest until it has written to its disk, and kills its host.
#[track_caller]
fn writes_and_is_lost(store: &Store, command: &str, disk: &str) {
    let (mut process, control) = start(store, command, disk);
    Console::attach(&[control], None).shows("operations, ok");
    process.kill();
}

#[track_caller]
fn is_refused(store: &Store, disk: &str, reason: &str) {
    let (mut process, _) = start(store, "restore vm", disk);
    process.hears(reason, |line| line.contains(reason).then_some(())).unwrap();
    assert_eq!(process.ends().unwrap().code(), Some(1));
}

#[test]
fn a_restore_refuses_a_disk_that_others_have_written() {
    let store = nodes::start(None, "16M");
    let image = store.files.path().join("image");
    std::fs::File::create(&image).unwrap().set_len(16 << 20).unwrap();
    let (file, volume) = (&format!("{},cache=writeback", image.display()), "chain://v");
    let logged = |disk| writes_and_is_lost(&store, "primary --name vm --start-alone --log-quorum 2/3", disk);
    let release = || store.volume("release v").unwrap();

    for disk in [file, volume] {
        logged(disk);
        release();
        writes_and_is_lost(&store, "primary --name other --start-alone", disk);
        release();
        is_refused(&store, disk, "the VM `other` has used its disk");
    }

    logged(volume);
    writes_and_is_lost(&store, "primary --name vm --start-alone", volume);
    is_refused(&store, volume, "has booted again");
    store.command("history vm").expect("the log is not deleted");

    // Neither a release nor a reader changes the volume.
    logged(volume);
    release();
    run(&format!("nbdcopy {} null:", store.nbd(0))).unwrap();
    let (mut restored, _) = start(&store, "restore vm", volume);
    let is_taken = || store.volume("list --json").ok().filter(|it| it.contains("\"is_live\":true"));
    eventually("the restored VM has the volume", is_taken);
    restored.kill();

    release();
    run(&format!("nbdcopy {} {}", image.display(), store.nbd(1))).unwrap();
    release();
    is_refused(&store, volume, "an NBD client has used its disk");

    // Its bytes are the same, but nothing says so.
    logged(volume);
    store.volume(&format!("export v {}", image.with_extension("raw").display())).unwrap();
    store.volume("delete v").unwrap();
    store.volume(&format!("import v {}", image.with_extension("raw").display())).unwrap();
    is_refused(&store, volume, "it is a different image");
}
