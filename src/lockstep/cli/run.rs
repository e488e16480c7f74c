//! `lockstep run`: runs a guest on this host, without a standby.

use std::path::PathBuf;
use std::process::ExitCode;

use lockstep_hypervisor::execution::recorder::{Log, NoLog, OnlyDigests};
use lockstep_hypervisor::host::solo::From;
use lockstep_machine::machine::Tracking;

use super::args::launch::LaunchArgs;
use super::args::solo::SoloArgs;
use super::launch::solo::{Vm, begin, status, with_console};

/// Boot a guest on this host, unprotected, with its console on this terminal. Example: `lockstep run redis:7`
/// runs a container image, and `lockstep run -- python3 x.py` a program of this host.
///
/// Press Ctrl-] and then `q` to leave. The exit status is that of the guest. Without a terminal it works as a pipe: a
/// Linux program gets the three standard streams unchanged, and any other guest a Ctrl-D at the end of standard input.
#[derive(Clone, Debug, clap::Args)]
pub struct RunArgs {
    #[command(flatten)]
    machine: LaunchArgs,
    /// Continue from this snapshot (`lockstep snapshot`, `lockstep replay --save`) instead of booting. Name, memory,
    /// network card and disk are those of the snapshot
    #[arg(long, value_name = "FILE", conflicts_with_all = ["guest", "memory", "cpu", "previous_machine", "name", "arguments", "network", "tmpfs", "client_addresses", "kernel"])]
    from: Option<PathBuf>,
    #[command(flatten)]
    solo: SoloArgs,
}

/// `lockstep run`.
pub fn run(mut args: RunArgs) -> anyhow::Result<ExitCode> {
    if args.machine.guest.as_deref() == Some("list") {
        let line =
            |app: &lockstep_guests::App| format!("{:<48} {}\n", format!("{} {}", app.name, app.arguments()), app.about);
        super::print(&lockstep_guests::APPS.iter().map(line).collect::<String>())?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut vm = Vm::of(&args.machine, &args.from)?;
    args.solo.begin(&mut vm)?;
    if args.solo.keeping.is_some() { run_with(OnlyDigests, &args, &vm) } else { run_with(NoLog, &args, &vm) }
}

fn run_with<L: Log + Send + 'static>(log: L, args: &RunArgs, vm: &Vm) -> anyhow::Result<ExitCode> {
    /// The time between two digests, by which a replay is checked.
    const DIGEST_EVERY_NS: u64 = 1_000_000_000;
    let tracking = if L::DIGESTS { Tracking::On } else { Tracking::Off };
    let disk = vm.open_disk()?;
    let (machine, from) = begin(vm, &args.from, &disk, tracking, &args.solo)?;
    let log = |_: &mut From| Ok(log);
    let name = machine.boot().name.clone();
    let ran = with_console(machine, &name, from, log, DIGEST_EVERY_NS, disk, vm, &args.solo)?;
    ran.console?;
    Ok(status(&ran.end.reason))
}
