//! Tests that a VM which only sleeps causes no writes at the arbiters.

use std::time::Duration;

use lockstep_os::maxima;
use lockstep_testbed::cluster::{Cluster, OPERATOR};
use support::eventually;
use support::linux::busybox_image;

/// With small maxima, a replica's chores of each minute come each second.
#[test]
fn the_replicas_of_a_sleeping_vm_cost_the_arbiters_no_flushes() {
    let cluster = Cluster::with_environment(&[(maxima::VARIABLE, "1")]).unwrap();
    let image = busybox_image(cluster.directory(), "root", &[("boot", "exec busybox sleep 1d")]);
    let ask = |command: &str| cluster.lockstep(OPERATOR, command.split(' '))?.succeeds();
    ask(&format!("protect vm -m 272 -p 7000:7 -v data:/data --root {image} -- sh /boot")).unwrap();
    eventually("it is protected", || {
        let vm: serde_json::Value = serde_json::from_str(&ask("vms --json").ok()?).ok()?;
        (vm["condition"] == "protected").then_some(())
    });

    let log = cluster.directory().join("0/lib/lockstep/cluster/arbiter-1/log.redb");
    let written_at = || log.metadata().unwrap().modified().unwrap();
    eventually("three seconds pass without a write to an arbiter's log", || {
        let before = written_at();
        std::thread::sleep(Duration::from_secs(3));
        (written_at() == before).then_some(())
    });
}
