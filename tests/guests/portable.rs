//! Tests that a guest computes the same on every processor. `scripts/campaign processors` has larger programs.

use std::path::Path;
use std::process::Command;

use lockstep::testbed::process::program;
use support::linux::compiled_image;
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
