//! Tests that acknowledged data survives the loss of both hosts.
//!
//! Debian's redis-server flushes its log before it answers, and its clients record every answer. Both hosts are killed
//! under load: together, one after the other, during a takeover, or while the next backup gets its state. Then the
//! guest boots again from the image of the last live host. One order of all calls must explain the clients' answers and
//! the data that is found.
//!
//! The images lose unflushed data (`faults=…volatile`), so that a missing flush is detected. Of two images, the stale
//! one is refused because of its stamp (image metadata). The disk stress test also finds the data of its last flush.
//! `scripts/campaign power-failure` runs the long version.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockstep_testbed::process::Process;
use lockstep_testbed::site::{SERVER, Site};
use support::disk_pair::{DISKS, DiskPair, Disks, moment, stamp};
use support::net::crowd::Crowd;
use support::pair::Setup;
use support::{Random, count_from, eventually, seed};

/// How the hosts fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    /// Both at the same time.
    Together,
    /// First the primary, and its backup shortly after: before, during or after its takeover.
    OneAfterTheOther,
    /// First the primary, and then the survivor together with its new backup during the transfer of the state.
    DuringTransfer,
}

const FAILURES: [Failure; 3] = [Failure::Together, Failure::OneAfterTheOther, Failure::DuringTransfer];

/// Starts a pair. Both hosts lose unflushed data.
fn start(site: Option<Site>, disks: Disks, failure: Failure, guest: &Setup, random: &mut Random) -> DiskPair {
    // A shared image is written through, so that the guest can outlive a host's cache. That would hide a missing flush,
    // so it is cached where both hosts die together and only one of them reads.
    let cache = if disks == Disks::Shared && failure == Failure::Together { ",cache=writeback" } else { "" };
    let mut volatile = || format!("{cache},faults=seed:{}+volatile+delay:0.05@3000", random.below(1 << 30));
    let mut pair = DiskPair::start(site, disks, guest, &volatile());
    pair.joins(None, &volatile());
    pair
}

/// Kills all hosts. Returns the images of the last hosts.
fn fail(
    pair: &mut DiskPair,
    failure: Failure,
    random: &mut Random,
    goes_on: impl FnOnce(&mut DiskPair),
) -> Vec<PathBuf> {
    match failure {
        Failure::Together => pair.power_fails(),
        Failure::OneAfterTheOther => {
            pair.live().kill();
            // A takeover needs some milliseconds.
            moment(random, 30);
            let mut images = pair.power_fails();
            images.dedup();
            images
        }
        Failure::DuringTransfer => {
            let first = pair.kills_live();
            goes_on(pair);
            pair.comes(None, "");
            moment(random, 400);
            let mut images = pair.power_fails();
            images.push(first);
            images.dedup();
            images
        }
    }
}

/// Boots the guest from the image of the last live host. The other images must be refused.
#[track_caller]
fn recovers(pair: &mut DiskPair, disks: Disks, images: &[PathBuf], guest: &Setup) -> (Process, bool) {
    if !disks.are_two() {
        return (pair.boots(&images[0], "", guest), false);
    }
    let stamps: Vec<_> = images.iter().map(|image| stamp(image)).collect();
    let last = (0..images.len()).filter(|&at| stamps[at].0 == "live").max_by_key(|&at| stamps[at].1);
    let last = last.unwrap_or_else(|| panic!("nobody's image is the VM's: {stamps:?}"));
    for (at, image) in images.iter().enumerate().filter(|&(at, _)| at != last) {
        if stamps[at] == ("live".to_owned(), 0) {
            // The backup died before it got any data, so its image is still empty.
            assert_eq!(image.metadata().expect("an image").blocks(), 0, "{stamps:?}: {at} has changed");
            continue;
        }
        let words = ["is a standby's copy", "stale", "incomplete copy"];
        assert!(refused(pair, image, guest, &words), "{stamps:?}: {at} must not be used");
    }
    // A backup won the generation but died before it changed its image. The images alone cannot show this.
    let claimed = pair.register();
    if claimed > stamps[last].1 {
        assert!(refused(pair, &images[last], guest, &["stale"]), "generation {claimed}: {stamps:?}");
        return (pair.boots(&images[last], ",force", guest), true);
    }
    (pair.boots(&images[last], "", guest), false)
}

