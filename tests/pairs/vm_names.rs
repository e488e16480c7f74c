//! Tests that a VM's name is unique. A second VM with the same name is refused, and the error says where the first one
//! runs. If the second one takes the name by force, the first VM continues to run, and both its hosts report that it
//! can no longer fail over.

use std::path::Path;

use lockstep_hypervisor::status::RegisterStatus;
use lockstep_testbed::ensemble::{Arbiters, Kind};
use lockstep_testbed::pair::{Host, Vm};
use lockstep_testbed::process::Process;
use support::eventually;
use support::load::Job;
use support::pair::{Pair, Setup};

/// Another VM with the name and the arbiter of `vm`, and the default guest.
fn namesake(vm: &Vm) -> Vm {
    Vm { arbiter: vm.arbiter.clone(), ..Vm::loopback("").unwrap() }
}

#[test]
fn a_name_under_which_a_vm_runs_is_refused_and_whoever_loses_it_says_so() {
    let pair = Pair::start(&Job::Typing.setup());
    let (namesake, host) = (namesake(&pair.vm), Host::loopback("other"));
    let mut other = namesake.primary(&host, &["--start-alone"]).unwrap();
    assert_eq!(other.ends().unwrap().code(), Some(1));
    let said = other.said();
    let refused = format!("a VM `vm` already runs on first ({}, generation 1)", pair.consoles[0]);
    assert!(said.iter().any(|line| line.contains(&refused) && line.contains("--replace")), "{said:?}");
    for side in 0..2 {
        pair.says(side, "its register", |status| {
            (status.arbiter.as_ref()?.register == RegisterStatus::Held).then_some(())
        });
    }

    let other = namesake.primary(&host, &["--start-alone", "--replace"]).unwrap();
    let taken = RegisterStatus::Taken { generation: 2, host: "other".into() };
    for (side, process) in pair.sides().into_iter().enumerate() {
        pair.says(side, "that its name is taken", |status| (status.arbiter.as_ref()?.register == taken).then_some(()));
        let warned = |line: &str| line.contains("no failover is possible: the VM's name is TAKEN: host other");
        process.hears("a warning", |line| warned(line).then_some(())).unwrap();
    }
    drop(other);
}

#[test]
fn of_two_primaries_that_wait_under_one_name_one_boots() {
    let vm = Vm::loopback("").unwrap();
    let mut first = vm.primary(&Host::loopback("first"), &[]).unwrap();
    let channel = first.channel().unwrap();
    let second = vm.primary(&Host::loopback("second"), &["--start-alone"]).unwrap();
    second.control().unwrap();
    eventually("the second one has booted", || Path::new(&vm.arbiter).join("vm.1").exists().then_some(()));
    let _backup = vm.backup(&Host::loopback("third"), &channel, &[]).unwrap();
    assert_eq!(first.ends().unwrap().code(), Some(1));
    let lost = |line: &String| line.contains("lost generation 1 at the arbiter: host second ");
    assert!(first.said().iter().any(lost), "{:?}", first.said());
}

/// Runs `lockstep` and returns its output.
fn prints(arguments: &[&str]) -> String {
    Process::lockstep("command", None, arguments).and_then(Process::succeeds).unwrap()
}

/// A console that was started with a VM's name also finds it on hosts that were added later.
fn a_console_finds_the_vm_by_its_name(arbiter: Option<String>) {
    let mut pair = Pair::start(&Setup { arbiter: arbiter.clone(), ..Job::Typing.setup() });
    let arbiter = arbiter.unwrap_or_else(|| pair.vm.directory.path().join("arbiter").display().to_string());
    let events = pair.vm.directory.path().join("events");
    let words = ["console", "vm", "--arbiter", &arbiter, "--events", &events.display().to_string()];
    let _console = Process::lockstep("console", None, words).unwrap();
    let attaches = |host: &str| {
        let attached =
            |line: &str| line.contains(r#""event":"attached""#) && line.contains(&format!(r#""host":"{host}""#));
        eventually(&format!("the console is attached to {host}"), || {
            std::fs::read_to_string(&events).ok()?.lines().any(attached).then_some(())
        })
    };
    attaches("first");
    pair.kill(0);
    attaches("second");
    let channel = pair.side(1).address("logging channel").unwrap();
    let _third = pair.vm.backup(&Host::loopback("third"), &channel, &[]).unwrap();
    pair.waits_for(1, "protected");
    pair.kill(1);
    attaches("third");
    let shown = prints(&["status", "vm", "--arbiter", &arbiter]);
    assert!(shown.contains("vm on third") && shown.contains("unprotected"), "{shown}");
}

#[test]
fn a_console_follows_a_vm_by_its_name_with_a_directory() {
    a_console_finds_the_vm_by_its_name(None);
}

#[test]
fn a_console_follows_a_vm_by_its_name_with_an_ensemble() {
    let servers = Arbiters::start(Kind::Lockstep, 1).unwrap();
    a_console_finds_the_vm_by_its_name(Some(servers.uri("")));
}
