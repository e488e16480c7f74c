//! Tests network failures: cut, slow and lossy links, and stopped hosts. At most one host sends packets of the guest,
//! and the service continues if a network path to it exists.
//!
//! A capture on the switch records every frame of the guest, including announcements. After the survivor's first frame,
//! none comes from the first primary. The clients' histories are checked as in `tests/pairs/net_failover.rs`.

use std::time::{Duration, Instant};

use lockstep_testbed::process::run;
use lockstep_testbed::site::{Cable, SERVER, Site};
use nix::sys::signal::Signal;
use support::net::capture::{ANNOUNCEMENTS, Capture, Heard};
use support::net::crowd::Crowd;
use support::net::print_pauses;
use support::pair::{Pair, Setup, lost};
use support::{Random, count_from, seed};

const CLIENTS: usize = 8;

/// Repeats a test `LOCKSTEP_PARTITIONS` times, by default once.
fn times(what: &str, mut happens: impl FnMut(&mut Random)) {
    let seed = seed();
    let mut random = Random::new(seed);
    let rounds = count_from("LOCKSTEP_PARTITIONS", 1);
    for round in 0..rounds {
        println!("seed {seed} round {round}: {what}");
        happens(&mut random);
    }
    println!("{rounds} times {what}: one host at a time, linearizable, no reset, no error, no reconnect");
}

/// Makes the logging channel lose this percentage of its packets.
#[track_caller]
fn loses(site: &Site, per_cent: u32) {
    for side in [0, 1] {
        let rule = format!("-i channel -m statistic --mode random --probability 0.{per_cent:02} -j DROP");
        run(&format!("ip netns exec {} iptables -A INPUT {rule}", site.host(side))).unwrap();
    }
}

/// Starts clients on a pair, and a capture of the guest's network.
fn begin(pair: &Pair, site: &Site, random: &mut Random) -> (Crowd, Capture) {
    let capture = Capture::on(site, 2);
    let crowd = Crowd::gather(SERVER, &site.client(), CLIENTS, random);
    crowd.goes_on(5);
    crowd.work_for(Duration::from_micros(random.below(300_000)));
    assert!(pair.status(0).is_some_and(|status| status.state.as_str() == "protected"), "the pair has parted by itself");
    (crowd, capture)
}

/// Checks all results. `survivor` is the host that continues, and `since` the begin of the failure.
#[track_caller]
fn end(crowd: Crowd, capture: Capture, survivor: usize, since: Instant) -> Vec<Heard> {
    crowd.goes_on(20);
    let seen = crowd.finish();
    seen.is_linearizable();
    print_pauses("longest wait of each client", &mut seen.pauses(since));
    let heard = capture.one_after_the_other();
    let of_b = heard.iter().filter(|heard| heard.side == 1).count();
    match survivor {
        0 => assert_eq!(of_b, 0, "the standby spoke, and did not live"),
        _ => {
            let first = heard.iter().find(|heard| heard.side == 1).expect("the survivor is heard");
            assert!(ANNOUNCEMENTS.contains(&first.kind), "the survivor speaks before it says where it is: {first:?}");
        }
    }
    println!("{} calls, {} frames of a, {of_b} of b", seen.calls, heard.len() - of_b);
    heard
}

#[test]
fn the_logging_link_is_cut() {
    times("the logging link cut", |random| {
        let site = Site::new(2, 0).unwrap();
        let mut pair = Pair::on(&site, &Setup::redis());
        let (crowd, capture) = begin(&pair, &site, random);
        let cut = Instant::now();
        let side = random.below(2) as usize;
        site.cut(Cable::Channel(side)).unwrap();
        let survivor = pair.one_lives();
        lost(pair.side_mut(1 - survivor));
        site.mend(Cable::Channel(side)).unwrap();
        end(crowd, capture, survivor, cut);
        pair.runs(survivor);
    });
}

