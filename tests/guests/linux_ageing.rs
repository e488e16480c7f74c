//! Tests what a Linux guest meets only after a long time, or with much data. Each program in `programs/ageing` asserts
//! what holds on Linux. `LOCKSTEP_ROUNDS` multiplies the repetitions of `families.c`.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use support::lockstep_path;

/// The command that runs a program with the least memory, and with an empty volume at `/data`.
fn guest(directory: &Path, code: &str, options: &[&str]) -> Command {
    let image = support::linux::compiled_image(directory, &[include_str!("programs/ageing/prelude.h"), code].concat());
    let format = "-q -t ext4 -b 4096 -N 20000 disk 128M".split(' ');
    assert!(Command::new("/usr/sbin/mke2fs").args(format).current_dir(directory).output().unwrap().status.success());
    let mut command = Command::new(lockstep_path());
    command.args(["run", "--memory", "272", "--disk", "disk", "--root", &image]).args(options);
    command.args(["--", "/program"]).current_dir(directory).stdin(Stdio::null());
    command
}

fn passes(code: &str) {
    let directory = tempfile::tempdir().unwrap();
    let output = guest(directory.path(), code, &[]).output().unwrap();
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
}

#[test]
fn the_kernels_memory_levels_off_under_each_family_of_system_calls() {
    let rounds = support::count_from("LOCKSTEP_ROUNDS", 1);
    assert!(rounds > 0, "LOCKSTEP_ROUNDS is 0");
    passes(&format!("#define ROUNDS {rounds}L\n{}", include_str!("programs/ageing/families.c")));
}

#[test]
fn fragmentation_refuses_nothing_that_fits() {
    passes(include_str!("programs/ageing/fragmentation.c"));
}

#[test]
fn large_requests_with_little_memory_cause_no_panic() {
    passes(include_str!("programs/ageing/large_requests.c"));
}

#[test]
fn page_tables_are_freed_with_their_last_mapping() {
    passes(include_str!("programs/ageing/page_tables.c"));
}

#[test]
fn ended_waits_and_watches_take_no_memory() {
    passes(include_str!("programs/ageing/waiters.c"));
}

#[test]
fn readers_of_a_large_directory_keep_only_their_positions() {
    passes(include_str!("programs/ageing/directory.c"));
}

#[test]
fn code_that_is_changed_through_a_shared_mapping_is_rewritten_again() {
    passes(include_str!("programs/ageing/changed_code.c"));
}

#[test]
fn oom_score_adj_chooses_the_process_that_is_killed() {
    passes(include_str!("programs/ageing/oom_score.c"));
}

#[test]
fn a_loopback_connection_replaces_one_in_time_wait_with_its_first_syn() {
    passes(include_str!("programs/ageing/time_wait.c"));
}

#[test]
fn timers_of_the_wall_clock_follow_its_step_after_a_pause() {
    let directory = tempfile::tempdir().unwrap();
    let control = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let mut command = guest(directory.path(), include_str!("programs/ageing/wall_clock.c"), &["--control", &control]);
    let mut running = command.stdout(Stdio::piped()).spawn().unwrap();
    for line in BufReader::new(running.stdout.take().unwrap()).lines() {
        println!("{}", line.unwrap());
        // The program gives the verdict, and may end before `resume` has its answer.
        Command::new(lockstep_path()).args(["pause", &control]).status().unwrap();
        std::thread::sleep(Duration::from_secs(2));
        Command::new(lockstep_path()).args(["resume", &control]).status().unwrap();
    }
    assert!(running.wait().unwrap().success());
}

#[test]
fn a_full_file_cache_keeps_recently_used_files_and_writes_through_mappings() {
    passes(include_str!("programs/ageing/mapped_writes.c"));
}

#[test]
fn thousands_of_files_stay_cached_until_memory_is_short() {
    passes(include_str!("programs/ageing/file_cache.c"));
}

#[test]
fn a_deleted_file_is_freed_with_its_last_user() {
    passes(include_str!("programs/ageing/orphans.c"));
}

#[test]
fn long_a_stalled_disk_with_a_full_queue_is_neither_an_error_nor_a_deadlock() {
    let directory = tempfile::tempdir().unwrap();
    let code = concat!(include_str!("programs/ageing/prelude.h"), include_str!("programs/ageing/full_queue.c"));
    let image = support::linux::compiled_image(directory.path(), code);
    let script = r#"PATH=$PATH:/usr/sbin; mkdir data; mkfifo output
        mke2fs -q -t ext4 disk 3G; mount -o loop,nobarrier disk data
        { read ready; fsfreeze -f data; trap 'fsfreeze -u data' EXIT; echo; sleep 5; } <output |
            XDG_DATA_HOME=$PWD/data "$@" -- /program 1<>output"#;
    let mut run = Command::new("unshare");
    run.args(["-m", "bash", "-ec", script, "bash", lockstep_path(), "run", "--memory", "300", "--root", &image]);
    run.args((0..100).map(|number| format!("--volume=v{number}:/v/{number}:size=16M")));
    let output = run.current_dir(&directory).output().unwrap();
    assert!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
}
