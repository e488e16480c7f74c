//! Tests that sharing a VM does not change what happens to a service, or what lockstep says about it.

use support::eventually;

use crate::compose::{arbiter, states};
use crate::pods::{define, project, says};

#[test]
fn a_crash_is_an_event_and_an_outage_in_both_kinds_of_vm() {
    let project = project("");
    let user = &project.0;
    let crash = "command: [sh, -c, 'until [ -e /dev/shm/bad ]; do sleep 0.2; done; exit 3']";
    define(user, &["db: volumes: [v:/v]", &format!("shared: volumes: [v:/v], {crash}"), &format!("alone: {crash}")]);
    user.gets("compose up -d");
    let ask = |command: &str| user.gets(&format!("{command} --arbiter {}", arbiter(user))).0;
    let has_outage =
        |vm: &str| ask("vms --json").lines().any(|it| it.contains(&format!("\"{vm}\"")) && it.contains("outage"));
    for (service, vm) in [("alone", "shop-alone"), ("shared", "shop-db")] {
        assert!(!has_outage(vm));
        user.run(&format!("compose exec {service} touch /dev/shm/bad"), &[]);
        eventually("the event", || ask(&format!("events {vm}")).contains("crashed: ").then_some(()));
        eventually("the outage", || has_outage(vm).then_some(()));
    }
    assert!(ask("events shop-db").contains("service `shared` exited with status 3"));
    user.gets("compose start shared");
    user.gets("compose stop shared");
    assert!(!has_outage("shop-db"));
}

#[test]
fn the_service_beyond_its_memory_limit_is_killed_and_not_its_larger_neighbour() {
    let project = project("");
    let user = &project.0;
    // `dd` fills its buffer, and then waits for a reader that has taken one byte.
    let take = |mib| format!("dd if=/dev/zero bs={mib}M count=1 | (head -c 1 >>/dev/shm/taken; sleep 999)");
    define(
        user,
        &[&format!("db: volumes: [v:/v], command: [sh, -c, '{}']", take(200)), "web: volumes: [v:/v], mem_limit: 100m"],
    );
    user.gets("compose up -d");
    says(user, "db", "until [ -s /dev/shm/taken ]; do sleep 0.1; done");
    says(user, "web", &format!("for n in 1 2 3 4; do ({}) >/dev/null 2>&1 & done", take(90)));
    let log = eventually("a process is killed", || {
        Some(user.gets("compose logs")).map(|(out, error)| out + &error).filter(|log| log.contains("out of memory"))
    });
    assert!(log.contains("beyond its mem_limit") && !log.contains("largest process"), "{log}");
    assert_eq!(says(user, "db", "pidof dd | wc -w"), "1");
    assert_eq!(states(user), ["running", "running"]);
}

#[test]
fn a_talkative_service_erases_only_its_own_output() {
    let project = project("");
    let user = &project.0;
    define(user, &["db: volumes: [v:/v]", "web: volumes: [v:/v]"]);
    user.gets("compose up -d");
    // Its lines cross the ends of segments.
    says(user, "db", "seq 60000 >/proc/1/fd/1; echo error >/proc/1/fd/2");
    let logs = |options: &str| user.gets(&format!("compose logs --no-log-prefix {options}"));
    let before = eventually("the output", || Some(logs("-t db")).filter(|(_, error)| error.ends_with("error\n")));
    assert_eq!(before.0.lines().count(), 60_000);
    says(user, "web", "(echo first; yes $(seq 300) | head -n 26000; echo last) >/proc/1/fd/1");
    user.gets("compose stop");
    assert!(logs("-t db") == before);
    assert_eq!(logs("--tail 2 db"), ("60000\n".into(), "error\n".into()));
    let flood = logs("web").0;
    assert!(flood.starts_with("1 2 3 ") && flood.ends_with(" 300\nlast\n"));
}

#[test]
fn oom_score_adj_counts_in_a_shared_vm_but_boots_none() {
    let project = project("");
    let (user, read) = (&project.0, "cat /proc/self/oom_score_adj /proc/1/oom_score_adj | xargs");
    // Release 0.6 has written this record for the second file, too.
    define(user, &["db: volumes: [v:/v]", "web: volumes: [v:/v]"]);
    user.gets("compose up -d");
    says(user, "db", "touch /dev/shm/same-boot");
    define(user, &["db: volumes: [v:/v], oom_score_adj: -500", "web: volumes: [v:/v]"]);
    let (_, said) = user.gets("compose up -d");
    assert!(said.contains("`oom_score_adj` does not count yet"), "{said}");
    assert_eq!(says(user, "db", "ls /dev/shm"), "same-boot");
    user.gets("compose up -d --force-recreate");
    assert_eq!(["db", "web"].map(|service| says(user, service, read)), ["-500 -500", "0 0"]);
}

#[test]
fn up_fails_with_both_names_if_two_services_take_one_port_late() {
    let project = project("");
    let server = "volumes: [v:/v], restart: always, expose: [80], command: [sh, -c, 'sleep 3; exec httpd -f']";
    define(&project.0, &[&format!("admin: {server}"), &format!("public: {server}")]);
    project.0.is_refused("compose up --wait", "share a VM, and both want port 80");
}
