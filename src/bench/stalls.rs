//! Measures what large applications do, and small ones do not: read the time-stamp counter, pass over a heap that has
//! rested, and execute much code for the first time.

use std::process::Command;

use anyhow::ensure;
use lockstep_testbed::process::program;
use lockstep_testbed::statistics::median;

use super::Bench;
use super::c_program::compile;
use super::python::figures;
use super::report::{Row, Target};

pub const NAME: &str = "stalls";

const NODE: &str = "/usr/bin/node";

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    ensure!(std::fs::exists(NODE)?, "there is no {NODE}, which is measured: install nodejs");
    let scratch = tempfile::tempdir()?;
    let stalls = compile(scratch.path(), NAME, include_str!("stalls.c"))?;
    let log = scratch.path().join("log");
    let twice = format!("exec 2>&1; TIMEFORMAT=%R; time {NODE} -e 1; time {NODE} -e 1");
    let (count, mut samples) = (bench.size(1, 5), Vec::new());
    for sample in 1..=count {
        bench.say(format!("{NAME}: {sample} of {count}"));
        let lockstep = || Command::new(program());
        let [counter, clock, alone] = figures(lockstep().args(["run", "--"]).arg(&stalls).arg("0"))?;
        let [_, _, logged] =
            figures(lockstep().args(["record", "--overwrite", "--log"]).arg(&log).arg("--").arg(&stalls).arg("9"))?;
        let [first, second] = figures(lockstep().args(["run", "--add", NODE, "--", "/bin/bash", "-c", &twice]))?;
        samples.push([counter, clock, alone, logged, first, second]);
    }
    let [counter, clock, alone, logged, first, second] =
        std::array::from_fn(|figure| median(&Vec::from_iter(samples.iter().map(|sample| sample[figure]))));
    Ok(vec![
        Row::new(NAME, "`rdtsc` / `clock_gettime`, in a guest", counter / clock, "")
            .target(Target::AtMost(3.0))
            .note(format!("{counter:.0} and {clock:.0} ns")),
        Row::new(NAME, "a pass over 320 MiB that have rested, in a logged guest", logged, "ms")
            .target(Target::AtMost(50.0))
            .note(format!("not logged {alone:.0} ms")),
        Row::new(NAME, "node's first execution after a boot", first, "s")
            .target(Target::AtMost(0.3))
            .note(format!("its second {second:.3} s")),
    ])
}
