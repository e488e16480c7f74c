//! Tests planned switches. The hosts change roles repeatedly under load, no client gets an error, and the guest is
//! protected right afterwards. An impossible switch is refused with a clear error and changes nothing. A host that was
//! stopped or killed becomes the backup when it returns (`--rejoin`).

use std::path::PathBuf;
use std::time::{Duration, Instant};

use lockstep_testbed::site::{SERVER, Site};
use nix::sys::signal::Signal;
use support::net::bench::Bench;
use support::net::crowd::Crowd;
use support::net::print_pauses;
use support::pair::{Pair, Setup};
use support::{Random, count_from, eventually, seed};

/// The number of recording clients.
const CLIENTS: usize = 8;

#[test]
fn roles_change_back_and_forth_under_load() {
    let mut random = Random::new(seed());
    let switches = count_from("LOCKSTEP_SWITCHES", 4);
    let site = Site::new(2, 0).unwrap();
    let mut pair = Pair::alone(&site, &Setup::redis());
    pair.joins(1);
    pair.protected(0);
    let crowd = Crowd::gather(SERVER, &site.client(), CLIENTS, &mut random);
    let mut bench = Bench::start(&site.client(), "-t set,get,incr -n 1500 -c 5 -r 2000 -d 100");
    let (mut lives, mut times, mut took) = (0, Vec::new(), Vec::new());
    for switch in 0..switches {
        crowd.work_for(Duration::from_micros(100_000 + random.below(200_000)));
        let generation = pair.status(lives).map(|status| status.generation);
        let begun = Instant::now();
        pair.operates("switch");
        took.push(begun.elapsed());
        lives = 1 - lives;
        crowd.goes_on(5);
        pair.protected(lives);
        times.push((begun, Instant::now()));
        assert!(pair.status(lives).map(|status| status.generation) > generation, "switch {switch}");
        crowd.turn_the_page();
        bench.goes_on();
    }
    // Both hosts have replayed the log of the other.
    pair.agrees(lives);
    bench.comes_to_an_end();
    assert_eq!(pair.started, 2, "nobody was started again");
    let seen = crowd.finish();
    seen.is_linearizable();
    pair.nothing_is_wrong();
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
fn refused(pair: &Pair, side: usize, words: &str) {
    let output = pair.lockstep(0, &["switch", &pair.consoles[side]]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains(words), "{said}");
}

#[test]
fn a_switch_that_cannot_be_is_refused_and_nothing_changes() {
    let mut random = Random::new(seed());
    let site = Site::new(2, 0).unwrap();
    let mut pair = Pair::alone(&site, &Setup::redis());
    let crowd = Crowd::gather(SERVER, &site.client(), CLIENTS, &mut random);
    refused(&pair, 0, "there is no standby that could take over");
    pair.joins(1);
    pair.protected(0);
    refused(&pair, 1, "this host does not run the machine");
    let arbiter = PathBuf::from(&pair.vm.arbiter);
    let away = arbiter.with_extension("away");
    std::fs::rename(&arbiter, &away).expect("the arbiter's directory can be moved");
    refused(&pair, 0, "the arbiter does not answer");
    crowd.goes_on(5);
    pair.protected(0);
    std::fs::rename(&away, &arbiter).expect("and back");
    // Then a switch works normally.
    pair.operates("switch");
    crowd.goes_on(5);
    pair.protected(1);
    let seen = crowd.finish();
    seen.is_linearizable();
    pair.nothing_is_wrong();
}

#[test]
fn a_host_that_is_back_becomes_the_backup_by_itself() {
    let mut random = Random::new(seed());
    let site = Site::new(2, 0).unwrap();
    let mut pair = Pair::alone(&site, &Setup { options: vec!["--rejoin".into()], ..Setup::redis() });
    let crowd = Crowd::gather(SERVER, &site.client(), CLIENTS, &mut random);
    pair.joins(1);
    pair.protected(0);
    // The primary is stopped, and has lost when it resumes.
    pair.signal(0, Signal::SIGSTOP);
    pair.waits_for(1, "unprotected");
    crowd.goes_on(5);
    pair.signal(0, Signal::SIGCONT);
    pair.protected(1);
    pair.agrees(1);
    crowd.turn_the_page();
    assert_eq!(pair.started, 2, "the sleeper itself is back");
    // The former primary takes over again, with the roles reversed.
    pair.signal(1, Signal::SIGSTOP);
    pair.waits_for(0, "unprotected");
    crowd.goes_on(5);
    pair.signal(1, Signal::SIGCONT);
    pair.protected(0);
    pair.agrees(0);
    crowd.turn_the_page();
    // The primary dies. The command that first booted the guest is run again.
    pair.kill(0);
    crowd.goes_on(5);
    pair.boots(0, false);
    pair.protected(1);
    pair.agrees(1);
    eventually("the one that came back says what it does", || {
        pair.side(0).said().iter().any(|line| line.contains("as a standby")).then_some(())
    });
    crowd.turn_the_page();
    pair.operates("switch");
    crowd.goes_on(5);
    pair.protected(0);
    let seen = crowd.finish();
    seen.is_linearizable();
    pair.nothing_is_wrong();
}
