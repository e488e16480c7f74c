//! Tests pairs whose guest computes in generated code, where it passes no safepoints. `scripts/campaign preemption` runs
//! the long version, and `scripts/campaign emulated` runs the first test on AMD-V and VT-x.

use std::time::Duration;

use lockstep_guests::write_stress_image;
use lockstep_os::task::Runtime;
use lockstep_testbed::load::counting;
use lockstep_testbed::load::counting::Counting;
use lockstep_testbed::pair::{Host, words};
use lockstep_testbed::site::{SERVER, Site};
use support::linux::{compiled_image, image_with};
use support::load::kills;
use support::pair::{Pair, Setup};
use support::recording::process::{lockstep, path, text};
use support::{Random, TIMEOUT, seed};

/// Digests, snapshots and joins make the host take faults of its own, which must leave no trace.
#[test]
fn backups_join_a_guest_that_forks_and_spins_while_snapshots_are_taken() {
    let directory = tempfile::tempdir().unwrap();
    let image = directory.path().join("image");
    write_stress_image(&image).unwrap();
    let mut setup = Setup::program(path(&image).into(), words("/stress 0"));
    (setup.memory_mib, setup.options) = (272, words("--digest-interval 20"));
    survives_joins_and_snapshots(&setup, "", |status| assert!(status.contains("\npreemptions "), "{status}"));
}

#[test]
fn verifying_backups_join_a_guest_that_tripwires_stop() {
    let directory = tempfile::tempdir().unwrap();
    let image = compiled_image(directory.path(), include_str!("../guests/programs/tripwires.c"));
    let mut setup = Setup::program(image, words("/program scatter 0"));
    (setup.memory_mib, setup.options) = (272, words("--digest-interval 200"));
    survives_joins_and_snapshots(&setup, "--verify-outputs", |status| {
        assert!(!status.contains("safe mode"), "{status}")
    });
}

fn survives_joins_and_snapshots(setup: &Setup, primary_options: &str, check: impl Fn(&str)) {
    let directory = tempfile::tempdir().unwrap();
    let snapshot = directory.path().join("snapshot");
    let mut pair = Pair::new(["alpha", "beta"].map(Host::loopback), setup);
    // Only a kill may cause a failover, however slow the processor is.
    pair.vm.boots[1] = "60000".into();
    pair.vm.boots.splice(0..0, words(primary_options));
    pair.boots(0, true);
    let rounds = kills(2) as usize;
    for primary in (0..rounds).map(|round| round % 2) {
        pair.waits_for(primary, "unprotected");
        pair.joins(1 - primary);
        pair.protected(primary);
        let output = lockstep(&["snapshot", "--overwrite", &pair.consoles[primary], path(&snapshot)]);
        assert!(output.status.success(), "{}", text(&output));
        pair.agrees(primary);
        check(&pair.status(primary).unwrap().to_string());
        pair.kill(primary);
    }
    pair.waits_for(rounds % 2, "unprotected");
    pair.nothing_is_wrong();
    println!("{rounds} joins, snapshots and kills without a divergence");
}

fn keeps_its_connections(program: &str, source: &str) {
    let source = format!("{}/tests/pairs/servers/{source}", env!("CARGO_MANIFEST_DIR"));
    let setup = Setup::program(image_with(program, &source), vec![program.into(), source]);
    let site = Site::new(2, 0).unwrap();
    let mut pair = Pair::alone(&site, &Setup { net: true, relay: false, memory_mib: 1024, ..setup });
    pair.witness(0).shows("listening");
    let mut clients = site.client().within(|| Counting::begin(SERVER, 4)).unwrap();
    let (runtime, mut random, rounds) = (Runtime::single_threaded().unwrap(), Random::new(seed()), kills(1) as usize);
    let mut go_on = || {
        let answered = runtime.block_on(async { tokio::time::timeout(TIMEOUT, clients.wait_for(20)).await });
        assert_eq!(answered, Ok(true));
    };
    for primary in (0..rounds).map(|round| round % 2) {
        go_on();
        pair.joins(1 - primary);
        pair.protected(primary);
        pair.agrees(primary);
        std::thread::sleep(Duration::from_micros(random.below(40_000)));
        pair.kill(primary);
        pair.waits_for(1 - primary, "unprotected");
    }
    go_on();
    let accounts = clients.end();
    counting::check(&accounts).unwrap();
    pair.nothing_is_wrong();
    let answers: usize = accounts.iter().map(|account| account.answers.len()).sum();
    println!("{rounds} kills of a server in {program}: {answers} answers on 4 connections, each once and in order");
}

#[test]
fn a_node_server_keeps_its_connections_while_a_thread_computes() {
    keeps_its_connections("node", "counter.js");
}

#[test]
fn a_java_server_keeps_its_connections_while_a_thread_computes() {
    keeps_its_connections("java", "Counter.java");
}
