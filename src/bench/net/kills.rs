//! Measures a take-over as clients on the network see it: eight clients increment counters, and the primary is killed.
//! A client's pause is its longest time between two answers.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lockstep_testbed::load::counting::{Account, Counting, check};
use lockstep_testbed::pair::{Pair, Vm, hear};
use lockstep_testbed::process::Process;
use lockstep_testbed::site::{SERVER, Site, Visit};
use lockstep_testbed::statistics::{largest, median, quantile};
use nix::sys::signal::Signal;

use super::redis::{READY, REDIS};
use crate::report::{Row, Target};
use crate::{Bench, pause, soon};

pub const NAME: &str = "net-kill";

const CLIENTS: usize = 8;
/// Answers to wait for, of all clients together, before and after the kill.
const ANSWERS: u64 = 400;

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let site = Site::new(2, 0)?;
    let _visit = Visit::to(&site.client())?;
    at(bench, &site)
}

/// Runs the measurement on an existing site.
pub fn at(bench: &Bench, site: &Site) -> anyhow::Result<Vec<Row>> {
    let kills = bench.kills.unwrap_or(bench.size(5, 20));
    let (mut pauses, mut worst, mut forwarded) = (Vec::new(), Vec::new(), Vec::new());
    for kill in 1..=kills {
        bench.say(format!("{NAME}: kill {kill} of {kills}"));
        let seen = bench.block_on(one(site, false)).with_context(|| format!("kill {kill}"))?;
        worst.push(largest(&seen));
        pauses.extend(seen);
        forwarded.extend(bench.block_on(one(site, true)).with_context(|| format!("kill {kill}, forwarded"))?);
    }
    let note = format!(
        "{kills} kills, {CLIENTS} clients each; longest {:.0} ms; of the worst client of each kill: median {:.0} ms",
        largest(&pauses),
        median(&worst)
    );
    let retransmitted = pauses.iter().filter(|&&pause| pause >= 200.0).count();
    Ok(vec![
        Row::new(NAME, "pause seen by clients, SIGKILL: median", median(&pauses), "ms")
            .target(Target::AtMost(250.0))
            .note(note),
        Row::new(NAME, "  the same: p99", quantile(&pauses, 0.99), "ms").target(Target::AtMost(500.0)).note(format!(
            "{retransmitted} of {} clients waited for their own TCP's retransmission (200 ms and more)",
            pauses.len()
        )),
        Row::new(NAME, "  through `lockstep forward`: median", median(&forwarded), "ms")
            .target(Target::AtMost(30.0))
            .note(format!("longest {:.0} ms", largest(&forwarded))),
    ])
}

/// The clients' pauses at one kill, in milliseconds. Fails if a client lost its connection or an increment.
async fn one(site: &Site, is_forwarded: bool) -> anyhow::Result<Vec<f64>> {
    let pair = Vm::on(site, REDIS)?.pair()?;
    hear(&mut pair.console().await?, READY).await?;
    pair.primary.protected().await?;
    let consoles = format!("{},{}", pair.primary.control()?, pair.backup.control()?);
    let start =
        || Process::lockstep("forward", Some(&site.client()), ["forward", &consoles, &SERVER.port().to_string()]);
    let forward = is_forwarded.then(start).transpose()?;
    let server = match &forward {
        Some(forward) => forward.address("is at")?.parse()?,
        None => SERVER,
    };
    let kill = || {
        pair.primary.signal(Signal::SIGKILL);
        Ok(())
    };
    pauses(&pair, server, kill).await.with_context(|| pair.said())
}

/// The clients' pauses, in milliseconds, for a running pair whose primary is ended by `fail`.
pub(super) async fn pauses(
    pair: &Pair,
    server: SocketAddr,
    fail: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<Vec<f64>> {
    let mut counting = Counting::begin(server, CLIENTS);
    ensure!(soon("answers before the kill", counting.wait_for(ANSWERS)).await?, "all clients gave up before the kill");
    // A random phase between ticks, heartbeats and digests.
    pause(Duration::from_micros(getrandom::u64()? % 40_000)).await;
    let killed = Instant::now();
    fail()?;
    pair.backup.taken_over().await?;
    let live = Instant::now();
    let resumed = soon("answers after the kill", counting.wait_for(ANSWERS)).await;
    let accounts = counting.end();
    check(&accounts)?;
    ensure!(resumed?, "all clients gave up");
    let longest = |account: &Account| {
        account.first_after(live).context("a client was not answered after the kill")?;
        let last = *account.answers.last().context("a client had no answer")?;
        let pause = account.longest_pause(killed, last).context("a client had no pause")?;
        Ok(pause.as_secs_f64() * 1e3)
    };
    accounts.iter().map(longest).collect()
}
