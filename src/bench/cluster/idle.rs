//! Measures what the cluster uses while no client asks anything: by itself, with PostgreSQL, and with ten small VMs.

use std::time::{Duration, Instant};

use lockstep_testbed::cluster::Cluster;
use lockstep_testbed::eventually;

use super::servers::{Server, Service};
use super::usage::Usage;
use super::vm::newest_snapshot;
use crate::report::{Row, Target};
use crate::{Bench, pause};

pub const NAME: &str = "cluster-idle";

const VMS: usize = 10;
const POSTGRES: &str = "vm-5432";
/// The longest wait for the next snapshot of an idle VM.
const MAX_PERIOD: Duration = Duration::from_secs(4 * 3600);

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

/// Lets PostgreSQL compute, without writes, until its VM has stored a snapshot. Returns the bytes of that.
fn force_snapshot(cluster: &Cluster, server: &Server) -> anyhow::Result<u64> {
    let before = newest_snapshot(cluster, POSTGRES)?;
    let poll = || {
        server.ask(cluster, "select count(*) from (select generate_series(1, 1000000)) as numbers")?;
        Ok(newest_snapshot(cluster, POSTGRES)?.filter(|newest| Some(*newest) != before).map(|newest| newest.bytes))
    };
    eventually("the VM stores a snapshot", || poll().transpose())?
}

/// What the hosts use in a second until the idle VM has stored its next snapshot, and how many seconds that takes.
fn until_next_snapshot(bench: &Bench, cluster: &Cluster) -> anyhow::Result<(Usage, f64)> {
    bench.say(format!("{NAME}: PostgreSQL, until its next snapshot"));
    let (before, began) = (newest_snapshot(cluster, POSTGRES)?, Instant::now());
    let (usage, seconds) = Usage::of(cluster, || {
        while newest_snapshot(cluster, POSTGRES)? == before {
            anyhow::ensure!(began.elapsed() < MAX_PERIOD, "the idle VM stores no snapshot");
            bench.block_on(pause(Duration::from_secs(15)));
        }
        Ok(began.elapsed().as_secs_f64())
    })?;
    Ok((usage.per(seconds), seconds))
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
    // A new database is not idle in its first minutes, in which autovacuum visits its catalogues.
    bench.block_on(pause(Duration::from_secs(bench.size(0, 140))));
    // The first snapshot has all the memory that the boot has filled, and does not recur.
    let snapshot_mb = force_snapshot(cluster, &server)? as f64 / 1e6;
    let (postgres, period) = match bench.quick {
        true => (idle(bench, cluster, "PostgreSQL", 15, 15)?, "without the snapshots that recur".into()),
        false => until_next_snapshot(bench, cluster)
            .map(|(usage, seconds)| (usage, format!("{seconds:.0} s, with one snapshot")))?,
    };
    rows.push(cpu("  with an idle PostgreSQL", postgres, 10.0));
    drop(server);
    cluster.lockstep(0, ["stop", POSTGRES])?.succeeds()?;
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
            .note(format!("{period}, after a first one of {snapshot_mb:.0} MB; without a VM {empty_kb:.0} kB/s")),
    ]);
    Ok(rows.into())
}
