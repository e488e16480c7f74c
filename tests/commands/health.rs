//! Tests that `cluster status`, `vms`, the metrics and notifications tell the same truth, and the alert rules.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::{Value, json};
use support::computers::{Computers, Layout};
use support::receiver::Receiver;
use support::registry::{Image, Registry};
use support::{eventually, web};

const RULES: &str = include_str!("../../packaging/alerts.yml");
const RULE_TESTS: &str = "tests/commands/alerts.yml";

#[test]
fn every_alert_fires_for_its_fault() {
    let output = Command::new("promtool").args(["test", "rules", RULE_TESTS]).output().expect("promtool runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    let tests = std::fs::read_to_string(RULE_TESTS).unwrap();
    for alert in RULES.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(tests.contains(&format!("- alertname: {alert}\n")), "{alert} has no test");
    }
}

/// Three hosts with metrics. The VM `db` runs on `a` and `b`, writes all the time, and waits long for a silent peer.
fn cluster() -> (Computers, Registry) {
    let registry = Registry::start();
    let script = "while :; do date | tee /data/time; sync; sleep 0.3; done";
    registry.push("service:1", &Image::busybox(json!({ "Cmd": ["/bin/sh", "-c", script] })));
    let mut computers = Computers::up(Layout::RoutedWithSystemd, &["a", "b", "c"]);
    computers.reach_registry("a", &registry);
    computers.run("a", "mkdir -p /etc/lockstep; echo 'http = \"7780\"' >/etc/lockstep/agent.toml");
    let join = computers.start("a", "lockstep cluster init").line_with("lockstep cluster join");
    ["b", "c"].into_iter().for_each(|host| drop(computers.run(host, &join)));
    let check = "--health-cmd 'test ! -e /data/sick' --health-interval 1s --health-timeout 100s --health-retries 1";
    let hosts = "--primary a --backup b --timeout 60s";
    computers.run("a", &format!("lockstep protect db -m 300 {hosts} {check} -v data:/data service:1"));
    (computers, registry)
}

/// Waits until the output of a command on `a` has all these texts, whatever its exit status. Returns the output.
#[track_caller]
fn shows(computers: &Computers, command: &str, texts: &[&str]) -> String {
    let mut last = String::new();
    eventually(&format!("{command}: {texts:?}"), || {
        let output = computers.start("a", command).ends().unwrap_or_else(|output| output);
        if std::mem::replace(&mut last, output.clone()) != output {
            println!("{output}");
        }
        texts.iter().all(|text| output.contains(text)).then_some(output)
    })
}

#[track_caller]
fn has_no_trouble(computers: &Computers) {
    shows(computers, "lockstep cluster status --check && echo passed", &["passed", "the loss of any one host"]);
}

/// Waits until the metrics of `a` have these lines, and returns them all.
#[track_caller]
fn metrics_have(computers: &Computers, lines: &[&str]) -> String {
    eventually(&format!("the metrics have {lines:?}"), || {
        let metrics = computers.within("a", || web::get("127.0.0.1:7780", "/metrics"));
        lines.iter().all(|line| metrics.contains(line)).then_some(metrics)
    })
}

/// The first line of a command's output on `a`.
fn object(computers: &Computers, command: &str) -> Value {
    serde_json::from_str(computers.run("a", &format!("{command} 2>/dev/null")).lines().next().unwrap()).unwrap()
}

