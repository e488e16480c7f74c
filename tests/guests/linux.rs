//! Tests that unmodified Linux programs run in the guest, end as on Linux, replay with equal digests, and survive the
//! death of their host.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use lockstep_hypervisor::console_port::wire;
use lockstep_hypervisor::console_port::wire::ClientMessage;
use lockstep_machine::log::file::LogReader;
use lockstep_testbed::process::Process;
use nix::sys::signal::Signal;
use support::pair::{Pair, Setup};
use support::{eventually, lockstep_path};

/// Debian's static busybox, which contains a shell and its tools.
const BUSYBOX: &str = "/bin/busybox";

fn lockstep(arguments: &[&str]) -> Output {
    let mut command = Command::new(lockstep_path());
    // Use an empty cache of images, so that the tests do not depend on this host's.
    command.env("XDG_CACHE_HOME", std::env::temp_dir().join(format!("lockstep-linux-{}", std::process::id())));
    command.args(arguments).stdin(Stdio::null()).output().expect("lockstep runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace('\r', "")
}

/// Makes a root image with busybox.
pub fn image(directory: &Path) -> String {
    let root = directory.join("root");
    fs::create_dir_all(root.join("bin")).unwrap();
    fs::copy(BUSYBOX, root.join("bin/busybox")).expect("busybox-static is installed");
    for name in ["sh", "ls", "sort", "wc", "seq", "sleep", "cat", "kill"] {
        symlink("busybox", root.join("bin").join(name)).unwrap();
    }
    let image = directory.join("root.img").display().to_string();
    let made = lockstep(&["image", "make", &image, &root.display().to_string()]);
    assert!(made.status.success(), "{}", text(&made.stderr));
    image
}

#[test]
fn the_same_files_make_the_same_image() {
    let directory = tempfile::tempdir().unwrap();
    let first = fs::read(image(directory.path())).unwrap();
    let (root, again) = (directory.path().join("root"), directory.path().join("again.img"));
    let made = lockstep(&["image", "make", again.to_str().unwrap(), root.to_str().unwrap()]);
    assert!(made.status.success() && fs::read(again).unwrap() == first);
}

/// A script with pipes, subshells, signals, loops without system calls, and an exit status.
const SCRIPT: &str = r#"
seq 3 | sort -r
trap 'echo caught' USR1
kill -USR1 $$
i=0; while [ $i -lt 20000 ]; do i=$((i+1)); done; echo $i
(exit 3); echo $?
sleep 0.05 & wait $!
for n in 1 2 3 4 5 6 7 8 9 10; do ls /bin | wc -l; done | sort -u
exit 7"#;

#[test]
fn a_shell_script_replays_with_all_digests_equal() {
    let directory = tempfile::tempdir().unwrap();
    let image = image(directory.path());
    let log = directory.path().join("script.log").display().to_string();
    let record = ["record", "--digest-interval", "20", "--log", &log, "--root", &image];
    let recorded = lockstep(&[&record[..], &["--", "/bin/sh", "-c", SCRIPT]].concat());
    assert_eq!(recorded.status.code(), Some(7), "{}", text(&recorded.stderr));
    let said = text(&recorded.stdout);
    assert_eq!(said, "3\n2\n1\ncaught\n20000\n3\n9\n", "{}", text(&recorded.stderr));

    let replayed = lockstep(&["replay", "--root", &image, &log]);
    let result = text(&replayed.stdout);
    assert!(replayed.status.success() && result.starts_with("equivalent"), "{result}{}", text(&replayed.stderr));
    assert!(!result.contains(" 0 digests"), "nothing was compared: {result}");

    // The script goes on live from the middle of the recording.
    let middle = (LogReader::open(Path::new(&log)).unwrap().count() / 2).to_string();
    let snapshot = directory.path().join("snapshot").display().to_string();
    let saved = lockstep(&["replay", "--root", &image, "--until", &middle, "--save", &snapshot, &log]);
    assert!(saved.status.success(), "{}", text(&saved.stderr));
    let went_on = lockstep(&["run", "--root", &image, "--from", &snapshot]);
    assert_eq!(went_on.status.code(), Some(7), "{}", text(&went_on.stderr));
    assert!(said.ends_with(&text(&went_on.stdout)) && !went_on.stdout.is_empty(), "{}", text(&went_on.stdout));

    // The replay finds the image by its digest, as long as the image exists.
    let found = lockstep(&["replay", &log]);
    assert!(text(&found.stdout).starts_with("equivalent"), "{}", text(&found.stderr));
    fs::remove_file(image).unwrap();
    let refused = lockstep(&["replay", &log]);
    assert!(text(&refused.stderr).contains("--root"), "the missing image is named: {}", text(&refused.stderr));
}

#[test]
fn a_program_of_this_host_needs_no_image() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("words"), "one\ntwo\n").unwrap();
    let cache = tempfile::tempdir().unwrap();
    let lockstep = |arguments: &[&str]| {
        let mut command = Command::new(lockstep_path());
        command.args(arguments).current_dir(&directory).env("XDG_CACHE_HOME", cache.path());
        command.env("COLOUR", "blue").stdin(Stdio::null()).output().expect("lockstep runs")
    };
    let script = "wc -l words; echo $COLOUR; pwd; exit 5";
    let program = ["--env", "COLOUR", "--", BUSYBOX, "sh", "-c", script];
    let recorded = lockstep(&[&["record", "--log", "x.log"][..], &program].concat());
    assert_eq!(recorded.status.code(), Some(5), "{}", text(&recorded.stderr));
    let here = directory.path().canonicalize().unwrap();
    assert_eq!(text(&recorded.stdout), format!("2 words\nblue\n{}\n", here.display()));
    let replayed = lockstep(&["replay", "x.log"]);
    assert!(text(&replayed.stdout).starts_with("equivalent"), "{}", text(&replayed.stderr));
}

