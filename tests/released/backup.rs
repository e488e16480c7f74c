//! What `compose backup` has saved is restored in a new cluster.

use lockstep::testbed::ensemble::{Arbiters, Kind};
use support::console::Console;

use crate::stored::stored_since;

#[test]
fn a_project_gets_its_volume_back() {
    for stored in stored_since("0.6") {
        let arbiters = Arbiters::start(Kind::Lockstep, 1).unwrap();
        let arbiter = format!("--arbiter {}", arbiters.uri(""));
        let _node = stored.start(&format!("store {arbiter} --id 1 --listen 127.0.0.1:0 --nbd 127.0.0.1:0 --data new"));
        stored.run_when_ready(&format!("volume create other --size 1M --chain 1 {arbiter}"));
        let said = stored.run(&format!("compose {arbiter} -f user/pod/compose.yaml restore pod-backup"));
        let volume = said.strip_prefix("volume ").and_then(|rest| rest.strip_suffix(": restored\n")).expect(&said);

        // The first mark is that of the saved service.
        let host = "--name reader --start-alone --control 127.0.0.1:0 --channel 127.0.0.1:0";
        let host = stored.start(&format!("primary {arbiter} {host} -v {volume}:/data --root root.img -- /program"));
        let console = Console::attach(&[host.address("console").unwrap()], None);
        console.shows("from the directory\nbooted\nbooted\n");
    }
}
