//! Tests that the README's cluster, made by the previous release, is upgraded as `docs/guide/upgrading.md` says, under
//! load. At the end all hosts lose their power, so that the new release reads what the previous one has stored.
//! Through all that, `lockstep versions` knows that the guest has the old kernel, until it is restarted as advised.
//! Beside it runs a project of Compose whose services share a VM, and which never boots again.

use lockstep_testbed::process::program;
use serde_json::{Value, json};
use support::computers::Computers;
use support::net::tellers::{Tellers, audit};
use support::readme::{self, HOSTS, PAUSE};
use support::registry::{Image, Registry};
use support::{Random, eventually, seed};

/// Each start of a service adds its name to a file in their common directory.
const PROJECT: &str = r#"
name: pod
x-service: &service
  image: busybox:1
  command: [sh, -c, "echo $$NAME >>/data/starts; exec sleep 1d"]
  restart: always
  mem_limit: 272m
  volumes: ["./data:/data"]
services:
  one: {<<: *service, environment: {NAME: one}}
  two: {<<: *service, environment: {NAME: two}}
"#;
const COMPOSE: &str = "cd /srv; lockstep compose";

fn start_project(computers: &mut Computers) {
    let registry = Registry::start();
    registry.push("busybox:1", &Image::busybox(json!({})));
    computers.reach_registry("you", &registry);
    computers.run("you", &format!("mkdir /srv/data; echo '{PROJECT}' >/srv/compose.yaml; {COMPOSE} up -d"));
}

#[track_caller]
fn up_boots_nothing(computers: &Computers) {
    let said = computers.run("you", &format!("{COMPOSE} up -d"));
    assert!(said.contains("nothing changes") && !said.contains("warning"), "{said}");
    assert_eq!(computers.run("you", &format!("{COMPOSE} exec -T two sort /data/starts 2>/dev/null")), "one\ntwo\n");
}

/// The JSON lines of an operator's command, or none if it fails.
fn rows(computers: &Computers, command: &str) -> Vec<Value> {
    let output = computers.start("you", &format!("lockstep {command} --json 2>/dev/null")).ends().unwrap_or_default();
    output.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Whether the cluster is whole, and both VMs have their backups and all their copies.
fn has_healed(computers: &Computers) -> bool {
    let is_protected = |vm: &Value| vm["condition"] == "protected" && vm["degraded"] != true;
    readme::is_whole(&readme::status(computers)) && rows(computers, "vms").into_iter().filter(is_protected).count() == 2
}

#[test]
fn the_readmes_cluster_is_upgraded_under_load() {
    let mut computers = readme::cluster(&super::released(), "");
    start_project(&mut computers);
    let version = computers.run("you", "lockstep --version");
    let previous = version.split([' ', '+']).nth(1).expect("lockstep VERSION+BUILD");
    let tellers = Tellers::begin_slowly(&computers, &mut Random::new(seed()), PAUSE);
    let settles = |step: &str| {
        println!("{step}");
        tellers.go_on(2);
        assert!(!tellers.have_failed(), "a connection has broken");
        eventually(step, || has_healed(&computers).then_some(()));
    };
    let are_new = |count: usize| {
        let line = format!("{count} of 13 run the version of this command");
        let has_line = |output: &String| output.lines().any(|it| it.starts_with(&line));
        eventually(&line, || computers.start("you", "lockstep versions").ends().ok().filter(has_line));
    };
    let advice = || {
        let output = computers.run("you", "lockstep versions");
        output.lines().find(|line| line.starts_with("`db`")).map(str::to_owned)
    };
    let is_booted_by = |version: &str| {
        let says_so = |it: &Value| {
            it["name"] == "db" && it["booted_by"] == version && it["needs_restart"] == (version == previous)
        };
        eventually(&format!("both replicas have the kernel of {version}"), || {
            (rows(&computers, "versions").into_iter().filter(says_so).count() == 2).then_some(())
        });
    };
    settles("the previous release runs PostgreSQL");
    computers.install("you", &program());
    settles("the new command line works with it");
    eventually("the advice", || advice().filter(|line| line.contains("Upgrade all hosts, then restart it")));
    is_booted_by(previous);
    up_boots_nothing(&computers);

    computers.refuses("you", "lockstep cluster upgrade", "First install the same release everywhere");
    for (done, host) in HOSTS.into_iter().enumerate() {
        computers.install(host, &program());
        computers.run(host, "systemctl restart lockstep-cluster");
        are_new(2 * (done + 1));
        settles(&format!("{host} is upgraded"));
        // The last host still has the previous release's command line.
        computers.run("c", "lockstep cluster status && lockstep vms && lockstep volume status data");
    }
    let mut interrupted = computers.start("you", "echo $$ >/run/upgrade; exec lockstep cluster upgrade");
    interrupted.line_with("c: restarting its storage node");
    computers.run("you", "kill -KILL $(cat /run/upgrade)");
    settles("the upgrade is interrupted");
    let said = computers.run("you", "lockstep cluster upgrade --published-ports");
    assert!(!said.contains("a: restarting its storage") && said.contains("db: switching to"), "{said}");
    settles("the upgrade is complete");
    is_booted_by(previous);
    assert!(computers.run("you", "lockstep cluster upgrade").starts_with("all arbiters"));
    are_new(13);
    up_boots_nothing(&computers);

    HOSTS.iter().for_each(|host| computers.crash(host));
    HOSTS.iter().for_each(|host| drop(computers.run(host, "true")));
    settles("the VMs are restored from logs that both releases have written");
    up_boots_nothing(&computers);
    let committed = tellers.end();
    let restart = eventually("the advice", || Some(advice()?.split_once("Restart it: ")?.1.to_owned()));
    is_booted_by(previous);
    computers.run("you", &restart);
    is_booted_by(env!("CARGO_PKG_VERSION"));
    eventually("no advice", || advice().is_none().then_some(()));
    assert_eq!(audit(&computers), committed, "what the new kernel finds, and what was committed");
}
