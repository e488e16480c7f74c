//! Tests that a backup of the previous release joins a guest whose writes complete early, and can take it over.

use lockstep_hypervisor::status::Role;
use lockstep_replication::phase::Phase;
use lockstep_testbed::pair::{Host, words};
use lockstep_testbed::process::{Process, lockstep, lockstep_at};
use lockstep_testbed::store::Store;
use support::console::reports;
use support::pair::Setup;
use support::{scratch, seed};

#[test]
fn a_backup_of_the_previous_release_takes_over_a_guest_that_was_ahead_of_its_volume() {
    let store = Store::start(None, tempfile::tempdir_in(scratch()).unwrap(), "16M").unwrap();
    let log = store.files.path().join("run.lslog").display().to_string();
    // It ends at the first read that finds other data.
    let stress = format!("disk operations=0 report=100 size=2097152 overlap=1 depth=32 seed={}", seed());
    let setup =
        Setup { arbiter: Some(store.arbiter.clone()), options: words("--disk chain://v"), ..Setup::of(&stress) };
    let vm = setup.vm(["a", "b"].map(Host::loopback));
    let goes_on = |host: &Process| {
        let before = reports(host, "its disk", |status| Some(status.disk.as_ref()?.writes));
        reports(host, "more writes", |status| (status.disk.as_ref()?.writes > before + 300).then_some(()));
    };
    let mut primary = vm.primary(&vm.hosts[0], &["--start-alone", "--log", &log]).unwrap();
    goes_on(&primary);
    let place = format!("--name vm --arbiter {} --host b --control 127.0.0.1:0 --channel 127.0.0.1:0", store.arbiter);
    let backup = format!("backup {place} --disk chain://v --primary {}", primary.address("logging channel").unwrap());
    let backup = Process::start("old standby", lockstep_at(&super::released(), words(&backup)), None).unwrap();
    reports(&primary, "protection", |status| (status.state == Phase::Protected).then_some(()));
    goes_on(&primary);
    assert!(!backup.said().iter().any(|line| line.contains("cannot")), "{:?}", backup.said());
    primary.kill();
    reports(&backup, "the take-over", |status| (status.role == Role::Unprotected).then_some(()));
    goes_on(&backup);
    let entries = Process::start("log", lockstep(["log", &log]), None).unwrap().output().unwrap().stdout;
    assert!(String::from_utf8_lossy(&entries).contains("done early"));
}
