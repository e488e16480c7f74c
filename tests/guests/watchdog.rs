//! Tests the ends of a kernel that hangs: by the watchdog, and by a forced stop. `programs/hang.c` is the program.

use lockstep_testbed::pair::{Host, words};
use lockstep_testbed::process::Process;
use support::linux::brought_or_compiled_image;
use support::pair::{Pair, Setup};
use support::recording::process::{lockstep, path, text};
use tempfile::TempDir;

fn image() -> (TempDir, String) {
    let directory = tempfile::tempdir().unwrap();
    let image = brought_or_compiled_image(directory.path(), "hang", include_str!("programs/hang.c"));
    (directory, image)
}

/// A protected pair whose kernel is about to hang.
fn pair(image: &str, arguments: &str) -> Pair {
    let mut setup = Setup::program(image.into(), words(&format!("/program {arguments}")));
    (setup.memory_mib, setup.relay) = (272, false);
    let mut pair = Pair::new(["alpha", "beta"].map(Host::loopback), &setup);
    // Only a kill may cause a failover, however slow the processor is.
    pair.vm.boots[1] = "60000".into();
    pair.boots(0, false);
    pair.joins(1);
    pair.protected(0);
    let console = pair.console();
    console.type_bytes(b"\n");
    console.shows("it begins");
    pair
}

/// Waits until the primary has computed for a while at one execution point.
fn hangs(pair: &Pair) {
    let mut since = ((0, 0), 0);
    pair.says(0, "hangs", |status| {
        let (at, cpu_ns) = ((status.instant_exits, status.instant_polls), status.usage?.cpu_ns);
        if at != since.0 {
            since = (at, cpu_ns);
        }
        (cpu_ns > since.1 + 100_000_000).then_some(())
    });
}

/// Starts a switch, for which a hung guest never pauses.
fn begins_switch(pair: &Pair) -> [Process; 2] {
    // One is refused, because the other is under way.
    let both = [0, 1].map(|_| pair.starts(0, &["switch", &pair.side(0).control().unwrap()]));
    support::eventually("a switch is under way", || both.iter().any(|it| it.has_ended()).then_some(()));
    both
}

/// Checks that a host ends with this status. Returns whether its own watchdog has fired.
#[track_caller]
fn ends(pair: &mut Pair, side: usize, status: i32) -> bool {
    let host = pair.side_mut(side);
    assert_eq!(host.ends().unwrap().code(), Some(status), "{:?}", host.said());
    host.said().iter().any(|line| line.contains("the guest's kernel hangs"))
}

#[test]
fn a_hung_kernel_ends_as_by_a_panic_and_its_backup_does_not_take_over() {
    let (_directory, image) = image();
    let mut pair = pair(&image, "hard 1");
    assert_eq!([0, 1].map(|side| ends(&mut pair, side, 101)), [true, false]);
}

#[test]
fn a_forced_stop_ends_a_hung_pair_even_during_a_switch() {
    let (_directory, image) = image();
    for (how, switches) in [("hard 0", false), ("ring0 0", true)] {
        let mut pair = pair(&image, how);
        hangs(&pair);
        let address = pair.side(0).control().unwrap();
        let _switch = switches.then(|| begins_switch(&pair));
        let stopped = pair.lockstep(0, &["stop", "--grace", "0", &address]);
        assert!(stopped.status.success(), "{}", text(&stopped));
        assert_eq!([0, 1].map(|side| ends(&mut pair, side, 0)), [false; 2]);
    }
}

#[test]
fn a_soft_lockup_ends_too_and_replays() {
    let (directory, image) = image();
    let log = directory.path().join("log");
    let ran = lockstep(&["record", "--log", path(&log), "-m", "272", "--root", &image, "--", "/program", "soft", "1"]);
    assert!(ran.status.code() == Some(101) && text(&ran).contains("hangs (soft lockup at 0x7f"), "{}", text(&ran));
    let replayed = text(&lockstep(&["replay", "--show", "--root", &image, path(&log)]));
    assert!(["last words", "equivalent", "code 101"].iter().all(|part| replayed.contains(part)), "{replayed}");
}

#[test]
fn a_deadlock_is_a_panic() {
    let (_directory, image) = image();
    let ran = lockstep(&["run", "-m", "272", "--root", &image, "--", "/program", "deadlock"]);
    assert!(ran.status.code() == Some(101) && text(&ran).contains("hangs (deadlock)"), "{}", text(&ran));
}

#[test]
fn long_a_successor_has_a_watchdog_and_a_requested_end_is_no_crash() {
    let (_directory, image) = image();
    let mut lost = pair(&image, "ring0 2");
    hangs(&lost);
    lost.kill(0);
    assert!(ends(&mut lost, 1, 101));

    for switches in [false, true] {
        let mut stopped = pair(&image, "hard 2");
        hangs(&stopped);
        let _switch = switches.then(|| begins_switch(&stopped));
        let _stop = stopped.starts(0, &["stop", "--grace", "1h", &stopped.side(0).control().unwrap()]);
        assert_eq!([0, 1].map(|side| ends(&mut stopped, side, 0)), [true, false]);
    }
}

#[test]
fn long_work_of_the_kernel_or_of_a_program_is_no_hang() {
    let (_directory, image) = image();
    let run = ["run", "-m", "272", "--root", &image, "--", "/program", "work", "1"];
    let ran = lockstep_testbed::process::lockstep(run).stdin(std::process::Stdio::null()).output().unwrap();
    assert_eq!(ran.status.code(), Some(nix::libc::SIGALRM), "{}", text(&ran));
}
