//! Released logs replay, and released machines continue. They need the processor on which they were recorded, so this
//! test starts itself on the emulated AMD-V. That also gives it the date at which the released keys are valid.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use lockstep_machine::log::entry::Body;
use lockstep_machine::log::file::LogReader;
use lockstep_machine::machine::Revision;
use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use serde_json::Value;
use support::console::Console;
use support::eventually;

use crate::stored::{RELEASES, Stored, in_project, transcript};

const INSIDE: &str = "LOCKSTEP_EMULATED";
const CONTROL: &str = "127.0.0.1:7701";

#[test]
fn machines_replay_and_continue() {
    if std::env::var_os(INSIDE).is_none() {
        return start_emulated("emulated::machines_replay_and_continue");
    }
    for words in ["tuntap add tap0 mode tap", "address add 10.9.0.1/24 dev tap0", "link set tap0 up"] {
        process::run(&format!("ip {words}")).unwrap();
    }
    for release in RELEASES {
        let stored = release.unpack(None);
        logs_replay(&stored);
        runs_without_kvm(&stored);
        a_replay_starts_and_ends_in_the_middle(&stored);
        a_recording_continues_a_snapshot(&stored);
        a_server_keeps_its_data(&stored);
        a_busy_disk_continues(&stored);
        if release.has_store {
            a_linux_program_replays_and_continues(&stored);
            a_vm_is_restored_from_its_machine_log(&stored);
            keys_connect_and_their_authority_issues_more(&stored);
        }
        if release.is_at_least("0.5") {
            early_writes_replay_and_reach_their_volume(&stored);
        }
    }
}

fn early_writes_replay_and_reach_their_volume(stored: &Stored) {
    let result = &stored.json("replay --json early.log --root root.img")[0];
    assert!(result["equivalent"] == true && result["digests"].as_u64() > Some(0), "{result}");

    let disk = "--root root.img --disk chain://marks,format=volumes";
    for words in [
        format!("restore early --host beta --replace {disk}"),
        format!("run --detached --from early.snapshot -v marks:/data {disk},force"),
    ] {
        stores_its_early_writes(stored.copy("early* root.img"), &words);
    }
}

/// Continues the guest whose last line has not reached its volume.
fn stores_its_early_writes(stored: Stored, words: &str) {
    let stored = stored.with_arbiter("early-catalogue");
    let _nodes = [1, 2].map(|node| {
        let addresses = format!("--listen 127.0.0.1:772{node} --nbd 127.0.0.1:0");
        let node = stored.start(&format!("store {addresses} --data early-node-{node} --snapshot-every 0"));
        node.hears("that it listens", |line| line.contains("NBD at").then_some(())).unwrap();
        node
    });
    let guest = Guest::start(&stored, words);
    guest.console.shows("2 early");
    // The next boot finds only what the volume has.
    stored.run_when_ready(&format!("reset {CONTROL}"));
    guest.console.shows("booted\nstable\nearly\nbooted\n");
    guest.stop();
}

fn start_emulated(test: &str) {
    let this = std::env::current_exe().unwrap();
    let on_path = |name: &str| {
        let found = std::env::split_paths(&std::env::var_os("PATH").unwrap()).find(|place| place.join(name).exists());
        found.unwrap_or_else(|| panic!("there is no `{name}`")).join(name)
    };
    let variables = format!("{INSIDE}=1 LOCKSTEP='{}'", support::lockstep_path());
    let output = Command::new(in_project("scripts/amd-v"))
        .arg(format!("date -s '2026-01-02 00:00:00' && {variables} '{}' --nocapture --exact {test}", this.display()))
        .args([this.clone(), process::program()])
        .args(["cp", "ip", "tar", "xz"].map(on_path))
        .args(RELEASES.map(|release| release.archive()))
        // Its clock stands still while other tests have the processors, but this limit does not.
        .env("EMULATE_LIMIT", "3600")
        // For `iretq` at ring 3, QEMU 7.2 reads the stack as ring 0 does, which SMAP forbids in a stub.
        .env("EMULATE_OPTIONS", "clearcpuid=smap")
        .output()
        .unwrap();
    // Indented, so that nobody counts the inner test's result.
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).replace('\n', "\n| ");
    assert!(output.status.success() && said.contains("ok. 1 passed"), "{said}");
}

/// Replays a log, which must be equivalent. Returns the guest's output, and the result.
#[track_caller]
fn replay(stored: &Stored, words: &str) -> (String, Value) {
    let printed = stored.run(&format!("replay --json --show {words}"));
    let (output, result) = printed.split_at(printed.rfind("{\"").expect("a result"));
    let result: Value = serde_json::from_str(result).unwrap();
    assert!(result["equivalent"] == true && result["complete"] == true, "{words}: {result}");
    (output.into(), result)
}

/// A running guest.
struct Guest<'a> {
    stored: &'a Stored,
    process: Process,
    console: Console,
}

impl<'a> Guest<'a> {
    fn start(stored: &'a Stored, words: &str) -> Self {
        let process = stored.start(&format!("{words} --control {CONTROL}"));
        process.hears("where its console is", |line| line.contains(CONTROL).then_some(())).unwrap();
        Guest { stored, process, console: Console::attach(&[CONTROL.into()], None) }
    }

    #[track_caller]
    fn answers(&self, line: &str, answer: &str) {
        self.console.type_bytes(format!("{line}\n").as_bytes());
        self.console.shows(answer);
    }

    fn stop(mut self) {
        drop(self.console);
        self.stored.run(&format!("stop {CONTROL}"));
        self.process.ends().unwrap();
    }
}

