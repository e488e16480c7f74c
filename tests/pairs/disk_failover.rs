//! Tests that the guest's disk has the right contents after failures of its hosts.
//!
//! The disk stress test reads, writes, flushes and discards with at least sixteen requests in flight, some of which
//! overlap, and compares each sector with a model. Meanwhile hosts are killed, new backups join, roles change, and a
//! stopped host resumes after another one has taken over. The test never finds a wrong sector, and no backup diverges.
//! Clients of a redis-server with its data on the disk notice nothing. `scripts/campaign disk-failover` runs the long
//! version.

use std::time::Duration;

use lockstep_testbed::site::{SERVER, Site};
use support::disk_pair::{DISKS, DiskPair, Disks, moment};
use support::load::kills;
use support::net::crowd::Crowd;
use support::pair::Setup;
use support::{Random, seed};

/// The disk stress test, without an end.
fn stress_test(seed: u64, depth: u64) -> Setup {
    Setup::of(&format!("disk operations=0 report=200 size=8388608 overlap=1 depth={depth} seed={seed}"))
}

/// Runs one guest through `rounds` kills, joins and switches.
fn life(disks: Disks, rounds: u64, random: &mut Random) {
    let guest = stress_test(random.below(1 << 30), 16 + random.below(48));
    let mut pair = DiskPair::start(None, disks, &guest, "");
    pair.joins(None, "");
    pair.goes_on(400);
    for round in 0..rounds {
        moment(random, 300);
        // The first round always kills the primary, because that is the most important case.
        let choice = if round == 0 { 0 } else { random.below(5) };
        let back = match choice {
            0 | 1 => pair.kills_live(),
            2 => pair.kills_backup(),
            _ => {
                pair.switches();
                pair.goes_on(200);
                moment(random, 100);
                if choice == 3 { pair.kills_live() } else { pair.kills_backup() }
            }
        };
        pair.goes_on(200);
        // The next backup uses the dead host's own image, which is stale, or a new one.
        let image = (random.below(2) == 0).then_some(back);
        if random.below(3) == 0 {
            // Kill the backup during the transfer of the state, or shortly after it.
            pair.comes(image.clone(), "");
            moment(random, 400);
            pair.kills_backup();
            pair.goes_on(200);
        }
        pair.joins(image, "");
        pair.goes_on(200);
    }
    println!("{disks:?}: {rounds} rounds of kills survived, {} operations", pair.operations());
    pair.stops();
}

#[test]
fn the_stress_test_finds_its_disk_right_whoever_dies() {
    let seed = seed();
    let mut random = Random::new(seed);
    let all = kills(3);
    for (index, disks) in DISKS.into_iter().enumerate() {
        let rounds = (all + 2 - index as u64) / 3;
        println!("seed {seed}: {disks:?}, {rounds} rounds");
        life(disks, rounds, &mut random);
    }
    println!("{all} rounds of kills survived");
}

#[test]
fn a_disk_that_changes_as_fast_as_it_is_copied_gets_its_backup_all_the_same() {
    let guest = stress_test(seed(), 32);
    let mut pair = DiskPair::start(None, Disks::Separate, &guest, " --transfer-rate 40");
    // The first backup joins before the guest starts.
    pair.joins(None, "");
    pair.goes_on(200);
    pair.kills_backup();
    pair.joins(None, "");
    pair.goes_on(200);
    pair.stops();
}

#[test]
fn a_backup_gets_its_copy_however_long_its_storage_takes_for_it() {
    let mut pair = DiskPair::start(None, Disks::Separate, &stress_test(seed(), 32), "");
    pair.joins(None, "");
    pair.goes_on(200);
    pair.kills_backup();
    // Longer than the timeout between the hosts.
    pair.joins(None, ",faults=stall:1500000");
    pair.goes_on(200);
    pair.kills_live();
    pair.goes_on(200);
    pair.stops();
}

#[test]
fn a_primary_that_slept_over_its_survivors_work_changes_none_of_it() {
    let seed = seed();
    let mut random = Random::new(seed);
    for disks in DISKS {
        let guest = stress_test(random.below(1 << 30), 32);
        println!("seed {seed}: {disks:?}");
        let mut pair = DiskPair::start(None, disks, &guest, "");
        for _ in 0..2 {
            pair.joins(None, "");
            pair.goes_on(200);
            moment(&mut random, 200);
            pair.stops_live_for_a_while();
            // From here on the guest checks what it has written before.
            pair.goes_on(400);
        }
        pair.stops();
    }
}

#[test]
fn clients_of_a_server_with_a_disk_do_not_notice_that_its_hosts_die() {
    let seed = seed();
    let mut random = Random::new(seed);
    let (rounds, mut calls) = (kills(3), 0);
    for round in 0..rounds {
        let disks = DISKS[round as usize % 3];
        println!("seed {seed} round {round}: {disks:?}");
        let mut pair = DiskPair::start(Some(Site::new(2, 0).unwrap()), disks, &Setup::durable_redis(), "");
        pair.joins(None, "");
        let crowd = Crowd::gather(SERVER, &pair.site().client(), 8, &mut random);
        crowd.goes_on(5);
        crowd.work_for(Duration::from_micros(random.below(500_000)));
        let first = pair.kills_live();
        crowd.goes_on(5);
        // The dead host's image is stale. It is updated by the transfer.
        pair.joins(Some(first), "");
        crowd.work_for(Duration::from_micros(random.below(300_000)));
        pair.kills_live();
        crowd.goes_on(5);
        let seen = crowd.finish();
        seen.is_linearizable();
        calls += seen.calls;
        pair.is_sound();
    }
    println!("{rounds} rounds of two kills, {calls} calls of 8 clients: no reset, no error, linearizable");
}
