//! Tests that this build tells its version, and speaks the protocols of the previous release.

use std::ops::RangeInclusive;
use std::process::Command;

use lockstep_ensemble::peer::message as arbiters;
use lockstep_health::kernels::BootedBy;
use lockstep_health::versions::{Kind, ProcessVersion};
use lockstep_replication::message as pair;
use lockstep_store::wire as storage;
use lockstep_testbed::process::{Process, lockstep, program};

/// The version of a protocol that a program sends, and those that it accepts.
type Spoken = (u32, RangeInclusive<u32>);

#[test]
fn this_build_and_the_previous_release_accept_what_the_other_sends() {
    // The last column changes with each release, together with `packaging/releases.tsv`.
    let protocols: [(&str, Spoken, Spoken); 4] = [
        ("the logging channel", (pair::VERSION, pair::ACCEPTED), (9, 9..=9)),
        ("the arbiters' protocol", (arbiters::VERSION, arbiters::ACCEPTED), (1, 1..=1)),
        ("the storage nodes' protocol", (storage::FORMAT, storage::ACCEPTED), (2, 2..=2)),
        ("the cluster's records", (lockstep_spec::document::VERSION, 1..=lockstep_spec::document::VERSION), (1, 1..=1)),
    ];
    for (name, (sends, accepts), (released_sends, released_accepts)) in protocols {
        assert!(accepts.contains(&sends) && accepts.contains(&released_sends), "{name}: a version is not accepted");
        assert!(released_accepts.contains(&sends), "{name}: accept version {sends} one release before sending it");
    }
}

#[test]
fn the_version_names_the_release_and_the_build() {
    let output = |command| Process::start("command", command, None).and_then(Process::succeeds).unwrap();
    let mut readelf = Command::new("readelf");
    readelf.arg("--notes").arg(program()).env("LC_ALL", "C");
    let notes = output(readelf);
    let build = &notes.split_once("Build ID: ").expect("the linker writes one").1[..8];
    assert_eq!(output(lockstep(["--version"])), format!("lockstep {}+{build}\n", env!("CARGO_PKG_VERSION")));
}

fn release_of(version: Option<&str>) -> Option<String> {
    let version = version.map(String::from);
    let process = ProcessVersion { kind: Kind::Agent, name: None, host: "a".into(), version };
    process.release().map(String::from)
}

#[test]
fn a_process_before_release_0_8_is_named_with_the_release_to_install() {
    let node = |version: Option<&str>| {
        let (host, version) = ("a:7720".into(), version.map(String::from));
        ProcessVersion { kind: Kind::Store, name: None, host, version }.check_release().map_err(|lack| lack.to_string())
    };
    let refusal = "the storage node of a:7720 runs a release before 0.8: install 0.8 there first";
    assert_eq!([Some("0.7.0+ae23b358"), Some("0.8.0"), None].map(node), [Err(refusal.into()), Ok(()), Ok(())]);
}

#[test]
fn a_reported_version_tells_its_release() {
    for (version, release) in [("0.8.0+ae23b358", "0.8"), ("1.10.2", "1.10")] {
        assert_eq!(release_of(Some(version)).as_deref(), Some(release), "{version}");
    }
    assert_eq!(release_of(Some("unknown")), None);
    assert_eq!(release_of(None), None);
}

#[test]
fn only_a_guest_of_an_older_version_needs_a_restart() {
    for (guest, is_older) in [("0.9.3", true), ("0.10.0", true), ("0.10.1", false), ("1.0.0", false)] {
        assert_eq!(BootedBy::Version(guest.into()).is_older_than("0.10.1+12345678"), Some(is_older), "{guest}");
    }
}

#[test]
fn the_changelog_begins_with_the_release_of_this_build() {
    let changelog = crate::manual::Page::read("CHANGELOG.md").prose;
    let newest = changelog.lines().find_map(|line| line.strip_prefix("## ")?.split(' ').next());
    assert_eq!(newest, release_of(Some(env!("CARGO_PKG_VERSION"))).as_deref());
}
