//! Tests the second day of a managed VM: its volume, `logs`, `update`, restart policies, and what the page and the
//! metrics show.

use std::process::Command;

use lockstep_testbed::process::{Process, lockstep, program};
use lockstep_testbed::store::address;
use serde_json::Value;
use support::eventually;
use support::linux::busybox_image;
use support::web::{get, site};

use crate::agent_cluster::{Cluster, HOSTS};

/// Standard output and standard error of `lockstep logs`, without its own messages.
fn logs(cluster: &Cluster, words: &str) -> [String; 2] {
    let output = cluster.agents.lockstep(&format!("logs {words}")).unwrap();
    assert!(output.status.success(), "{output:?}");
    [output.stdout, output.stderr].map(|bytes| {
        String::from_utf8(bytes).unwrap().split_inclusive('\n').filter(|line| !line.starts_with("lockstep:")).collect()
    })
}

#[test]
fn output_and_data_outlive_hosts_and_an_update() {
    const SERVE: &str = "echo $A >>/db/boots; busybox sync; echo boots $(busybox cat /db/boots); echo warning $A >&2
        trap 'echo bye $A; exit 0' TERM; while :; do busybox sleep 0.2; done";
    let (mut cluster, files) = (Cluster::of(&HOSTS, 400), tempfile::tempdir().unwrap());
    let root = busybox_image(files.path(), "root", &[("serve", SERVE)]);
    let protect = format!(
        "protect vm --root {root} --memory 300 --timeout 2000 --primary alpha --env A=one -v data:/db -- sh /serve"
    );
    assert!(cluster.refuses(&protect).contains("needs storage nodes"));
    let store = format!("--store {} --address {}", files.path().join("store").display(), address());
    cluster.agents.boot("delta", None, &format!("{store} --capacity 1 --http 127.0.0.1:0")).unwrap();
    let has_a_node = || cluster.agents.lockstep("volume create v --size 1M --chain 1").unwrap().status.success();
    eventually("there is a storage node", || has_a_node().then_some(()));
    cluster.does(&protect);
    let shows = |cluster: &Cluster, stdout: &str, stderr: &str| {
        eventually(stdout, || (logs(cluster, "vm") == [stdout, stderr]).then_some(()));
    };
    shows(&cluster, "boots one\n", "warning one\n");

    // Both hosts have the output of a guest that has ended.
    let follow = lockstep(["logs", "vm", "-f", "--arbiter", cluster.agents.arbiter()]);
    let follower = Process::start("logs -f", follow, None).unwrap();
    let follows = |line: &str| follower.hears(line, |said| (said == line).then_some(())).unwrap();
    follows("warning one");
    let said = cluster.does("update vm --env A=secret");
    follows("warning secret");
    assert!(said.contains("vm: variable A: changed\n") && !said.contains("secret"), "{said}");
    shows(&cluster, "boots one\nbye one\nboots one secret\n", "warning one\nwarning secret\n");

    // The last host has joined after the output was written.
    let [first, second] = cluster.protected("vm", None);
    cluster.agents.kill(first);
    let [_, third] = cluster.protected("vm", Some(first));
    cluster.agents.kill(second);
    cluster.sees("the third host runs it", |view| view.vms["vm"].runner().filter(|side| side.host == third).map(drop));
    let has_it = || logs(&cluster, "vm --tail 2") == ["boots one secret\n", "warning secret\n"];
    eventually("its output", || has_it().then_some(()));
    assert_eq!(cluster.does("update vm --env A=secret"), "vm: nothing changes\n");

    let site = site(cluster.agents.agent("delta"));
    assert!(get(&site, "/api/vms/vm/logs").contains("boots one secret"));
    assert!(get(&site, "/metrics").contains("lockstep_vm_restarts_total{vm=\"vm\"} 0"));
    let has_figures = |top: &String| top.contains("M/300M") && top.contains("M/10G");
    eventually("its figures", || Some(cluster.does("top --once")).filter(has_figures));

    assert!(cluster.refuses("volume delete data").contains("`vm` has the volume"));
    cluster.does("stop vm");
    assert_eq!(logs(&cluster, "vm -f --tail 1"), ["bye secret\n", ""]);
    cluster.does("volume rm data");
}

#[test]
fn restart_policies_are_those_of_docker() {
    let (cluster, files) = (Cluster::of(&["alpha"], 400), tempfile::tempdir().unwrap());
    let root = busybox_image(files.path(), "root", &[("run", "echo ran; exit $CODE")]);
    let options = "--memory 300 --backups 0 --no-wait";
    cluster.does(&format!("protect vm --root {root} {options} --env CODE=1 --restart on-failure:1 -- sh /run"));
    // It follows until no boot is to come.
    assert_eq!(logs(&cluster, "vm -f")[0], "ran\nran\n");
    assert!(cluster.does("vms").contains("on-failure:1"));

    cluster.does("protect vm --env CODE=0 --restart on-failure --boot-anew --no-wait");
    assert_eq!(logs(&cluster, "vm -f")[0], "ran\nran\nran\n");
    cluster.does("protect vm --restart unless-stopped --no-wait");
    cluster.sees("two restarts", |view| (view.vms["vm"].placement.as_ref()?.is.restarts >= 2).then_some(()));
    cluster.does("stop vm");
    logs(&cluster, "vm -f");
    let vm: Value = serde_json::from_str(&cluster.does("vms --json")).unwrap();
    assert!(vm["placement"]["ended"].is_string() && vm["condition"] == "down", "{vm}");

    cluster.does("forget vm");
    cluster.does(&format!("protect vm --root {root} {options} --env CODE=0 -- sh /run"));
    cluster.sees("its end", |view| view.vms.get("vm")?.placement.as_ref()?.is.ended.clone());
    assert_eq!(logs(&cluster, "vm")[0], "ran\n");
}

#[test]
fn a_stop_reaches_a_primary_that_is_still_starting() {
    let (mut cluster, files) = (Cluster::of(&[], 400), tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
    let [installed, script, waits, go] = ["lockstep", "script", "waits", "go"].map(|name| files.path().join(name));
    std::fs::hard_link(program(), &installed).unwrap();
    cluster.agents.boot_at(&installed, "alpha", None, "--capacity 400").unwrap();
    cluster.lists("alpha");
    let slow =
        format!("#!/bin/sh\ntouch {waits:?}\nuntil [ -e {go:?} ]; do sleep 0.02; done\nexec {:?} \"$@\"\n", program());
    std::fs::write(&script, slow).unwrap();
    // Another process writes the file: a thread of this one that forks could keep it open, and so busy.
    assert!(Command::new("install").args([&script, &installed]).status().unwrap().success());

    cluster.does("protect vm --guest idle --backups 0 --restart always --no-wait");
    eventually("the primary is started", || waits.exists().then_some(()));
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.does("stop vm --grace 0"));
        cluster.sees("the order", |view| view.vms.get("vm")?.placement.as_ref()?.is.ended.clone());
        std::fs::write(&go, "").unwrap();
    });
    cluster.sees("it has run, and is down", |view| {
        let vm = &view.vms["vm"];
        (vm.generation() > 0 && vm.replicas.is_empty() && vm.placement.as_ref()?.is.ended.is_some()).then_some(())
    });
}
