//! Tests snapshots: `lockstep snapshot` copies the state of a running guest without affecting it. `run --from` and
//! `record --from` continue from a snapshot, and such a recording replays without the snapshot file. `replay
//! --from-entry` starts at the nearest snapshot in a log, and `replay --until` saves the state of any moment in it.

use std::collections::BTreeSet;
use std::path::Path;

use lockstep_hypervisor::migration::snapshot;
use lockstep_hypervisor::migration::state::GuestState;
use lockstep_machine::log::entry::Body;
use lockstep_machine::log::file::LogReader;
use lockstep_machine::machine::Tracking;
use lockstep_testbed::process::Process;
use support::eventually;
use support::recording::machine::{digests, read_log};
use support::recording::moving::differences;
use support::recording::process::{lockstep, path, start, text};

/// A detached guest.
struct Detached(Process);

impl Detached {
    fn start(words: &[&str]) -> Detached {
        Detached(start(words))
    }

    fn said(&self) -> String {
        self.0.said().join("\n")
    }

    fn address(&self) -> String {
        self.0.control().unwrap()
    }

    fn status(&self) -> serde_json::Value {
        let output = lockstep(&["status", "--json", &self.address()]);
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output)))
    }

    /// Waits until the guest has made this many more exits.
    fn goes_on(&self, exits: u64) {
        let now = self.status()["instant_exits"].as_u64().expect("a number");
        eventually("the guest to go on", || {
            (self.status()["instant_exits"].as_u64().expect("a number") >= now + exits).then_some(())
        });
    }

    /// Waits until the guest is paused. `pause` answers before that, and so does the status of a snapshot's new host.
    fn is_paused(&self) {
        eventually("the pause", || (self.status()["guest"] == "paused").then_some(()));
    }

    fn does(&self, what: &str) {
        let output = lockstep(&[what, &self.address()]);
        assert!(output.status.success(), "{what}: {}", text(&output));
    }

    fn stop(self) {
        self.does("stop");
        let output = self.0.output().unwrap();
        assert!(output.status.code().is_some(), "{}", text(&output));
    }
}

fn replayed(words: &[&str]) -> serde_json::Value {
    let output = lockstep(&[&["replay", "--json"], words].concat());
    let told: serde_json::Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output)));
    assert_eq!(told["equivalent"], true, "{}", text(&output));
    told
}

fn snapshot(of: &Detached, file: &Path) {
    let output = lockstep(&["snapshot", "--overwrite", &of.address(), path(file)]);
    assert!(output.status.success(), "{}\n{}", text(&output), of.said());
    println!("{}", String::from_utf8_lossy(&output.stdout).trim());
}

#[test]
fn a_snapshot_of_a_running_guest_goes_on_is_recorded_and_replays() {
    let directory = tempfile::tempdir().expect("a directory");
    let at = |name: &str| directory.path().join(name);
    // The guest is recorded, so that a replay shows that the snapshot did not affect it.
    let (first, shot) = (at("first.log"), at("shot"));
    let words =
        ["record", "--detached", "--digest-interval", "20", "--guest", "mix", "--memory", "48", "--name", "one"];
    let guest = Detached::start(&[&words[..], &["--log", path(&first), "--", "3", "100000", "hz=1000"]].concat());
    guest.goes_on(50);
    for _ in 0..5 {
        snapshot(&guest, &shot);
    }
    guest.goes_on(50);
    guest.stop();
    assert!(replayed(&[path(&first)])["digests"].as_u64().expect("a number") > 3);

    // Continues from the snapshot, with a recording that contains more snapshots.
    let second = at("second.log");
    let words = ["record", "--detached", "--digest-interval", "20", "--snapshot-every", "1", "--from", path(&shot)];
    let guest = Detached::start(&[&words[..], &["--log", path(&second)]].concat());
    assert_eq!(guest.status()["vm"], "one");
    eventually("three snapshots in the log", || {
        let length = std::fs::metadata(&second).map_or(0, |metadata| metadata.len());
        (length > std::fs::metadata(&shot).expect("the snapshot").len() + (1 << 20)).then_some(())
    });
    guest.does("pause");
    guest.does("resume");
    guest.goes_on(2000);
    guest.stop();
    // The snapshot file is not needed, because the log contains the snapshot.
    std::fs::remove_file(&shot).expect("the snapshot goes");
    let whole = replayed(&[path(&second)]);
    assert_eq!(whole["complete"], true);
    let start = whole["from_entry"].as_u64().expect("a number");
    assert!(start > 50, "{whole}");
    let (_, entries) = read_log(&second);
    assert_eq!(whole["digests"], digests(&entries));
    // Replay from the last digest, and from entries before the first snapshot in the log. A snapshot may follow that
    // digest, and a replay from there would check nothing.
    let last = start + (0..entries.len()).rfind(|&at| digests(&entries[at..]) > 0).expect("a digest") as u64;
    let late = replayed(&["--from-entry", &last.to_string(), path(&second)]);
    let begun = late["from_entry"].as_u64().expect("a number");
    assert!(begun > start && begun <= last, "{late}");
    let rest = &entries[(begun - start) as usize..];
    assert_eq!(late["digests"], digests(rest));
    assert!(digests(rest) > 0, "something was checked");
    let early = replayed(&["--from-entry", &(begun - 1).to_string(), path(&second)]);
    assert!(early["from_entry"].as_u64().expect("a number") < begun, "{early}");
    println!("{} entries from {start} on; the last snapshot before {begun}", entries.len());
    let listed = lockstep(&["log", path(&second)]);
    assert!(listed.status.success(), "{}", text(&listed));
    let listed = text(&listed);
    assert!(listed.contains("snapshot"), "{listed}");
}