#[test]
fn every_view_of_a_cluster_names_its_faults_and_what_the_next_loss_would_stop() {
    const STATUS: &str = "lockstep cluster status";
    let (computers, _registry) = cluster();
    has_no_trouble(&computers);
    shows(&computers, "lockstep cluster status | head -n 1", &["db is up.\n"]);
    let receiver = Receiver::beside(&computers);
    computers.run("a", &format!("lockstep cluster notify {0} --ping {0} --interval 2s", receiver.url()));
    let metrics = metrics_have(&computers, &[r#"_protected{vm="db",host="a"} 1"#, "_volume_available_bytes{"]);
    let mut exported: BTreeSet<&str> = metrics.lines().filter_map(|line| line.split(['{', ' ']).next()).collect();
    // It exists only in that mode, in which `pairs/web_page.rs` finds it.
    assert!(exported.insert("lockstep_vm_safe_mode"));
    // Likewise while memory is mostly used, in `guests/full_memory.rs`.
    assert!(exported.insert("lockstep_vm_memory_largest_file_bytes"));
    let words = RULES.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    let missing: Vec<&str> = words.filter(|word| word.starts_with("lockstep_") && !exported.contains(word)).collect();
    assert!(missing.is_empty(), "the rules use {missing:?}, which are not in\n{metrics}");

    computers.run("a", "lockstep exec db -- touch /data/sick");
    shows(&computers, "lockstep vms", &["db  unhealthy "]);
    computers.refuses("a", "lockstep cluster status --check", "Cause: VM db: it is unhealthy");
    computers.run("a", STATUS);
    receiver.item("finding", "VM db: it is unhealthy");
    computers.run("a", "lockstep exec db -- rm /data/sick");

    // The records still say that the VM has its backup, and only its held outputs tell otherwise.
    let backup = object(&computers, "lockstep vms --json")["sides"][1]["record"]["process"]["pid"].clone();
    computers.run("b", &format!("kill -STOP {backup}"));
    shows(&computers, "lockstep vms", &["db  stalled ", "db: it is stalled: "]);
    let status = object(&computers, "lockstep cluster status --json");
    assert!(status["trouble"] != json!([]) && status["machines"][2]["if_lost"] != json!([]), "{status}");
    computers.run("b", &format!("kill -CONT {backup}"));
    has_no_trouble(&computers);

    let agent = object(&computers, "lockstep hosts --json | tail -n 1")["agent"]["process"]["pid"].clone();
    computers.run("c", &format!("echo nonsense >/etc/lockstep/agent.toml; kill {agent}"));
    shows(&computers, "lockstep cluster status | grep '^Cause: c: its agent has ended'", &["agent.toml"]);
    computers.run("c", "rm /etc/lockstep/agent.toml");

    receiver.item("resolved", "VM db: it is unhealthy");
    assert!(receiver.pings() > 1);

    computers.hang_disk("c");
    shows(&computers, STATUS, &["c: its disk is hung", "the arbiters have no majority"]);
    let lost = [r#"_protected{vm="db",host="a"} 0"#, r#"_failover_possible{vm="db",host="a"} 0"#, r#"state="hung""#];
    metrics_have(&computers, &lost);
    computers.heal_disk("c");
    has_no_trouble(&computers);
    computers.fill_disk("c");
    shows(&computers, STATUS, &["c: its disk is full"]);
    computers.fail_disk("c");
    shows(&computers, STATUS, &["c: its disk is failing"]);

    ["b", "c"].into_iter().for_each(|host| computers.crash(host));
    shows(
        &computers,
        STATUS,
        &["It is unknown whether the services are up.", "To do: Start b, c", "lockstep cluster recover"],
    );
    metrics_have(&computers, &["lockstep_cluster_majority 0"]);
    receiver.item("finding", "a: it reaches no majority");
}

/// The services of two projects. That of `blog` keeps crashing.
const PROJECTS: [(&str, &str); 2] = [
    ("shop", "{db: {<<: *all, volumes: ['data:/data']}, web: *all}\nvolumes: {data: {x-lockstep: {size: 16M}}}"),
    ("blog", "{app: {<<: *all, command: [sh, -c, 'sleep 0.2; exit 1']}}"),
];

#[test]
fn the_status_and_the_page_begin_with_the_services_when_an_application_or_a_host_fails() {
    const STATUS: &str = "lockstep cluster status";
    let registry = Registry::start();
    registry.push("service:1", &Image::busybox(json!({ "Env": ["PATH=/bin"], "Cmd": ["sleep", "1d"] })));
    let mut computers = Computers::up(Layout::RoutedWithSystemd, &["a", "b", "c"]);
    computers.variables.retain(|(name, _)| name != "LOCKSTEP_NO_TRIAL");
    computers.reach_registry("a", &registry);
    computers.run("a", "mkdir -p /etc/lockstep; echo 'http = \"7780\"' >/etc/lockstep/agent.toml");
    let join = computers.start("a", "lockstep cluster init").line_with("lockstep cluster join");
    ["b", "c"].into_iter().for_each(|host| drop(computers.run(host, &join)));
    shows(&computers, STATUS, &["There are no services yet.\n", "any one host"]);
    computers.run("c", "ls /var/lib/lockstep/cluster/agent/trials/*-passed.json");
    for (name, services) in PROJECTS {
        let all = "x-all: &all {image: 'service:1', mem_limit: 272m, restart: always, stop_grace_period: 0s}";
        std::fs::write(computers.home("a").join(name), format!("name: {name}\n{all}\nservices: {services}\n")).unwrap();
    }
    let said = computers.run("a", "lockstep compose -f ~/shop up -d");
    assert!(!said.contains("no host runs it"), "{said}");
    shows(&computers, STATUS, &["Both services are up.\n\nNAME ", "any one host"]);

    computers.run("a", "lockstep compose -f ~/blog up -d || true");
    let down = "2 of 3 services are up. Down: blog-app.\nCause: VM blog-app: its service `app` is restarting. It has \
                exited with status 1";
    let step = "not the cluster. See why: lockstep compose -p blog logs app";
    shows(&computers, STATUS, &[down, step, "any one host"]);
    computers.run("a", "lockstep compose -f ~/blog down");
    computers.run("a", "lockstep protect other --guest idle");

    let page = computers.within("a", || web::browse("127.0.0.1:7780/", "--dump-dom"));
    let places =
        ["<h3>shop</h3>", "<b>db</b>", "<b>web</b>", "<h3>Other VMs</h3>", "<b>other</b>"].map(|it| page.find(it));
    assert!(places.is_sorted() && places[0].is_some(), "{places:?}\n{page}");

    computers.crash("c");
    let lead = "All 3 services are up, but at risk.\nCause: c does not answer.\nTo do: Start it";
    let said = shows(&computers, STATUS, &[lead, "too few hosts can save the state of"]);
    assert!(said.split("the state of ").skip(1).all(|rest| rest.starts_with(|c: char| c.is_ascii_digit())), "{said}");
    for command in [STATUS, "lockstep vms", "lockstep hosts"] {
        let said = computers.run("a", &format!("script -qec 'stty rows 24 cols 80; {command}' /dev/null"));
        println!("{said}");
        let mut rows = said.lines().filter(|line| line.trim().contains("  "));
        assert!(rows.all(|line| line.trim_end().chars().count() <= 80), "{said}");
    }
    let cluster = computers.within("a", || web::json("127.0.0.1:7780", "/api/cluster"));
    assert_eq!(cluster["headline"]["cause"], "c does not answer.");
}
