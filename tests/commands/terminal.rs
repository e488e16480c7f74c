//! Tests that `lockstep` behaves in a shell like other programs. It ends at the end of its input or when its output is
//! closed, reports files that it cannot write, and ends cleanly on signals. It never loses files or leaves temporary
//! ones behind, and it reports what it waits for.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use lockstep_testbed::ensemble::Port;
use nix::sys::signal::Signal;
use support::recording::process::{self, lockstep, path, spawn, text};
use support::{eventually, lockstep_path};

/// Runs `lockstep` with this input.
fn piped(arguments: &[&str], input: &[u8]) -> Output {
    let mut child = start(arguments, Stdio::piped());
    let mut stdin = child.stdin.take().expect("a pipe");
    stdin.write_all(input).expect("it reads");
    drop(stdin);
    child.wait_with_output().expect("its output")
}

fn start(arguments: &[&str], stdin: Stdio) -> Child {
    let mut command = Command::new(lockstep_path());
    command.args(arguments).stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().expect("lockstep starts")
}

/// A short recording.
fn recording(directory: &Path) -> std::path::PathBuf {
    let log = directory.join("a.log");
    let output = piped(&["record", "--log", path(&log)], b"echo one\necho two");
    assert!(output.status.success(), "{}", text(&output));
    log
}

#[test]
fn a_guest_is_told_of_the_end_of_its_input() {
    // All input before the end of the file counts, even if the guest is busy. The last line needs no newline.
    let output = piped(&["run"], b"count 20 10\necho the last line");
    let told = String::from_utf8_lossy(&output.stdout).replace('\r', "");
    assert!(
        output.status.success() && told.contains("\n20\n") && told.contains("\nthe last line\n"),
        "{}",
        text(&output)
    );
    // The same with much input.
    let lines: String =
        (0..200).map(|line| format!("echo line {line} of many, each of them typed while the guest counts\n")).collect();
    let output = piped(&["run"], format!("count 20 10\n{lines}").as_bytes());
    assert!(output.status.success() && text(&output).contains("\nline 199 of many"), "{}", text(&output));
    // A guest that does not read input runs until it ends by itself.
    let output = piped(&["run", "--guest", "compute", "--", "1"], b"");
    assert!(output.status.success() && text(&output).contains("compute done"), "{}", text(&output));
}

#[test]
fn a_recording_ends_with_its_input_and_is_complete() {
    let directory = tempfile::tempdir().expect("a directory");
    let log = recording(directory.path());
    let output = lockstep(&["replay", "--show", path(&log)]);
    let told = text(&output);
    assert!(output.status.success() && told.contains("two") && !told.contains("incomplete"), "{told}");
}

/// The number of the first output entry in a log.
fn first_output(log: &Path) -> String {
    let output = lockstep(&["log", "--json", "--only", "output", "--count", "1", path(log)]);
    let entry: serde_json::Value =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output)));
    entry["entry"].to_string()
}

/// The examples for users work: `log` shows entries, and `replay --tamper` shows how a divergence is found.
#[test]
fn a_log_teaches() {
    let directory = tempfile::tempdir().expect("a directory");
    let log = recording(directory.path());
    let before = std::fs::read(&log).expect("the log");
    let output = lockstep(&["log", "--text", path(&log)]);
    let told = text(&output);
    assert!(
        output.status.success() && told.contains("\"one\\r\\n\"") && told.contains(" end the guest ended"),
        "{told}"
    );
    let number = first_output(&log);
    let output = lockstep(&["replay", "--tamper", &number, path(&log)]);
    let told = text(&output);
    assert_eq!(output.status.code(), Some(3), "{told}");
    assert!(told.contains(&format!("changed entry {number} from output ")), "{told}");
    assert!(told.contains(&format!("diverged at entry {number}, ")), "{told}");
    let output = lockstep(&["replay", "--tamper", "1000000", path(&log)]);
    assert!(output.status.code() == Some(1) && text(&output).contains("no entry 1000000"), "{}", text(&output));
    assert!(std::fs::read(&log).expect("the log") == before, "it is as it was");
}

