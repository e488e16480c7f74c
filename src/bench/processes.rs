//! Measures what new processes and new memory cost in a guest and natively, and how long a Python program takes to start.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::ensure;
use lockstep_testbed::process::program;
use lockstep_testbed::statistics::median;

use super::Bench;
use super::c_program::compile;
use super::python::{PYTHON, figures};
use super::report::{Row, Target};

pub const NAME: &str = "processes";

/// The program on one core of this host, or in a guest.
fn command(path: &Path, in_guest: bool) -> Command {
    let mut command = if in_guest { Command::new(program()) } else { Command::new("taskset") };
    command.args(if in_guest { ["run", "--"] } else { ["--cpu-list", "0"] }).arg(path);
    command
}

/// Microseconds for a process and for a page, and seconds for Python.
fn sample(costs: &Path, in_guest: bool) -> anyhow::Result<[f64; 3]> {
    let [process, page] = figures(&mut command(costs, in_guest))?;
    let start = Instant::now();
    let [] = figures(command(Path::new(PYTHON), in_guest).args(["-c", "1"]))?;
    Ok([process, page, start.elapsed().as_secs_f64()])
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    ensure!(Path::new(PYTHON).exists(), "there is no {PYTHON}, which is measured: install python3");
    let scratch = tempfile::tempdir()?;
    let costs = compile(scratch.path(), "costs", include_str!("processes.c"))?;
    // The first run of a program makes its image.
    sample(&costs, true)?;
    let samples = bench.size(3, 9);
    let mut all = [Vec::new(), Vec::new()];
    for number in 1..=samples {
        bench.say(format!("{NAME}: {number} of {samples}"));
        all[0].push(sample(&costs, false)?);
        all[1].push(sample(&costs, true)?);
    }
    let of = |index: usize| all.each_ref().map(|all| median(&all.iter().map(|one| one[index]).collect::<Vec<_>>()));
    let ratio = |what: &str, index: usize, most: f64| {
        let [native, guest] = of(index);
        Row::new(NAME, format!("{what}: time in a guest / native"), guest / native, "")
            .target(Target::AtMost(most))
            .note(format!("{guest:.2} µs and {native:.2} µs; {samples} samples"))
    };
    let [native, guest] = of(2);
    Ok(vec![
        ratio("fork and exec", 0, 3.0),
        ratio("a fresh page", 1, 2.0),
        Row::new(NAME, "`lockstep run -- python3 -c 1`, from start to end", guest, "s")
            .target(Target::AtMost(0.2))
            .note(format!("{:.0} times native", guest / native)),
    ])
}
