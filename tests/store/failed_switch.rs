//! Tests that the VM goes on when a planned switch fails at the worst moment: the new primary already writes the VM's
//! log on storage nodes, and dies before the old one has heard from it.

use std::time::Duration;

use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, lockstep};
use support::load::{Job, Load};
use support::pair::{Pair, Setup};
use support::{Random, seed};

use crate::nodes;

#[test]
fn the_old_primary_goes_on_behind_what_its_lost_successor_has_logged() {
    let store = nodes::start(None, "16M");
    let mut random = Random::new(seed());
    let arbiter = Some(store.arbiter.clone());
    let setup = Setup { arbiter, primary_options: words("--log-quorum 2/3"), ..Job::Typing.setup() };
    let mut pair = Pair::start(&setup);
    let mut load = Load::begin(Job::Typing, pair.console(), &mut random);
    pair.relay().rule(|rules| rules.withhold_took = true);
    let switch = Process::start("command", lockstep(["switch", &pair.consoles[0]]), None).unwrap();
    let begun = pair
        .says(1, "that it has taken over", |status| (status.state.as_str() == "protected").then_some(status.entries));
    pair.says(1, "that its guest runs", |status| (status.entries > begun + 20).then_some(()));
    pair.kill(1);
    // What the new primary has said is lost with it.
    pair.relay().cut();
    pair.waits_for(0, "unprotected");
    load.work_for(Duration::from_millis(300), &mut random);
    load.finish(&mut random);
    assert!(switch.succeeds().is_err(), "the operator is told");
}
