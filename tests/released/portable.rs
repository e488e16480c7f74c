//! Portable guests, which an emulated AMD processor has recorded, replay and continue on this host.

use std::fs;

use lockstep_image::erofs;
use lockstep_machine::log::file::LogReader;
use lockstep_testbed::process::Process;
use support::console::Console;

use crate::stored::stored_since;

const GREETING: &str = "from the rewritten image\n";

fn console_of(host: &Process) -> Console {
    Console::attach(&[host.address("console").unwrap()], None)
}

#[test]
fn a_recording_replays_and_a_snapshot_continues() {
    for stored in stored_since("0.6") {
        assert_eq!(LogReader::open(&stored.path("portable.log")).unwrap().revision(), stored.release.revision);
        let result = &stored.json("replay --json portable.log --root rewritten.img")[0];
        assert!(result["equivalent"] == true && result["complete"] == true, "{result}");
        assert!(result["digests"].as_u64() > Some(0), "{result}");

        let host = stored.start("run --detached --from portable.snapshot --root rewritten.img --control 127.0.0.1:0");
        let console = console_of(&host);
        console.type_bytes(b"?\n");
        console.shows(&format!("1 one\n{GREETING}2 ?\n"));
    }
}

#[test]
fn a_rewritten_image_runs_on_this_kernel() {
    for stored in stored_since("0.6") {
        let image = fs::read(stored.path("rewritten.img")).unwrap();
        assert!(image.len() > erofs::file_system(&image).len() + 4096, "its appendix has more than the index's page");
        assert_eq!(stored.run("run --root rewritten.img -- /program"), GREETING);
    }
}

/// The backup that has cut the log printed another greeting, which nobody has seen.
#[test]
fn a_restore_replays_a_machine_log_up_to_its_cut_and_continues() {
    for stored in stored_since("0.6") {
        let stored = stored.with_arbiter("cut-catalogue");
        let _node = stored.start_node("cut-node");
        let ports = "--control 127.0.0.1:0 --channel 127.0.0.1:0";
        let host = stored.start(&format!("restore cut --host gamma --replace --root rewritten.img {ports}"));
        host.hears("that it has met the cut", |line| line.contains("cut the log").then_some(())).unwrap();
        let console = console_of(&host);
        console.type_bytes(b"three\n");
        console.shows(&format!("1 one\n{GREETING}2 ?\n3 three\n"));
    }
}
