//! Tests that `compose watch` follows a service through a failover.

use serde_json::{Value, json};
use support::computers::Computers;
use support::registry::{Image, Registry};

const FILE: &str = r#"
name: shop
services:
  web: {image: "busybox:1", mem_limit: 272m, command: sleep 999, volumes: ["./conf:/conf:ro", "./data:/data"]}
"#;

#[test]
fn no_edit_is_lost_with_the_host_of_its_service() {
    let (mut computers, registry) = (Computers::cluster(&["a", "b", "c", "you"], 3), Registry::start());
    registry.push("busybox:1", &Image::busybox(json!({ "Env": ["PATH=/bin"] })));
    computers.reach_registry("you", &registry);
    computers.start_typing("you", "cd; mkdir conf data; cat >compose.yaml", FILE, true).ends().unwrap();
    let mut watch = computers.start("you", "cd; lockstep compose watch");
    watch.line_with("watching for edits");
    let edit = |name: &str| computers.run("you", &format!("cd; echo -n {name}, | tee conf/{name} data/{name}"));
    let read = "cd; lockstep compose exec -T web sh -c 'cat /conf/* /data/*'";
    edit("before");
    computers.prints("you", read, "before,before,");

    computers.prints("you", "lockstep cluster status", "survives the loss of any");
    let vm: Value = serde_json::from_str(&computers.run("you", "lockstep vms --json")).unwrap();
    edit("during");
    computers.crash(vm["runs_on"].as_str().unwrap());
    edit("later");
    computers.prints("you", read, "before,during,later,before,during,later,");
    assert!(!watch.output().contains("has started without"), "{}", watch.output());
}
