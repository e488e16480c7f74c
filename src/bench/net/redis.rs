//! Runs Debian's redis-server in a guest and as a process of the host, with `redis-benchmark` as its client.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context, ensure};
use lockstep_testbed::eventually;
use lockstep_testbed::load::redis::Connection;
use lockstep_testbed::load::redis_benchmark::measure;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::{SERVER, Site, guests_address};
use tempfile::TempDir;

use crate::Bench;
use crate::window::{Sample, Window};

/// The options of `lockstep primary` for the guest. It writes no snapshot in its first hour.
pub(crate) const REDIS: &str = "-- redis-server --protected-mode no --save 3600 1";
/// The server prints this when it accepts connections.
pub(crate) const READY: &str = "Ready to accept connections";

const CLIENTS: usize = 50;

/// The requests per second for `count` SETs and as many GETs.
fn rate(server: SocketAddr, pipeline: usize, count: usize) -> anyhow::Result<f64> {
    let rates = measure(server, "set,get", CLIENTS, pipeline, count)?;
    ensure!(rates.len() == 2, "redis-benchmark measured something else: {rates:?}");
    Ok(2.0 / rates.iter().map(|(_, rate)| 1.0 / rate).sum::<f64>())
}

/// Measures `rate` for a guest, and the cost for its host.
pub(crate) fn requests(bench: &Bench, primary: &Process, pipeline: usize, count: usize) -> anyhow::Result<Window> {
    let before = bench.block_on(Sample::at(primary))?;
    let rate = rate(SERVER, pipeline, count)?;
    let after = bench.block_on(Sample::at(primary))?;
    // The window includes the start and end of `redis-benchmark`; its own rate does not.
    Ok(Window { rate, ..after.since(&before, 2.0 * count as f64) })
}

/// How many requests of each kind take about `seconds`, estimated by a short run.
pub(crate) fn requests_for(pipeline: usize, seconds: f64) -> anyhow::Result<usize> {
    Ok((rate(SERVER, pipeline, 2000 * pipeline.min(8))? * seconds) as usize)
}

/// The server as a process of host A.
pub struct Native {
    _process: Process,
    address: SocketAddr,
    _scratch: TempDir,
}

impl Native {
    /// Starts the server and waits until it accepts connections.
    pub fn start(site: &Site) -> anyhow::Result<Self> {
        let scratch = tempfile::tempdir()?;
        let mut command = Command::new("redis-server");
        command.args(REDIS.split_whitespace().skip(2)).arg("--dir").arg(scratch.path());
        let process = Process::start("redis-server", command, Some(&site.host(0)));
        let process = process.context("redis-server is measured: install redis-server")?;
        let address = SocketAddr::new(guests_address(0).parse()?, SERVER.port());
        eventually("redis-server answers", || Connection::open(address).ok())?;
        Ok(Native { _process: process, address, _scratch: scratch })
    }

    /// See [`requests`].
    pub fn rate(&self, pipeline: usize, count: usize) -> anyhow::Result<f64> {
        rate(self.address, pipeline, count)
    }
}
