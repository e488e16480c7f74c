//! Tests that a Linux guest which only waits causes no work, and misses nothing.

use std::time::Duration;

use lockstep_hypervisor::status::Status;
use lockstep_testbed::pair::words;
use support::linux::busybox_image;
use support::pair::{Pair, Setup};

fn count(status: &Status, kind: &str) -> u64 {
    status.log_kinds.iter().find(|total| total.kind == kind).map_or(0, |total| total.entries)
}

#[test]
fn it_gets_no_ticks_and_no_digests_and_its_timer_outlives_the_primary() {
    let files = tempfile::tempdir().unwrap();
    let script = "echo ready; read line; echo asleep; busybox sleep 3; echo awake; read line";
    let image = busybox_image(files.path(), "image", &[("script", script)]);
    let mut pair = Pair::start(&Setup { memory_mib: 272, ..Setup::program(image, words("/bin/sh /script")) });
    let console = pair.console();
    console.shows("ready");
    let counts = || pair.says(0, "its log", |status| Some([count(status, "tick"), count(status, "digest")]));
    let mut last = counts();
    assert!(last[0] > 0);
    support::eventually("a second passes without either", || {
        std::thread::sleep(Duration::from_secs(1));
        (std::mem::replace(&mut last, counts()) == last).then_some(())
    });

    console.type_bytes(b"\n");
    console.shows("asleep");
    pair.says(0, "a digest of that work", |status| (count(status, "digest") > last[1]).then_some(()));
    pair.kill(0);
    console.shows("awake");
}
