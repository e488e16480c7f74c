//! Selects, builds, schedules and times the tests of the tree in the current directory. `scripts/test` calls it.
//!
//! Each test is a process, as with `cargo-nextest`. That tool is not part of Rust, and `scripts/test` needs nothing else.
#![allow(clippy::disallowed_methods, reason = "it measures the tests' times")]

mod cargo;
mod changes;
mod passes;
mod process;
mod report;
mod schedule;
mod selection;
mod tiers;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};

use changes::Changes;
use passes::Passes;
use report::Report;
use selection::{Mode, Selection};
use tiers::Tier;

const USAGE: &str = "usage: test-runner basic|quick|standard[-but-basic]|all[-but-basic]|ci|long|crate NAME
    [--since COMMIT] [--timeout SECONDS] [--no-run] [--passes DIRECTORY [--resume [BEGINNING]...]]";

#[derive(Default)]
struct Options {
    /// The mode as it was given.
    name: String,
    since: Option<String>,
    timeout: Option<Duration>,
    only_builds: bool,
    passes: Option<PathBuf>,
    resume: Option<Vec<String>>,
}

fn parse(mut arguments: impl Iterator<Item = String>) -> anyhow::Result<(Mode, Options)> {
    let name = arguments.next().context(USAGE)?;
    let mode = match name.as_str() {
        "basic" => Mode::Tiers(Tier::Basic..=Tier::Basic),
        "standard" => Mode::Tiers(Tier::Basic..=Tier::Standard),
        "standard-but-basic" => Mode::Tiers(Tier::Standard..=Tier::Standard),
        "all" => Mode::Tiers(Tier::Basic..=Tier::Release),
        "all-but-basic" => Mode::Tiers(Tier::Standard..=Tier::Release),
        "quick" => Mode::Quick,
        "ci" => Mode::Promises,
        "long" => Mode::Long,
        "crate" => Mode::Crate(arguments.next().context(USAGE)?),
        _ => bail!(USAGE),
    };
    let mut options = Options { name, ..Options::default() };
    while let Some(option) = arguments.next() {
        let mut value = || arguments.next().context(USAGE);
        match option.as_str() {
            "--since" => options.since = Some(value()?),
            "--timeout" => options.timeout = Some(Duration::from_secs(value()?.parse().context(USAGE)?)),
            "--no-run" => options.only_builds = true,
            "--passes" => options.passes = Some(value()?.into()),
            "--resume" if options.passes.is_some() => options.resume = Some(arguments.by_ref().collect()),
            _ => bail!(USAGE),
        }
    }
    Ok((mode, options))
}

fn run(mode: Mode, options: &Options, report: &mut Report) -> anyhow::Result<()> {
    let (table, packages) = (tiers::Table::read()?, cargo::packages()?);
    let changes = match &options.since {
        Some(commit) => Changes::since(commit, &packages)?,
        None => Changes::of_everything(),
    };
    if let Some(directory) = &options.passes {
        match Passes::open(directory.clone(), &table).with_context(|| directory.display().to_string()) {
            Ok(passes) => report.passes = Some(passes),
            Err(error) if options.resume.is_some() => return Err(error),
            Err(error) => eprintln!("passes are not recorded: {error:#}"),
        }
    }
    let tests = Selection { mode, changes, table, resume: options.resume.clone() }.build(&packages, report)?;
    if options.only_builds { Ok(()) } else { schedule::run(tests, options.timeout, report) }
}

fn main() -> anyhow::Result<ExitCode> {
    let (mode, options) = parse(std::env::args().skip(1))?;
    let directory = cargo::target_directory().join("test-results").join(&options.name);
    let mut report = Report::new(directory.clone()).with_context(|| directory.display().to_string())?;
    match run(mode, &options, &mut report) {
        Ok(()) if options.only_builds => return Ok(ExitCode::SUCCESS),
        Ok(()) => {}
        Err(error) => report.fail(format!("{error:#}")),
    }
    Ok(if report.finish()? { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