#[test]
fn a_file_is_added_before_a_program_of_its_name() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("test"), "mine\n").unwrap();
    let mut command = Command::new(lockstep_path());
    command.args(["run", "--add", "test", "--", BUSYBOX, "sh", "-c", "cat test"]).current_dir(&directory);
    // Files in a home directory are only included if they are named.
    command.env("HOME", directory.path()).stdin(Stdio::null());
    let ran = command.output().expect("lockstep runs");
    assert_eq!(text(&ran.stdout), "mine\n", "{}", text(&ran.stderr));
}

#[test]
fn a_replay_shows_system_calls_that_were_recorded_without_tracing() {
    let directory = tempfile::tempdir().unwrap();
    let image = image(directory.path());
    let log = directory.path().join("log").display().to_string();
    let program = ["--root", &image, "--", "/bin/busybox", "sh", "-c", "ls /bin/sh | cat; echo said >/tmp/x; exit 3"];
    let recorded = lockstep(&[&["record", "--digest-interval", "20", "--log", &log], &program[..]].concat());
    assert_eq!(recorded.status.code(), Some(3), "{}", text(&recorded.stderr));

    let replayed = lockstep(&["replay", "--strace", "--root", &image, &log]);
    let (result, calls) = (text(&replayed.stdout), text(&replayed.stderr));
    assert!(result.starts_with("equivalent") && !result.contains(" 0 digests"), "{result}{calls}");
    for call in [
        r#" [1] openat(AT_FDCWD, "/tmp/x", O_WRONLY|O_CREAT|O_TRUNC, 0666) = 3"#,
        r#" [1] write(1, "said\n", 5) = 5"#,
        r#" [3] execve("/proc/self/exe", ["cat"], "#,
        r#" [3] read(0, "/bin/sh\n", "#,
        " [1] exit_group(3) = ?",
    ] {
        assert!(calls.contains(call), "no `{call}` in\n{calls}");
    }

    let traced = lockstep(&[&["run", "--strace=exit_group"], &program[..]].concat());
    let calls = text(&traced.stderr);
    assert!(calls.contains(" [1] exit_group(3) = ?") && !calls.contains(" write("), "{calls}");
}

/// Starts a machine with a script in the background, and waits until the script is ready. Returns the process and its
/// console address.
fn started(image: &str, script: &str) -> (Process, String) {
    let arguments = ["run", "--detached", "--root", image, "--", "/bin/sh", "-c", script].map(str::to_owned);
    let host = Process::lockstep("host", None, &arguments).unwrap();
    let address = host.address("console").unwrap();
    eventually("the script is ready", || {
        let seen = lockstep(&["console", "--eof-quit", &address]);
        text(&seen.stdout).contains("ready").then_some(())
    });
    (host, address)
}

const OBEDIENT: &str = "trap 'exit 4' TERM; echo ready; while :; do sleep 0.1; done";
const DEAF: &str = "trap '' TERM; echo ready; while :; do sleep 0.1; done";