#[test]
fn a_guest_that_is_not_recorded_is_snapshot_and_goes_on_too() {
    let directory = tempfile::tempdir().expect("a directory");
    let (shot, log) = (directory.path().join("shot"), directory.path().join("log"));
    let guest = Detached::start(&["run", "--detached", "--guest", "mix", "--", "4", "100000", "hz=100"]);
    guest.goes_on(20);
    guest.does("pause");
    guest.is_paused();
    snapshot(&guest, &shot);
    assert_eq!(guest.status()["guest"], "paused");
    guest.does("resume");
    guest.goes_on(20);
    guest.stop();
    // The snapshot was made while the guest was paused, so the new guest is paused too.
    let guest = Detached::start(&["record", "--detached", "--from", path(&shot), "--log", path(&log)]);
    guest.is_paused();
    guest.does("resume");
    guest.goes_on(20);
    guest.does("reset");
    guest.goes_on(100);
    guest.stop();
    replayed(&[path(&log)]);
    // Continue once more, without a log.
    let guest = Detached::start(&["run", "--detached", "--from", path(&shot)]);
    guest.does("resume");
    guest.goes_on(20);
    guest.stop();
}

fn state(file: &Path) -> GuestState {
    let mut log = LogReader::open(file).expect("a snapshot");
    snapshot::skip(&mut log).expect("a state").expect("a log that starts from a snapshot")
}

#[test]
fn a_replay_saves_the_state_of_any_moment() {
    let directory = tempfile::tempdir().expect("a directory");
    let at = |name: &str| directory.path().join(name);
    let (log, live, saved, never) = (at("log"), at("live"), at("saved"), at("never"));
    let words = ["record", "--detached", "--digest-interval", "10", "--guest", "mix", "--log", path(&log)];
    let guest = Detached::start(&[&words[..], &["--", "5", "100000", "hz=1000"]].concat());
    guest.goes_on(500);
    // A paused machine stands still between two entries, so the replay finds exactly the same state.
    guest.does("pause");
    guest.is_paused();
    snapshot(&guest, &live);
    guest.does("resume");
    guest.goes_on(500);
    guest.stop();
    let live = state(&live);
    let number = live.position.entries().to_string();
    let told = replayed(&["--until", &number, "--save", path(&saved), path(&log)]);
    assert_eq!(told["saved_before_entry"].to_string(), number, "{told}");
    assert!(told["digests"].as_u64() > Some(0), "{told}");
    let found = state(&saved);
    assert_eq!(differences(&live.machine, &found.machine), [""; 0]);
    assert_eq!((&live.position, &live.console), (&found.position, &found.console));

    let guest = Detached::start(&["run", "--detached", "--from", path(&saved)]);
    guest.is_paused();
    guest.does("resume");
    guest.goes_on(100);
    guest.stop();

    replayed(&["--overwrite", "--until", "20ms", "--save", path(&saved), path(&log)]);
    let early = state(&saved);
    assert!(early.guest_clock_ns >= 20_000_000 && early.position.entries() < live.position.entries());
    replayed(&["--overwrite", "--until", "2026-01-01T00:00:00", "--save", path(&saved), path(&log)]);
    assert_eq!(state(&saved).position.entries(), 0, "the guest booted later");
    let output = lockstep(&["replay", "--until", "100d", "--save", path(&never), path(&log)]);
    assert!(output.status.code() == Some(1) && text(&output).contains("ends before"), "{}", text(&output));
    assert!(!never.exists());
}

