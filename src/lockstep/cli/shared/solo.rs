//! `lockstep run` and `lockstep record`: run a guest on this host, without a backup, with its console on this terminal.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use lockstep_transport::Service;

use super::files::Overwrite;
use super::http::HttpArgs;
use super::limits::{LimitArgs, Writes};
use super::listen::listen;
use super::machine_args::{MachineArgs, open_disk};
use crate::guest;
use crate::process::{Signals, power_off_on_signal};
use lockstep_hypervisor::console::buffer::ConsoleBuffer;
use lockstep_hypervisor::console::server;
use lockstep_hypervisor::disk::open::Owner;
use lockstep_hypervisor::disk::port::DiskPort;
use lockstep_hypervisor::execution::file_log::FileLog;
use lockstep_hypervisor::execution::recorder::{Log, NoLog};
use lockstep_hypervisor::host::backends::HostBackends;
use lockstep_hypervisor::host::control::HostControl;
use lockstep_hypervisor::host::solo::{self, From, SoloEnd};
use lockstep_hypervisor::migration::snapshot;
use lockstep_hypervisor::net::spec::NetSpec;
use lockstep_machine::log::file::{LogReader, LogWriter};
use lockstep_machine::machine::interface::EndReason;
use lockstep_machine::machine::{Machine, Tracking};
use lockstep_machine::os::priority::set_realtime_priority;
use lockstep_machine::os::task;

const HISTORY_BYTES: usize = 4 << 20;

/// Boot a guest on this host, unprotected, with its console on this terminal. Example: `lockstep run -- python3 x.py`
/// runs a Linux program.
///
/// Press Ctrl-] and then `q` to leave. The exit status is that of the guest. Without a terminal it works as a pipe: at
/// the end of standard input the guest gets a Ctrl-D, which ends the shell.
#[derive(Clone, Debug, clap::Args)]
pub struct RunArgs {
    #[command(flatten)]
    machine: MachineArgs,
    /// Continue from this snapshot (`lockstep snapshot`, `lockstep replay --save`) instead of booting. Name, memory,
    /// network card and disk are those of the snapshot
    #[arg(long, value_name = "FILE", conflicts_with_all = ["guest", "memory", "name", "arguments"])]
    from: Option<PathBuf>,
    #[command(flatten)]
    solo: SoloArgs,
}

/// Boot a guest and record all its non-deterministic input, for `lockstep replay`.
#[derive(Clone, Debug, clap::Args)]
pub struct RecordArgs {
    /// The log to write
    #[arg(long, value_name = "FILE")]
    log: PathBuf,
    /// Time between two digests of the machine, in milliseconds. A replay compares them with its own execution
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    digest_interval: u64,
    /// Write a snapshot into the log at this interval, in seconds, for `lockstep replay --from-entry`
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..))]
    snapshot_every: Option<u64>,
    /// Continue from this snapshot (`lockstep snapshot`, `lockstep replay --save`) instead of booting. Name, memory,
    /// network card and disk are those of the snapshot
    #[arg(long, value_name = "FILE", conflicts_with_all = ["guest", "memory", "name", "arguments"])]
    from: Option<PathBuf>,
    #[command(flatten)]
    machine: MachineArgs,
    #[command(flatten)]
    solo: SoloArgs,
}

/// Options of both commands besides those of the machine.
#[derive(Clone, Debug, clap::Args)]
struct SoloArgs {
    /// Also serve the console and `lockstep status` on this address
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0")]
    control: String,
    /// Do not show the console on this terminal
    #[arg(long)]
    detached: bool,
    #[command(flatten)]
    overwrite: Overwrite,
    #[command(flatten)]
    http: HttpArgs,
    #[command(flatten)]
    limits: LimitArgs,
}

/// The end of a machine, and the result of its console on this terminal.
struct Ran<L> {
    end: SoloEnd<L>,
    console: anyhow::Result<()>,
}

/// `lockstep run`.
pub fn run(args: RunArgs) -> anyhow::Result<ExitCode> {
    if args.machine.guest.as_deref() == Some("list") {
        let line = |app: &guest::App| format!("{:<48} {}\n", format!("{} {}", app.name, app.arguments()), app.about);
        super::print(&guest::APPS.iter().map(line).collect::<String>())?;
        return Ok(ExitCode::SUCCESS);
    }
    args.solo.limits.begin(Writes { disk: args.machine.disk.as_ref(), ..Writes::default() })?;
    let disk = open_disk(&args.machine.disk, Owner::Alone(&args.machine.name), None)?;
    let (machine, from) = begin(&args.machine, &args.from, &disk, Tracking::Off)?;
    let log = |_: &mut From| Ok(NoLog);
    let name = machine.boot().name.clone();
    let ran = with_console(machine, &name, from, log, u64::MAX, disk, &args.machine, &args.solo)?;
    ran.console?;
    Ok(status(&ran.end.reason))
}

/// Runs the machine of a snapshot under another name, without a network if there is no `net`.
pub fn run_copy(
    snapshot: &Path,
    name: &str,
    control: &str,
    net: Option<NetSpec>,
    limits: LimitArgs,
) -> anyhow::Result<ExitCode> {
    let args = MachineArgs { name: name.into(), net, ..MachineArgs::default() };
    let (overwrite, http) = Default::default();
    let solo = SoloArgs { control: control.into(), detached: false, overwrite, http, limits };
    let (machine, state) = snapshot::restore(&mut LogReader::open(snapshot)?, Tracking::Off)?;
    let from = From { state, snapshots: None };
    let ran = with_console(machine, name, from, |_: &mut From| Ok(NoLog), u64::MAX, None, &args, &solo)?;
    ran.console?;
    Ok(status(&ran.end.reason))
}

