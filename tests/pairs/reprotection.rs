//! Tests that protection is restored after each failure. The primary dies repeatedly, and each time the survivor gets a
//! new backup while its clients work. No acknowledged write is lost, no connection breaks, and each backup computes the
//! same as its primary. `scripts/campaign reprotection` runs the long version.

use std::time::{Duration, Instant};

use lockstep_testbed::site::{Cable, SERVER, Site};
use support::net::bench::Bench;
use support::net::crowd::Crowd;
use support::net::print_pauses;
use support::pair::{Pair, Setup};
use support::{Random, count_from, seed};

/// The number of recording clients.
const CLIENTS: usize = 8;

fn milliseconds(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

#[test]
fn a_survivor_takes_the_next_backup_again_and_again() {
    let seed = seed();
    let mut random = Random::new(seed);
    let rounds = count_from("LOCKSTEP_ROUNDS", 2);
    let site = Site::new(2, 0).unwrap();
    let mut pair = Pair::alone(&site, &Setup::redis());
    let crowd = Crowd::gather(SERVER, &site.client(), CLIENTS, &mut random);
    let mut bench = Bench::start(&site.client(), "-t set,get,incr,lpush,lpop -n 1500 -c 10 -r 2000 -d 100");
    let (mut transfers, mut stops, mut sent) = (Vec::new(), Vec::new(), Vec::new());
    let (mut kills, mut switches) = (Vec::new(), Vec::new());
    let (mut lives, mut silent_kills) = (0, 0);
    for round in 0..rounds {
        crowd.goes_on(5);
        let begun = Instant::now();
        pair.joins(1 - lives);
        pair.protected(lives);
        crowd.turn_the_page();
        let transfer = pair.status(lives).and_then(|status| status.transfer).expect("there was a transfer");
        assert!(transfer.stop_ns > 0, "the guest's state was taken: {transfer:?}");
        transfers.push(begun.elapsed());
        stops.push(Duration::from_nanos(transfer.stop_ns));
        sent.push(transfer.sent_bytes);
        pair.agrees(lives);
        bench.goes_on();
        // In some rounds, the new host first takes over the guest by a switch, and then dies.
        if round % 3 == 1 {
            let asked = Instant::now();
            pair.operates("switch");
            lives = 1 - lives;
            crowd.goes_on(5);
            pair.protected(lives);
            switches.push((asked, Instant::now()));
            pair.agrees(lives);
        }
        crowd.work_for(Duration::from_micros(random.below(800_000)));
        crowd.turn_the_page();
        pair.nothing_is_wrong();
        let protected = pair.state(lives);
        assert_eq!(protected, "protected", "up to the kill");
        // In some rounds, the end of the log never reaches the backup. Then no client may have got answers from that
        // time.
        let silent = round % 3 == 0 || (round > 2 && random.below(4) == 0);
        let dead = lives;
        if silent {
            site.cut(Cable::Channel(dead)).unwrap();
            crowd.work_for(Duration::from_micros(50_000 + random.below(100_000)));
        }
        let killed = Instant::now();
        pair.kill(dead);
        lives = 1 - lives;
        crowd.goes_on(10);
        pair.waits_for(lives, "unprotected");
        if silent {
            site.mend(Cable::Channel(dead)).unwrap();
            silent_kills += 1;
        } else {
            kills.push((killed, Instant::now()));
        }
        bench.goes_on();
        println!("seed {seed} round {round}: {transfer}; host {lives} goes on");
    }
    crowd.goes_on(5);
    bench.comes_to_an_end();
    let seen = crowd.finish();
    seen.is_linearizable();
    pair.nothing_is_wrong();
    println!(
        "{rounds} rounds of join and kill, {silent_kills} of them behind a silent channel, {} with a switch, {} \
         recorded calls, {} runs of redis-benchmark: no reset, no error, no reconnect, linearizable, every protected \
         phase without a difference",
        switches.len(),
        seen.calls,
        bench.runs
    );
    let mut pauses: Vec<Duration> =
        kills.iter().flat_map(|&(since, until)| seen.pauses_between(since, Some(until))).collect();
    assert_eq!(pauses.len(), kills.len() * CLIENTS, "every client goes on after every kill");
    print_pauses("SIGKILL to each client's next answer", &mut pauses);
    let mut pauses: Vec<Duration> =
        switches.iter().flat_map(|&(since, until)| seen.pauses_between(since, Some(until))).collect();
    print_pauses("longest wait of each client across a switch", &mut pauses);
    print_pauses("start of the standby's process to protected", &mut transfers);
    print_pauses("guest stop at the end of a transfer", &mut stops);
    println!("sent for the state, bytes: least {:?}, most {:?}", sent.iter().min(), sent.iter().max());
    // This is not a measure of speed: clients would give up a guest that stops for so long.
    assert!(stops.iter().all(|&stop| stop < milliseconds(5000)), "{stops:?}");
}
