//! Tests that a rewritten program computes in a guest what it computes on this host.

#[path = "../../guest/rewriter/tests/random/mod.rs"]
mod random;

use std::process::Command;

use support::linux::compiled_image;
use support::recording::process::{lockstep, path, text};

const EXACT: &str = include_str!("programs/exact.c");

/// Runs a C program natively and in a guest, compares the outputs, and replays the guest.
#[track_caller]
fn compare(source: &str, argument: &str) {
    let directory = tempfile::tempdir().unwrap();
    let (image, log) = (compiled_image(directory.path(), source), directory.path().join("log"));
    let native = Command::new(directory.path().join("root/program")).arg(argument).output().unwrap();
    assert!(native.status.success() && !native.stdout.is_empty(), "{argument}: {}", text(&native));
    let guest =
        lockstep(&["record", "--memory", "272", "--log", path(&log), "--root", &image, "--", "/program", argument]);
    assert!(guest.status.success(), "{argument}: {}", text(&guest));
    let [native, guest] = [native, guest].map(|output| String::from_utf8(output.stdout).unwrap());
    assert_eq!(native.lines().zip(guest.lines()).find(|(native, guest)| native != guest), None, "{argument}");
    assert_eq!(native.len(), guest.len(), "{argument}");
    let replayed = text(&lockstep(&["replay", path(&log)]));
    assert!(replayed.contains("stdout: equivalent"), "{argument}: {replayed}");
}

#[test]
fn random_functions_that_follow_no_convention() {
    let seed = std::env::var("LOCKSTEP_SEED").map_or(1, |seed| seed.parse().expect("LOCKSTEP_SEED is a number"));
    compare(&random::program(seed, 400), &format!("LOCKSTEP_SEED={seed}"));
}

#[test]
fn a_system_call_keeps_the_flags() {
    compare(EXACT, "system_calls");
}

#[test]
fn a_programs_flags_do_not_make_the_kernel_or_a_safepoint_fault() {
    compare(EXACT, "odd_flags");
}

#[test]
fn xsave_stays_in_its_area_and_faults_with_the_programs_registers() {
    compare(EXACT, "xsave");
}

#[test]
fn a_signal_handler_never_sees_a_stub() {
    compare(EXACT, "interrupts");
}

#[test]
fn a_program_can_change_its_code() {
    compare(EXACT, "changed_code");
}

#[test]
fn a_handler_learns_the_cause_of_a_fault() {
    compare(EXACT, "faults");
}
