//! Tests that an idle guest which gets no processor causes no work, since that would keep a busy host busy.

use std::fs;
use std::time::{Duration, Instant};

use lockstep_testbed::pair::{SETTLE, words};
use lockstep_testbed::process::Process;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use support::console::reports;
use support::linux::compiled_image;
use support::pair::{Pair, Setup};

use crate::logged::Logged;
use crate::nodes;

/// The number after `key` in a process's status.
fn figure(pid: Pid, key: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix(key)?.trim().parse().ok())
}

/// Sends a signal to the processes in which the back end `process` runs this host's guest.
fn signal_stubs(host: &Process, signal: Signal) {
    let parent = |pid: &Pid| figure(*pid, "PPid:").map(|parent| Pid::from_raw(parent as i32));
    let is_stub = |pid: &Pid| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "lockstep-stub\n")
            && std::iter::successors(Some(*pid), parent).any(|ancestor| ancestor == host.pid())
    };
    let all = fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let stubs = Vec::from_iter(all.map(Pid::from_raw).filter(is_stub));
    assert!(!stubs.is_empty());
    stubs.into_iter().for_each(|stub| kill(stub, signal).unwrap());
}

#[test]
fn a_starved_guest_needs_no_horizons_and_no_snapshot() {
    let store = nodes::start_with(None, "16M", "--snapshot-every 0");
    // A guest without timers would not wake, and so not starve.
    let code = "#include <unistd.h>\nint main() { for (write(1, \"ready\\n\", 6);;) usleep(100000); }";
    let mut setup = Setup::program(compiled_image(store.files.path(), code), words("/program"));
    // The first snapshot is due after half of that.
    (setup.memory_mib, setup.options) = (272, words("--backend process --snapshot-after 6s"));
    let mut vm = Logged::start(&store, setup, "");
    vm.joins();
    vm.console().shows("ready");
    let (primary, backup) = (&vm.hosts[0].1, &vm.hosts[1].1);

    signal_stubs(primary, Signal::SIGSTOP);
    let wake_ups = || figure(primary.pid(), "voluntary_ctxt_switches:").unwrap();
    let (began, before) = (Instant::now(), wake_ups());
    std::thread::sleep(Duration::from_secs(4));
    let per_second = (wake_ups() - before) / began.elapsed().as_secs();
    signal_stubs(primary, Signal::SIGCONT);
    // Horizons alone would be 400.
    assert!(per_second < 150, "the main thread wakes {per_second} times a second");

    let entries = reports(primary, "its log", |status| Some(status.entries));
    reports(backup, "that it follows again", |status| (status.entries > entries + 80).then_some(()));
    let history = store.command("history vm --json").unwrap();
    let entries = history.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["entry"].as_u64());
    assert_eq!(Vec::from_iter(entries), [Some(0)], "only the boot has a snapshot");
}

#[test]
fn horizons_return_for_a_guest_that_logs_nothing() {
    let setup = Setup { options: words("--backend process"), ..Setup::of("probe-flags 1000000000000000 hz=0") };
    let pair = Pair::start(&setup);
    pair.protected(0);
    // A guest is protected before it runs, and has no stubs until then.
    pair.says(0, "that its guest runs", |status| (status.instant_polls > 0).then_some(()));
    signal_stubs(pair.side(0), Signal::SIGSTOP);
    std::thread::sleep(SETTLE);
    signal_stubs(pair.side(0), Signal::SIGCONT);
    for _ in 0..2 {
        let polls = pair.says(0, "its safepoints", |status| Some(status.instant_polls));
        pair.says(1, "that it follows", |status| (status.instant_polls > polls).then_some(()));
    }
}
