//! Tests that the guest runs a health check with Docker's rules, and that hosts report its result.

use std::time::Duration;

use lockstep_testbed::process::lockstep;
use serde_json::Value;
use support::eventually;
use support::linux::busybox_image;

use crate::agent_cluster::Cluster;
use crate::exec::Recorded;

fn health(vm: &Recorded) -> String {
    let status = lockstep(["status", "--json", &vm.console]).output().unwrap().stdout;
    serde_json::from_slice::<Value>(&status).unwrap()["health"].as_str().unwrap_or("none").into()
}

/// Each check waits for the test to say how it ends.
#[test]
fn failures_count_in_a_row_and_not_while_the_program_starts() {
    let check = "[ -p /tmp/verdict ] || busybox mkfifo /tmp/verdict; read verdict </tmp/verdict; \
                 busybox rm /tmp/verdict; exit $verdict";
    let times = "--health-interval 1ms --health-start-interval 1ms --health-start-period 1h --health-timeout 1h";
    let options: Vec<&str> = times.split(' ').chain(["--health-retries", "2", "--health-cmd", check]).collect();
    let vm = Recorded::start(&options);
    let begun = "until [ -p /tmp/verdict ]; do busybox usleep 1000; done";
    let steps = [(1, "starting"), (1, "starting"), (0, "healthy"), (1, "healthy"), (0, "healthy"), (1, "healthy")];
    for (verdict, expected) in steps.into_iter().chain([(1, "unhealthy"), (0, "healthy")]) {
        // The next check has begun when the pipe is another one than this link's.
        vm.does(&format!(
            "{begun}; busybox ln -f /tmp/verdict /tmp/used; echo {verdict} >/tmp/used; \
             until [ -p /tmp/verdict ] && ! [ /tmp/verdict -ef /tmp/used ]; do busybox usleep 1000; done"
        ));
        assert_eq!(health(&vm), expected);
    }
    vm.replays();
}

#[test]
fn a_check_that_takes_too_long_is_killed_and_has_failed() {
    let times = ["--health-interval=10ms", "--health-timeout=20ms", "--health-retries=8"];
    let vm = Recorded::start(&[&times[..], &["--health-cmd", "busybox sleep 77; true"]].concat());
    eventually("it is unhealthy", || (health(&vm) == "unhealthy").then_some(()));
    assert!(vm.does("busybox ps").matches("sleep 77").count() <= 2);
}

#[test]
fn each_change_is_one_event_whichever_host_runs_the_vm() {
    let (cluster, files) = (Cluster::of(&["alpha", "beta"], 400), tempfile::tempdir().unwrap());
    let image = busybox_image(files.path(), "image", &[("check", "! [ -e /sick ]")]);
    let check = "--health-cmd sh</check --health-interval 20ms --health-retries 1";
    cluster.does(&format!("protect vm --root {image} --memory 300 --timeout 2000 {check} -- busybox sleep 1000"));
    let changes = |count: usize| {
        eventually("the events of the health check", || {
            let events = cluster.does("events vm --json");
            let whats = events.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()["what"].to_string());
            Some(whats.filter(|what| what.contains("healthy")).collect::<Vec<_>>()).filter(|all| all.len() >= count)
        })
    };
    changes(1);
    cluster.does("exec vm busybox touch /sick");
    changes(2);
    cluster.protected("vm", None);
    cluster.does("switch vm");
    // The new host would repeat the event now.
    std::thread::sleep(Duration::from_millis(200));
    assert!(cluster.does("status vm").contains("unhealthy"));
    cluster.does("exec vm busybox rm /sick");
    assert_eq!(changes(3), ["\"healthy\"", "\"unhealthy\"", "\"healthy\""]);
}
