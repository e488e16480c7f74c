//! Tests that a server under mixed load continues without errors when its backup dies. The load is several kinds of
//! `redis-benchmark`, bulk data in both directions, recording clients, and `ping`. It runs for 5 s, or for
//! `LOCKSTEP_SECONDS` (`scripts/campaign net`: 600).

use std::time::{Duration, Instant};

use lockstep_testbed::process::Process;
use lockstep_testbed::site::{GUEST, SERVER, Site};
use support::net::crowd::Crowd;
use support::net::print_pauses;
use support::pair::{Pair, Setup};
use support::{Random, count_from, net, seed};

/// Loads that run in parallel and are repeated: small requests, a pipeline with many kinds of requests, bulk data to
/// the guest, and bulk data from it.
const LOADS: [&str; 4] = [
    "-t ping,set,get,incr -n 3000 -c 20",
    "-t lpush,lpop,sadd,spop,hset,zadd,zpopmin,mset -n 4000 -c 10 -P 16 -r 1000 -d 20",
    "-t set -n 200 -c 2 -d 100000",
    "-t get -n 200 -c 2 -d 100000",
];

/// The interval at which clients change their keys, so that each history stays short.
const PAGE: Duration = Duration::from_secs(5);

/// The numbers of sent and received packets in the summary of `ping`.
fn pinged(output: &str) -> Option<(u64, u64)> {
    let line = output.lines().find(|line| line.contains("packets transmitted"))?;
    let mut numbers = line.split_whitespace().filter_map(|word| word.parse().ok());
    Some((numbers.next()?, numbers.next()?))
}

#[test]
fn mixed_load_goes_on_when_the_backup_dies() {
    let seconds = count_from("LOCKSTEP_SECONDS", 3);
    let mut random = Random::new(seed());
    let site = Site::new(2, 0).unwrap();
    let mut pair = Pair::on(&site, &Setup { memory_mib: 512, ..Setup::redis() });
    let crowd = Crowd::gather(SERVER, &site.client(), 8, &mut random);
    let count = (seconds * 20).to_string();
    let ping = net::start(&site.client(), &["ping", "-q", "-i", "0.05", "-c", &count, GUEST]);
    let mut tools: [Option<Process>; LOADS.len()] = [const { None }; LOADS.len()];
    let mut runs = [0; LOADS.len()];
    let start = Instant::now();
    let (end, half) = (start + Duration::from_secs(seconds), start + Duration::from_secs(seconds / 2));
    let mut killed = None;
    let mut page = start + PAGE;
    while Instant::now() < end {
        for (load, (tool, runs)) in LOADS.iter().zip(tools.iter_mut().zip(&mut runs)) {
            if tool.as_mut().is_none_or(|tool| tool.ended().is_some()) {
                // The exit status shows whether a client had an error.
                if let Some(tool) = tool.take() {
                    tool.succeeds().unwrap();
                    *runs += 1;
                }
                let words: Vec<&str> =
                    ["redis-benchmark", "-h", GUEST, "-q"].into_iter().chain(load.split(' ')).collect();
                *tool = Some(net::start(&site.client(), &words));
            }
        }
        if Instant::now() >= half && killed.is_none() {
            assert!(pair.status(0).is_some_and(|status| status.state.as_str() == "protected"), "{:?}", pair.status(0));
            println!("protected, after half the time: {:?}", pair.status(0).and_then(|status| status.net));
            killed = Some(Instant::now());
            pair.kill(1);
            pair.waits_for(0, "unprotected");
        }
        if Instant::now() >= page {
            page += PAGE;
            crowd.turn_the_page();
        }
        crowd.work_for(Duration::from_millis(20));
    }
    for tool in tools.into_iter().flatten() {
        tool.succeeds().unwrap();
    }
    let (sent, received) = pinged(&ping.succeeds().unwrap()).expect("ping sums up");
    println!("at the end: {:?}", pair.status(0).and_then(|status| status.net));
    crowd.goes_on(5);
    let seen = crowd.finish();
    seen.is_linearizable();
    pair.runs(0);
    println!(
        "{seconds} s: {} recorded calls, at most {} on a key, linearizable; {runs:?} further runs of redis-benchmark; \
         {received} of {sent} pings answered",
        seen.calls,
        seen.longest(),
    );
    print_pauses(
        "longest wait of each client after the kill",
        &mut seen.pauses(killed.expect("half the time is over")),
    );
    // A few packets may be lost, because a full receive ring drops packets, as in any network card.
    assert!(received * 100 >= sent * 99, "{received} of {sent} pings answered");
}