#[test]
fn the_primary_is_cut_off_from_its_clients() {
    times("the primary's cable to the clients cut", |random| {
        let site = Site::new(2, 0).unwrap();
        let mut pair = Pair::on(&site, &Setup::redis());
        let (crowd, capture) = begin(&pair, &site, random);
        let cut = Instant::now();
        site.cut(Cable::Guests(0)).unwrap();
        crowd.work_for(Duration::from_millis(1500));
        // The two hosts are healthy and connected, so their roles do not change. The clients wait.
        assert!(pair.status(0).is_some_and(|status| status.state.as_str() == "protected"), "{:?}", pair.status(0));
        site.mend(Cable::Guests(0)).unwrap();
        end(crowd, capture, 0, cut);
        pair.runs(0);
        pair.runs(1);
    });
}

#[test]
fn the_primary_is_cut_off_from_its_clients_and_its_backup() {
    times("the primary's cables to the clients and to the standby cut", |random| {
        let site = Site::new(2, 0).unwrap();
        let mut pair = Pair::on(&site, &Setup::redis());
        let (crowd, capture) = begin(&pair, &site, random);
        let cut = Instant::now();
        site.cut(Cable::Guests(0)).unwrap();
        site.cut(Cable::Channel(0)).unwrap();
        // Both hosts reach the arbiter, and either may win.
        let survivor = pair.one_lives();
        lost(pair.side_mut(1 - survivor));
        if survivor == 1 {
            crowd.goes_on(20);
        }
        site.mend(Cable::Guests(0)).unwrap();
        site.mend(Cable::Channel(0)).unwrap();
        println!("{} survived", ["a", "b"][survivor]);
        end(crowd, capture, survivor, cut);
        pair.runs(survivor);
    });
}

/// The service continues with a slow link and with a lossy one, also if the primary is killed then.
#[test]
fn the_logging_link_is_slow_or_lossy() {
    times("the logging link slow, lossy or late", |random| {
        for how in ["slow", "lossy", "late"] {
            let site = Site::new(2, 0).unwrap();
            let mut pair = Pair::on(&site, &Setup { relay: how == "late", ..Setup::redis() });
            let (crowd, capture) = begin(&pair, &site, random);
            match how {
                "slow" => site.limit_channel("rate 2000kbit burst 8kb latency 200ms").unwrap(),
                "lossy" => loses(&site, 4),
                _ => pair.relay().rule(|rules| rules.delay_acks = Duration::from_millis(20)),
            }
            crowd.goes_on(20);
            // With many lost packets, a host may already have given the other one up. Then the host that runs alone
            // must continue.
            let alone = [0, 1]
                .into_iter()
                .find(|&side| pair.status(side).is_some_and(|status| matches!(status.state.as_str(), "unprotected")));
            let begun = Instant::now();
            let survivor = alone.unwrap_or_else(|| {
                pair.kill(0);
                1
            });
            println!("{how}: {}", if alone.is_some() { "the pair had parted" } else { "the primary was killed" });
            end(crowd, capture, survivor, begun);
            pair.runs(survivor);
        }
    });
}

#[test]
fn the_primary_is_asleep() {
    times("the primary stopped", |random| {
        let site = Site::new(2, 0).unwrap();
        let mut pair = Pair::on(&site, &Setup::redis());
        let (crowd, capture) = begin(&pair, &site, random);
        let stopped = Instant::now();
        pair.signal(0, Signal::SIGSTOP);
        pair.waits_for(1, "unprotected");
        crowd.goes_on(20);
        // It resumes while the survivor is active, and sends nothing more.
        pair.signal(0, Signal::SIGCONT);
        lost(pair.side_mut(0));
        end(crowd, capture, 1, stopped);
        pair.runs(1);
    });
}

#[test]
fn the_backup_is_asleep() {
    times("the standby stopped", |random| {
        let site = Site::new(2, 0).unwrap();
        let mut pair = Pair::on(&site, &Setup::redis());
        let (crowd, capture) = begin(&pair, &site, random);
        let stopped = Instant::now();
        pair.signal(1, Signal::SIGSTOP);
        pair.waits_for(0, "unprotected");
        crowd.goes_on(20);
        pair.signal(1, Signal::SIGCONT);
        lost(pair.side_mut(1));
        end(crowd, capture, 0, stopped);
        pair.runs(0);
    });
}
