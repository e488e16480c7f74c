//! Tests that a guest which hangs in a primary of the previous release ends once an upgraded backup has taken it over.
//! A guest keeps its kernel through upgrades, so that may be the one of 0.6, which reports no vitals to the watchdog.

use std::path::Path;
use std::process::Command;

use lockstep_hypervisor::status::Role;
use lockstep_machine::log::file::LogReader;
use lockstep_replication::phase::Phase;
use lockstep_testbed::pair::{Host, words};
use lockstep_testbed::process::{Process, lockstep, lockstep_at};
use support::console::{Console, reports};
use support::linux::compiled_image;
use support::pair::Setup;

enum Kernel {
    OfThePrimary,
    Of06,
}

/// Copies the kernel of 0.6 from a log of that release into `directory`, and returns its path.
fn kernel_of_0_6(directory: &Path) -> String {
    let commit = super::of_release_0_6("release-commit");
    let archive = format!("{}/tests/released/{commit}.tar.xz", env!("CARGO_MANIFEST_DIR"));
    assert!(
        Command::new("tar").args(["-xJf", &archive, "./linux.log"]).current_dir(directory).status().unwrap().success()
    );
    let kernel = directory.join("linux.elf");
    std::fs::write(&kernel, &LogReader::open(&directory.join("linux.log")).unwrap().boot().image).unwrap();
    kernel.display().to_string()
}

/// Hangs such a guest, and kills its primary. `end` gets the backup that has taken over.
fn after_the_takeover(kernel: Kernel, end: impl FnOnce(&mut Process)) {
    let directory = tempfile::tempdir().unwrap();
    let image = compiled_image(directory.path(), include_str!("../guests/programs/hang.c"));
    let primary_options = match kernel {
        Kernel::OfThePrimary => Vec::new(),
        Kernel::Of06 => vec!["--guest".into(), kernel_of_0_6(directory.path())],
    };
    let setup = Setup { memory_mib: 272, primary_options, ..Setup::program(image, words("/program hard")) };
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

fn is_stopped(host: &mut Process) {
    let stop = lockstep(["stop", "--grace", "0", &host.control().unwrap()]);
    Process::start("stop", stop, None).unwrap().succeeds().unwrap();
    assert_eq!(host.ends().unwrap().code(), Some(0), "{:?}", host.said());
    assert!(!host.said().iter().any(|line| line.contains("the guest's kernel hangs")), "{:?}", host.said());
}

fn panics(host: &mut Process) {
    assert_eq!(host.ends().unwrap().code(), Some(101), "{:?}", host.said());
}

#[test]
fn a_forced_stop_ends_it() {
    after_the_takeover(Kernel::OfThePrimary, is_stopped);
}

#[test]
fn the_watchdog_ends_it() {
    after_the_takeover(Kernel::OfThePrimary, panics);
}

#[test]
fn a_forced_stop_ends_it_with_the_kernel_of_0_6() {
    after_the_takeover(Kernel::Of06, is_stopped);
}

#[test]
fn the_watchdog_ends_it_with_the_kernel_of_0_6() {
    after_the_takeover(Kernel::Of06, panics);
}
