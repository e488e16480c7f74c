//! Measures what the cluster uses while no client asks anything: by itself, with PostgreSQL, and with ten small VMs.

use std::time::{Duration, Instant};

use super::servers::{Server, Service};
use super::usage::Usage;
use crate::bench::report::{Row, Target};
use crate::bench::{Bench, pause};
use crate::testbed::cluster::Cluster;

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

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let cluster = &Cluster::start()?;
    let short = bench.size(10, 20);
    let empty = idle(bench, cluster, "no VM", short, short)?;
    let image = Service::Postgres.image(cluster)?;
    let server = Server::protected(cluster, Service::Postgres, &image, 5432, "")?;
    // A new database is not idle in its first minutes, in which autovacuum visits its catalogues.
    let postgres = idle(bench, cluster, "PostgreSQL", bench.size(15, 160), bench.size(15, 120))?;
    drop(server);
    cluster.lockstep(0, ["stop", "vm-5432"])?.succeeds()?;
    for vm in 0..VMS {
        let protect = format!("protect idle-{vm} --memory 512 --root {image} -- /bin/sleep infinity");
        cluster.lockstep(0, protect.split(' '))?.succeeds()?;
    }
    let many = idle(bench, cluster, "ten VMs", short, short)?;
    let cpu = |what: &str, usage: Usage, most| {
        Row::new(NAME, what, usage.hosts_ms() / 10.0, "% of a core").target(Target::AtMost(most))
    };
    Ok(vec![
        cpu("all hosts without a VM", empty, 3.0),
        cpu("  with an idle PostgreSQL", postgres, 10.0),
        cpu("  with ten VMs that sleep", many, 30.0),
        Row::new(NAME, "to disks, with an idle PostgreSQL", postgres.written_bytes / 1e3, "kB/s")
            .target(Target::AtMost(50.0))
            .note(format!("without a VM {:.0} kB/s", empty.written_bytes / 1e3)),
    ])
}