#[test]
fn a_reader_that_leaves_is_no_error() {
    let directory = tempfile::tempdir().expect("a directory");
    let log = recording(directory.path());
    let other = directory.path().join("b.log");
    for arguments in [
        &["log", path(&log)][..],
        &["log", "--json", path(&log)],
        &["log", "--summary", path(&log)],
        &["log", "--text", path(&log)],
        &["replay", path(&log)],
        &["replay", "--show", path(&log)],
        &["run", "--guest", "list"],
        &["bench", "--list"],
        &["completions", "bash"],
        &["--help"],
        &["run", "--guest", "ticker"],
        &["record", "--guest", "ticker", "--log", path(&other)],
    ] {
        let mut child = start(arguments, Stdio::null());
        drop(child.stdout.take());
        let output = child.wait_with_output().expect("its end");
        let told = text(&output);
        assert!(output.status.success(), "{arguments:?}: {told}");
        assert!(!told.contains("panicked") && !told.contains("Broken pipe"), "{arguments:?}: {told}");
    }
    let output = lockstep(&["replay", path(&other)]);
    assert!(output.status.success() && !text(&output).contains("incomplete"), "{}", text(&output));
    // The exit status is right even if nobody reads the output, and a closed stderr does not matter.
    let mut child = start(&["replay", "--tamper", &first_output(&log), path(&log)], Stdio::null());
    drop((child.stdout.take(), child.stderr.take()));
    assert_eq!(child.wait().expect("its end").code(), Some(3));
}

#[test]
fn a_full_disk_is_blamed_on_the_output() {
    let directory = tempfile::tempdir().expect("a directory");
    let log = recording(directory.path());
    for arguments in [&["log", path(&log)][..], &["replay", path(&log)], &["replay", "--show", path(&log)], &["--help"]]
    {
        let full = File::options().write(true).open("/dev/full").expect("a full device");
        let output = Command::new(lockstep_path()).args(arguments).stdout(full).output().expect("it runs");
        let told = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}: {told}");
        assert!(told.starts_with("lockstep: cannot write to standard output: No space left"), "{arguments:?}: {told}");
    }
}

#[test]
fn every_signal_ends_a_recording_in_an_orderly_way() {
    let directory = tempfile::tempdir().expect("a directory");
    for signal in [Signal::SIGHUP, Signal::SIGTERM, Signal::SIGINT] {
        let log = directory.path().join(signal.as_str());
        let mut command = Command::new("env");
        // These tests may run under `nohup`, which ignores SIGHUP. The recording would inherit that.
        command.args(["--default-signal=HUP", lockstep_path()]);
        command.args(["record", "--detached", "--guest", "ticker", "--log", path(&log)]);
        let recorder = spawn(command);
        eventually("the recording", || std::fs::metadata(&log).is_ok_and(|log| log.len() > 0).then_some(()));
        recorder.signal(signal);
        let output = recorder.output().unwrap();
        assert!(text(&output).contains("recorded "), "{signal}: {}", text(&output));
        let output = lockstep(&["replay", path(&log)]);
        assert!(output.status.success() && !text(&output).contains("incomplete"), "{signal}: {}", text(&output));
    }
}

/// The thread that is to act on the signal hangs in a system call: it opens a pipe that nobody reads.
#[test]
fn a_signal_ends_a_process_that_hangs() {
    let directory = tempfile::tempdir().expect("a directory");
    let pipe = directory.path().join("pipe");
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).expect("a pipe");
    let hanging = || {
        let process = process::start(&["record", "--detached", "--guest", "idle", "--overwrite", "--log", path(&pipe)]);
        eventually("it catches SIGTERM", || {
            let status = std::fs::read_to_string(format!("/proc/{}/status", process.pid())).ok()?;
            let caught =
                u64::from_str_radix(status.lines().find_map(|line| line.strip_prefix("SigCgt:\t"))?, 16).ok()?;
            (caught >> (Signal::SIGTERM as i32 - 1) & 1 == 1).then_some(())
        });
        process
    };
    let (once, again) = (hanging(), hanging());
    once.signal(Signal::SIGTERM);
    eventually("a further signal ends it", || {
        again.signal(Signal::SIGINT);
        again.has_ended().then_some(())
    });
    for (process, status, has_waited) in [(again, 130, false), (once, 143, true)] {
        let output = process.output().unwrap();
        let end = (output.status.code(), text(&output).contains("no orderly end"));
        assert_eq!(end, (Some(status), has_waited), "{}", text(&output));
    }
}

