//! Measures the operations that cost more because a guest computes the same on every processor.

use std::process::Command;

use lockstep_testbed::process::program;
use lockstep_testbed::statistics::median;

use super::Bench;
use super::c_program::compile;
use super::python::figures;
use super::report::Row;

pub const NAME: &str = "portable";

/// In the order in which the program prints them.
const OPERATIONS: [&str; 6] = ["a signal", "`rsqrtps`", "`expl`", "`logl`", "`powl`", "`atanl`"];

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let scratch = tempfile::tempdir()?;
    let measured = compile(scratch.path(), NAME, include_str!("portable.c"))?;
    let (count, mut samples) = (bench.size(1, 5), Vec::<[[f64; OPERATIONS.len()]; 2]>::new());
    for sample in 1..=count {
        bench.say(format!("{NAME}: {sample} of {count}"));
        let guest = figures(Command::new(program()).args(["run", "--"]).arg(&measured))?;
        samples.push([guest, figures(&mut Command::new(&measured))?]);
    }
    let row = |(index, operation): (usize, &str)| {
        let [guest, native] =
            [0, 1].map(|replica| median(&Vec::from_iter(samples.iter().map(|it| it[replica][index]))));
        Row::new(NAME, format!("{operation}: guest / native"), guest / native, "")
            .note(format!("{guest:.0} and {native:.0} ns"))
    };
    Ok(OPERATIONS.into_iter().enumerate().map(row).collect())
}
