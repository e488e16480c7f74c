//! Tests pairs whose backup verifies the outputs. `scripts/campaign processors` runs the long version.

use lockstep_testbed::pair::{Host, words};
use lockstep_testbed::process::{Process, lockstep};
use support::diverging::{diverges_and_kills, goes_on, setup};
use support::linux::chain_length;
use support::load::{Job, Load, kills};
use support::pair::{Pair, Setup};
use support::{Random, seed};

fn start(directory: &tempfile::TempDir) -> Pair {
    let mut pair = Pair::start(&setup(directory.path()));
    pair.expected_divergence = Some("diverged");
    pair
}

#[test]
fn a_backup_that_has_diverged_takes_over_and_contradicts_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let (mut pair, rounds) = (start(&directory), kills(2) as usize);
    let others = [(b'p', "the pages that it does not carry differ"), (b'l', "the guest does not get there")];
    for (round, (letter, cause)) in std::iter::repeat_n((b'v', "output"), rounds).chain(others).enumerate() {
        let (primary, backup, console) = (round % 2, 1 - round % 2, pair.console());
        goes_on(&console);
        let report = diverges_and_kills(&pair.vm, &console, letter, [pair.side(primary), pair.side(backup)]);
        assert!(report.contains(cause), "{report}");
        pair.waits_for(backup, "unprotected");
        goes_on(&console);
        pair.joins(primary);
        pair.protected(backup);
    }
    pair.nothing_is_wrong();
    println!("{rounds} kills after the standby had computed another value, and no line contradicted");
}

#[test]
fn only_repeated_divergences_bring_the_safe_mode() {
    let directory = tempfile::tempdir().unwrap();
    let mut pair = start(&directory);
    let console = pair.witness(0);
    for is_safe in [false, false, true] {
        goes_on(&console);
        console.type_bytes(b"v\n");
        assert_eq!(pair.side_mut(1).ends().unwrap().code(), Some(3));
        pair.joins(1);
        pair.protected(0);
        pair.agrees(0);
        assert_eq!(pair.status(0).unwrap().safe_mode().is_some(), is_safe);
    }
    let console = pair.console();
    pair.operates("switch");
    pair.protected(1);
    console.type_bytes(b"v\ne\n");
    assert!(console.sees("its end", |seen| seen.ended.as_ref().map(|_| chain_length(&seen.text()))) > 9);
    assert!(pair.sides_mut().map(|side| side.ends().unwrap().success()) == [true; 2]);
}

#[test]
fn another_model_is_a_backup_only_for_a_guest_that_takes_any() {
    let mut random = Random::new(seed());
    let other = (std::arch::x86_64::__cpuid(1).eax >> 4 & 15 ^ 1).to_string();
    for (options, is_verified) in [
        ("", None),
        ("--any-cpu", Some(true)),
        ("--any-cpu --protect checkpoint", Some(false)),
        ("--any-cpu --allow-other-cpu", Some(false)),
    ] {
        let setup = Setup { primary_options: words(options), ..Job::Typing.setup() };
        let mut pair = Pair::new(["alpha", "beta"].map(Host::loopback), &setup);
        pair.boots(0, false);
        let mut command = lockstep(words("backup --name vm --host beta --control 127.0.0.1:0 --allow-other-cpu"));
        command
            .args(["--arbiter", &pair.vm.arbiter, "--primary", &pair.side(0).channel().unwrap()])
            .env("LOCKSTEP_CPU_MODEL", &other);
        let backup = Process::start("backup", command, None).unwrap();
        let Some(is_verified) = is_verified else {
            assert!(format!("{:#}", backup.succeeds().unwrap_err()).contains("--any-cpu"));
            pair.side(0)
                .hears("its refusal", |line| line.contains("refused a standby: CPU kind").then_some(()))
                .unwrap();
            continue;
        };
        pair.consoles[1] = backup.control().unwrap();
        pair.waits_for(0, "protected");
        let load = Load::begin(Job::Typing, pair.console(), &mut random);
        pair.operates("switch");
        let status = pair.lockstep(0, &["status", "--json", &pair.consoles[1]]).stdout;
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&status).unwrap()["verifies_outputs"], is_verified);
        drop(backup);
        load.finish(&mut random);
    }
}

#[test]
fn verification_is_refused_where_it_could_not_work() {
    for (command, cause) in [
        ("run", "is for a pair"),
        ("primary --name vm --arbiter . --protect checkpoint", "needs --protect replay"),
        ("primary --name vm --arbiter . --log-quorum 2/3 --release-on quorum", "excludes --release-on quorum"),
        ("primary --name vm --arbiter . --previous-machine", "excludes --previous-machine"),
    ] {
        let refusal =
            Process::lockstep("command", None, words(&format!("{command} --verify-outputs"))).unwrap().succeeds();
        assert!(format!("{:#}", refusal.unwrap_err()).contains(&format!("--verify-outputs {cause}")), "{command}");
    }
}

#[test]
fn any_cpu_is_refused_if_outputs_would_not_wait_for_the_backup() {
    let command = words("primary --name vm --arbiter . --log-quorum 2/3 --release-on quorum --any-cpu");
    let refusal = format!("{:#}", Process::lockstep("command", None, command).unwrap().succeeds().unwrap_err());
    assert!(refusal.contains("--any-cpu excludes --release-on quorum"), "{refusal}");
}