/// A snapshot does not contain the disk. The operator has to copy the image, here while the guest is paused. Requests
/// in flight are made again.
#[test]
fn a_guest_with_a_disk_goes_on_with_a_copy_of_its_image() {
    let directory = tempfile::tempdir().expect("a directory");
    let at = |name: &str| directory.path().join(name);
    let (image, copy, shot, log) = (at("image"), at("copy"), at("shot"), at("log"));
    std::fs::File::create(&image).expect("a file").set_len(8 << 20).expect("room");
    let words = ["record", "--detached", "--guest", "disk", "--digest-interval", "50", "--disk", path(&image)];
    let first = at("first.log");
    let guest = Detached::start(
        &[&words[..], &["--log", path(&first), "--", "seed=5", "operations=60000", "depth=16", "hz=250"]].concat(),
    );
    guest.goes_on(2000);
    guest.does("pause");
    guest.is_paused();
    // Requests that were running have ended, but the guest does not have their completions.
    eventually("the image to come to rest", || {
        let before = std::fs::read(&image).expect("the image");
        std::thread::sleep(std::time::Duration::from_millis(50));
        (std::fs::read(&image).expect("the image") == before).then_some(())
    });
    let output = lockstep(&["snapshot", &guest.address(), path(&shot)]);
    assert!(output.status.success() && text(&output).contains("has a disk"), "{}", text(&output));
    std::fs::copy(&image, &copy).expect("a copy");
    // Copy the stamp (image metadata) too, because it identifies the disk.
    std::fs::copy(at("image.lockstep"), at("copy.lockstep")).expect("a copy");
    guest.does("resume");
    guest.goes_on(500);
    guest.stop();
    // A snapshot of a guest with a disk needs an image.
    let output = lockstep(&["run", "--detached", "--from", path(&shot)]);
    assert!(output.status.code() == Some(1) && text(&output).contains("--disk"), "{}", text(&output));
    // The guest's disk stress test checks all data that it reads.
    let words = ["record", "--detached", "--from", path(&shot), "--disk", path(&copy), "--log", path(&log)];
    let guest = Detached::start(&words);
    guest.does("resume");
    guest.goes_on(2000);
    guest.stop();
    // All requests in flight were completed.
    let (machine, _) =
        snapshot::restore(&mut LogReader::open(&shot).expect("a snapshot"), Tracking::Off).expect("a machine");
    let (_, entries) = read_log(&log);
    let completed: BTreeSet<u64> = entries
        .iter()
        .filter_map(|entry| if let Body::Disk(completions) = &entry.body { Some(completions) } else { None })
        .flat_map(|completions| completions.iter().map(|completion| completion.id))
        .collect();
    let in_flight = machine.disk_in_flight();
    println!("{} requests in flight, {} completed", in_flight.len(), completed.len());
    assert!(in_flight.iter().all(|request| completed.contains(&request.id)), "{in_flight:?}");
    assert!(completed.len() > 100);
    let told = replayed(&[path(&log)]);
    assert_eq!(told["complete"], true);
    assert!(told["end"].as_str().expect("an end").contains("stopped"), "the guest found nothing wrong: {told}");
}

#[test]
fn what_is_no_snapshot_is_refused_by_name() {
    let directory = tempfile::tempdir().expect("a directory");
    let (shot, bad) = (directory.path().join("shot"), directory.path().join("bad"));
    let guest = Detached::start(&["run", "--detached", "--guest", "ticker"]);
    guest.goes_on(5);
    snapshot(&guest, &shot);
    guest.stop();
    let whole = std::fs::read(&shot).expect("the snapshot");
    let refused = |words: &[&str], what: &str| {
        let output = lockstep(&[&["run", "--detached"], words, &["--from", path(&bad)]].concat());
        let told = text(&output);
        assert!(output.status.code() == Some(1) && told.contains(what) && told.lines().count() < 6, "{told}");
    };
    for cut in [10, 40, whole.len() / 2, whole.len() - 100] {
        std::fs::write(&bad, &whole[..cut]).expect("a file");
        refused(&[], "the log ends");
    }
    for place in [whole.len() / 3, whole.len() / 2, whole.len() - 200] {
        let mut damaged = whole.clone();
        damaged[place] ^= 1;
        std::fs::write(&bad, &damaged).expect("a file");
        refused(&[], "checksum");
    }
    std::fs::write(&bad, &whole).expect("a file");
    refused(&["--net", "tap=nonesuch"], "has no network card");
    // A log that begins with a boot is not a snapshot.
    let log = directory.path().join("boot.log");
    let recorded = lockstep(&["record", "--detached", "--guest", "probe-unclaimed", "--log", path(&log)]);
    assert!(recorded.status.success(), "{}", text(&recorded));
    std::fs::copy(&log, &bad).expect("a copy");
    refused(&[], "is not a snapshot");
    // If no guest answers, no file is created.
    let nowhere = directory.path().join("nowhere");
    let output = lockstep(&["snapshot", "127.0.0.1:1", path(&nowhere)]);
    assert_eq!(output.status.code(), Some(1), "{}", text(&output));
    assert_eq!(std::fs::read_dir(directory.path()).expect("a directory").count(), 3, "shot, bad, boot.log");
}
