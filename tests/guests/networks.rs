//! Tests networks between the VMs of `run`, on one host.

use std::path::Path;
use std::process::Command;

use lockstep::testbed::process::{self, Process};
use support::linux::busybox_image;

use crate::containers::{failed, succeeded};

fn lockstep(home: &Path, words: &str) -> Command {
    let mut command = process::lockstep(words.split(' '));
    command.env("XDG_DATA_HOME", home);
    command
}

#[test]
fn vms_reach_those_of_their_own_networks_by_name() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let image = busybox_image(home, "root", &[]);
    let vm = |name: &str, options: &str, script: &str| {
        let name = format!("{name}-{}", std::process::id());
        let mut command = lockstep(home, &format!("run --name {name} {options} -m 272 --root {image} -- /bin/sh -c"));
        command.arg(script);
        Process::start(&name, command, None).unwrap()
    };
    let network = |words: &str| lockstep(home, &format!("network --local {words}")).output().unwrap();
    failed(vm("db", "--network back", "").output().unwrap(), "there is no network `back`");
    for name in ["back", "front"] {
        succeeded(network(&format!("create {name}")));
    }
    failed(network("create back"), "already");

    let server = "echo ready >&2; nc -ll -p 7000 -e /bin/sh -c 'head -c 300000 | md5sum'";
    let db = vm("db", "--network back --network-alias sql", server);
    db.hears("that it listens", |line| (line.trim() == "ready").then_some(())).unwrap();
    let listed = succeeded(network("list --json")).0;
    let listed: serde_json::Value = serde_json::from_str(listed.lines().next().unwrap()).unwrap();
    let address = listed["members"][0]["address"].as_str().unwrap();
    failed(network("remove back"), "in use by `db-");

    let client = "yes | head -c 300000 >/tmp/sent; md5sum </tmp/sent; until nc sql 7000 </tmp/sent; do :; done";
    let (sums, _) = succeeded(vm("web", "--network front --network back", client).output().unwrap());
    assert!(sums.lines().count() == 2 && sums.lines().next() == sums.lines().last(), "{sums}");
    // The last one claims to be a member.
    let stranger = format!("! nc -w 1 {address} 7000 </dev/null");
    for options in ["--network front", "--net user", "--net user,member=198.18.200.1,network=back"] {
        succeeded(vm("stranger", options, &stranger).output().unwrap());
    }
}
