//! Released files that do not depend on a processor are read with their contents, and this version goes on with them.

use std::fs;

use lockstep_arbiter::register;
use lockstep_hypervisor::disk::metadata::ImageMetadata;
use lockstep_hypervisor::migration::snapshot;
use lockstep_machine::log::file::{LogError, LogReader};
use lockstep_machine::log::frame;
use lockstep_machine::log::frame::{FrameError, HEADER_BYTES};
use serde_json::json;

use crate::stored::{RELEASES, stored_since};

#[test]
fn logs_and_snapshots_are_listed() {
    for stored in stored_since("0.1") {
        let revision = LogReader::open(&stored.path("transcript.log")).unwrap().revision();
        assert_eq!(revision, stored.release.revision);
        let typed = stored.json("log --json --only console transcript.log");
        let typed: String = typed.iter().map(|entry| entry["text"].as_str().unwrap()).collect();
        assert_eq!(typed, r"before\none\ntwo\n");
        let commands = stored.json("log --json --only control transcript.log");
        assert_eq!(
            commands[..3].iter().map(|entry| &entry["operation"]).collect::<Vec<_>>(),
            ["pause", "resume", "reset"]
        );
        for file in ["kv.log", "kv.snapshot"] {
            let summary = &stored.json(&format!("log --json --summary {file}"))[0];
            assert_eq!(summary["guest"]["command_line"], "kv  ip=10.9.0.2/24", "{summary}");
            assert_eq!((&summary["guest"]["net"]["mtu"], &summary["complete"]), (&json!(1500), &json!(true)));
        }
    }
}

#[test]
fn an_old_frame_is_refused_on_a_connection_and_in_a_newer_log() {
    let [old, new] = [0, 1].map(|index| fs::read(RELEASES[index].unpack(None).path("kv.log")).unwrap());
    assert_eq!(frame::parse(&old).unwrap_err(), FrameError::Version(3));
    let at = new.len() - HEADER_BYTES;
    let mixed = [&new[..at], &old[old.len() - HEADER_BYTES..]].concat();
    let error = LogReader::new(&mixed[..]).unwrap().find_map(Result::err);
    assert!(matches!(error, Some(LogError::OtherVersion { offset }) if offset == at as u64), "{error:?}");
}

#[test]
fn a_vm_boots_again_with_its_register_and_its_disk() {
    for stored in stored_since("0.1") {
        let metadata = || ImageMetadata::read(&stored.path("pair.img.lockstep")).unwrap().expect("metadata");
        let before = metadata();
        assert!(before.vm == "pair" && before.clean, "{before:?}");
        let claim = |generation: u64| {
            register::from_text("pair", &fs::read(stored.path(&format!("registers/pair.{generation}"))).unwrap())
                .unwrap()
        };
        assert_eq!((claim(1).generation, claim(1).host_name.as_str()), (1, "alpha"));
        if stored.release.has_store {
            let events = stored.json("events pair --json --arbiter @/registers");
            assert!(events.iter().any(|event| event["text"] == "protected by beta"), "{events:?}");
        }
        let output = stored.start(
            "primary --name pair --arbiter @/registers --host gamma --replace --start-alone --log verify.log \
             --control 127.0.0.1:0 --channel 127.0.0.1:0 \
             --disk pair.img,cache=writeback --memory 16 --guest disk -- verify seed=2 size=65536",
        );
        output.succeeds().unwrap();
        assert!(stored.run("replay --show verify.log").contains("disk: verified 30 operations, ok"));
        assert_eq!(metadata().disk, before.disk);
        assert_eq!((claim(2).generation, claim(2).host_name.as_str()), (2, "gamma"));
    }
}

#[test]
fn a_volume_has_its_blocks_and_its_snapshot() {
    for stored in stored_since("0.2") {
        let stored = stored.with_arbiter("catalogue");
        let _node = stored.start_node("node");
        stored.run_when_ready("volume status data");
        assert!(stored.run("volume list").contains("data@first"));
        for (export, copy) in [("data", "volume.img"), ("data@first", "first.img")] {
            stored.run(&format!("volume export {export} {copy}"));
            let output =
                stored.run(&format!("run --disk {copy},cache=writeback --guest disk -- verify seed=3 size=65536"));
            assert!(output.contains("disk: verified 30 operations, ok"), "{export}: {output}");
        }
    }
}

#[test]
fn a_mark_tells_a_disk_from_its_earlier_image() {
    for stored in stored_since("0.8") {
        let stored = stored.with_arbiter("marked/catalogue");
        let older = stored.start_node("marked/older-node");
        older.hears("that the volume waits", |line| line.contains("is older than").then_some(())).unwrap();
        drop(older);
        let _node = stored.start_node("marked/node");
        stored.run_when_ready("volume export data marked.img");
        let output = stored.run("run --disk marked.img,cache=writeback --guest disk -- verify seed=5 size=65536");
        assert!(output.contains("disk: verified 30 operations, ok"), "{output}");
    }
}

#[test]
fn a_root_image_runs_on_this_kernel() {
    for release in RELEASES.iter().filter(|release| release.has_store) {
        let output = release.unpack(None).run("run --root root.img -- /program");
        assert!(output.contains("from the root image"), "{output}");
    }
}

#[test]
fn a_snapshot_has_its_early_writes() {
    for stored in stored_since("0.5") {
        let state = snapshot::skip(&mut LogReader::open(&stored.path("early.snapshot")).unwrap()).unwrap().unwrap();
        assert!(!state.machine.devices.early_writes().is_empty());
    }
}

#[test]
fn increments_count_as_snapshots() {
    for stored in stored_since("0.4") {
        let stored = stored.with_arbiter("catalogue");
        let _node = stored.start_node("node");
        let history = stored.run_when_ready("history logged --json");
        assert!(history.lines().count() >= 4, "two whole snapshots, and two increments: {history}");
    }
}
