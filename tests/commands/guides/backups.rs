//! Scheduled backups, with restic, MinIO and OpenSSH.

use serde_json::{Value, json};
use support::computers::{Computers, Layout};
use support::eventually;
use support::receiver::Receiver;
use support::registry::{Image, Layer, Registry};

use super::{HOSTS, Site};
use crate::manual::{Page, Step};

const GUIDE: &str = "docs/guide/backups.md";
const SECRETS: &str = "-e 'correct horse' -e battery-staple";

/// Logs restic's command lines, and stalls the first backup between its files and its manifest.
const STALLING_RESTIC: &str = r#"#!/bin/sh
echo "$*" >>/mnt/restic.log
case "$*" in *--stdin*) ! ln -s "$(hostname)" /mnt/shared/stalled || exec sleep 900 ;; esac
exec /usr/bin/restic "$@""#;

fn write(computers: &Computers, computer: &str, path: &str, text: &str) {
    computers.start_typing(computer, &format!("install -D /dev/stdin {path}"), text, true).ends().unwrap();
}

fn listed(computers: &Computers, computer: &str) -> Vec<Value> {
    let output = computers.run(computer, "lockstep snapshots list --json 2>/mnt/list.log");
    output.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// An application that feeds this to psql.
fn shop(sql: &str) -> Image {
    let psql = support::linux::postgres_program("psql");
    let config = json!({
        "Cmd": [psql, "-qf", "/shop.sql", "-o", "/dev/null"],
        "Env": ["PGHOST=db", "PGUSER=postgres", "PGPASSWORD=secret"],
        "StopSignal": "SIGINT",
    });
    Image::busybox(config).with(Layer::default().programs(&[psql.as_str()]).file("shop.sql", sql).gzip())
}

/// The number of orders, if there is the table. None may be missing.
fn orders(site: &Site) -> Option<u64> {
    let query = "psql -h host-a -U postgres -Atc 'select count(*), coalesce(max(n), 0) from orders'";
    let output = site.computers.start("you", query).ends().ok()?;
    let (count, last) = output.trim().split_once('|')?;
    assert_eq!(count, last);
    count.parse().ok()
}

fn takes_orders(site: &Site) -> u64 {
    let before = eventually("the table exists", || orders(site));
    eventually("the application writes", || orders(site).filter(|now| *now > before))
}

/// Follows the guide up to and including the next command with this text.
fn follow(site: &mut Site, steps: &mut impl Iterator<Item = Step>, until: &str) {
    for step in steps {
        site.take(&step.computer, &step);
        if step.command.contains(until) {
            return;
        }
    }
    panic!("the guide has no `{until}`");
}

#[test]
fn a_project_survives_a_dead_host_a_bad_update_and_the_loss_of_all_hosts() {
    let registry = Registry::start();
    registry.push("postgres:17", &Image::postgres());
    let sell = "create table if not exists orders (n int primary key, at timestamp default now());
        insert into orders select coalesce(max(n), 0) + 1 from orders \\watch 0.5\n";
    registry.push("shop:1", &shop(sell));
    registry.push("shop:2", &shop("drop table orders; select \\watch 60\n"));
    let mut computers = Computers::cluster(&[&HOSTS[..], &["you", "nas"]].concat(), 3);
    computers.reach_registry("you", &registry);
    let path = std::env::var("PATH").unwrap();
    let server = "MINIO_ROOT_USER=archivist MINIO_ROOT_PASSWORD=battery-staple MINIO_UPDATE=off MINIO_BROWSER=off";
    let _minio = computers.start("nas", &format!("PATH='{path}' {server} minio server --quiet /srv"));
    let receiver = Receiver::beside(&computers);
    computers.run("you", &format!("lockstep cluster notify {} --interval 3s", receiver.url()));
    HOSTS.iter().for_each(|host| write(&computers, host, "/root/bin/restic", STALLING_RESTIC));
    let mut site = Site::of(computers);
    let mut steps = Page::read(GUIDE).steps().into_iter().filter(|step| !step.computer.is_empty());
    let mut updates = Page::read("docs/guide/updates.md").steps().into_iter();

    // The project runs before it gets its schedule, which boots nothing.
    let file = Page::read(GUIDE).blocks.remove(0).lines.join("\n");
    write(&site.computers, "you", "compose.yaml", file.split("x-lockstep").next().unwrap());
    site.runs("lockstep compose up -d", &[]);
    let ask = |site: &Site, sql: &str| site.computers.run("you", &format!("psql -h host-a -U postgres -Atc '{sql}'"));
    let early = format!("select * from orders where n <= {} order by n", takes_orders(&site));
    let (early_orders, started) = (ask(&site, &early), ask(&site, "select pg_postmaster_start_time()"));
    write(&site.computers, "you", "compose.yaml", &file);
    site.computers.prints("you", "curl -fs nas:9000/minio/health/cluster && echo ready", "ready");
    follow(&mut site, &mut steps, "compose up");

    let stalled =
        site.computers.run("you", "timeout 120 sh -c 'until readlink /mnt/shared/stalled; do sleep 0.2; done'");
    let host = stalled.trim();
    assert!(listed(&site.computers, "you").is_empty(), "a backup without its manifest does not count");
    site.runs("lockstep cluster status", &["The cluster survives the loss of any one host."]);
    let runs_a_service = site.computers.run("you", "lockstep compose ps").contains(host);
    site.computers.crash(host);
    receiver.item("finding", &format!("{host}: it does not answer"));
    if runs_a_service {
        receiver.item("failover", &format!("from {host}"));
    }
    site.runs("timeout 120 sh -c 'until grep -q \"has the snapshot\" /mnt/host-?.log; do sleep 0.2; done'", &[]);
    site.computers.run(host, "lockstep cluster start");
    follow(&mut site, &mut steps, "snapshots get");
    let late = format!("select * from orders where n <= {} order by n", takes_orders(&site));
    let late_orders = ask(&site, &late);
    assert_eq!(ask(&site, "select pg_postmaster_start_time()"), started);

    site.runs("lockstep cluster status", &["The cluster survives the loss of any one host."]);
    follow(&mut site, &mut updates, "compose up -d");
    eventually("the update drops the table", || {
        ask(&site, "select to_regclass($$orders$$)").trim().is_empty().then_some(())
    });
    follow(&mut site, &mut updates, "compose rollback");
    takes_orders(&site);
    assert_eq!(ask(&site, &late), late_orders);
    updates.for_each(|step| site.take(&step.computer, &step));
    // One backup is left: its files and its manifest.
    assert_eq!(site.computers.run("nas", "ls /srv/backups/snapshots").lines().count(), 2);
    site.runs(&format!("lockstep compose config >/mnt/config.log; ! grep -l {SECRETS} /mnt/*.log"), &[]);

    drop(registry);
    site.computers.crash_together(&HOSTS);
    site.computers.on_router("rm -r /mnt/host-?/disk.img /mnt/host-?/etc /mnt/host-?/root /mnt/layers/host-?");
    site.computers.run("host-a", "cp /mnt/you/root/lockstep/restic.env .");
    follow(&mut site, &mut steps, "snapshots restore");
    takes_orders(&site);
    assert_eq!(ask(&site, &early), early_orders);
    // The resumed schedule must be done with its lock.
    site.runs(
        "timeout 120 sh -c 'until [ $(cat /mnt/host-?.log | grep -c \"has the snapshot\") = 2 ]; do sleep 0.2; done'",
        &[],
    );
    follow(&mut site, &mut steps, "restic check --read-data");
    let newest = listed(&site.computers, "host-a").pop().unwrap();
    let said = site.computers.run("host-a", "lockstep snapshots get shop data PG_VERSION");
    assert!(said.contains(&format!("reading {}", newest["name"].as_str().unwrap())), "{said}");
}

fn idle_registry() -> Registry {
    let registry = Registry::start();
    registry.push("idle:1", &Image::busybox(json!({ "Cmd": ["sh", "-c", "trap exit TERM; sleep 9999 & wait"] })));
    registry
}

fn go_wrong_alone(restic: &str) {
    let (registry, root) = (idle_registry(), crate::manual::root());
    let mut computers = Computers::up(Layout::Routed, &["a"]);
    computers.reach_registry("a", &registry);
    let script = root.join("tests/commands/guides/backups_alone.sh");
    println!("{}", computers.run("a", &format!("bash {} {}", script.display(), root.join(restic).display())));
}

#[test]
fn a_lone_host_reports_faults_and_keeps_its_backups() {
    go_wrong_alone("/usr/bin/restic");
}

#[test]
fn a_recent_restic_changes_nothing_on_a_lone_host() {
    go_wrong_alone("target/conda/restic/bin/restic");
}

#[test]
fn a_vm_gets_snapshots_in_the_cluster_over_sftp_and_in_a_directory() {
    let registry = idle_registry();
    let mut computers = Computers::cluster_in(Layout::RoutedWithSystemd, &["a"], 1);
    computers.reach_registry("a", &registry);
    println!(
        "{}",
        computers.run("a", &format!("bash {}/tests/commands/guides/backups.sh", crate::manual::root().display()))
    );
}
