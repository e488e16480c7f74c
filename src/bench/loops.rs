//! Measures a pair whose guest computes in generated code. Such code passes no safepoints, so tripwires stop the
//! guest, or it is preempted and the log carries its state.

use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use lockstep_testbed::statistics::{largest, median, quantile};
use nix::sys::signal::Signal;

use super::report::{Row, Target};
use super::{Bench, failover, lag, protected};

pub const NAME: &str = "loops";

/// The first preemption carries all pages that node has written at its start. The backup catches up within this time.
const WARM_UP: Duration = Duration::from_secs(2);

const SCRIPT: &str = include_str!("loops.js");
/// The guest's loops, and the share of their speed that they should keep. The last two write 24 and 12 MiB.
const LOOPS: [(&str, f64); 5] =
    [("spinning", 0.8), ("numeric", 0.8), ("allocating", 0.8), ("sweeping", 0.8), ("scattering", 0.5)];

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    Command::new("node").arg("--version").output().context("node is measured: install nodejs")?;
    let scratch = tempfile::tempdir()?;
    let script = scratch.path().join("loops.js");
    std::fs::write(&script, SCRIPT)?;
    let mut rows = bench.rows();
    for (name, minimum) in LOOPS {
        bench.say(format!("{NAME}: {name}"));
        let guest = format!("-- node {} {name}", script.display());
        let compared = protected::compare(bench, &guest, bench.size(1, 3), 30)?;
        let (_, log_bytes_per_s) = compared.of(|window| window.log_bytes / window.seconds);
        let (lags, _) = bench.block_on(lag::sample(&guest, Duration::from_secs(bench.size(8, 15))))?;
        let ticking = format!("{guest} ticker");
        let pauses =
            (0..bench.size(2, 5)).map(|_| bench.block_on(failover::pause_ms(&ticking, Signal::SIGKILL, WARM_UP)));
        let pauses = pauses.collect::<anyhow::Result<Vec<f64>>>()?;
        rows.extend([
            Row::new(
                NAME,
                format!("{name} loop in node: protected / unprotected, by CPU time"),
                compared.by_cpu_time(),
                "",
            )
            .target(Target::AtLeast(minimum))
            .note(format!("by wall clock {:.2}", compared.by_wall_clock())),
            Row::new(NAME, "  its log", log_bytes_per_s / 1e6, "MB/s"),
            Row::new(NAME, "  execution lag: median", median(&lags), "ms")
                .target(Target::AtMost(30.0))
                .note(format!("p99 {:.0} ms", quantile(&lags, 0.99))),
            Row::new(NAME, "  SIGKILL to new output of another thread: median", median(&pauses), "ms")
                .target(Target::AtMost(100.0))
                .note(format!("longest of {}: {:.0} ms", pauses.len(), largest(&pauses))),
        ]);
    }
    Ok(rows.into())
}
