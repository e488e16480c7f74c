//! `lockstep record`: runs a guest on this host, and writes its log to a file.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use lockstep_hypervisor::execution::file_log::FileLog;
use lockstep_hypervisor::host::solo::From;
use lockstep_hypervisor::migration::snapshot;
use lockstep_hypervisor::units;
use lockstep_machine::log::file::{LogReader, LogWriter};
use lockstep_machine::machine::Tracking;
use lockstep_spec::kernel::needs_replay;

use super::args::launch::LaunchArgs;
use super::args::solo::SoloArgs;
use super::launch::solo::{Ran, Vm, begin, status, with_console};

/// Boot a guest and record all its non-deterministic input, for `lockstep replay`.
#[derive(Clone, Debug, clap::Args)]
pub struct RecordArgs {
    /// The log to write
    #[arg(long, value_name = "FILE")]
    log: PathBuf,
    /// Time between two digests of the machine, in milliseconds. A replay compares them with its own execution
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = 1000)]
    digest_interval: u64,
    /// Write a snapshot into the log at this interval, in seconds, for `lockstep replay --from-entry`
    #[arg(long, value_name = "SECONDS", value_parser = units::within(units::seconds, 1.., "s"))]
    snapshot_every: Option<u64>,
    /// Continue from this snapshot (`lockstep snapshot`, `lockstep replay --save`) instead of booting. Name, memory,
    /// network card and disk are those of the snapshot
    #[arg(long, value_name = "FILE", conflicts_with_all = ["guest", "memory", "cpu", "previous_machine", "name", "arguments"])]
    from: Option<PathBuf>,
    #[command(flatten)]
    machine: LaunchArgs,
    #[command(flatten)]
    solo: SoloArgs,
}

/// `lockstep record`.
pub fn record(mut args: RecordArgs) -> anyhow::Result<ExitCode> {
    let mut vm = Vm::of(&args.machine, &args.from)?;
    if vm.launch.options.program.kernel.is_some() {
        return Err(needs_replay("record"));
    }
    args.solo.begin(&mut vm)?;
    let disk = vm.open_disk()?;
    let (machine, from) = begin(&vm, &args.from, &disk, Tracking::On, &args.solo)?;
    let boot = machine.boot().clone();
    let log = |from: &mut From| {
        args.solo.overwrite.check(&args.log)?;
        let writer = match (&args.from, &from.state) {
            (Some(snapshot), Some(_)) => go_on_from(snapshot, &args.log)?,
            _ => LogWriter::create(&args.log, &boot)?,
        };
        let log = FileLog::new(writer);
        from.snapshots = args.snapshot_every.map(|seconds| (log.shared(), Duration::from_secs(seconds)));
        Ok(log)
    };
    let every = args.digest_interval.saturating_mul(1_000_000);
    let Ran { end, console } = with_console(machine, &boot.name, from, log, every, disk, &vm, &args.solo)?;
    // The recording is complete even if the console failed.
    let entries = end.log.close()?;
    note!("recorded {entries} entries, up to execution point {}, in {}", end.at, args.log.display());
    console?;
    Ok(status(&end.reason))
}

/// Creates a log that starts with the contents of the snapshot `from`, including the state.
fn go_on_from(from: &Path, log: &Path) -> anyhow::Result<LogWriter<File>> {
    let mut reader = LogReader::open(from)?;
    anyhow::ensure!(
        !log.exists() || std::fs::canonicalize(log)? != std::fs::canonicalize(from)?,
        "the log would overwrite the snapshot that it starts from"
    );
    let mut writer = LogWriter::create_from_state(log, reader.boot())?;
    snapshot::copy(&mut reader, &mut writer).with_context(|| from.display().to_string())?;
    Ok(writer)
}