#[test]
fn who_stops_a_machine_asks_its_program_first() {
    let directory = tempfile::tempdir().unwrap();
    let image = image(directory.path());
    let (mut host, address) = started(&image, OBEDIENT);
    let stopped = lockstep(&["stop", &address]);
    assert!(stopped.status.success(), "{}", text(&stopped.stderr));
    assert_eq!(host.ends().unwrap().code(), Some(4));

    let (mut host, address) = started(&image, DEAF);
    let stopped = lockstep(&["stop", "--grace", "1", &address]);
    assert!(stopped.status.success(), "{}", text(&stopped.stderr));
    assert_ne!(host.ends().unwrap().code(), Some(4));

    // A signal to the host process is passed to the program.
    let (mut host, _) = started(&image, OBEDIENT);
    host.signal(Signal::SIGTERM);
    assert_eq!(host.ends().unwrap().code(), Some(4));
}

/// A proxy holds the forced stop back until the machine has ended.
#[test]
fn a_machine_that_ends_at_the_end_of_its_grace_counts_as_stopped() {
    let directory = tempfile::tempdir().unwrap();
    let (mut host, address) = started(&image(directory.path()), DEAF);
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let stop =
        Process::lockstep("stop", None, ["stop", "--grace", "1", &proxy.local_addr().unwrap().to_string()]).unwrap();
    let (mut forced, mut buffer) = (Vec::new(), [0; 4096]);
    ClientMessage::Control(wire::Command::Stop).encode(&mut forced);
    let held = 'held: loop {
        let (mut near, mut far) = (proxy.accept().unwrap().0, TcpStream::connect(&address).unwrap());
        let (mut from, mut to) = (far.try_clone().unwrap(), near.try_clone().unwrap());
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
        while let Ok(length @ 1..) = near.read(&mut buffer) {
            if buffer[..length].ends_with(&forced) {
                break 'held near;
            }
            far.write_all(&buffer[..length]).unwrap();
        }
    };
    drop(proxy);
    host.kill();
    held.shutdown(Shutdown::Both).unwrap();
    stop.succeeds().unwrap();
}

#[test]
fn a_host_that_says_nothing_has_not_stopped_its_machine() {
    let directory = tempfile::tempdir().unwrap();
    let (host, address) = started(&image(directory.path()), DEAF);
    let mut stop = Command::new(lockstep_path());
    let stop = stop.args(["stop", "--grace", "1", &address]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut stop = stop.spawn().unwrap();
    let asked = BufReader::new(stop.stdout.as_mut().unwrap()).lines().next();
    host.signal(Signal::SIGSTOP);
    let stopped = stop.wait_with_output().unwrap();
    assert!(asked.is_some_and(|line| line.is_ok_and(|line| line.ends_with(": stopping"))));
    assert!(!stopped.status.success(), "{}", text(&stopped.stdout));
}

#[test]
fn what_cannot_be_started_has_the_status_that_shells_give_it() {
    let directory = tempfile::tempdir().unwrap();
    let image = image(directory.path());
    let run = |program: &str| lockstep(&["run", "--root", &image, "--", program]).status.code();
    assert_eq!(run("/bin/none"), Some(127));
    assert_eq!(run("/bin"), Some(126));
}

#[test]
fn the_search_for_a_program_passes_over_what_cannot_be_executed() {
    let directory = tempfile::tempdir().unwrap();
    let image = support::linux::busybox_image(directory.path(), "root", &[("sh", "no program")]);
    let run = |path: &str| lockstep(&["run", "--root", &image, "-e", path, "--", "sh", "-c", "exit 7"]).status.code();
    assert_eq!(["PATH=/:/bin", "PATH=/"].map(run), [Some(7), Some(126)]);
}

#[test]
fn a_program_goes_on_when_its_host_dies() {
    let directory = tempfile::tempdir().unwrap();
    let count = "i=0; while [ $i -lt 200 ]; do i=$((i+1)); echo $i; sleep 0.01; done; exit 5";
    let arguments = ["/bin/sh", "-c", count].map(str::to_owned).to_vec();
    let mut pair = Pair::start(&Setup::program(image(directory.path()), arguments));
    let console = pair.console();
    eventually("the program counts", || console.seen().text().contains("50").then_some(()));
    pair.kill(0);
    let ended = eventually("the program ends", || console.seen().ended.clone());
    assert_eq!(ended.1, 5);
    let counted: Vec<u32> = console.seen().text().lines().filter_map(|line| line.trim().parse().ok()).collect();
    assert_eq!(counted, (1..=200).collect::<Vec<u32>>(), "every number once, in order");
}