/// `nohup` starts programs with SIGHUP ignored, and lockstep must not change that.
#[test]
fn nohup_outlives_its_terminal() {
    let mut command = Command::new("nohup");
    command.args([lockstep_path(), "run", "--detached", "--guest", "ticker"]);
    let guest = spawn(command);
    guest.hears("that it runs", |line| line.contains("runs detached").then_some(())).unwrap();
    let mask = |status: &str, name: &str| {
        let mask = status.lines().find_map(|line| line.strip_prefix(name)).expect("a mask of signals");
        u64::from_str_radix(mask.trim(), 16).expect("a number")
    };
    let has = |mask: u64, signal: Signal| mask >> (signal as i32 - 1) & 1 == 1;
    let status = std::fs::read_to_string(format!("/proc/{}/status", guest.pid())).expect("it runs");
    assert!(
        has(mask(&status, "SigCgt:"), Signal::SIGTERM) && has(mask(&status, "SigIgn:"), Signal::SIGHUP),
        "{status}"
    );
    guest.signal(Signal::SIGTERM);
    guest.output().unwrap();
}

#[test]
fn files_are_neither_lost_nor_read_without_end() {
    let directory = tempfile::tempdir().expect("a directory");
    let log = recording(directory.path());
    let before = std::fs::read(&log).expect("the log");
    let output = piped(&["record", "--log", path(&log)], b"");
    assert_eq!(output.status.code(), Some(1), "{}", text(&output));
    assert!(text(&output).contains("exists already") && text(&output).contains("--overwrite"), "{}", text(&output));
    assert!(std::fs::read(&log).expect("the log") == before, "it is as it was");
    let output = piped(&["record", "--overwrite", "--log", path(&log)], b"");
    assert!(output.status.success(), "{}", text(&output));
    let output = lockstep(&["run", "--guest", "/dev/zero"]);
    assert!(output.status.code() == Some(1) && text(&output).contains("/dev/zero is too large"), "{}", text(&output));
}

/// A backup keeps a copy of the log in case it diverges. The copy is removed however the backup ends.
#[test]
fn a_killed_backup_leaves_nothing_behind() {
    let directory = tempfile::tempdir().expect("a directory");
    let temporary = directory.path().join("tmp");
    std::fs::create_dir(&temporary).expect("a directory");
    let start = |arguments: &[&str]| {
        let mut command = Command::new(lockstep_path());
        command.args(arguments).args(["--name", "vm", "--control", "127.0.0.1:0", "--arbiter", path(directory.path())]);
        command.env("TMPDIR", &temporary);
        spawn(command)
    };
    let mut primary = start(&["primary", "--guest", "ticker", "--channel", "127.0.0.1:0"]);
    let mut backup = start(&["backup", "--primary", &primary.channel().unwrap()]);
    let console = backup.control().unwrap();
    eventually("a standby that follows", || {
        text(&lockstep(&["status", &console])).contains("standby, following").then_some(())
    });
    backup.kill();
    let left: Vec<_> = std::fs::read_dir(&temporary).expect("a directory").collect();
    primary.kill();
    assert!(left.is_empty(), "{left:?}");
}

