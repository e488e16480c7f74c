//! Tests the output rule: no output is released before the backup has acknowledged the log up to it, however late
//! acknowledgements are. When the primary is killed, all released output is part of the execution that the backup
//! continues.
//!
//! A relay in the logging channel records entries and acknowledgements, and the test compares them with the output.

use std::time::Duration;

use support::checker::check_transcript;
use support::console::Seen;
use support::load::{Job, LOADS, Load, kills};
use support::pair::{Pair, Setup};
use support::relay::To;
use support::{Random, eventually, seed};

/// Checks that an acknowledgement for each byte was passed on before the client got the byte.
#[track_caller]
fn check_covered(pair: &Pair, seen: &Seen) {
    pair.relay().account(|account| {
        for &(at, end) in &seen.pieces {
            account.check_seen(at, end).unwrap_or_else(|error| panic!("{error}"));
        }
    });
}

#[test]
fn without_acknowledgements_not_a_byte_leaves() {
    let pair = Pair::start(&Setup::of("transcript tick"));
    let console = pair.console();
    console.shows("tick 1 ");
    pair.relay().rule(|rules| rules.withhold_acks = true);
    let covered = pair.relay().account(|account| account.covered_bytes());
    console.type_bytes(b"is anybody there?\r");
    // The guest has read the input, has answered, and has printed tick lines. The primary holds all of that.
    pair.says(0, "five outputs held", |status| {
        let held = status.outputs_held >= 5 && status.console.produced_bytes > status.console.released_bytes;
        held.then_some(())
    });
    // Their entries may still be on their way.
    let is_written = || pair.relay().account(|account| account.output_bytes()) > covered;
    eventually("the relay has seen those outputs", || is_written().then_some(()));
    let (status, seen) = (pair.status(0).expect("the primary is there"), console.seen().clone());
    assert_eq!(status.state.as_str(), "protected", "acknowledgements were withheld, heartbeats were not");
    assert!(status.console.released_bytes <= covered, "{status:?}, {covered} covered");
    assert!(seen.output.len() as u64 <= covered, "{} bytes seen, {covered} covered", seen.output.len());
    // After the release, all output arrives, and none was early.
    pair.relay().rule(|rules| rules.withhold_acks = false);
    console.shows("1: is anybody there? ");
    let seen = console.seen().clone();
    check_covered(&pair, &seen);
    check_transcript(&seen.output, &["is anybody there?".to_owned()]).unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn late_acknowledgements_make_late_outputs() {
    let mut random = Random::new(seed());
    for delay_ms in [1, 40] {
        let pair = Pair::start(&Setup::of("transcript tick"));
        pair.relay().rule(|rules| rules.delay_acks = Duration::from_millis(delay_ms));
        let mut load = Load::begin(Job::Typing, pair.console(), &mut random);
        load.work_for(Duration::from_millis(300), &mut random);
        let seen = load.finish(&mut random);
        check_covered(&pair, &seen);
    }
}

/// The primary dies at a point that the relay selects: after a certain frame, with all later ones lost.
#[test]
fn what_has_left_a_killed_primary_is_what_the_backup_goes_on_from() {
    let seed = seed();
    let mut random = Random::new(seed);
    for round in 0..kills(3) {
        let job = LOADS[round as usize % LOADS.len()];
        let mut pair = Pair::start(&job.setup());
        let witness = pair.witness(0).attached();
        let mut load = Load::begin(job, pair.console(), &mut random);
        let (to, frames) = (*random.pick(&[To::Backup, To::Primary]), 1 + random.below(150));
        println!("seed {seed} round {round}: {job:?}, killed {frames} frames to the {to:?} later");
        pair.relay().rule(|rules| rules.freeze_after = Some((to, frames)));
        load.work_for(Duration::from_millis(random.below(300)), &mut random);
        pair.relay().froze();
        // The guest does more work that the backup never gets.
        load.work_for(Duration::from_millis(random.below(30)), &mut random);
        pair.kill(0);
        pair.relay().cut();
        pair.waits_for(1, "unprotected");
        let left = eventually("the witness notices", || {
            let seen = witness.seen();
            (!seen.lost.is_empty()).then(|| seen.clone())
        });
        check_covered(&pair, &left);
        let later = pair.witness(1).attached();
        let seen = load.finish(&mut random);
        assert!(seen.output.starts_with(&left.output), "the standby goes on from something else than what had left");
        let all = later.sees("the guest's end", |seen| seen.ended.is_some().then(|| seen.output.clone()));
        assert!(all == seen.output, "two clients saw two machines");
        assert!(pair.side_mut(1).ends().unwrap().code().is_some());
    }
}
