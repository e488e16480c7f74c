//! Tests that one command at a time changes a project, in a cluster whose hosts and operators fail.

use serde_json::json;
use support::computers::{Computers, Terminal};
use support::registry::{Image, Registry};

/// `up` holds the lock while `app` waits for `db`, which is healthy only once it has a file. A restart removes that.
const FILE: &str = r#"
x-small: &small {image: "busybox:1", mem_limit: 272m, stop_grace_period: 0s, command: sleep 999}
services:
  db:
    <<: *small
    tmpfs: [/tmp]
    healthcheck: {test: [CMD, test, -e, /tmp/ready], interval: 200ms, retries: 100000}
  app: {<<: *small, depends_on: {db: {condition: service_healthy}}}
"#;
const COMPOSE: &str = "lockstep compose -p shop";

/// An `up` that has the lock, and its process.
fn hold(computers: &Computers, computer: &str) -> (Terminal, String) {
    // A shell stays in between, since `nsenter` suspends itself with its child.
    let mut up = computers.start(computer, &format!("cd; {COMPOSE} up -d & echo pid $!; wait $!"));
    up.line_with("waiting for `shop-db` to be healthy");
    let pid = up.line_with("pid ").replace("pid ", "");
    (up, pid.trim().into())
}

#[test]
fn the_second_command_waits_for_a_living_holder_and_never_for_a_dead_one() {
    let (mut computers, registry) = (Computers::cluster(&["a", "b", "c", "d"], 4), Registry::start());
    registry.push("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    computers.reach_registry("d", &registry);
    computers.start_typing("d", "cd; cat >compose.yaml", FILE, true).ends().unwrap();

    // A holder that is suspended loses the lock, and does not go on afterwards.
    let (first, pid) = hold(&computers, "d");
    let mut second = computers.start("b", &format!("{COMPOSE} stop app"));
    assert!(second.line_with("waiting for `up` of root on d").contains(&format!("process {pid}")));
    computers.prints("c", &format!("{COMPOSE} stop --dry-run"), "stop service db");
    computers.run("d", &format!("kill -STOP {pid}"));
    second.ends().unwrap();
    computers.run("c", &format!("{COMPOSE} exec -T db touch /tmp/ready"));
    computers.run("d", &format!("kill -CONT {pid}"));
    assert!(first.ends().is_err_and(|said| said.contains("another one has changed `shop`")));
    assert_eq!(computers.run("c", &format!("{COMPOSE} ps --services")).trim(), "db");
    computers.run("c", &format!("{COMPOSE} restart db"));

    // The lock outlasts the loss of each arbiter, through one of which its holder has it.
    let (mut first, _) = hold(&computers, "d");
    let mut second = computers.start("d", &format!("{COMPOSE} stop app"));
    second.line_with("waiting for `up`");
    for host in ["a", "b", "c"] {
        computers.crash(host);
        computers.prints("d", "lockstep vms", "shop-db");
        computers.run(host, "true");
        computers.prints("d", "lockstep cluster status", "survives the loss of any");
    }
    assert!(!second.output().contains("stopped"), "{}", second.output());
    computers.run("c", &format!("{COMPOSE} exec -T db touch /tmp/ready"));
    first.line_with("shop-app: runs on");
    first.ends().unwrap();
    assert!(second.ends().unwrap().contains("shop-app: stopped"));
    computers.run("c", &format!("{COMPOSE} restart db"));

    let (_first, _) = hold(&computers, "d");
    computers.crash("d");
    computers.run("a", &format!("{COMPOSE} down"));
}
