//! Tests that the README's cluster, made by the previous release, is upgraded as `docs/guide/upgrading.md` says, under
//! load. At the end all hosts lose their power, so that the new release reads what the previous one has stored.
//! Through all that, `lockstep versions` knows that the guest has the old kernel, until it is restarted as advised.

use lockstep::testbed::process::program;
use support::net::tellers::{Tellers, audit};
use support::pair::turn;
use support::readme::{self, HOSTS, PAUSE};
use support::{Random, eventually, seed};

#[test]
fn the_readmes_cluster_is_upgraded_under_load() {
    let _turn = turn();
    let computers = readme::cluster(&super::released(), "");
    let tellers = Tellers::begin_slowly(&computers, &mut Random::new(seed()), PAUSE);
    let settles = |step: &str| {
        println!("{step}");
        tellers.go_on(2);
        assert!(!tellers.have_failed(), "a connection has broken");
        eventually(step, || readme::has_healed(&computers).then_some(()));
    };
    let are_new = |count: usize| {
        let line = format!("{count} of 11 run the version of this command");
        let has_line = |output: &String| output.lines().any(|it| it.starts_with(&line));
        eventually(&line, || computers.start("you", "lockstep versions").ends().ok().filter(has_line));
    };
    let advice = || {
        let output = computers.run("you", "lockstep versions");
        output.lines().find(|line| line.starts_with("`db`")).map(str::to_owned)
    };
    let replicas_say = |field: &str| {
        let output = || computers.run("you", "lockstep versions --json");
        eventually(field, || (output().matches(field).count() == 2).then_some(()));
    };
    settles("the previous release runs PostgreSQL");
    computers.install("you", &program());
    settles("the new command line works with it");
    eventually("the advice", || advice().filter(|line| line.contains("Upgrade all hosts, then restart it")));

    computers.refuses("you", "lockstep cluster upgrade", "First install the same release everywhere");
    for (done, host) in HOSTS.into_iter().enumerate() {
        computers.install(host, &program());
        computers.run(host, "systemctl restart lockstep-cluster");
        are_new(2 * (done + 1));
        computers.run(host, "grep -r TimeoutStopSec /etc/systemd/system/lockstep-cluster.service*");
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
    replicas_say(r#""needs_restart":true"#);
    assert!(computers.run("you", "lockstep cluster upgrade").starts_with("all arbiters"));
    are_new(11);

    HOSTS.iter().for_each(|host| computers.crash(host));
    HOSTS.iter().for_each(|host| drop(computers.run(host, "true")));
    settles("the VM is restored from a log that both releases have written");
    let committed = tellers.end();
    let restart = eventually("the advice", || Some(advice()?.split_once("Restart it: ")?.1.to_owned()));
    replicas_say(r#""needs_restart":true"#);
    computers.run("you", &restart);
    replicas_say(&format!(r#""booted_by":"{}""#, env!("CARGO_PKG_VERSION")));
    eventually("no advice", || advice().is_none().then_some(()));
    assert_eq!(audit(&computers), committed, "what the new kernel finds, and what was committed");
}
