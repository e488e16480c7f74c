//! Tests that an unmodified PostgreSQL with a disk and a network survives the loss of all its hosts: it is restored
//! from its machine log on another host, and its clients notice nothing but a pause.

use lockstep_testbed::pair::{Host, words};
use lockstep_testbed::site::Site;
use support::disk_pair::moment;
use support::net::tellers::{Tellers, audit, database, server};
use support::pair::Setup;
use support::{Random, count_from, seed};

use crate::logged::Logged;
use crate::nodes;

#[test]
fn sessions_and_committed_transactions_survive_the_loss_of_all_hosts() {
    let mut random = Random::new(seed());
    let site = Site::new(2, 3).unwrap();
    let store = nodes::start_with(Some(&site), "512M", "--snapshot-every 5");
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
    let (image, host) = (database(files.path()), site.host(0));
    nodes::fill(&store, &host, &image);
    let setup = Setup { options: words("--disk chain://v"), ..server() };
    let mut vm = Logged::on([0, 1].map(|host| Host::of(&site, host)), &store, setup, "");
    vm.joins();
    let tellers = Tellers::begin(&site, &mut random);
    for _ in 0..count_from("LOCKSTEP_KILLS", 1) {
        tellers.go_on(5);
        // The restored VM continues from a state that the nodes have made by a replay.
        tellers.rest(|| vm.has_snapshot());
        moment(&mut random, 500);
        vm.loses_all(random.below(2) as usize);
        tellers.go_on(5);
    }
    let committed: Vec<u64> = tellers.finish().iter().map(|ended| ended.len() as u64).collect();
    assert_eq!(audit(&site), committed, "what is there, and what was committed");
}
