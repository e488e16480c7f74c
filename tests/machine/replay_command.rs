//! Tests that a replay only needs the log file.
//!
//! Another process with another memory layout can replay it. A log whose writer was killed replays to its end and is
//! reported as incomplete. A log is refused if this host lacks a feature of the guest's processor, and the error names
//! the CPUID leaf. `--json` reports the same as the text.

use std::process::Command;

use lockstep_machine::log::entry::{Answer, Body};
use lockstep_machine::log::file::LogReader;
use lockstep_machine::machine::interface::EndReason;
use lockstep_machine::machine::revision::Revision;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_machine::machine::{cpuid, vcpu};
use nix::sys::signal::Signal;
use support::recording::machine::{Recording, boot, digests, read_log, record, write_log};
use support::recording::process::{lockstep, path, spawn, start, text};
use support::{eventually, lockstep_path};

fn json(output: &std::process::Output) -> serde_json::Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {}", text(output)))
}

/// Records and replays with the program, and once more without address space randomisation.
#[test]
fn another_process_replays_it() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("mix.log");
    let arguments = ["record", "--detached", "--digest-interval", "10", "--log", path(&file), "--guest", "mix"];
    let output = lockstep(&[&arguments[..], &["--memory", "48", "--", "9", "4", "hz=1000"]].concat());
    assert!(output.status.success(), "{}", text(&output));
    let (_, entries) = read_log(&file);
    assert_eq!(entries.last().map(|entry| &entry.body), Some(&Body::End(EndReason::Exit(0))));
    let goes_in = |body: &Body| {
        matches!(body, Body::Tick | Body::Clock(_) | Body::WallClock(_) | Body::Answer(Answer::Entropy(_)))
    };
    let events = entries.iter().filter(|entry| goes_in(&entry.body));
    let (events, digests) = (events.count() as u64, digests(&entries));
    assert!(events > 100 && digests > 5, "{events} events, {digests} digests");

    let output = lockstep(&["replay", path(&file)]);
    assert!(output.status.success(), "{}", text(&output));
    let told = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(told.starts_with(&format!("equivalent, {events} events, {digests} digests")), "{}", text(&output));
    assert_eq!(told.lines().nth(1), Some("the guest ended with code 0"), "{}", text(&output));

    let mut command = Command::new("setarch");
    command.args(["--addr-no-randomize", lockstep_path(), "replay", "--json", path(&file)]);
    let output = spawn(command).output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    let told = json(&output);
    assert_eq!((&told["equivalent"], &told["complete"]), (&true.into(), &true.into()), "{told}");
    assert_eq!((&told["events"], &told["digests"]), (&events.into(), &digests.into()), "{told}");
    assert_eq!(told["end"], "the guest ended with code 0", "{told}");
    assert!(told["seconds"].as_f64().is_some_and(|seconds| seconds > 0.0), "{told}");

    let output = lockstep(&["replay", "--show", path(&file)]);
    let told = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success() && told.contains("mix end "), "{}", text(&output));
}

#[test]
fn the_log_of_a_killed_recorder_replays_to_its_end() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("killed.log");
    let arguments = ["record", "--detached", "--digest-interval", "5", "--log", path(&file), "--guest", "mix"];
    let recorder = start(&[&arguments[..], &["--", "11", "1000000", "hz=1000"]].concat());
    // On a busy host, all digests so far may be in one frame. It must not be the last one, which is cut off below.
    let has_digest = |log: LogReader<_>| log.map_while(Result::ok).any(|entry| matches!(entry.body, Body::Digest(_)));
    eventually("a digest", || LogReader::open(&file).is_ok_and(has_digest).then_some(()));
    let length = || std::fs::metadata(&file).expect("the log").len();
    let with_digest = length();
    eventually("the log to grow", || (length() > with_digest + (16 << 10)).then_some(()));
    recorder.signal(Signal::SIGKILL);
    let output = recorder.output().unwrap();
    assert_eq!(output.status.code(), None, "killed: {}", text(&output));

    // Also test a log with an incomplete last frame, as after a full disk or a lost host.
    let bytes = std::fs::read(&file).expect("the log");
    let cut = directory.path().join("cut.log");
    std::fs::write(&cut, &bytes[..bytes.len() - 7]).expect("a file");
    for file in [&file, &cut] {
        let output = lockstep(&["replay", path(file)]);
        assert!(output.status.success(), "{}", text(&output));
        let told = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(told.starts_with("equivalent, ") && !told.starts_with("equivalent, 0 events"), "{}", text(&output));
        assert!(told.contains("the log is incomplete"), "{}", text(&output));

        let output = lockstep(&["replay", "--json", path(file)]);
        let told = json(&output);
        assert_eq!((&told["equivalent"], &told["complete"]), (&true.into(), &false.into()), "{told}");
        assert!(told["end"].is_null() && told["digests"].as_u64() > Some(0), "{told}");
    }
}

#[test]
fn a_processor_that_this_host_cannot_offer_is_refused_by_name() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("log");
    type Change = fn(u32) -> u32;
    let change: [(u32, usize, Change, &str); 4] = [
        (0, 1, |_| u32::from_le_bytes(*b"Nobo"), "leaf 0x0, ebx"),
        (1, 2, |features| features | 1 << 16, "leaf 0x1, ecx"), // reserved
        (1, 3, |features| features | 1 << 20, "leaf 0x1, edx"), // also reserved
        (0x8000_0001, 3, |features| features | 1 << 10, "leaf 0x80000001, edx"), // also reserved
    ];
    let host = vcpu::host_cpuid().expect("CPUID of this host");
    for revision in [Revision::V5, Revision::V6] {
        let cpuid = cpuid::template_for(&host, cpuid::offered(&host), revision);
        record(&Boot { cpuid, ..boot("mix 1 1") }, &file, Recording::default());
        let (boot, entries) = read_log(&file);
        for (leaf, register, change, named) in change {
            let mut foreign = boot.clone();
            let entry = foreign.cpuid.iter_mut().find(|entry| entry.leaf == leaf).expect("a leaf of the template");
            entry.registers[register] = change(entry.registers[register]);
            write_log(&file, &foreign, &entries);
            let output = lockstep(&["replay", path(&file)]);
            if (revision, leaf) == (Revision::V6, 0) {
                assert!(output.status.success(), "a portable guest takes any vendor: {}", text(&output));
                continue;
            }
            assert_eq!(output.status.code(), Some(1), "{}", text(&output));
            let told = String::from_utf8_lossy(&output.stderr).into_owned();
            assert!(told.contains(named) && told.lines().count() == 1, "{}", text(&output));
        }
    }
}
