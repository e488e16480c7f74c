//! Measures what the cluster uses while no client asks anything: by itself, with PostgreSQL, and with ten small VMs.

use std::time::{Duration, Instant};

use super::servers::{Server, Service};
use super::usage::Usage;
use crate::bench::report::{Row, Target};
use crate::bench::{Bench, pause};
use crate::testbed::cluster::Cluster;
use crate::testbed::eventually;

pub const NAME: &str = "cluster-idle";

const VMS: usize = 10;

/// What the hosts use in a second, on average over `seconds`, after they had `settle` seconds to come to rest.
fn idle(bench: &Bench, cluster: &Cluster, what: &str, settle: u64, seconds: u64) -> anyhow::Result<Usage> {
    bench.say(format!("{NAME}: {what}"));
    bench.block_on(pause(Duration::from_secs(settle)));
    let (usage, took) = Usage::of(cluster, || {
        let began = Instant::now();
        bench.block_on(pause(Duration::from_secs(seconds)));
        Ok(began.elapsed())
    })?;
    Ok(usage.per(took.as_secs_f64()))
}

/// Lets PostgreSQL compute, without writes, until its VM has stored its first snapshot. Returns the bytes of that.
///
/// It has all the memory that the boot has filled. Left alone, it would fall into the idle time on some processors.
fn first_snapshot(cluster: &Cluster, server: &Server) -> anyhow::Result<u64> {
    #[derive(serde::Deserialize)]
    struct Snapshot {
        entry: u64,
        bytes: u64,
    }
    let look = || {
        server.ask(cluster, "select count(*) from (select generate_series(1, 5000000)) as numbers")?;
        let history = cluster.lockstep(0, ["history", "vm-5432", "--json"])?.succeeds()?;
        let snapshots = history.lines().map(serde_json::from_str).collect::<Result<Vec<Snapshot>, _>>()?;
        Ok(snapshots.iter().find(|snapshot| snapshot.entry > 0).map(|snapshot| snapshot.bytes))
    };
    eventually("the VM stores a snapshot", || look().transpose())?
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let cluster = &Cluster::start()?;
    let cpu = |what: &str, usage: Usage, most| {
        Row::new(NAME, what, usage.hosts_ms() / 10.0, "% of a core").target(Target::AtMost(most))
    };
    let (short, mut rows) = (bench.size(10, 20), bench.rows());
    let empty = idle(bench, cluster, "no VM", short, short)?;
    rows.push(cpu("all hosts without a VM", empty, 3.0));
    let image = Service::Postgres.image(cluster)?;
    let server = Server::protected(cluster, Service::Postgres, &image, 5432, "")?;
    let started = Instant::now();
    let snapshot_mb = first_snapshot(cluster, &server)? as f64 / 1e6;
    // A new database is not idle in its first minutes, in which autovacuum visits its catalogues.
    let settle = bench.size(0, 160_u64).saturating_sub(started.elapsed().as_secs()).max(15);
    let postgres = idle(bench, cluster, "PostgreSQL", settle, bench.size(15, 120))?;
    rows.push(cpu("  with an idle PostgreSQL", postgres, 10.0));
    drop(server);
    cluster.lockstep(0, ["stop", "vm-5432"])?.succeeds()?;
    for vm in 0..VMS {
        let protect = format!("protect idle-{vm} --memory 512 --root {image} -- /bin/sleep infinity");
        cluster.lockstep(0, protect.split(' '))?.succeeds()?;
    }
    let many = idle(bench, cluster, "ten VMs", short, short)?;
    let empty_kb = empty.written_bytes / 1e3;
    rows.extend([
        cpu("  with ten VMs that sleep", many, 30.0),
        Row::new(NAME, "to disks, with an idle PostgreSQL", postgres.written_bytes / 1e3, "kB/s")
            .target(Target::AtMost(50.0))
            .note(format!("after a first snapshot of {snapshot_mb:.0} MB; without a VM {empty_kb:.0} kB/s")),
    ]);
    Ok(rows.into())
}
