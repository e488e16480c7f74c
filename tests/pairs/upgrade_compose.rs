//! Tests that an upgrade boots no service of Compose and ends no connection between two, and that their volumes then grow
//! unless they have a size.

use serde_json::json;
use support::computers::{Computers, Layout};
use support::registry::{Image, Registry};
use support::{eventually, lockstep_path};

/// `pod` is a container, because it has a volume twice.
const PROJECT: &str = r#"
name: shop
x-service: &service {image: "busybox:1", command: sleep 1d, mem_limit: 272m, stop_grace_period: 0s}
services:
  plain: {<<: *service, volumes: ["one:/srv/data", "sized:/sized", "./setting:/setting:ro", "./kept:/kept"]}
  pod: {<<: *service, volumes: ["two:/srv/data", "two:/again"]}
  restarted: {<<: *service, volumes: ["./db:/db"]}
volumes:
  one: {x-lockstep: {from: ./seed}}
  two: {x-lockstep: {from: ./seed}}
  sized: {x-lockstep: {size: 10G}}
"#;

/// `asker` counts on one connection, and ends with it.
const TALKERS: &str = r#"
name: talk
x-service: &service {image: "busybox:1", mem_limit: 272m, stop_grace_period: 0s}
services:
  echo:
    <<: *service
    command: nc -ll -p 7000 -e cat
    healthcheck: {test: nc 127.0.0.1 7000 -e true, interval: 1s}
  asker:
    <<: *service
    command: [nc, echo, "7000", -e, sh, -c, "while echo $$((++n)); read m && [ $$m = $$n ]; do : >/tmp/answered; usleep 50000; done"]
    depends_on: {echo: {condition: service_healthy}}
"#;

const HOSTS: [&str; 3] = ["a", "b", "c"];

/// A cluster of the previous release, and the registry that `a` reaches.
fn released_cluster() -> (Computers, Registry) {
    let registry = Registry::start();
    registry.push("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    let mut computers = Computers::up(Layout::RoutedWithSystemd, &HOSTS);
    HOSTS.iter().for_each(|host| computers.install(host, &super::released()));
    computers.reach_registry("a", &registry);
    let join = computers.start("a", "lockstep cluster init").line_with("lockstep cluster join");
    ["b", "c"].iter().for_each(|host| drop(computers.run(host, &join)));
    (computers, registry)
}

fn upgrade(computers: &Computers) {
    let is_whole = || computers.start("a", "lockstep cluster status --check").ends().ok();
    for host in HOSTS {
        eventually("the cluster is whole", is_whole);
        computers.install(host, lockstep_path().as_ref());
        computers.run(host, "systemctl restart lockstep-cluster");
    }
    eventually("the cluster is whole", is_whole);
    computers.run("a", "lockstep cluster upgrade");
}

#[test]
fn a_connection_between_services_outlasts_the_upgrade_and_then_has_early_packets() {
    let (computers, _registry) = released_cluster();
    computers.start_typing("a", "cat >/srv/compose.yaml", TALKERS, true).ends().unwrap();
    computers.run("a", "cd /srv; lockstep compose up -d");
    let answers =
        "lockstep exec talk-asker -- sh -c 'rm -f /tmp/answered; until [ -e /tmp/answered ]; do sleep 1; done'";
    computers.run("a", answers);
    upgrade(&computers);
    computers.run("a", answers);
    computers.prints("a", "lockstep status talk-asker --json", "\"depends\"");
}

#[test]
fn services_keep_their_images_and_their_volumes_grow_without_a_boot() {
    let (computers, _registry) = released_cluster();
    let compose = |words: &str| computers.run("a", &format!("cd /srv; lockstep compose {words} 2>/mnt/said"));
    computers.run(
        "a",
        &format!("cd /srv; mkdir seed; echo first | tee setting kept db >seed/file; echo '{PROJECT}' >compose.yaml"),
    );
    compose("up -d");
    compose(
        "exec plain sh -c 'touch /tmp/boot; echo old >>/kept; fallocate -l 9G /sized/a; fallocate -l 9G /srv/data/a'",
    );
    compose("exec restarted sh -c 'echo row >>/db'");

    upgrade(&computers);
    compose("exec plain sh -c 'until fallocate -l 2G /srv/data/b; do rm /srv/data/b; sleep 1; done'");
    compose("exec plain sh -c '! fallocate -l 2G /sized/b && rm /sized/b'");
    assert!(computers.run("a", "lockstep volume status shop_sized").starts_with("shop_sized: 10G"));
    assert!(compose("top").contains("sleep 1d"));
    compose("exec -d plain true");

    for change in ["true", "echo second >seed/file", "rm -r seed"] {
        computers.run("a", &format!("cd /srv; {change}"));
        assert_eq!(compose("up -d").matches("nothing changes").count(), 3, "{change}");
    }
    // The cluster has got the files, and another host needs neither them nor the registry.
    assert_eq!(computers.run("b", "lockstep compose -p shop up -d").matches("nothing changes").count(), 3);
    compose("exec plain test -e /tmp/boot");
    computers.run("a", "echo second >/srv/setting");
    compose("up -d --force-recreate pod");
    compose("up -d");
    assert_eq!(compose("exec plain cat /setting /srv/data/file /kept"), "second\nfirst\nfirst\nold\n");
    assert_eq!(compose("exec pod cat /again/file"), "first\n");

    // The first restart is a boot, which saves the mounted file. The second replaces only the container.
    compose("restart restarted");
    let boot = compose("exec restarted sh -c 'echo more >>/db; cat /proc/sys/kernel/random/boot_id'");
    compose("restart restarted");
    assert_eq!(compose("exec restarted cat /db /proc/sys/kernel/random/boot_id"), format!("first\nrow\nmore\n{boot}"));
    assert_eq!(compose("up -d").matches("nothing changes").count(), 3);
}