fn logs_replay(stored: &Stored) {
    for (log, shown, end) in [
        ("transcript.log", transcript(&["one", "two"]), "stopped"),
        ("kv.log", "10.9.0.2".into(), "stopped"),
        ("pair.log", "disk: 30 operations, ok".into(), "code 0"),
        ("probe-pv.log", "still here".into(), "code 0"),
    ] {
        let (output, result) = replay(stored, log);
        assert!(output.contains(&shown), "{log}: {output}");
        assert!(result["end"].as_str().is_some_and(|text| text.contains(end)), "{log}: {result}");
        assert!(result["digests"].as_u64() > Some(0), "{log}: {result}");
    }
}

fn runs_without_kvm(stored: &Stored) {
    if stored.release.revision >= Revision::V5 {
        for log in ["transcript.log", "pair.log", "linux.log --root root.img"] {
            let (_, result) = replay(stored, &format!("--backend process {log}"));
            assert!(result["digests"].as_u64() > Some(0), "{log}: {result}");
        }
        for backend in ["process", "kvm"].iter().filter(|_| stored.release.is_at_least("0.5")) {
            let (output, result) = replay(stored, &format!("--backend {backend} process.log --root root.img"));
            assert!(output.contains("1 one") && result["digests"].as_u64() > Some(0), "{output}{result}");
        }
    } else {
        let refusal = stored.start("replay --backend process transcript.log").succeeds().unwrap_err();
        assert!(format!("{refusal:#}").contains("replay only on KVM"), "{refusal:#}");
    }
    let guest = Guest::start(stored, "run --backend process --detached --from transcript.snapshot");
    guest.answers("more", &transcript(&["one", "more"]));
    guest.stop();
}

fn a_replay_starts_and_ends_in_the_middle(stored: &Stored) {
    let mut entries = LogReader::open(&stored.path("transcript.log")).unwrap().map(Result::unwrap);
    let two = entries.position(|entry| matches!(entry.body, Body::Console(input) if input.bytes[0] == b't')).unwrap();
    let (output, result) = replay(stored, &format!("transcript.log --from-entry {two}"));
    assert!(result["from_entry"].as_u64() > Some(0) && result["digests"].as_u64() > Some(0), "{result}");
    assert!(output.contains(&transcript(&["one", "two"])), "{output}");

    stored.run(&format!("replay transcript.log --until {two} --save saved.snapshot"));
    let guest = Guest::start(stored, "run --detached --from saved.snapshot");
    guest.answers("other", &transcript(&["one", "other"]));
    guest.stop();
}

/// The new log has the current format, so it must replay on the current revision of the machine, also after a reset.
fn a_recording_continues_a_snapshot(stored: &Stored) {
    let guest =
        Guest::start(stored, "record --detached --from transcript.snapshot --log new.log --digest-interval 100");
    guest.answers("more", &transcript(&["one", "more"]));
    stored.run(&format!("reset {CONTROL}"));
    guest.answers("anew", &transcript(&["anew"]));
    guest.stop();
    let (output, result) = replay(stored, "new.log");
    assert!(output.contains(&transcript(&["anew"])) && result["digests"].as_u64() > Some(0), "{output}{result}");
}

fn a_server_keeps_its_data(stored: &Stored) {
    let guest = Guest::start(stored, "run --detached --from kv.snapshot --net tap=tap0");
    let mut server = eventually("the server accepts", || TcpStream::connect("10.9.0.2:6379").ok());
    server.set_read_timeout(Some(support::TIMEOUT)).unwrap();
    server.write_all(b"*2\r\n$3\r\nGET\r\n$3\r\nkey\r\n").unwrap();
    let mut answer = [0; 10];
    server.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"$4\r\nkept\r\n");
    guest.stop();
}

/// The guest compares all that it reads with what it wrote, also before the snapshot.
fn a_busy_disk_continues(stored: &Stored) {
    let guest = Guest::start(stored, "run --detached --from busy.snapshot --disk busy.img,cache=writeback");
    let reports = |text: String| text.matches("operations, ok").count();
    let before = guest.console.sees("the earlier output", |seen| Some(reports(seen.text())).filter(|&count| count > 0));
    stored.run(&format!("resume {CONTROL}"));
    guest.console.sees("more reports", |seen| (reports(seen.text()) >= before + 3).then_some(()));
    guest.stop();
}

fn a_linux_program_replays_and_continues(stored: &Stored) {
    let (output, result) = replay(stored, "linux.log --root root.img");
    assert!(output.contains("from the root image") && output.contains("1 one"), "{output}");
    assert!(result["digests"].as_u64() > Some(0), "{result}");
    let guest = Guest::start(stored, "run --detached --from linux.snapshot --root root.img");
    guest.answers("two", "2 two");
    guest.stop();
}

/// The node has a snapshot, and the last line only in the log after it.
fn a_vm_is_restored_from_its_machine_log(stored: &Stored) {
    let _node = stored.start("store --arbiter @/catalogue --listen 127.0.0.1:7720 --data node");
    stored.run_when_ready("history logged --arbiter @/catalogue");
    let guest = Guest::start(stored, "restore logged --arbiter @/catalogue --host beta --replace");
    guest.answers("three", &transcript(&["one", "two", "three"]));
    guest.stop();
}

fn keys_connect_and_their_authority_issues_more(stored: &Stored) {
    // Only connections over other addresses than loopback need keys.
    let _host = stored.start("run --detached --keys keys/alpha.pem --control 10.9.0.1:7701 --memory 16 --name keyed");
    assert!(stored.run_when_ready("status --keys keys/me.pem 10.9.0.1:7701").contains("keyed"));
    stored.run("keys issue --directory keys --role operator new");
    assert!(stored.run("status --keys keys/new.pem 10.9.0.1:7701").contains("keyed"));
    assert!(stored.start("status 10.9.0.1:7701").succeeds().is_err(), "it answers without keys");
}
