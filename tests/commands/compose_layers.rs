//! Tests the files that a service writes outside of its volumes, when hosts fail.

use serde_json::json;
use support::computers::{Computers, Layout};
use support::eventually;
use support::readme::HOSTS;
use support::registry::{Image, Registry};

use crate::compose::{has_healed, vms};

const PROJECT: &str = "name: shop
services:
  app: {image: 'busybox:1', command: sleep 9999, mem_limit: 272m, stop_grace_period: 1s, restart: always}
";

/// Twice the memory. No two pages are alike.
const CONTENTS: &str = "for i in $(seq 544); do yes $i-0123456789 | head -c 1048576; done";

#[test]
fn a_file_of_twice_the_memory_survives_a_failover_and_a_power_failure() {
    let registry = Registry::start();
    registry.push("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    let mut computers = Computers::cluster_in(Layout::Lan, &["a", "b", "c", "you"], 3);
    computers.reach_registry("you", &registry);
    computers.start_typing("you", "cat >compose.yaml", PROJECT, true).ends().unwrap();
    computers.run("you", "lockstep compose up -d");
    let says = |script: &str| computers.run("you", &format!("lockstep compose exec -T app sh -c '{script}'"));
    let moment = says("echo saved >/key; sleep 2; date -u +%FT%T; sleep 1");
    let copy = format!("lockstep restore shop-app --at {} --as copy --net user", moment.trim());
    computers.run("you", &format!("setsid --fork {copy} </dev/null >/mnt/copy.log 2>&1"));
    computers.prints("you", "cat /mnt/copy.log; lockstep exec copy -- cat /key", "saved");
    computers.run("you", "lockstep stop copy; lockstep compose stop; lockstep compose start");

    eventually("all is protected", || has_healed(&computers).then_some(()));
    computers.run("you", "lockstep place shop-app --primary a");
    eventually("all is protected", || has_healed(&computers).then_some(()));
    says(&format!("echo later >/key; ({CONTENTS} >/big; touch /done) >/dev/null 2>&1 &"));
    says("until [ $(stat -c %s /big) -gt 300000000 ]; do sleep 0.1; done");
    computers.crash(HOSTS[0]);
    computers.prints("you", "lockstep compose exec -T app ls /done", "/done");
    let sum = computers.run("you", &format!("{CONTENTS} | md5sum"));
    assert_eq!(says("md5sum </big"), sum);

    computers.run(HOSTS[0], "true");
    eventually("all is protected", || has_healed(&computers).then_some(()));
    computers.crash_together(&HOSTS);
    HOSTS.iter().for_each(|host| drop(computers.run(host, "true")));
    computers.prints("you", "lockstep compose exec -T app head -n 1 /key /big", "later\n\n==> /big <==\n1-0123456789");
    computers.run("you", "lockstep compose down");
    assert_eq!(vms(&computers), Some(Vec::new()));
    computers.refuses("you", "lockstep volume status .layers.shop-app", "no volume");
}
