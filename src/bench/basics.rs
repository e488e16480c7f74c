//! Measures what every Linux program meets: sleeps, the clock, standard streams and random bytes.

use std::io::{BufReader, BufWriter, Read, copy, repeat, sink};
use std::process::{Command, Stdio};

use anyhow::Context;
use lockstep_testbed::process::lockstep;
use lockstep_testbed::statistics::median;

use super::Bench;
use super::report::{Row, Target};

pub const NAME: &str = "basics";

const PYTHON: [&str; 3] = ["/usr/bin/python3", "-c", include_str!("basics.py")];
const INPUT_BYTES: u64 = 512 << 20;

/// The script's argument, what it measures, the unit and the target.
const FIGURES: [(&str, &str, &str, Option<Target>); 6] = [
    ("sleep", "a sleep of 1 ms", "ms", Some(Target::AtMost(1.3))),
    ("clock", "steps of the clock: p99", "ms", Some(Target::AtMost(1.0))),
    ("line", "a line of 100 bytes to a pipe", "µs", Some(Target::AtMost(10.0))),
    ("output", "standard output", "MB/s", Some(Target::AtLeast(100.0))),
    ("input", "standard input", "MB/s", Some(Target::AtLeast(100.0))),
    ("random", "random bytes", "MB/s", None),
];

/// Runs the script with pipes as its standard streams.
fn measure(mut command: Command, figure: &str) -> anyhow::Result<f64> {
    command.arg(figure).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().context("it needs the package python3")?;
    let (mut input, mut output) = child.stdin.take().zip(child.stdout.take()).expect("they are pipes");
    let bytes = if figure == "input" { INPUT_BYTES } else { 0 };
    // If these fail, the script has ended early and tells no figure.
    let ended = std::thread::scope(|threads| {
        threads.spawn(move || copy(&mut repeat(0).take(bytes), &mut BufWriter::with_capacity(64 << 10, &mut input)));
        threads.spawn(move || copy(&mut BufReader::with_capacity(64 << 10, &mut output), &mut sink()));
        child.wait_with_output()
    })?;
    let said = String::from_utf8_lossy(&ended.stderr);
    let value = said.lines().find_map(|line| line.strip_prefix("figure ")?.parse().ok());
    value.with_context(|| format!("the script tells no figure: {said}"))
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let row = |(figure, what, unit, target): (&str, &str, &'static str, Option<Target>)| {
        bench.say(format!("{NAME}: {what}"));
        let sample = |_| {
            let mut native = Command::new(PYTHON[0]);
            native.args(&PYTHON[1..]);
            Ok((measure(lockstep([&["run", "--"][..], &PYTHON].concat()), figure)?, measure(native, figure)?))
        };
        let (guest, native): (Vec<f64>, Vec<f64>) = (0..bench.size(1, 3)).map(sample).collect::<anyhow::Result<_>>()?;
        let row = Row::new(NAME, what, median(&guest), unit).note(format!("natively {:.3} {unit}", median(&native)));
        Ok(target.into_iter().fold(row, Row::target))
    };
    FIGURES.into_iter().map(row).collect()
}