/// `lockstep record`.
pub fn record(args: RecordArgs) -> anyhow::Result<ExitCode> {
    args.solo.limits.begin(Writes { disk: args.machine.disk.as_ref(), ..Writes::default() })?;
    let disk = open_disk(&args.machine.disk, Owner::Alone(&args.machine.name), None)?;
    let (machine, from) = begin(&args.machine, &args.from, &disk, Tracking::On)?;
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
    let Ran { end, console } = with_console(machine, &boot.name, from, log, every, disk, &args.machine, &args.solo)?;
    // The recording is complete even if the console failed.
    let entries = end.log.close()?;
    note!("recorded {entries} entries, up to execution point {}, in {}", end.at, args.log.display());
    console?;
    Ok(status(&end.reason))
}

/// Boots a machine, or restores it from a snapshot.
fn begin(
    args: &MachineArgs,
    from: &Option<PathBuf>,
    disk: &Option<Arc<DiskPort>>,
    tracking: Tracking,
) -> anyhow::Result<(Machine, From)> {
    let Some(file) = from else { return Ok((Machine::new(&args.boot(disk)?, tracking)?, From::default())) };
    let in_file = || file.display().to_string();
    args.linux.open()?;
    let mut reader = LogReader::open(file)?;
    anyhow::ensure!(
        reader.from_snapshot(),
        "{} is not a snapshot, but a log that starts with the guest's boot",
        file.display()
    );
    let (machine, state) = snapshot::restore(&mut reader, tracking).with_context(in_file)?;
    match (machine.boot().net.is_some(), args.net.is_some()) {
        (true, false) => {
            anyhow::bail!("the guest in {} has a network card: name a network device with --net", in_file())
        }
        (false, true) => anyhow::bail!("the guest in {} has no network card (--net)", in_file()),
        _ => {}
    }
    match (machine.boot().disk, disk) {
        (Some(config), Some(disk)) => disk.configure(&config)?,
        (Some(_), None) => {
            anyhow::bail!("the guest in {} has a disk: name its image with --disk", in_file())
        }
        (None, Some(_)) => anyhow::bail!("the guest in {} has no disk (--disk)", in_file()),
        (None, None) => {}
    }
    Ok((machine, From { state, snapshots: None }))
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

fn status(reason: &Option<EndReason>) -> ExitCode {
    reason.as_ref().map_or(ExitCode::from(super::FAILED), super::guest_status)
}

#[allow(clippy::too_many_arguments, reason = "each is a part of one run")]
fn with_console<L: Log + Send + 'static>(
    machine: Machine,
    name: &str,
    mut from: From,
    log: impl FnOnce(&mut From) -> anyhow::Result<L>,
    digest_every_ns: u64,
    disk: Option<Arc<DiskPort>>,
    args: &MachineArgs,
    choice: &SoloArgs,
) -> anyhow::Result<Ran<L>> {
    set_realtime_priority();
    let runtime = crate::process::runtime()?;
    let end = runtime.block_on(async {
        let signals = Signals::catch()?;
        let listener = listen(&choice.control, "--control", Service::Control).await?;
        let address = listener.local_addr()?.to_string();
        choice.http.serve_machine(address.clone(), None).await?;
        if let Some(pcap) = &args.pcap {
            choice.overwrite.check(pcap)?;
        }
        let network = args.port()?;
        if let (Some(port), Some(card)) = (&network, machine.boot().net) {
            // With a snapshot, the card is that of the snapshot.
            anyhow::ensure!(
                !card.offloads || port.has_offloads(),
                "the guest's network card has offloads: use a TAP device"
            );
            port.set_mac(card.mac);
        }
        // Creating the log destroys an older one with the same name. So this comes after everything else that can fail.
        let log = log(&mut from)?;
        choice.limits.confine(network.as_ref().is_some_and(|port| port.has_offloads()))?;
        if choice.detached {
            note!("`{name}` runs detached; console {address}");
        }
        let console = Arc::new(ConsoleBuffer::new(name, "this host", HISTORY_BYTES));
        let control = HostControl::new(console.clone(), name, "this host");
        let (over, stop) = tokio::sync::oneshot::channel::<()>();
        let serve = task::spawn(server::serve(listener, console.clone(), control.clone(), async {
            let _ = stop.await;
        }));
        let interrupts = task::spawn(power_off_on_signal(signals, control.clone()));
        let client = (!choice.detached).then(|| {
            let control = control.clone();
            task::spawn(async move {
                let result = super::console::attach_local(address).await;
                // An unprotected machine stops when the user leaves its console.
                control.request_stop();
                result
            })
        });
        let end =
            solo::run(machine, log, digest_every_ns, HostBackends { console, network, disk }, control, from).await;
        interrupts.abort();
        drop(over);
        let _ = serve.await;
        let console = match client {
            // The console has shown everything when the server has closed. Only the terminal's settings must still be
            // restored.
            Some(console) => console.await.context("the console's task")?,
            None => Ok(()),
        };
        Ok(Ran { end: end?, console })
    });
    // A read from the terminal may still be waiting in the background.
    runtime.0.shutdown_background();
    end
}