/// Stop it as soon as there are temporary files.
#[test]
fn a_demo_that_is_stopped_cleans_up() {
    let temporary = tempfile::tempdir().expect("a directory");
    let is_empty = || std::fs::read_dir(temporary.path()).expect("a directory").next().is_none();
    let mut command = Command::new(lockstep_path());
    command.args(["demo", "--count", "10000"]).env("TMPDIR", temporary.path());
    let process = spawn(command);
    eventually("its directory", || (!is_empty()).then_some(()));
    process.signal(Signal::SIGTERM);
    let output = process.output().unwrap();
    assert!(output.status.code() == Some(143) && is_empty(), "{}", text(&output));
}

#[test]
fn no_escape_codes_where_they_are_not_wanted() {
    let mut child = start(&["demo", "--count", "10"], Stdio::null());
    let mut told = String::new();
    child.stdout.take().expect("a pipe").read_to_string(&mut told).expect("text");
    assert!(child.wait().expect("its end").success(), "{told}");
    assert!(told.contains("── kill -9") && !told.contains('\x1b'), "{told:?}");
}

/// Every process that waits reports what it waits for: both hosts of a pair, an arbiter, an agent, a console. Each
/// ends by itself on a signal.
#[test]
fn nobody_waits_in_silence() {
    let directory = tempfile::tempdir().expect("a directory");
    let inside = |name: &str| path(&directory.path().join(name)).to_owned();
    // A port on which nothing listens.
    let port = Port::reserve().expect("a port");
    let nobody = port.address();
    let (ensemble, peers) = (format!("zk://{nobody}"), format!("1=127.0.0.1:0,2={nobody}"));
    let (arbiter, data) = (path(directory.path()).to_owned(), inside("data"));
    let pair = ["--name", "vm", "--arbiter", &arbiter, "--control", "127.0.0.1:0"];
    let waiting = [
        ([&["primary", "--channel", "127.0.0.1:0"], &pair[..]].concat(), "waiting for a standby, to start the guest"),
        ([&["backup", "--primary", &nobody], &pair[..]].concat(), "Connection refused"),
        (vec!["arbiter", "--id", "1", "--peers", &peers, "--client", "127.0.0.1:0", "--data", &data], "(number 2 at "),
        (vec!["agent", "--arbiter", &ensemble, "--data", &data], "waiting for the cluster: "),
        (vec!["console", &nobody, "--wait", "3600"], "waiting for the machine; "),
    ];
    for (process, says) in waiting.map(|(arguments, says)| (process::start(&arguments), says)) {
        process.hears(says, |line| (line.contains("waiting for ") && line.contains(says)).then_some(())).unwrap();
        process.signal(Signal::SIGTERM);
        let output = process.output().unwrap();
        assert!(!text(&output).contains("no orderly end"), "{}", text(&output));
    }
}

/// In Debian's `/etc/hosts`, the host's own name is 127.0.1.1, which other hosts cannot reach.
#[test]
fn a_name_that_only_this_host_understands_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    let hosts = directory.path().join("hosts");
    std::fs::write(&hosts, "127.0.0.1 localhost\n127.0.1.1 host-a\n").expect("a file");
    let arbiter = path(directory.path());
    for (arguments, option) in [
        (
            &["primary", "--name", "vm", "--arbiter", arbiter, "--control", "127.0.0.1:0", "--channel", "host-a:0"][..],
            "--channel",
        ),
        (&["backup", "--name", "vm", "--arbiter", arbiter, "--control", "host-a:0"], "--control"),
        (&["run", "--control", "host-a:0"], "--control"),
        (&["arbiter", "--id", "1", "--peers", "1=host-a:7710,2=host-b:7710"], "--listen-peers"),
    ] {
        let mut command = Command::new("unshare");
        let script = "mount --bind \"$0\" /etc/hosts && exec \"$@\"";
        command.args(["--mount", "sh", "-c", script, path(&hosts), lockstep_path()]).args(arguments);
        let output = spawn(command).output().unwrap();
        let told = text(&output);
        assert_eq!(output.status.code(), Some(1), "{told}");
        assert!(told.contains("`host-a` is 127.0.1.1") && told.contains(&format!("{option} 0.0.0.0:")), "{told}");
    }
}
