//! Puts an application under load from the operator's computer, with wrk or sysbench.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lockstep_testbed::cluster::{Cluster, OPERATOR};
use lockstep_testbed::process::Process;

use crate::{Bench, pause};

/// Lets wrk report in the words of sysbench.
const REPORT: &str = r#"function done(all, latency)
    local failed = all.errors.connect + all.errors.read + all.errors.write + all.errors.status + all.errors.timeout
    print(string.format("total time: %f\ntotal number of events: %d\n99th percentile: %f\nmax: %f\nfailed: %d",
        all.duration / 1e6, all.requests, latency:percentile(99) / 1e3, latency.max / 1e3, failed))
end
"#;

/// Lets wrk end after `left` good answers, and fail if its time is over before.
const COUNT_DOWN: &str = r#"function response(status)
    if status == 200 then left = left - 1 end
    if left == 0 then os.exit(0) end
end
function done() io.stderr:write("too few answers for the warm-up\n"); os.exit(1) end
"#;
const MAX_WARM_UP_SECONDS: u64 = 1200;

/// What clients have seen.
#[derive(Clone, Copy)]
pub struct Sample {
    pub answers: f64,
    /// Answers in a second.
    pub rate: f64,
    pub p99_ms: f64,
    pub longest_ms: f64,
}

impl Sample {
    /// Waits for the end of a [load](Clients::start).
    pub fn of(load: Process) -> anyhow::Result<Self> {
        let report = load.succeeds()?;
        let figure = |label: &str| {
            let text = report.lines().find_map(|line| line.trim().strip_prefix(label));
            let number = text.and_then(|text| text.trim().trim_end_matches('s').parse::<f64>().ok());
            number.with_context(|| format!("the clients report no `{label}`: {report}"))
        };
        let answers = figure("total number of events:")?;
        ensure!(answers > 0.0 && !figure("failed:").is_ok_and(|count| count > 0.0), "requests have failed: {report}");
        Ok(Sample {
            answers,
            rate: answers / figure("total time:")?,
            p99_ms: figure("99th percentile:")?,
            longest_ms: figure("max:")?,
        })
    }
}

/// The clients of one server.
pub(crate) struct Clients<'a> {
    pub cluster: &'a Cluster,
    pub server: SocketAddr,
    /// `None`: it is MySQL.
    pub page: Option<&'a str>,
}

impl Clients<'_> {
    /// Whether the server sends its page, or greets.
    pub(crate) fn get_answer(&self) -> bool {
        let ask = || {
            let (mut stream, mut answer) = (TcpStream::connect_timeout(&self.server, Duration::from_secs(1))?, [0; 12]);
            stream.set_read_timeout(Some(Duration::from_secs(10)))?;
            if let Some(page) = self.page {
                stream.write_all(format!("GET {page} HTTP/1.1\r\nHost: {}\r\n\r\n", self.server).as_bytes())?;
            }
            stream.read_exact(&mut answer).map(|()| self.page.is_none() || answer.ends_with(b" 200"))
        };
        matches!(self.cluster.network(OPERATOR).within(ask), Ok(Ok(true)))
    }

    fn sysbench(&self, more: &str) -> anyhow::Result<Process> {
        let (ip, port) = (self.server.ip(), self.server.port());
        let words =
            format!("sysbench oltp_read_write --mysql-host={ip} --mysql-port={port} --rand-type=uniform {more}");
        self.cluster.start_on(OPERATOR, words.split(' '))
    }

    /// Fills a database.
    pub fn prepare(&self) -> anyhow::Result<()> {
        if self.page.is_none() { self.sysbench("prepare")?.succeeds().map(drop) } else { Ok(()) }
    }

    /// Has `count` clients make so many `requests` in all. Returns the seconds that this takes.
    pub(crate) fn warm_up(&self, bench: &Bench, count: usize, requests: u32) -> anyhow::Result<f64> {
        let began = Instant::now();
        let load = match self.page {
            Some(page) => self.wrk(page, count, MAX_WARM_UP_SECONDS, &format!("left = {requests}\n{COUNT_DOWN}"))?,
            None => self.sysbench(&format!("--threads={count} --time=0 --events={requests} run"))?,
        };
        while !load.has_ended() && began.elapsed().as_secs() < MAX_WARM_UP_SECONDS {
            bench.block_on(pause(Duration::from_millis(20)));
        }
        load.succeeds().map(|_| began.elapsed().as_secs_f64())
    }

    /// Starts so many. Those of a page may pause before each request.
    pub fn start(&self, count: usize, seconds: u64, pause_ms: Option<u32>) -> anyhow::Result<Process> {
        let Some(page) = self.page else {
            return self.sysbench(&format!("--threads={count} --time={seconds} --percentile=99 run"));
        };
        let delay = pause_ms.map(|ms| format!("function delay() return {ms} end")).unwrap_or_default();
        self.wrk(page, count, seconds, &[REPORT, &delay].concat())
    }

    fn wrk(&self, page: &str, count: usize, seconds: u64, lua: &str) -> anyhow::Result<Process> {
        let script = self.cluster.directory().join(format!("{}.lua", self.server.port())).display().to_string();
        std::fs::write(&script, lua)?;
        let words = format!("wrk -t1 -c{count} -d{seconds} --timeout 60 http://{}{page} -s", self.server);
        self.cluster.start_on(OPERATOR, words.split(' ').chain([&*script]))
    }
}
