//! Tests that clients of the guest do not notice the death of its host. Whenever the primary is killed, no acknowledged
//! write is lost or applied twice, and one order of all calls explains all answers. All connections survive without an
//! error.
//!
//! `scripts/campaign net` runs the long version. `scripts/plant-release-early` injects a bug into the primary, which
//! then answers before the backup has the log, and checks that these tests find it.

use std::time::{Duration, Instant};

use lockstep_testbed::site::{SERVER, Site};
use support::load::kills;
use support::net::capture::{Capture, silence};
use support::net::crowd::Crowd;
use support::net::print_pauses;
use support::pair::{Pair, Setup};
use support::{Random, seed};

/// The number of clients.
const CLIENTS: usize = 10;

#[test]
fn clients_keep_their_connections_and_their_writes_when_the_primary_is_killed() {
    let seed = seed();
    let mut random = Random::new(seed);
    let (mut pauses, mut gaps, mut calls) = (Vec::new(), Vec::new(), 0);
    let rounds = kills(2);
    let setup = Setup::redis();
    for round in 0..rounds {
        println!("seed {seed} round {round}");
        let site = Site::new(2, 0).unwrap();
        let mut pair = Pair::on(&site, &setup);
        let capture = Capture::on(&site, 2);
        let crowd = Crowd::gather(SERVER, &site.client(), CLIENTS, &mut random);
        crowd.goes_on(5);
        crowd.work_for(Duration::from_micros(random.below(800_000)));
        let killed = Instant::now();
        pair.kill(0);
        crowd.goes_on(20);
        pair.waits_for(1, "unprotected");
        let seen = crowd.finish();
        seen.is_linearizable();
        gaps.extend(silence(&capture.one_after_the_other()));
        let waited = seen.pauses(killed);
        assert_eq!(waited.len(), CLIENTS, "every client goes on");
        pauses.extend(waited);
        calls += seen.calls;
        pair.runs(1);
    }
    println!(
        "{rounds} kills of the primary, {CLIENTS} clients, {calls} calls: no reset, no error, no reconnect, \
         linearizable"
    );
    print_pauses("SIGKILL to each client's next answer", &mut pauses);
    print_pauses("last frame of a to the first of b", &mut gaps);
}

/// The log stops on its way while the guest works, and then the primary dies. The backup never gets the end of the log,
/// so no client may have got answers from that time.
#[test]
fn nothing_was_answered_that_the_backup_did_not_know() {
    let seed = seed();
    let mut random = Random::new(seed);
    let (mut pauses, mut calls) = (Vec::new(), 0);
    let rounds = kills(2);
    let setup = Setup { relay: true, ..Setup::redis() };
    for round in 0..rounds {
        println!("seed {seed} round {round}");
        let site = Site::new(2, 0).unwrap();
        let mut pair = Pair::on(&site, &setup);
        let capture = Capture::on(&site, 2);
        let crowd = Crowd::gather(SERVER, &site.client(), CLIENTS, &mut random);
        crowd.goes_on(5);
        crowd.work_for(Duration::from_micros(random.below(200_000)));
        pair.relay().freeze(true);
        crowd.work_for(Duration::from_micros(random.below(100_000)));
        let killed = Instant::now();
        pair.kill(0);
        pair.relay().cut();
        crowd.goes_on(20);
        pair.waits_for(1, "unprotected");
        let seen = crowd.finish();
        seen.is_linearizable();
        capture.one_after_the_other();
        let waited = seen.pauses(killed);
        assert_eq!(waited.len(), CLIENTS, "every client goes on");
        pauses.extend(waited);
        calls += seen.calls;
        pair.runs(1);
    }
    println!(
        "{rounds} kills behind a silent channel, {CLIENTS} clients, {calls} calls: no reset, no error, no reconnect, \
         linearizable"
    );
    print_pauses("SIGKILL to each client's next answer", &mut pauses);
}
