//! Measures how soon PostgreSQL answers again when all hosts were lost after a long time under full load.

use std::time::Instant;

use lockstep_testbed::cluster::Cluster;
use lockstep_testbed::eventually;

use super::servers::{Load, Server, Service};
use super::usage::Usage;
use crate::Bench;
use crate::report::{Row, Target};

pub const NAME: &str = "cluster-restore";

/// The load runs in parts of so many seconds, between which a signal can end the measurement.
const PART_SECONDS: u64 = 20;

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let mut cluster = Cluster::start()?;
    let image = Service::Postgres.image(&cluster)?;
    let server = Server::protected(&cluster, Service::Postgres, &image, 5432, "")?.fill(&cluster)?;
    let seconds = bench.size(60, 600);
    let (usage, count) = Usage::of(&cluster, || {
        let part = |done| {
            bench.say(format!("{NAME}: under load, {done} of {seconds} s"));
            Ok(server.serve(&cluster, Load::WRITES, PART_SECONDS)?.0)
        };
        (0..seconds).step_by(PART_SECONDS as usize).map(part).sum::<anyhow::Result<f64>>()
    })?;
    let began = Instant::now();
    cluster.restart_hosts()?;
    eventually("PostgreSQL answers again", || server.answers(&cluster).then_some(()))?;
    let (took, usage) = (began.elapsed().as_secs_f64(), usage.per(count));
    Ok(vec![
        Row::new(NAME, format!("from the loss of all hosts after {seconds} s of writes to an answer"), took, "s")
            .target(Target::AtMost(30.0)),
        Row::new(NAME, "  to disks for each of those writes", usage.written_bytes / 1e3, "kB")
            .target(Target::AtMost(70.0))
            .note(format!("{:.0} writes a second, {:.1} flushes for each", count / seconds as f64, usage.flushes)),
    ])
}
