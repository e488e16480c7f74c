//! Selects, builds, schedules and times the tests of the tree in the current directory. `scripts/test` calls it.
//!
//! Each test is a process, as with `cargo-nextest`. That tool is not part of Rust, and `scripts/test` needs nothing else.
#![allow(clippy::disallowed_methods, reason = "it measures the tests' times")]

mod cargo;
mod changes;
mod process;
mod report;
mod schedule;
mod selection;
mod tiers;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};

use changes::Changes;
use report::Report;
use selection::{Mode, Selection};

const USAGE: &str =
    "usage: test-runner basic|quick|all|all-but-basic|ci|long [--since COMMIT] [--timeout SECONDS] [--no-run]";

struct Options {
    mode: Mode,
    /// The mode as it was given.
    name: String,
    since: Option<String>,
    timeout: Option<Duration>,
    only_builds: bool,
}

fn parse(mut arguments: impl Iterator<Item = String>) -> anyhow::Result<Options> {
    let name = arguments.next().context(USAGE)?;
    let mode = match name.as_str() {
        "basic" => Mode::Basic,
        "quick" => Mode::Quick,
        "all" => Mode::All,
        "all-but-basic" => Mode::AllButBasic,
        "ci" => Mode::Ci,
        "long" => Mode::Long,
        _ => bail!(USAGE),
    };
    let mut options = Options { mode, name, since: None, timeout: None, only_builds: false };
    while let Some(option) = arguments.next() {
        let mut value = || arguments.next().context(USAGE);
        match option.as_str() {
            "--since" => options.since = Some(value()?),
            "--timeout" => options.timeout = Some(Duration::from_secs(value()?.parse().context(USAGE)?)),
            "--no-run" => options.only_builds = true,
            _ => bail!(USAGE),
        }
    }
    Ok(options)
}

fn run(options: &Options, report: &mut Report) -> anyhow::Result<()> {
    let (table, packages) = (tiers::Table::read()?, cargo::packages()?);
    let changes = match &options.since {
        Some(commit) => Changes::since(commit, &packages)?,
        None => Changes::of_everything(),
    };
    let tests = Selection { mode: options.mode, changes, table }.build(&packages, report)?;
    if options.only_builds { Ok(()) } else { schedule::run(tests, options.timeout, report) }
}

fn main() -> anyhow::Result<ExitCode> {
    let options = parse(std::env::args().skip(1))?;
    let directory = cargo::target_directory().join("test-results").join(&options.name);
    let mut report = Report::new(directory.clone()).with_context(|| directory.display().to_string())?;
    match run(&options, &mut report) {
        Ok(()) if options.only_builds => return Ok(ExitCode::SUCCESS),
        Ok(()) => {}
        Err(error) => report.fail(format!("{error:#}")),
    }
    Ok(if report.finish()? { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
