//! Measures Python in a guest and on the host, and how far the standby of a computing Python program is behind.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_testbed::process::{confine, program};
use lockstep_testbed::statistics::{median, quantile};

use super::report::{Row, Target};
use super::{Bench, lag};

pub const NAME: &str = "python";

const LOADS: &str = include_str!("python.py");
pub(crate) const PYTHON: &str = "/usr/bin/python3";
/// Of each load, in one run of the script.
const ROUNDS: usize = 20;
const NAMES: [&str; 3] = ["bodies that attract each other", "permutations of a list", "JSON, written and read"];

/// Runs a command that prints one number on each line.
pub(crate) fn figures<const COUNT: usize>(command: &mut Command) -> anyhow::Result<[f64; COUNT]> {
    confine(command, None)?;
    let output = command.stdin(Stdio::null()).output().context("cannot start it")?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    let said = String::from_utf8_lossy(&output.stdout);
    let figures: Vec<f64> = said.lines().filter_map(|line| line.trim().parse().ok()).collect();
    figures.try_into().map_err(|_| anyhow::anyhow!("{COUNT} figures were expected: {said}"))
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    ensure!(Path::new(PYTHON).exists(), "there is no {PYTHON}, which is measured: install python3");
    let scratch = tempfile::tempdir()?;
    let script = scratch.path().join("loads.py");
    std::fs::write(&script, LOADS)?;
    let samples = bench.size(2, 7);
    let (mut native, mut guest) = (Vec::new(), Vec::new());
    for sample in 1..=samples {
        bench.say(format!("{NAME}: {sample} of {samples}"));
        native.push(figures(Command::new(PYTHON).arg(&script))?);
        guest.push(figures(Command::new(program()).args(["run", "--", PYTHON]).arg(&script))?);
    }
    let mut rows = bench.rows();
    for (index, name) in NAMES.into_iter().enumerate() {
        // A whole run includes periodic costs. The fastest round does not, but neither does it show the machine's noise.
        let of = |all: &[[f64; 3 * ROUNDS]]| {
            let runs = all.iter().map(|run| &run[index * ROUNDS..][..ROUNDS]);
            let means = Vec::from_iter(runs.clone().map(|rounds| rounds.iter().sum::<f64>() / ROUNDS as f64));
            [median(&means), runs.flatten().copied().fold(f64::INFINITY, f64::min)].map(|seconds| 1e3 * seconds)
        };
        let (native, guest) = (of(&native), of(&guest));
        rows.extend([
            Row::new(NAME, format!("{name}: guest / native"), native[0] / guest[0], "")
                .target(Target::AtLeast(0.9))
                .note(format!("{:.1} ms and {:.1} ms a round; medians of {samples} runs", guest[0], native[0])),
            Row::new(NAME, "  the same for the fastest round", native[1] / guest[1], "")
                .note(format!("{:.1} ms and {:.1} ms", guest[1], native[1])),
        ]);
    }
    bench.say(format!("{NAME}: lag"));
    let endless = format!("-- {PYTHON} {} endless", script.display());
    let (lags, _) = bench.block_on(lag::sample(&endless, Duration::from_secs(bench.size(4, 15))))?;
    rows.push(
        Row::new(NAME, "execution lag under Python", median(&lags), "ms").target(Target::AtMost(10.0)).note(format!(
            "{} samples; p99 {:.1} ms",
            lags.len(),
            quantile(&lags, 0.99)
        )),
    );
    Ok(rows.into())
}
