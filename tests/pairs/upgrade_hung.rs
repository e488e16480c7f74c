//! Tests that a guest which hangs in a primary of the previous release ends once an upgraded backup has taken it over.

use lockstep::console::status::Role;
use lockstep::replication::phase::Phase;
use lockstep::testbed::pair::{Host, words};
use lockstep::testbed::process::{Process, lockstep, lockstep_at};
use support::console::{Console, reports};
use support::linux::compiled_image;
use support::pair::Setup;

/// Hangs such a guest, and kills its primary. `end` gets the backup that has taken over.
fn after_the_takeover(end: impl FnOnce(&mut Process)) {
    let directory = tempfile::tempdir().unwrap();
    let image = compiled_image(directory.path(), include_str!("../guests/programs/hang.c"));
    let setup = Setup { memory_mib: 272, ..Setup::program(image, words("/program hard")) };
    let vm = setup.vm(["alpha", "beta"].map(Host::loopback));
    let place = format!("primary --name vm --arbiter {} --control 127.0.0.1:0 --channel 127.0.0.1:0", vm.arbiter);
    let command = lockstep_at(&super::released(), words(&place).iter().chain(&vm.boots));
    let mut old = Process::start("old primary", command, None).unwrap();
    let mut new = vm.backup(&vm.hosts[1], &old.channel().unwrap(), &[]).unwrap();
    reports(&old, "protection", |status| (status.state == Phase::Protected).then_some(()));
    let console = Console::attach(&[old.control().unwrap()], None);
    console.type_bytes(b"\n");
    console.shows("it begins");
    old.kill();
    reports(&new, "the takeover", |status| (status.role == Role::Unprotected).then_some(()));
    let mut since = ((0, 0), 0);
    reports(&new, "that it hangs", |status| {
        let (at, cpu_ns) = ((status.instant_exits, status.instant_polls), status.usage?.cpu_ns);
        if at != since.0 {
            since = (at, cpu_ns);
        }
        (cpu_ns > since.1 + 100_000_000).then_some(())
    });
    end(&mut new);
}

#[test]
fn a_forced_stop_ends_it() {
    after_the_takeover(|host| {
        let stop = lockstep(["stop", "--grace", "0", &host.control().unwrap()]);
        Process::start("stop", stop, None).unwrap().succeeds().unwrap();
        assert_eq!(host.ends().unwrap().code(), Some(0), "{:?}", host.said());
        assert!(!host.said().iter().any(|line| line.contains("the guest's kernel hangs")), "{:?}", host.said());
    });
}

#[test]
fn the_watchdog_ends_it() {
    after_the_takeover(|host| assert_eq!(host.ends().unwrap().code(), Some(101), "{:?}", host.said()));
}
