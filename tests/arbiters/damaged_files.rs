//! Tests that an arbiter with damaged files is rebuilt from the others if they have a majority, and only then.

use std::fs;
use std::path::PathBuf;

use lockstep_arbiter::Verdict;
use lockstep_testbed::ensemble::{Arbiters, Kind};

use crate::kinds::{self, claim};

/// Kills an arbiter, and cuts its log short. Returns the file, and what is left in it.
fn damage(arbiters: &mut Arbiters, index: usize, length: usize) -> (PathBuf, Vec<u8>) {
    arbiters.member(index).kill();
    let log = arbiters.directory().join(format!("data{index}/log.redb"));
    let left = fs::read(&log).unwrap()[..length].to_vec();
    fs::write(&log, &left).unwrap();
    (log, left)
}

#[test]
fn a_damaged_log_is_rebuilt_only_from_a_majority() {
    let mut arbiters = Arbiters::start(Kind::Lockstep, 3).unwrap();
    let uri = arbiters.uri("/lockstep");
    assert_eq!(kinds::claimed(&*kinds::open(&uri), None, &claim(1, 1), &mut 0), Verdict::Won);

    arbiters.member(1).kill();
    let (log, left) = damage(&mut arbiters, 0, 30_000);
    arbiters.member(0).restart().unwrap();
    assert!(!arbiters.member(0).ends().unwrap().success());
    let last = arbiters.member(0).said().pop().unwrap();
    assert!(last.contains(&format!("{} is damaged", log.display())) && last.contains("Start them"), "{last}");
    assert!(fs::read(&log).unwrap() == left, "the file has changed");

    for index in [1, 0] {
        arbiters.member(index).restart().unwrap();
    }
    arbiters.serves().unwrap();
    assert!(fs::read(log.with_file_name("damaged-1/log.redb")).unwrap() == left, "the file is not kept");
    let rebuilt = kinds::open(&format!("zk://{}/lockstep", arbiters.address(0)));
    assert_eq!(kinds::claimed(&*rebuilt, Some(1), &claim(2, 1), &mut 0), Verdict::Won);
}

#[test]
fn a_sole_arbiter_does_not_take_an_emptied_log_for_a_new_one() {
    let mut arbiters = Arbiters::start(Kind::Lockstep, 1).unwrap();
    damage(&mut arbiters, 0, 0);
    arbiters.member(0).restart().unwrap();
    let error = arbiters.serves().unwrap_err().to_string();
    assert!(error.contains("log.redb is damaged (it is empty)") && error.contains("from a backup"), "{error}");
}
