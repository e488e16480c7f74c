//! Tests what every Linux program meets: timers, the clock and random bytes. Each run is recorded, and replays.

use std::fs;
use std::process::{Command, Output, Stdio};
use std::time::UNIX_EPOCH;

use lockstep_machine::log::describe::Kind;
use lockstep_machine::log::file::LogReader;
use lockstep_testbed::process;
use tempfile::TempDir;

const TICK_NS: u128 = 10_000_000;

/// A recording of one part of `programs/basics.c`.
struct Recording {
    directory: TempDir,
    output: String,
    reports: String,
}

fn lockstep(directory: &TempDir, line: &str) -> Output {
    let output = process::lockstep(line.split(' ')).current_dir(directory).stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    output
}

impl Recording {
    fn of(part: &str, options: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("root")).unwrap();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guests/programs/basics.c");
        let gcc = ["-w", "-static", "-o", "root/basics", source];
        assert!(Command::new("gcc").args(gcc).current_dir(&directory).status().expect("gcc is installed").success());
        lockstep(&directory, "image make root.img root");
        let record = format!("record --log log --digest-interval 5 --root root.img{options} -- /basics {part}");
        let Output { stdout, stderr, .. } = lockstep(&directory, &record);
        assert!(lockstep(&directory, "replay --root root.img log").stdout.starts_with(b"equivalent"));
        Recording { directory, output: String::from_utf8(stdout).unwrap(), reports: String::from_utf8(stderr).unwrap() }
    }

    fn numbers(&self) -> Vec<u128> {
        self.output.split_whitespace().map(|word| word.parse().unwrap()).collect()
    }

    fn kinds(&self) -> Vec<Kind> {
        let entries = LogReader::open(&self.directory.path().join("log")).unwrap();
        entries.map(|entry| entry.unwrap().body.kind()).collect()
    }
}

/// A busy host makes any sleep late, but not the shortest of a hundred.
#[test]
fn a_sleep_is_not_early_and_does_not_wait_for_a_tick() {
    let shortest = Recording::of("sleeps", "").numbers()[0];
    assert!((1_000_000..TICK_NS / 2).contains(&shortest), "{shortest}");
}

#[test]
fn the_clock_moves_between_ticks_and_never_ahead_of_the_host() {
    let [step, wall] = Recording::of("reads", "").numbers()[..] else { panic!("two numbers") };
    assert!(step < TICK_NS / 2, "{step}");
    assert!(wall <= UNIX_EPOCH.elapsed().unwrap().as_nanos());
}

#[test]
fn an_idle_guest_is_woken_less_often_than_it_ticks() {
    let kinds = Recording::of("idle", "").kinds();
    let asleep = kinds.split(|kind| *kind == Kind::Output).nth(1).unwrap();
    let count = |wanted| asleep.iter().filter(|kind| **kind == wanted).count();
    assert!(count(Kind::Tick) < 30 && count(Kind::Clock) < 30, "{asleep:?}");
}

#[test]
fn timers_of_100_ns_leave_the_program_its_time() {
    assert_eq!(Recording::of("timers", "").output, "1\n");
}

#[test]
fn only_the_seed_of_random_bytes_is_logged_and_each_copy_gets_its_own() {
    let recording = Recording::of("random", "");
    let kinds = recording.kinds();
    assert!(kinds.iter().filter(|kind| **kind == Kind::Entropy).count() < 100);
    let asleep = kinds.iter().position(|kind| *kind == Kind::Output).unwrap() + 1;
    lockstep(&recording.directory, &format!("replay --root root.img --until {asleep} --save snapshot log"));
    let copy = || String::from_utf8(lockstep(&recording.directory, "run --root root.img --from snapshot").stdout);
    let runs = [recording.output.clone(), copy().unwrap(), copy().unwrap()];
    let [a, b, c] = runs.each_ref().map(|run| run.split_once('\n').unwrap());
    assert!(a.0 == b.0 && a.0 == c.0 && a.1 != b.1 && a.1 != c.1 && b.1 != c.1, "{runs:?}");
}

#[test]
fn a_snapshot_warns_of_settings_for_its_program() {
    let settings =
        ["--env A=1", "--env-file /dev/null", "--workdir /", "--user 1", "--hostname h", "--strace", "--tmpfs /t"];
    for (command, setting) in
        ["run", "record --log log"].into_iter().flat_map(|it| settings.map(|setting| (it, setting)))
    {
        let words = format!("{command} --root root.img --from snapshot {setting}");
        let output = lockstep_testbed::process::lockstep(words.split(' ')).output().unwrap();
        // There is no such snapshot.
        crate::containers::failed(output.clone(), setting.split(' ').next().unwrap());
        crate::containers::failed(output, "--from");
    }
}

#[test]
fn a_trace_decodes_options_requests_and_messages() {
    let Recording { reports, .. } = Recording::of("traced", " --strace");
    for line in [
        "socket(AF_INET, SOCK_STREAM|SOCK_CLOEXEC, 0) = 3",
        "setsockopt(3, IPPROTO_TCP, TCP_NODELAY, [1], 4) = 0",
        "getsockopt(3, SOL_SOCKET, SO_TYPE, [1], ",
        r#"sendmsg(4, {iov=["hello"], control=[{SOL_SOCKET, SCM_RIGHTS, [3]}]}, MSG_NOSIGNAL) = 5"#,
        "ioctl(5, FIONREAD, [5]) = 0",
        r#"recvmsg(5, {iov=["hello"], control=[{SOL_SOCKET, SCM_RIGHTS, [6]}]}, 0) = 5"#,
        "bpf() = -1 ENOSYS",
        "basics called unsupported system call 321 (bpf)",
    ] {
        assert!(reports.contains(line), "no `{line}` in\n{reports}");
    }
}

#[test]
fn the_probes_of_common_libraries_cause_no_warning() {
    let Recording { output, reports, .. } = Recording::of("probes", "");
    assert_eq!(output, "000003e8 00000040 000f4240 3b9aca00\n");
    assert!(!reports.contains("unsupported"), "{reports}");
}
