//! Takes the counters of a Linux guest across their wraps. Those of TCP/IP, the journal and virtio have their tests in
//! `guest/inet`, `guest/ext4` and `guest/virtio`.

use std::path::Path;

use lockstep_machine::machine::interface::EndReason;
use lockstep_machine::machine::root_image;
use support::linux::compiled_image;
use support::recording::machine::{Recording, read_log, record};
use support::recording::process::{lockstep, path, text};

const PRELUDE: &str = include_str!("programs/ageing/prelude.h");

fn passes(code: &str) {
    let directory = tempfile::tempdir().unwrap();
    let image = compiled_image(directory.path(), &[PRELUDE, code].concat());
    let output = lockstep(&["run", "-m", "272", "--root", &image, "--", "/program"]);
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn a_process_inherits_nothing_with_a_reused_number() {
    passes(include_str!("programs/wraps/process_ids.c"));
}

#[test]
fn identifiers_stay_distinct() {
    passes(include_str!("programs/wraps/identifiers.c"));
}

#[test]
fn clocks_and_timers_outlast_32_bits_of_milliseconds_and_of_ticks() {
    let directory = tempfile::tempdir().unwrap();
    let image = compiled_image(directory.path(), &[PRELUDE, include_str!("programs/wraps/uptime.c")].concat());
    let log = directory.path().join("log");
    // Only for its boot record.
    let output = lockstep(&["record", "-m", "272", "--log", path(&log), "--root", &image, "--", "/program", "0"]);
    assert!(output.status.success(), "{}", text(&output));
    root_image::open(Path::new(&image)).unwrap();
    let first = read_log(&log).0;
    for wrap_ms in [1 << 31, 1 << 32, 10 << 32, 100_u64 << 32] {
        let mut boot = first.clone();
        boot.command_line += &format!(" {wrap_ms}");
        let ran = record(&boot, &log, Recording { uptime_ns: (wrap_ms - 500) * 1_000_000, ..Recording::default() });
        assert_eq!(ran.end.unwrap(), EndReason::Exit(0), "at {wrap_ms} ms: {}", ran.screen);
    }
}
