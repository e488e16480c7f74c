//! Tests that every command finds the VMs and volumes of one machine, and never takes them for a cluster's.

use std::net::TcpStream;

use serde_json::Value;
use support::eventually;

use crate::containers::{User, failed};
use crate::pods::project;

/// Ends a user's VMs of `run -d`, which outlive the test otherwise.
struct Runs<'a>(&'a User, Vec<String>);

impl Runs<'_> {
    /// Returns its console port.
    fn start(&mut self, options: &str, script: &str) -> String {
        let console = self.0.gets(&format!("run -d -m 300 {options} busybox:1 sh -c | {script}")).0.trim().to_owned();
        self.1.push(console.clone());
        console
    }
}

impl Drop for Runs<'_> {
    fn drop(&mut self) {
        self.0.run(&format!("kill {}", self.1.join(" ")), &[]);
    }
}

fn inspect(user: &User, name: &str) -> Value {
    serde_json::from_str::<Value>(&user.gets(&format!("inspect {name}")).0).unwrap()[0].take()
}

fn exit_status(user: &User, name: &str) -> u64 {
    eventually("it has ended", || inspect(user, name)["run"]["exit_status"].as_u64())
}

#[test]
fn a_run_in_the_background_leaves_its_output_and_its_status() {
    let project = project("services: {}");
    let (user, mut runs) = (&project.0, Runs(&project.0, Vec::new()));
    // As in release 0.6, where the first ones required an arbiter.
    for (status, commands) in [
        (2, "rm x,start x,restart x,events x,forget x,update x"),
        (
            2,
            "volume status x,volume release x,volume snapshot x y,volume export x y,volume import x y,volume clone x y",
        ),
        (1, "status x,stop x,kill x,volume delete x"),
    ] {
        for words in commands.split(',') {
            assert_eq!(user.run(words, &[]).status.code(), Some(status), "{words}");
        }
    }
    let image = user.gets("pull -q busybox:1").0;
    assert_eq!([user.gets("images -q busybox").0, user.gets("images -q busybox:2").0], [image, String::new()]);
    assert_eq!(inspect(user, "busybox:1")["config"]["Env"][0], "PATH=/bin");

    runs.start("--name web -p 127.0.0.1::80 -p 8080-8082:90-92", "httpd -f");
    let db = runs.start("--name db", "echo one; echo two; echo no password >&2; exit 3");
    assert_eq!(exit_status(user, "db"), 3);
    assert_eq!(user.gets("logs -f db"), ("one\ntwo\n".into(), "no password\n".into()));
    assert!(user.gets(&format!("logs -t -n 2 {db}")).0.ends_with("Z two\n"));
    user.is_refused("status db", "has exited with status 3");
    let waited = user.run(&format!("console --wait 1 {db}"), &[]);
    assert!(!waited.status.success() && !String::from_utf8_lossy(&waited.stderr).contains("has exited"), "{waited:?}");
    user.is_refused("start db", "is a VM of `lockstep run`");
    assert_eq!([user.gets("ps -q").0, user.gets("ps -aq").0], ["web\n", "db\nweb\n"]);
    let listed = user.gets("ps -a").0;
    assert!(["exited (3)", "busybox:1", ",8080-8082:90-92/tcp  up "].iter().all(|it| listed.contains(it)), "{listed}");
    TcpStream::connect(inspect(user, "web")["ports"][0].as_str().unwrap().strip_suffix(":80/tcp").unwrap()).unwrap();
    assert!(user.gets("stats --no-stream web").0.contains("/300M"));

    // The name is free, and one that is wrong does not spare the others.
    runs.start("--name db --rm", "sleep 999");
    user.is_refused("rm db", "has not ended");
    user.is_refused("stop -t 0 db absent web", "`absent`");
    assert_eq!([user.gets("ps -q").0, user.gets("ps -aq").0], ["", "web\n"]);
    user.gets("stop web");

    // VMs without names do not replace each other.
    let first = runs.start("-i", "exit 4");
    assert_eq!(exit_status(user, &first), 4);
    runs.start("-i", "sleep 999");
    assert_eq!(user.gets("ps -aq").0, format!("{first}\nlockstep\nweb\n"));
    user.gets(&format!("rm -f {first} lockstep web"));
    assert_eq!(user.home.path().join(".local/share/lockstep/runs").read_dir().unwrap().count(), 0);
}

#[test]
fn services_and_volumes_are_found_by_name_but_not_in_place_of_a_clusters() {
    let service = "{<<: *small, command: [sh, -c, 'echo service; sleep 999'], volumes: ['data:/data']}";
    let project = project(&format!("services: {{db: {service}}}\nvolumes: {{data: {{x-lockstep: {{size: 16M}}}}}}"));
    let (user, mut runs) = (&project.0, Runs(&project.0, Vec::new()));
    runs.start("--name shop-db", "echo run");
    exit_status(user, "shop-db");
    user.gets("compose up -d");
    runs.start("--name web", "sleep 999");
    user.gets("volume create file --size 1M");
    assert_eq!(user.gets("ps -q").0, "shop-db\nweb\n");
    eventually("the ended run does not hide it", || (user.gets("logs shop-db").0 == "service\n").then_some(()));
    assert!(inspect(user, "shop-db")["uptime_ms"].is_u64());
    let volumes = user.gets("volume ls").0;
    assert!(volumes.contains("shop_data") && volumes.contains("file.img"), "{volumes}");

    let data = user.home.path().join("arbiter").display().to_string();
    let words = ["arbiter", "--id", "1", "--peers", "1=127.0.0.1:7710", "--data", &data];
    let arbiter = lockstep_testbed::process::Process::lockstep("arbiter", None, words).unwrap();
    let in_cluster = |words: &str| user.run(words, &[("LOCKSTEP_ARBITER", "zk://127.0.0.1")]);
    eventually("the arbiter serves", || in_cluster("ps").status.success().then_some(()));
    assert_eq!([in_cluster("ps").stdout, in_cluster("ps -aq").stdout], [b""; 2]);
    assert_eq!(in_cluster("logs shop-db").stdout, b"service\n");
    for words in ["stop shop-db", "exec shop-db true", "restart shop-db", "rm -f web", "volume rm file"] {
        failed(in_cluster(words), "add --local");
    }
    failed(in_cluster("volume rm -f shop_data"), "no volume");
    assert!(in_cluster("exec web true").status.success(), "release 0.6 finds it");
    drop(arbiter);
    failed(in_cluster("kill web"), "cannot ask the cluster");
    assert_eq!(in_cluster("ps --local -q").stdout, b"shop-db\nweb\n");

    assert!(in_cluster("stop --local -t 0 shop-db web").status.success());
    for words in ["events shop-db", "rm shop-db web", "volume rm shop_data", "volume rm file"] {
        user.gets(words);
    }
    assert_eq!([user.gets("ps -q").0, user.gets("volume ls").0], ["", ""]);
}
