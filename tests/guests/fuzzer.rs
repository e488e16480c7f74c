//! Tests that no program stops the machine: a fuzzer (`fuzzer/`) makes random system calls in a guest without a network
//! card, on files in memory and on a disk. The run is recorded, and must replay as equivalent.
//!
//! `LOCKSTEP_SECONDS` sets each test's duration (`scripts/campaign system-calls`), and `LOCKSTEP_SEED` the calls.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use lockstep_testbed::process::lockstep;
use support::count_from;

/// The longest run of one guest. Root's calls wear it out, and a short log is quick to replay.
const GUEST_SECONDS: u64 = 20;
/// The fuzzer prints a line every second. Without one for so long, the kernel is frozen.
const FROZEN_AFTER: Duration = Duration::from_secs(90);

#[track_caller]
fn succeed(command: &mut Command) {
    let output = command.stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Makes a root image with the fuzzer.
fn build(at: &Path) {
    fs::create_dir(at.join("root")).unwrap();
    let files = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guests/fuzzer")).unwrap();
    let files = files.map(|entry| entry.unwrap().path()).filter(|path| path.extension().is_some_and(|it| it == "c"));
    // The stack protector needs thread-local data, which random calls may take away.
    let flags = ["-O1", "-static", "-fno-stack-protector", "-o", "root/fuzzer"];
    succeed(Command::new("gcc").args(flags).args(files).current_dir(at));
    succeed(lockstep(["image", "make", "root.img", "root"]).current_dir(at));
}

/// Records one guest. Returns the fuzzer's numbers of rounds, of calls, of those that have succeeded, and of shortages
/// of memory.
fn record(at: &Path, seed: u64, seconds: u64, memory: &str) -> Result<[u64; 4], String> {
    for old in ["disk.img", "disk.img.lockstep", "run.log"] {
        let _ = fs::remove_file(at.join(old));
    }
    File::create(at.join("disk.img")).unwrap().set_len(32 << 20).unwrap();
    succeed(Command::new("/usr/sbin/mke2fs").args(["-q", "-t", "ext4", "disk.img"]).current_dir(at));
    let options = "record --log run.log --digest-interval 1000 --memory 272 --root root.img --disk disk.img";
    let mut host = lockstep(format!("{options} -- /fuzzer {seed} {seconds} {memory} /tmp /data").split(' '));
    let errors = File::create(at.join("errors.txt")).unwrap();
    let mut host = host.current_dir(at).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors).spawn().unwrap();
    let (output, (sender, lines)) = (BufReader::new(host.stdout.take().unwrap()), mpsc::channel());
    std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    let mut last = String::new();
    let is_frozen = loop {
        match lines.recv_timeout(FROZEN_AFTER) {
            Ok(line) => last = line,
            Err(error) => break error == RecvTimeoutError::Timeout,
        }
    };
    if is_frozen {
        host.kill().unwrap();
    }
    let status = host.wait().unwrap();
    let numbers: Vec<u64> = last.split(' ').filter_map(|word| word.parse().ok()).collect();
    numbers.try_into().ok().filter(|_| status.success() && last.starts_with("done")).ok_or_else(|| {
        let errors = String::from_utf8_lossy(&fs::read(at.join("errors.txt")).unwrap()).into_owned();
        let end: Vec<&str> = errors.lines().skip(errors.lines().count().saturating_sub(5)).collect();
        let what = if is_frozen { "is frozen".into() } else { format!("has ended with {status}") };
        format!("the guest {what} after `{last}`:\n{}", end.join("\n"))
    })
}

fn replay(at: &Path) -> Result<(), String> {
    let output = lockstep(["replay", "run.log"]).current_dir(at).stdin(Stdio::null()).output().unwrap();
    let (said, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let is_equivalent = output.status.success() && said.starts_with("equivalent") && !said.contains(" 0 digests");
    if is_equivalent { Ok(()) } else { Err(format!("the replay is not equivalent: {said}{errors}")) }
}

/// `fuzzer/main.c` has the values of `memory`.
fn fuzz(memory: &str) {
    let directory = tempfile::tempdir().unwrap();
    build(directory.path());
    let (mut seed, mut left) = (count_from("LOCKSTEP_SEED", 1), count_from("LOCKSTEP_SECONDS", 2));
    while left > 0 {
        let seconds = left.min(GUEST_SECONDS);
        println!("LOCKSTEP_SEED={seed}");
        let run = record(directory.path(), seed, seconds, memory)
            .and_then(|counts| replay(directory.path()).map(|()| counts));
        let [rounds, calls, successes, shortages] = match run {
            Ok(counts) => counts,
            Err(error) => panic!("{error}\n`lockstep replay run.log --strace` in {:?} shows why", directory.keep()),
        };
        println!("{calls} calls in {rounds} rounds, of which {successes} succeeded; {shortages} shortages");
        assert!(shortages > 0 || memory == "ample", "memory was never {memory}");
        assert!(successes > calls / 20, "the calls get past the first checks");
        (seed, left) = (seed + rounds, left - seconds);
    }
}

#[test]
fn random_system_calls_neither_panic_nor_freeze_the_kernel() {
    fuzz("ample");
}

#[test]
fn random_system_calls_survive_failing_allocations() {
    fuzz("failing");
}

#[test]
fn random_system_calls_survive_exhausted_memory() {
    fuzz("scarce");
}
