//! Tests planned switches. The hosts change roles repeatedly under load, no client gets an error, and the guest is
//! protected right afterwards. An impossible switch is refused with a clear error and changes nothing. A host that was
//! stopped or killed becomes the backup when it returns (`--rejoin`).

use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::common::pair::Setup;
use crate::common::{Random, count_from, eventually, seed};
use crate::net::bench::Bench;
use crate::net::cluster::Cluster;
use crate::net::crowd::Crowd;
use crate::net::print_pauses;
use lockstep::testbed::site::{SERVER, Site};
use nix::sys::signal::Signal;

/// The number of recording clients.
const CLIENTS: usize = 8;

#[test]
fn roles_change_back_and_forth_under_load() {
    let mut random = Random::new(seed());
    let switches = count_from("LOCKSTEP_SWITCHES", 4);
    let site = Site::new(2, 0).unwrap();
    let mut cluster = Cluster::alone(&site, &Setup::redis());
    cluster.joins(1);
    cluster.protected(0);
    let crowd = Crowd::gather(SERVER, &site.client(), CLIENTS, &mut random);
    let mut bench = Bench::start(&site.client(), "-t set,get,incr -n 1500 -c 5 -r 2000 -d 100");
    let (mut lives, mut times, mut took) = (0, Vec::new(), Vec::new());
    for switch in 0..switches {
        crowd.work_for(Duration::from_micros(100_000 + random.below(200_000)));
        let generation = cluster.status(lives).map(|status| status.generation);
        let begun = Instant::now();
        cluster.operates("switch");
        took.push(begun.elapsed());
        lives = 1 - lives;
        crowd.goes_on(5);
        cluster.protected(lives);
        times.push((begun, Instant::now()));
        assert!(cluster.status(lives).map(|status| status.generation) > generation, "switch {switch}");
        crowd.turn_the_page();
        bench.goes_on();
    }
    // Both hosts have replayed the log of the other.
    cluster.agrees(lives);
    bench.comes_to_an_end();
    assert_eq!(cluster.started, 2, "nobody was started again");
    let seen = crowd.finish();
    seen.is_linearizable();
    cluster.nothing_is_wrong();
    let mut pauses: Vec<Duration> =
        times.iter().flat_map(|&(since, until)| seen.pauses_between(since, Some(until))).collect();
    assert_eq!(pauses.len(), times.len() * CLIENTS, "every client goes on after every switch");
    println!(
        "{switches} switches, {} recorded calls: linearizable, no reset, no error, protected after each",
        seen.calls
    );
    print_pauses("longest wait of each client across a switch", &mut pauses);
    print_pauses("`lockstep switch`", &mut took);
}

/// Requests a switch from a host, which must refuse it with this text.
#[track_caller]
fn refused(cluster: &Cluster, side: usize, words: &str) {
    let output = cluster.lockstep(&["switch", cluster.console_of(side)]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains(words), "{said}");
}

#[test]
fn a_switch_that_cannot_be_is_refused_and_nothing_changes() {
    let mut random = Random::new(seed());
    let site = Site::new(2, 0).unwrap();
    let mut cluster = Cluster::alone(&site, &Setup::redis());
    let crowd = Crowd::gather(SERVER, &site.client(), CLIENTS, &mut random);
    refused(&cluster, 0, "there is no backup that could take over");
    cluster.joins(1);
    cluster.protected(0);
    refused(&cluster, 1, "this host does not run the machine");
    let arbiter = PathBuf::from(&cluster.vm.arbiter);
    let away = arbiter.with_extension("away");
    std::fs::rename(&arbiter, &away).expect("the arbiter's directory can be moved");
    refused(&cluster, 0, "the arbiter does not answer");
    crowd.goes_on(5);
    cluster.protected(0);
    std::fs::rename(&away, &arbiter).expect("and back");
    // Then a switch works normally.
    cluster.operates("switch");
    crowd.goes_on(5);
    cluster.protected(1);
    let seen = crowd.finish();
    seen.is_linearizable();
    cluster.nothing_is_wrong();
}

#[test]
fn a_host_that_is_back_becomes_the_backup_by_itself() {
    let mut random = Random::new(seed());
    let site = Site::new(2, 0).unwrap();
    let mut cluster = Cluster::alone(&site, &Setup { options: vec!["--rejoin".into()], ..Setup::redis() });
    let crowd = Crowd::gather(SERVER, &site.client(), CLIENTS, &mut random);
    cluster.joins(1);
    cluster.protected(0);
    // The primary is stopped, and has lost when it resumes.
    cluster.signal(0, Signal::SIGSTOP);
    cluster.waits_for(1, "unprotected");
    crowd.goes_on(5);
    cluster.signal(0, Signal::SIGCONT);
    cluster.protected(1);
    cluster.agrees(1);
    crowd.turn_the_page();
    assert_eq!(cluster.started, 2, "the sleeper itself is back");
    // The former primary takes over again, with the roles reversed.
    cluster.signal(1, Signal::SIGSTOP);
    cluster.waits_for(0, "unprotected");
    crowd.goes_on(5);
    cluster.signal(1, Signal::SIGCONT);
    cluster.protected(0);
    cluster.agrees(0);
    crowd.turn_the_page();
    // The primary dies. The command that first booted the guest is run again.
    cluster.kill(0);
    crowd.goes_on(5);
    cluster.boots(0, false);
    cluster.protected(1);
    cluster.agrees(1);
    eventually("the one that came back says what it does", || {
        cluster.side(0).said().iter().any(|line| line.contains("as a backup")).then_some(())
    });
    crowd.turn_the_page();
    cluster.operates("switch");
    crowd.goes_on(5);
    cluster.protected(0);
    let seen = crowd.finish();
    seen.is_linearizable();
    cluster.nothing_is_wrong();
}
