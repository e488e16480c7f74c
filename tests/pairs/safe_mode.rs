//! Tests pairs whose guest cannot be replayed. `scripts/campaign preemption` runs the long version.

use lockstep_testbed::pair::{Host, words};
use support::diverging::goes_on;
use support::linux::{UNREPLAYABLE, compiled_image, is_software};
use support::load::kills;
use support::pair::{Pair, Setup};

/// A guest without a backup, in a directory that has to outlive it.
fn alone(directory: &tempfile::TempDir, when: &str) -> Pair {
    let image = compiled_image(directory.path(), UNREPLAYABLE);
    let mut setup = Setup::program(image, words(&format!("/program {when} 0")));
    (setup.memory_mib, setup.options) = (272, words("--digest-interval 200"));
    let mut pair = Pair::new(["alpha", "beta"].map(Host::loopback), &setup);
    // Only a kill may cause a failover, however slow the processor is.
    pair.vm.boots[1] = "60000".into();
    pair.boots(0, true);
    pair.waits_for(0, "unprotected");
    pair
}

/// Kills the primary, which is on side 0 at first, again and again.
fn survives_kills(mut pair: Pair, is_in_safe_mode: bool) {
    let rounds = kills(2) as usize;
    for primary in (0..rounds).map(|round| round % 2) {
        pair.joins(1 - primary);
        pair.protected(primary);
        pair.agrees(primary);
        let console = pair.console();
        goes_on(&console);
        let status = pair.status(primary).unwrap();
        assert_eq!(status.to_string().contains(" safe mode, which logs "), is_in_safe_mode, "{status}");
        pair.kill(primary);
        pair.waits_for(1 - primary, "unprotected");
        goes_on(&console);
    }
    pair.nothing_is_wrong();
    println!("{rounds} kills of a program that cannot be replayed, and no line contradicted");
}

#[test]
fn code_that_the_kernel_has_found_is_protected_from_its_start() {
    let directory = tempfile::tempdir().unwrap();
    survives_kills(alone(&directory, "at-once"), is_software());
}

#[test]
fn code_that_is_written_later_is_protected_after_one_divergence() {
    let directory = tempfile::tempdir().unwrap();
    let mut pair = alone(&directory, "later");
    pair.expected_divergence = Some("diverged");
    let channel = pair.side(0).channel().unwrap();
    let log = directory.path().join("log").display().to_string();
    let mut backup = pair.vm.backup(&pair.vm.hosts[1], &channel, &["--log", &log]).unwrap();
    assert_eq!(backup.ends().unwrap().code(), Some(3), "{:?}", backup.said());
    // With hardware virtualisation, the kernel does not watch generated code.
    let event = format!("diverged on beta: program[1] {}", if is_software() { "runs generated code" } else { "" });
    pair.side(0).hears("the event", |line| line.contains(&event).then_some(())).unwrap();
    pair.waits_for(0, "unprotected");
    survives_kills(pair, true);
}
