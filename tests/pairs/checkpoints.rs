//! Tests pairs whose backup gets checkpoints instead of the log. When the primary dies between two of them, no console
//! shows a byte twice or misses one, no acknowledged write is lost, no connection breaks, and a shared disk is right.

use std::time::Duration;

use lockstep_testbed::pair::{Host, words};
use lockstep_testbed::site::{SERVER, Site};
use support::console::Console;
use support::disk_pair::{DiskPair, Disks};
use support::load::{Job, LOADS, Load, kills};
use support::net::crowd::Crowd;
use support::pair::{Pair, Setup};
use support::relay::Relay;
use support::{Random, eventually, seed};

/// The same guest, protected by checkpoints on demand.
fn with_checkpoints(setup: Setup) -> Setup {
    protected_by("checkpoint=on-demand", setup)
}

fn protected_by(method: &str, setup: Setup) -> Setup {
    Setup { relay: false, primary_options: words(&format!("--protect {method}")), ..setup }
}

#[test]
fn a_console_shows_every_byte_once_when_the_primary_dies() {
    let seed = seed();
    let mut random = Random::new(seed);
    for round in 0..kills(2) {
        let job = LOADS[(seed + round) as usize % LOADS.len()];
        println!("seed {seed} round {round}: {job:?}");
        let method = ["checkpoint=25", "checkpoint=on-demand"][round as usize % 2];
        let mut pair = Pair::start(&protected_by(method, job.setup()));
        let mut load = Load::begin(job, pair.console(), &mut random);
        load.work_for(Duration::from_micros(random.below(300_000)), &mut random);
        pair.kill(0);
        pair.waits_for(1, "unprotected");
        let code = load.finish(&mut random).ended.map(|(_, code)| code.into());
        assert_eq!(pair.side_mut(1).ends().unwrap().code(), code, "the survivor ends as its guest did");
    }
}

/// The first checkpoint has a guest that is paused until it is protected.
#[test]
fn a_guest_starts_although_its_primary_dies_right_after_the_first_checkpoint() {
    let mut pair = Pair::new(["first", "second"].map(Host::loopback), &with_checkpoints(Setup::of("shell")));
    pair.boots_with(0, &[]);
    pair.says(0, "its pause is logged", |status| (status.entries > 0).then_some(()));
    let relay = Relay::to(&pair.side(0).channel().unwrap(), None);
    relay.rule(|rules| rules.freeze_after_welcome = true);
    // Neither can win until the primary is dead.
    let (register, hidden) = (pair.register_file(), pair.register_file().with_file_name(".hidden"));
    std::fs::rename(&register, &hidden).unwrap();
    let backup = pair.vm.backup(&pair.vm.hosts[1], &relay.address(), &[]).unwrap();
    relay.froze();
    pair.kill(0);
    std::fs::rename(hidden, register).unwrap();
    let console = Console::attach(&[backup.control().unwrap()], None);
    console.sees("the guest's first output", |seen| (!seen.text().is_empty()).then_some(()));
}

/// No checkpoint can include the guest's last output and its end.
#[test]
fn both_hosts_end_with_a_guest_that_ends_between_two_checkpoints() {
    let mut random = Random::new(seed());
    let mut pair = Pair::start(&protected_by("checkpoint=25", Job::Printing.setup()));
    let load = Load::begin(Job::Printing, pair.console(), &mut random);
    load.finish(&mut random);
    for side in [0, 1] {
        assert_eq!(pair.side_mut(side).ends().unwrap().code(), Some(7), "{:?}", pair.side(side).said());
    }
}

#[test]
fn clients_keep_their_connections_and_their_writes_however_often_the_primary_dies() {
    let seed = seed();
    let mut random = Random::new(seed);
    let site = Site::new(2, 0).unwrap();
    let mut pair = Pair::alone(&site, &with_checkpoints(Setup::redis()));
    let crowd = Crowd::gather(SERVER, &site.client(), 8, &mut random);
    let rounds = kills(2);
    for round in 0..rounds {
        let lives = round as usize % 2;
        println!("seed {seed} round {round}");
        pair.joins(1 - lives);
        pair.protected(lives);
        crowd.goes_on(5);
        crowd.work_for(Duration::from_micros(random.below(500_000)));
        pair.kill(lives);
        pair.waits_for(1 - lives, "unprotected");
        crowd.goes_on(5);
    }
    let seen = crowd.finish();
    seen.is_linearizable();
    pair.nothing_is_wrong();
    println!("{rounds} kills of the primary, {} calls: no reset, no error, no reconnect, linearizable", seen.calls);
}

#[test]
fn a_shared_disk_is_right_after_the_death_of_the_primary() {
    let seed = seed();
    println!("seed {seed}");
    let guest = Setup::of(&format!("disk operations=0 report=50 size=8388608 overlap=1 depth=32 seed={}", seed % 1000));
    let mut pair = DiskPair::start(None, Disks::Shared, &with_checkpoints(guest), "");
    for _ in 0..2 {
        pair.joins(None, "");
        pair.goes_on(100);
        pair.kills_live();
        pair.goes_on(100);
    }
    pair.stops();
}

/// Each host becomes the backup with the memory that it has, and the last one takes over from it.
#[test]
fn roles_change_back_and_forth_and_the_guest_stays_protected() {
    let seed = seed();
    println!("seed {seed}");
    let guest = Setup::of(&format!("disk operations=0 report=50 size=8388608 overlap=1 depth=32 seed={}", seed % 1000));
    // The emulated host's file system has no direct I/O.
    let cache = ",cache=writeback";
    let mut pair = DiskPair::start(None, Disks::Shared, &with_checkpoints(guest), cache);
    pair.joins(None, cache);
    for _ in 0..3 {
        pair.switches();
        pair.goes_on(100);
    }
    pair.kills_live();
    pair.goes_on(100);
    pair.stops();
}

/// The guest pauses for the switch right after a checkpoint. Whenever the backup dies, the primary's log stays whole,
/// which the next backup needs.
#[test]
fn a_backup_that_dies_in_a_switch_leaves_a_guest_that_can_be_protected_again() {
    let seed = seed();
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let guest = Setup::of(&format!("disk operations=0 report=50 size=8388608 overlap=1 depth=32 seed={}", seed % 1000));
    let cache = ",cache=writeback";
    let mut pair = DiskPair::start(None, Disks::Shared, &with_checkpoints(guest), cache);
    for _ in 0..kills(2) {
        eventually("a kill comes within a switch", || {
            pair.joins(None, cache);
            let had_begun = pair.loses_backup_in_a_switch(&mut random);
            pair.goes_on(100);
            had_begun.then_some(())
        });
    }
    pair.joins(None, cache);
    pair.kills_live();
    pair.goes_on(100);
    pair.stops();
}
