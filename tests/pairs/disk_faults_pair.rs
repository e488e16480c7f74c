//! Tests storage errors in a pair: the guest, its backup and a replay get the same errors, and no acknowledged data is
//! lost.
//!
//! Random faults (errors, a full disk, short and slow calls) occur on the primary or on both hosts. The disk stress
//! test expects errors but finds no wrong sector, and the backup takes over with the same contents. A backup whose own
//! image fails leaves the pair and reports why, and its primary continues. A full file system gives an error in the
//! log, and the recording replays without its image.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use lockstep_machine::log::entry::Body;
use lockstep_machine::machine::blocks::Outcome;
use lockstep_testbed::process::Process;
use support::disk_pair::{self, DISKS, DiskPair, Disks};
use support::pair::Setup;
use support::recording::machine::read_log;
use support::{Random, count_from, eventually, lockstep_path, seed};

fn stress_test(seed: u64) -> Setup {
    Setup::of(&format!("disk operations=0 report=200 size=8388608 overlap=1 faults=1 depth=32 seed={seed}"))
}

fn faults(random: &mut Random) -> String {
    format!(",faults=seed:{}+errors:0.01+full:0.01+short:0.2+delay:0.1@2000", random.below(1 << 30))
}

#[test]
fn guest_and_backup_agree_on_every_error_of_the_primarys_disk() {
    let seed = seed();
    let mut random = Random::new(seed);
    for round in 0..count_from("LOCKSTEP_ROUNDS", 1) {
        let disks = DISKS[(seed.wrapping_add(round) % 3) as usize];
        println!("seed {seed} round {round}: {disks:?}");
        let mut pair = DiskPair::start(None, disks, &stress_test(random.below(1 << 30)), &faults(&mut random));
        // A shared image may fail on both hosts. A backup that reads by itself or has its own image leaves the pair if
        // that fails; the next test covers this.
        let whole = disks == Disks::Shared;
        let at_backup = if whole { faults(&mut random) } else { String::new() };
        pair.joins(None, &at_backup);
        pair.goes_on(1000);
        let failed = eventually("the disk's figures", || pair.status()?.disk).errors;
        assert!(failed > 0, "no request failed: this test has shown nothing");
        std::thread::sleep(Duration::from_micros(random.below(100_000)));
        if pair.status().is_some_and(|status| status.state.as_str() == "protected") {
            pair.kills_live();
            pair.goes_on(400);
            let mut again = 0;
            while whole && again == 0 {
                pair.goes_on(400);
                again = eventually("the disk's figures", || pair.status()?.disk).errors;
                assert!(again > 0 || pair.operations() < 100_000, "no request failed on the survivor");
            }
            println!(
                "{failed} requests failed on the primary, {again} on the survivor, {} operations",
                pair.operations()
            );
        } else {
            panic!("the standby has left: {:?}", pair.backup().said());
        }
        pair.joins(None, "");
        pair.goes_on(200);
        // A disk counts as full from an injected ENOSPC until its next flush.
        if whole { pair.stops_on_failing_storage() } else { pair.stops() }
    }
}

#[test]
fn a_backup_whose_own_image_fails_leaves_by_name_and_its_primary_goes_on() {
    let seed = seed();
    let mut random = Random::new(seed);
    let mut pair = DiskPair::start(None, Disks::Separate, &stress_test(random.below(1 << 30)), "");
    // The probability is high enough for an early error, but low enough for a complete copy.
    let errors = format!(",faults=seed:{}+errors:0.002", random.below(1 << 30));
    pair.comes(None, &errors);
    // Now and then a step of the copy fails. Then this host was no backup yet, and the guest still waits for one.
    let code = pair.backup().ends().unwrap().code();
    let (said, image) = (pair.backup().said(), pair.backup_is_gone());
    let how = if code == Some(1) { "lockstep: cannot " } else { "lockstep: stopped" };
    let named = |line: &String| line.starts_with(how) && line.contains(&image.display().to_string());
    assert!(matches!(code, Some(1 | 3)) && said.iter().any(named), "{code:?}: {said:?}");
    pair.waits_for("unprotected");
    if code == Some(3) {
        pair.goes_on(400);
    }
    // With a good image, a new backup can join.
    pair.joins(None, "");
    pair.goes_on(200);
    pair.kills_live();
    pair.goes_on(200);
    pair.stops();
}

/// A small file system in memory.
struct Small(PathBuf);

impl Small {
    #[track_caller]
    fn mount(at: PathBuf) -> Small {
        std::fs::create_dir(&at).expect("a directory");
        let done = Command::new("mount").args(["-t", "tmpfs", "-o", "size=2m", "lockstep-test"]).arg(&at).status();
        assert!(done.is_ok_and(|status| status.success()), "root can mount a tmpfs");
        Small(at)
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        let done = Command::new("umount").arg("-l").arg(&self.0).status();
        assert!(done.is_ok_and(|status| status.success()) || std::thread::panicking());
    }
}

#[test]
fn a_full_file_system_is_an_error_in_the_log_and_replays_without_the_image() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
    let small = Small::mount(directory.path().join("small"));
    let (file, log) = (small.0.join("disk.img"), directory.path().join("full.lslog"));
    disk_pair::image(&file);
    let line = format!(
        "record --detached --digest-interval 100 --memory 32 --log {} --disk {},cache=writeback --guest disk -- \
         operations=3000 size=8388608 overlap=1 faults=1 depth=32",
        log.display(),
        file.display()
    );
    let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    let mut recorder = Process::lockstep("recorder", None, &words).unwrap();
    // Status 4: the stress test cannot write its header and gives up.
    let code = recorder.ends().unwrap().code();
    assert!(matches!(code, Some(0 | 4)), "{code:?}: {:?}", recorder.said());
    drop(small);
    let (_, entries) = read_log(&log);
    let (mut failed, mut done) = (0, 0);
    for completion in entries.iter().filter_map(|entry| match &entry.body {
        Body::Disk(completions) => Some(completions),
        _ => None,
    }) {
        for completion in completion {
            *(if completion.outcome == Outcome::Failed { &mut failed } else { &mut done }) += 1;
        }
    }
    assert!(failed > 10 && done > 100, "{failed} requests failed, {done} did not");
    let output = Command::new(lockstep_path()).args(["replay", "--json"]).arg(&log).output().expect("it starts");
    let told: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    assert!(told["equivalent"] == true && told["complete"] == true, "{told}");
    println!("{failed} requests failed of {} on a full file system; {} digests equal", failed + done, told["digests"]);
}
