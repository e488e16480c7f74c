//! Tests that the loss of the arbiter never stops a healthy pair. It only prevents a host from going live alone. Within
//! seconds, both hosts report in their status since when and why the arbiter is missing, and later that it is back.

use std::process::Command;
use std::time::Duration;

use lockstep_hypervisor::status::{ArbiterStatus, RegisterStatus};
use lockstep_testbed::pair::words;
use lockstep_testbed::process::run;
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use support::load::{Job, Load};
use support::pair::{Pair, Setup};
use support::{Random, lockstep_path, seed};

/// The arbiter's status on both hosts, when it is as wanted.
#[track_caller]
fn both_say(pair: &Pair, what: &str, wanted: impl Fn(&ArbiterStatus) -> bool + Sync) -> [ArbiterStatus; 2] {
    [0, 1].map(|side| pair.says(side, what, |status| status.arbiter.clone().filter(|arbiter| wanted(arbiter))))
}

fn reachable(arbiter: &ArbiterStatus) -> bool {
    arbiter.reachable == Some(true)
}

fn lost(arbiter: &ArbiterStatus) -> bool {
    arbiter.reachable == Some(false)
}

fn lockstep(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(lockstep_path()).args(arguments).output().expect("lockstep starts");
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).expect("it says text"))
}

#[test]
fn a_pair_without_its_arbiter_goes_on_and_says_that_it_cannot_fail_over() {
    let mut random = Random::new(seed());
    let mut pair = Pair::start(&Job::Typing.setup());
    let (here, away) = (pair.vm.directory.path().join("arbiter"), pair.vm.directory.path().join("away"));
    let mut load = Load::begin(Job::Typing, pair.console(), &mut random);
    for arbiter in both_say(&pair, "that the arbiter is there", reachable) {
        assert_eq!(arbiter.location, here.display().to_string());
        assert!(arbiter.answer_ns > Some(0) && arbiter.unreachable_ms.is_none() && arbiter.trouble.is_none());
    }

    std::fs::rename(&here, &away).expect("a directory can be renamed");
    for arbiter in both_say(&pair, "that it is gone", lost) {
        let why = arbiter.trouble.expect("a reason");
        assert!(why.contains(&here.display().to_string()) && why.contains("No such file"), "{why}");
    }
    for side in 0..2 {
        let (ok, text) = lockstep(&["status", &pair.consoles[side]]);
        assert!(
            ok && text.contains("NOT REACHABLE for ") && text.contains(": no failover is possible now ("),
            "{text}"
        );
        let (ok, json) = lockstep(&["status", "--json", &pair.consoles[side]]);
        let json: serde_json::Value = serde_json::from_str(&json).expect("JSON");
        assert!(ok && json["arbiter"]["reachable"] == false, "{json}");
    }
    // Longer than any timeout of the pair: the guest works, its outputs are released, and nothing else changes.
    let since = both_say(&pair, "since when", lost).map(|arbiter| arbiter.unreachable_ms);
    load.work_for(Duration::from_secs(4), &mut random);
    for (side, state) in [(0, "protected"), (1, "following")] {
        let status = pair.status(side).expect("it runs");
        assert_eq!((status.state.as_str(), status.generation), (state, 1));
        let unreachable_ms = status.arbiter.expect("an arbiter").unreachable_ms;
        assert!(unreachable_ms >= since[side].map(|ms| ms + 3000), "{unreachable_ms:?} after {since:?}");
    }
    let (ok, text) = lockstep(&["switch", &pair.consoles[0]]);
    assert!(!ok && text.contains("the arbiter does not answer"), "{text}");
    assert_eq!(pair.status(0).expect("it runs").state.as_str(), "protected", "and nothing has come of it");

    std::fs::rename(&away, &here).expect("and back");
    both_say(&pair, "that it is back", |arbiter| reachable(arbiter) && arbiter.unreachable_ms.is_none());

    // The arbiter is lost again, and then the primary dies. No host goes live until the arbiter is back.
    std::fs::rename(&here, &away).expect("a directory can be renamed");
    both_say(&pair, "that it is gone", lost);
    pair.kill(0);
    pair.waits_for(1, "asking");
    let asks_for_long = |status: &lockstep_hypervisor::status::Status| {
        let unreachable_ms = status.arbiter.as_ref()?.unreachable_ms;
        (status.state.as_str() != "asking" || unreachable_ms > Some(3000)).then(|| status.state.to_string())
    };
    assert_eq!(pair.says(1, "that it asks in vain", asks_for_long), "asking", "nobody has said that it may live");
    std::fs::rename(&away, &here).expect("and back");
    pair.waits_for(1, "unprotected");
    pair.says(1, "that it is back", |status| status.arbiter.as_ref().filter(|arbiter| reachable(arbiter)).map(drop));
    load.finish(&mut random);
}

