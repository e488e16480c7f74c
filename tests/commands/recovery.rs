//! Tests `lockstep cluster recover`, on computers with only a router between them.

use serde_json::{Value, json};
use support::computers::{Computers, Layout};
use support::registry::{Image, Registry};

const RECOVER: &str = "lockstep cluster recover";

fn vm(computers: &Computers, on: &str, name: &str) -> Value {
    let all = computers.run(on, "lockstep vms --json 2>/dev/null");
    all.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON")).find(|vm| vm["name"] == name).unwrap()
}

/// Runs the command on a terminal, and types an answer.
fn answered(answer: &str) -> String {
    format!("echo {answer} | script -qec '{RECOVER}' /dev/null")
}

#[test]
fn the_last_host_goes_on_with_its_vm_and_the_old_hosts_stop() {
    let registry = Registry::start();
    let script = "echo $WORD >>/data/boots; sync; trap 'exit 0' TERM; while :; do sleep 0.2; done";
    registry.push("service:1", &Image::busybox(json!({ "Cmd": ["/bin/sh", "-c", script] })));
    let mut computers = Computers::cluster(&["a", "b", "c"], 3);
    computers.reach_registry("a", &registry);
    computers.run("a", "lockstep volume create elsewhere --size 1M --chain 2,3");
    computers.run("a", "lockstep protect stopped --guest idle && lockstep stop stopped");
    computers.run("a", "lockstep protect db -m 300 --primary b --backup a -e WORD=boot -v data:/data service:1");
    let boots = "lockstep exec db -- sh -c 'echo $(cat /data/boots).'";
    computers.prints("a", boots, "boot.");
    computers.run("a", "lockstep exec db -- sync");
    let generation = vm(&computers, "a", "db")["generation"].as_u64().unwrap();
    computers.refuses("a", &format!("{RECOVER} --force"), "a majority of the arbiters is there (a, b, c)");

    // The others are only cut off, and have a majority among themselves.
    let cut = |verb| ["from", "to"].map(|end| computers.on_router(&format!("ip rule {verb} {end} 10.0.1.1 prohibit")));
    cut("add");
    computers.refuses("a", "lockstep cluster remove b", RECOVER);
    computers.refuses("a", RECOVER, "use --force");
    computers.refuses("a", &answered("no"), "nothing was changed");
    let said = computers.run("a", &answered("yes"));
    for text in ["may be stale", "VM db boots anew", "VM stopped stays stopped", "volume elsewhere is NOT served"] {
        assert!(said.contains(text), "{said}");
    }
    computers.prints("a", boots, "boot boot.");
    assert!(vm(&computers, "a", "db")["generation"].as_u64().unwrap() > generation);
    assert!(computers.run("a", &format!("{RECOVER} --force")).contains("a cluster of one already"));

    computers.run("b", "lockstep exec db -- sh -c 'echo old >>/data/boots; sync'");
    cut("delete");
    for host in ["b", "c"] {
        let has_stopped = "! grep -qsx lockstep /proc/[0-9]*/comm && ls /var/lib/lockstep/cluster/store";
        computers.prints(host, has_stopped, "blocks");
    }

    let join = said.lines().find(|line| line.starts_with("lockstep cluster join")).unwrap().trim();
    ["b", "c"].into_iter().for_each(|host| drop(computers.run(host, join)));
    let copies = "lockstep volume status data";
    computers.prints("b", copies, "3 of 3");
    computers.prints("b", "lockstep vms", " protected ");
    assert_eq!(vm(&computers, "b", "stopped")["condition"], "down");
    computers.prints("b", "lockstep volume status elsewhere || true", "0 of ");
    computers.crash("a");
    computers.prints("b", "lockstep exec db -- sh -c 'echo new >>/data/boots; sync'", "");
    computers.prints("b", boots, "boot boot new");
}

#[test]
fn a_host_is_recovered_after_a_power_failure_and_an_interruption() {
    let computers = Computers::up(Layout::Routed, &["a", "b", "w", "you"]);
    let join = computers.start("a", "lockstep cluster init").line_with("lockstep cluster join");
    computers.start("b", &join).line_with("b is in the cluster");
    computers.start("w", &format!("{join} --witness")).line_with("3 arbiters");
    computers.run("you", &join.replace(" join ", " login "));
    computers.run("you", "lockstep protect vm --guest idle && lockstep volume create data --size 1M --chain 1,2");
    ["a", "b", "w"].into_iter().for_each(|host| computers.crash(host));
    computers.refuses("w", &format!("{RECOVER} --force"), "only a host with an arbiter");

    // The daemon waits for a majority, and steps aside. The command fails at its last step.
    let mut daemon = computers.start("b", "lockstep cluster start");
    daemon.line_with(RECOVER);
    let unwritable = "mount --bind -o ro /etc/lockstep /etc/lockstep";
    computers.refuses(
        "b",
        &format!("unshare -m sh -c '{unwritable}; {RECOVER} --force'"),
        "cannot write /etc/lockstep",
    );
    daemon.line_with("pause for");
    computers.crash("b");

    // Without a daemon, the command becomes one.
    let join = computers.start("b", &format!("{RECOVER} --force")).line_with("lockstep cluster join");
    computers.prints("b", "lockstep vms", " unprotected ");
    computers.refuses("you", "lockstep cluster status", "join or log in again");
    computers.run("you", &join.replace(" join ", " login "));
    assert_eq!(vm(&computers, "you", "vm")["runs_on"], "b");
    assert!(computers.run("a", "lockstep cluster start").contains("recovered without it"));

    // A daemon that still waits for an earlier attempt is the one that goes on, so the command ends.
    computers.crash("b");
    let earlier =
        "flock /var/lib/lockstep/cluster sh -c 'echo locked; until [ -e /mnt/shared/go ]; do sleep 0.1; done'";
    computers.start("b", earlier).line_with("locked");
    let mut daemon = computers.start("b", "lockstep cluster start");
    daemon.line_with("keeps running");
    let mut again = computers.start("b", &format!("{RECOVER} --force --accept-incomplete data"));
    again.line_with("stop working");
    computers.run("b", "touch /mnt/shared/go");
    again.line_with("lockstep cluster join");
    assert!(!again.output().contains("keeps running"), "{}", again.output());
    again.ends().unwrap();
}