/// Whether the image is refused for one of these reasons. Its stamp must not change.
fn refused(pair: &mut DiskPair, image: &Path, guest: &Setup, reasons: &[&str]) -> bool {
    let stamp = || std::fs::read(format!("{}.lockstep", image.display())).expect("the stamp");
    let before = stamp();
    let mut side = pair.boots(image, "", guest);
    let boots = eventually("it boots, or is refused", || {
        let boots = side.said().iter().any(|line| line.contains("logging channel"));
        (boots || side.ended().is_some()).then_some(boots)
    });
    if boots {
        return false;
    }
    assert_eq!(side.ends().unwrap().code(), Some(1));
    assert!(side.said().iter().any(|line| reasons.iter().any(|reason| line.contains(reason))), "{:?}", side.said());
    assert_eq!(stamp(), before, "the stamp has changed");
    true
}

/// The number of rounds: `LOCKSTEP_ROUNDS`, or `short`.
fn rounds(short: u64) -> impl Iterator<Item = (u64, Disks, Failure)> {
    let all = count_from("LOCKSTEP_ROUNDS", short);
    // Nine rounds combine every failure with every kind of disk. The first three include each failure and each kind
    // once.
    (0..all).map(|round| (round, DISKS[(round + round / 3) as usize % 3], FAILURES[round as usize % 3]))
}

#[test]
fn acknowledged_writes_survive_the_death_of_both_hosts() {
    let seed = seed();
    let mut random = Random::new(seed);
    let (mut calls, mut all, mut undecided) = (0, 0, 0);
    let guest = Setup::durable_redis();
    for (round, disks, failure) in rounds(3) {
        println!("seed {seed} round {round}: {failure:?}, {disks:?}");
        let mut pair = start(Some(Site::new(2, 0).unwrap()), disks, failure, &guest, &mut random);
        let crowd = Crowd::gather(SERVER, &pair.site().client(), 8, &mut random);
        crowd.goes_on(5);
        crowd.work_for(Duration::from_micros(random.below(500_000)));
        let images = fail(&mut pair, failure, &mut random, |_| crowd.goes_on(3));
        let orphans = crowd.gives_up();
        (all, calls) = (all + 1, calls + orphans.calls);
        let (mut anew, forced) = recovers(&mut pair, disks, &images, &guest);
        undecided += u64::from(forced);
        orphans.find_everything();
        assert_eq!(anew.ended(), None, "{:?}", anew.said());
    }
    println!(
        "{all} power failures of redis-server, {calls} calls, no acknowledged write is lost ({undecided} with force)"
    );
}

#[test]
fn the_stress_test_finds_after_it_what_it_had_flushed() {
    let seed = seed();
    let mut random = Random::new(seed);
    let (mut all, mut operations, mut undecided) = (0, 0, 0);
    for (round, disks, failure) in rounds(3) {
        println!("seed {seed} round {round}: {failure:?}, {disks:?}");
        let (depth, plan) = (16 + random.below(48), random.below(1 << 30));
        let same = format!("size=8388608 seed={plan}");
        let guest = Setup::of(&format!("disk operations=0 report=200 overlap=1 depth={depth} {same}"));
        let mut pair = start(None, disks, failure, &guest, &mut random);
        pair.goes_on(400);
        moment(&mut random, 500);
        let images = fail(&mut pair, failure, &mut random, |pair| pair.goes_on(200));
        (all, operations) = (all + 1, operations + pair.operations());
        let (mut anew, forced) = recovers(&mut pair, disks, &images, &Setup::of(&format!("disk verify {same}")));
        undecided += u64::from(forced);
        assert_eq!(anew.ends().unwrap().code(), Some(0), "the disk is not what was flushed: {:?}", anew.said());
    }
    println!(
        "{all} power failures of the stress test, at least {operations} operations, all right ({undecided} with force)"
    );
}
