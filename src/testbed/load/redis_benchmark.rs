//! Runs `redis-benchmark`, the usual load generator for Redis, if it is installed.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};

use super::redis::Connection;
use crate::process::Process;

const PROGRAM: &str = "redis-benchmark";
/// The key that it increments if `-r` is not given.
const COUNTER: &str = "counter:__rand_int__";
/// The largest number of requests that it accepts.
const ENDLESS: &str = "2147483647";

/// A running `redis-benchmark`.
pub struct RedisBenchmark {
    process: Process,
    server: SocketAddr,
}

/// Whether `redis-benchmark` is installed.
pub(crate) fn installed() -> bool {
    let asked = Command::new(PROGRAM).arg("--version").stdin(Stdio::null()).stdout(Stdio::null()).status();
    asked.is_ok_and(|status| status.success())
}

fn start(server: SocketAddr, options: &[&str]) -> anyhow::Result<Process> {
    let mut command = Command::new(PROGRAM);
    command.args(["-h", &server.ip().to_string(), "-p", &server.port().to_string()]).args(options);
    Process::start(PROGRAM, command, None)
}

impl RedisBenchmark {
    /// Starts to increment a counter over ten connections; `None` if `redis-benchmark` is not installed.
    pub fn endless(server: SocketAddr) -> anyhow::Result<Option<Self>> {
        if !installed() {
            return Ok(None);
        }
        let process = start(server, &["-c", "10", "-t", "incr", "-q", "-n", ENDLESS])?;
        Ok(Some(RedisBenchmark { process, server }))
    }

    /// Ends it and returns the number of its requests. Fails if it had ended by itself, because it does so at the first
    /// error.
    pub fn end(mut self) -> anyhow::Result<u64> {
        if self.process.ended().is_some() {
            bail!("redis-benchmark gave up: {}", self.process.said().join(" / "));
        }
        self.process.kill();
        let requests = Connection::open(self.server)?.number(COUNTER)?;
        u64::try_from(requests).context("its counter went back")
    }
}

/// Runs each of `tests` (such as `set,get`) with `requests` requests over `clients` connections, with `pipeline` of
/// them in flight. Returns the requests per second of each test.
pub fn measure(
    server: SocketAddr,
    tests: &str,
    clients: usize,
    pipeline: usize,
    requests: usize,
) -> anyhow::Result<Vec<(String, f64)>> {
    let [clients, pipeline, requests] = [clients, pipeline, requests].map(|count| count.to_string());
    let options = ["-t", tests, "--csv", "-c", &clients, "-P", &pipeline, "-n", &requests];
    rates(&start(server, &options)?.succeeds()?)
}

/// Parses its CSV output, `"SET","12345.67",…` below a header line, into names and rates.
fn rates(csv: &str) -> anyhow::Result<Vec<(String, f64)>> {
    let mut found = Vec::new();
    for line in csv.lines() {
        let mut cells = line.split(',').map(|cell| cell.trim_matches('"'));
        let (Some(name), Some(rate)) = (cells.next(), cells.next()) else { continue };
        if let Ok(rate) = rate.parse() {
            found.push((name.to_owned(), rate));
        }
    }
    ensure!(!found.is_empty(), "redis-benchmark said no figures: {}", csv.trim());
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_stand_below_the_heads() {
        let csv = "\"test\",\"rps\",\"avg_latency_ms\"\n\"SET\",\"1250.50\",\"0.3\"\n\"GET\",\"2000.00\",\"0.2\"\n";
        assert_eq!(rates(csv).unwrap(), [("SET".to_owned(), 1250.5), ("GET".to_owned(), 2000.0)]);
        assert!(rates("\"test\",\"rps\"\n").is_err());
    }
}