#[test]
fn a_pair_whose_register_is_gone_says_so_before_anybody_dies_and_goes_on_when_it_is_back() {
    let mut random = Random::new(seed());
    let mut pair = Pair::start(&Job::Typing.setup());
    let (here, away) = (pair.vm.directory.path().join("arbiter"), pair.vm.directory.path().join("away"));
    let mut load = Load::begin(Job::Typing, pair.console(), &mut random);
    both_say(&pair, "that the register is there", |arbiter| arbiter.register == RegisterStatus::Held);
    // An empty directory, as when storage is not mounted.
    std::fs::rename(&here, &away).expect("a directory can be renamed");
    std::fs::create_dir(&here).expect("an empty one in its place");
    let gone = RegisterStatus::Gone { expected: 1, held: None };
    both_say(&pair, "that it is gone", |arbiter| reachable(arbiter) && arbiter.register == gone);
    for side in 0..2 {
        let (ok, text) = lockstep(&["status", &pair.consoles[side]]);
        assert!(ok && text.contains("no failover is possible now: the VM's register is GONE"), "{text}");
    }
    let (ok, text) = lockstep(&["switch", &pair.consoles[0]]);
    assert!(!ok && text.contains("register at the arbiter is lost"), "{text}");
    for side in pair.sides() {
        let warned = |line: &str| line.contains("no failover is possible: the VM's register is GONE");
        side.hears("a warning", |line| warned(line).then_some(())).unwrap();
    }

    // A register that is lost forever can be created again if both hosts see the same storage.
    let (consoles, arbiter) = (pair.consoles.join(","), here.display().to_string());
    let (ok, text) = lockstep(&["register", &consoles, "--arbiter", &arbiter]);
    assert!(ok && text.contains("restored the register of `vm` in"), "{text}");
    both_say(&pair, "that it is back", |arbiter| arbiter.register == RegisterStatus::Held);
    let (ok, text) = lockstep(&["register", &consoles, "--arbiter", &arbiter]);
    assert!(!ok && text.contains("the register is not lost"), "{text}");
    std::fs::rename(&here, here.with_extension("lost")).expect("and lost again");
    std::fs::create_dir(&here).expect("an empty one in its place");
    both_say(&pair, "that it is gone", |arbiter| arbiter.register == gone);

    // The survivor waits and continues when the storage is back.
    pair.kill(0);
    pair.waits_for(1, "asking");
    load.work_for(Duration::from_secs(1), &mut random);
    assert_eq!(pair.status(1).expect("it waits").state.as_str(), "asking");
    std::fs::remove_dir(&here).expect("nobody has written there");
    let backup = here.with_extension("backup");
    assert!(std::process::Command::new("cp").arg("-a").args([&away, &backup]).status().expect("there is cp").success());
    std::fs::rename(&away, &here).expect("and back");
    pair.waits_for(1, "unprotected");

    // The same holds for a register that has gone back to a backup.
    std::fs::rename(&here, here.with_extension("newer")).expect("and lost again");
    std::fs::rename(&backup, &here).expect("the standby in its place");
    let older = RegisterStatus::Gone { expected: 2, held: Some(1) };
    pair.says(1, "that it is older", |status| status.arbiter.as_ref().filter(|it| it.register == older).map(drop));
    let (ok, text) = lockstep(&["register", &pair.consoles[1], "--arbiter", &arbiter]);
    assert!(ok && text.contains("with generation 2"), "{text}");
    load.finish(&mut random);
}

#[test]
fn a_pair_whose_arbiter_is_read_only_says_that_it_cannot_fail_over() {
    // The mounts are those of this thread and of its processes alone.
    let test = std::thread::spawn(|| {
        unshare(CloneFlags::CLONE_NEWNS).expect("this test needs root");
        run("mount --make-rprivate /").unwrap();
        let mut pair = Pair::start(&Job::Idle.setup());
        let here = pair.vm.directory.path().join("arbiter").display().to_string();
        both_say(&pair, "that the register is there", |arbiter| arbiter.register == RegisterStatus::Held);
        run(&format!("mount --bind -o ro {here} {here}")).unwrap();
        let why = |arbiter: &ArbiterStatus| arbiter.trouble.clone().unwrap_or_default();
        both_say(&pair, "why", |arbiter| arbiter.forbids_failover() && why(arbiter).contains("Read-only file system"));
        run(&format!("umount --lazy {here}")).unwrap();
        both_say(&pair, "that it can fail over", |arbiter| !arbiter.forbids_failover());
        pair.kill(0);
        pair.waits_for(1, "unprotected");
    });
    test.join().expect("the test has passed");
}

#[test]
fn a_primary_that_waits_for_a_lost_register_ends_on_a_signal() {
    let mut pair = Pair::start(&Job::Typing.setup());
    let (here, away) = (pair.vm.directory.path().join("arbiter"), pair.vm.directory.path().join("away"));
    std::fs::rename(&here, &away).expect("a directory can be renamed");
    std::fs::create_dir(&here).expect("an empty one in its place");
    pair.kill(1);
    pair.waits_for(0, "asking");
    pair.signal(0, Signal::SIGTERM);
    assert_eq!(pair.side_mut(0).ends().unwrap().code(), Some(0), "{:?}", pair.side(0).said());
}

#[test]
fn a_primary_that_gets_a_signal_while_it_waits_does_not_rejoin() {
    let peer = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let primary_options = words(&format!("--rejoin --peer {}", peer.local_addr().expect("its number")));
    let mut pair = Pair::start(&Setup { primary_options, ..Job::Typing.setup() });
    pair.waits_for(1, "following");
    pair.signal(0, Signal::SIGSTOP);
    pair.relay().freeze(true);
    pair.waits_for(1, "unprotected");
    let (here, away) = (pair.vm.directory.path().join("arbiter"), pair.vm.directory.path().join("away"));
    std::fs::rename(&here, &away).expect("a directory can be renamed");
    pair.signal(0, Signal::SIGCONT);
    pair.waits_for(0, "asking");
    pair.signal(0, Signal::SIGTERM);
    pair.side(0).hears("that it stops", |line| line.contains("stopping").then_some(())).unwrap();
    // Now it learns that it has lost.
    std::fs::rename(&away, &here).expect("and back");
    pair.side_mut(0).ends().unwrap();
    let said = pair.side(0).said();
    assert!(!said.iter().any(|line| line.contains("joining as its standby")), "{said:?}");
}
