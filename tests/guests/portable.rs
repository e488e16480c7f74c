//! Tests that a guest computes the same on every processor. `scripts/campaign processors` has larger programs.

use std::path::Path;
use std::process::Command;

use lockstep_abi::cpu::state::{AVX, LEGACY};
use lockstep_machine::machine::cpu::Cpu;
use lockstep_machine::machine::interface::EndReason;
use lockstep_machine::machine::revision::Revision;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::machine::{cpuid, root_image, vcpu};
use lockstep_testbed::process::program;
use support::linux::{compiled_image, is_software};
use support::recording::machine::{Recording, read_log, record};
use support::recording::process::{lockstep, path, text};

const PROJECT: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn the_recordings_of_all_real_processors_replay_here() {
    let archives = Vec::from_iter(Path::new(PROJECT).join("tests/guests/recordings").read_dir().unwrap());
    assert!(!archives.is_empty());
    for archive in archives.into_iter().map(|entry| entry.unwrap().path()) {
        let directory = tempfile::tempdir().unwrap();
        assert!(Command::new("tar").arg("-xf").arg(&archive).current_dir(&directory).status().unwrap().success());
        let [log, image] = ["log", "portable.img"].map(|name| directory.path().join(name));
        let said = text(&lockstep(&["replay", path(&log), "--root", path(&image)]));
        assert!(said.contains("stdout: equivalent") && !said.contains(" 0 digests"), "{archive:?}: {said}");
    }
}

#[test]
fn recordings_cross_between_this_processor_and_an_emulated_one() {
    let mut script = Command::new(Path::new(PROJECT).join("scripts/cross-replay"));
    let output = script.args(["amd-v", "portable"]).env("LOCKSTEP", program()).output().unwrap();
    assert!(output.status.success() && text(&output).matches("equivalent").count() == 2, "{}", text(&output));
}

#[test]
fn approximations_are_as_close_to_this_processors_as_the_architecture_promises() {
    let directory = tempfile::tempdir().unwrap();
    let image = compiled_image(directory.path(), include_str!("programs/portable.c"));
    let native = Command::new(directory.path().join("root/program")).output().unwrap();
    let guest = lockstep(&["run", "-m", "272", "--root", &image, "--", "/program"]);
    let [native, guest] = [native, guest].map(|output| String::from_utf8(output.stdout).unwrap());
    assert_eq!((native.lines().count(), guest.lines().count()), (563, 563), "{guest}");
    for (native, guest) in native.lines().zip(guest.lines()) {
        let bits = |line: &str| u128::from_str_radix(line.split_once(' ').unwrap().1, 16).unwrap();
        // In units of the last place.
        let bound = match native.as_bytes()[0] {
            b'r' => 3 << 11,
            b'f' => 1,
            _ => 0,
        };
        assert!(bits(native).abs_diff(bits(guest)) <= bound, "{native} and {guest}");
    }
}

/// Code that sees the host's `cpuid` uses them once the guest has moved here.
#[test]
fn registers_that_the_booting_host_lacked_are_kept_or_refused() {
    let directory = tempfile::tempdir().unwrap();
    let (image, log) =
        (compiled_image(directory.path(), include_str!("programs/wide_registers.c")), directory.path().join("log"));
    root_image::open(Path::new(&image)).unwrap();
    let cases = [
        (LEGACY, &[][..], is_x86_feature_detected!("avx")),
        (LEGACY | AVX, &["512"], is_x86_feature_detected!("avx512f")),
    ];
    for (components, arguments, exist_here) in cases {
        let mut older = vcpu::host_cpuid().unwrap();
        older.as_mut_slice().iter_mut().find(|it| (it.function, it.index) == (0xd, 0)).unwrap().eax &= components;
        // Only for its boot record.
        lockstep(
            &[
                &["record", "--overwrite", "-m", "272", "--log", path(&log), "--root", &image, "--", "/program"],
                arguments,
            ]
            .concat(),
        );
        let boot = Boot { cpuid: cpuid::template_for(&older, Cpu::BASELINE, Revision::V6), ..read_log(&log).0 };
        let status = if exist_here && is_software() { 0 } else { 132 };
        assert_eq!(record(&boot, &log, Recording::default()).end.unwrap(), EndReason::Exit(status), "{arguments:?}");
        assert!(text(&lockstep(&["replay", path(&log)])).contains("stdout: equivalent"));
    }
}

const LOGARITHMS: &str = r#"
#include <stdio.h>
int main(void) {
    long double power = 1, result;
    for (int exponent = 1; exponent < 7; exponent++) {
        __asm__("fldlg2; fxch; fyl2x" : "=t"(result) : "0"(power *= 10) : "st(7)");
        printf("%.21Lg ", result);
    }
}"#;

/// Programs count digits with `ceill(log10l(x))`.
#[test]
fn the_logarithms_of_small_powers_of_ten_are_whole() {
    let directory = tempfile::tempdir().unwrap();
    let image = compiled_image(directory.path(), LOGARITHMS);
    let guest = lockstep(&["run", "-m", "272", "--root", &image, "--", "/program"]);
    assert_eq!(guest.stdout, b"1 2 3 4 5 6 ", "{}", text(&guest));
}
