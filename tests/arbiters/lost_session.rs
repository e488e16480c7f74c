//! Tests that a command's view of the cluster outlasts the session through which it was read.

use lockstep_cluster::state::reader;
use lockstep_cluster::state::watcher::Following;
use lockstep_testbed::ensemble::{Arbiters, Kind};
use support::eventually;

#[test]
fn the_last_view_serves_during_an_election_and_no_longer() {
    let mut arbiters = Arbiters::start(Kind::Lockstep, 1).unwrap();
    let following = Following::start(reader::open(&arbiters.uri("").parse().unwrap()).unwrap());
    eventually("there is a view", || following.recent().ok());

    arbiters.member(0).kill();
    eventually("the session is lost", || following.views().borrow().is_err().then_some(()));
    following.recent().unwrap();
    eventually("the view is too old", || following.recent().err());
}
