//! `lockstep bench`: measures performance and compares it with targets.

use std::io::{IsTerminal, Write};
use std::panic::{self, AssertUnwindSafe};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use indicatif::{ProgressBar, ProgressStyle};
use lockstep_bench::report::{Report, Setting, failure_line};
use lockstep_bench::{Bench, MEASUREMENTS, Measurement, measurement};
use lockstep_hypervisor::process;
use lockstep_machine::machine::vcpu;
use tokio::signal::unix::SignalKind;

/// Measure how fast this host runs, protects and replays guests.
///
/// Prints each figure with its target as soon as it has it; with --json and --markdown, to standard error. Uses two
/// cores, and other work on the machine disturbs the results. The exit status does not depend on whether the targets
/// are met.
#[derive(Clone, Debug, clap::Args)]
pub struct BenchArgs {
    /// What to measure (see --list); by default everything that is not marked `only if named` there
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Take fewer and shorter samples; a measurement that runs only if named can still take minutes
    #[arg(long)]
    quick: bool,
    /// How often `net` and `net-kill` kill a primary
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    kills: Option<u32>,
    /// Print one JSON object, for programs
    #[arg(long)]
    json: bool,
    /// Print the manual's table: Markdown, with the command and the machine
    #[arg(long, conflicts_with = "json")]
    markdown: bool,
    /// List the measurements
    #[arg(long)]
    list: bool,
}

/// Runs `lockstep bench`.
pub fn run(args: BenchArgs) -> anyhow::Result<ExitCode> {
    if args.list {
        let lines = MEASUREMENTS.iter().map(|measurement| format!("{:<14} {}\n", measurement.name, measurement.about));
        super::print(&lines.collect::<String>())?;
        return Ok(ExitCode::SUCCESS);
    }
    let chosen = choose(&args.names)?;
    // Nearly all measurements run guests. If the back end is missing, this reports it once, with the same message as the other
    // subcommands.
    vcpu::host_cpuid()?;
    let bar =
        if std::io::stderr().is_terminal() { ProgressBar::new(chosen.len() as u64) } else { ProgressBar::hidden() };
    bar.set_style(ProgressStyle::with_template("{spinner} {pos}/{len} {elapsed} {wide_msg}")?);
    bar.enable_steady_tick(Duration::from_millis(250));
    let is_table = !args.json && !args.markdown;
    // The head of the table shows whether the output can be written.
    let show = move |line: String| {
        _ = if is_table { super::print(&line).is_ok() } else { std::io::stderr().write_all(line.as_bytes()).is_ok() }
    };
    let bench = Bench::new(args.quick, args.kills.map(|kills| kills as usize), bar.clone())?
        .showing(move |row| show(row.line()));
    let mut report = Report { setting: Setting::here(args.quick), rows: Vec::new(), failed: Vec::new() };
    if is_table {
        bar.suspend(|| super::print(&report.to_string()))?;
    }
    for measurement in chosen {
        match panic::catch_unwind(AssertUnwindSafe(|| bench.measure(measurement))) {
            _ if bench.is_stopped() => return Ok(process::status(SignalKind::interrupt())),
            Ok(Ok(rows)) => report.rows.extend(rows),
            Ok(Err(error)) => report.failed.push((measurement.name.into(), format!("{error:#}"))),
            Err(payload) => panic::resume_unwind(payload),
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    super::print(&match (args.json, args.markdown) {
        (true, _) => serde_json::to_string_pretty(&report)? + "\n",
        (false, true) => report.markdown(),
        (false, false) => report.failed.iter().map(|(name, why)| failure_line(name, why)).collect(),
    })?;
    Ok(if report.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(super::FAILED) })
}

fn choose(names: &[String]) -> anyhow::Result<Vec<&'static Measurement>> {
    if names.is_empty() {
        return Ok(MEASUREMENTS.iter().filter(|measurement| !measurement.by_name_only).collect());
    }
    let find = |name: &String| match measurement(name) {
        Some(measurement) => Ok(measurement),
        None => bail!("there is no measurement `{name}`: see `lockstep bench --list`"),
    };
    names.iter().map(find).collect()
}
