//! `lockstep logs`: prints what a VM's programs have written.

use std::process::ExitCode;

use anyhow::ensure;
use lockstep_admin::lookup::{Access, Target};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_hypervisor::process::runtime;
use lockstep_operations::console_output::ConsoleOutput;
use lockstep_operations::logs::show::{Printer, Showing, parse_time, show};
use lockstep_operations::orders::Managed;

use super::args::hosts::Hosts;

/// Print a VM's output, from all its hosts and boots.
///
/// The program's standard output goes to standard output, and its standard error to standard error. Each agent keeps
/// the newest 16 MiB of a VM, of at most 64 boots. A VM that was started by hand has its newest 4 MiB while it runs,
/// and one of `run -d` leaves 16 MiB when it ends.
#[derive(Clone, Debug, clap::Args)]
pub struct LogsArgs {
    #[command(flatten)]
    hosts: Hosts,
    #[command(flatten)]
    show: ShowArgs,
}

/// Which output to print.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ShowArgs {
    /// Go on with new output, across failovers, restarts and updates, until the guest has ended and is not to boot again
    #[arg(long, short)]
    follow: bool,
    /// Begin with the last N lines
    #[arg(long, short = 'n', value_name = "N", default_value = "all", value_parser = lines)]
    tail: usize,
    /// Begin each line with its time, in UTC; `-` if no host knows it
    #[arg(long, short)]
    timestamps: bool,
    /// Leave out older lines: a time ago (10m), a date in local time or with a zone (2026-12-24T18:00Z), or seconds since 1970
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// Leave out newer lines, and follow only until then: as for --since, or a time ahead (--until=-10m)
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<u64>,
}

fn lines(text: &str) -> Result<usize, String> {
    if text == "all" { Ok(usize::MAX) } else { text.parse().map_err(|_| "write a number of lines, or `all`".into()) }
}

impl From<ShowArgs> for Showing {
    fn from(ShowArgs { follow, tail, timestamps, since, until }: ShowArgs) -> Self {
        let mut showing = Showing::default();
        (showing.follows, showing.tail) = (follow, Some(tail).filter(|lines| *lines < usize::MAX));
        (showing.has_times, showing.since_ns, showing.until_ns) = (timestamps, since, until);
        showing
    }
}

/// Runs `lockstep logs`.
pub fn run(args: LogsArgs) -> anyhow::Result<ExitCode> {
    let showing = Showing::from(args.show);
    runtime()?.block_on(async {
        let target = args.hosts.find(Access::Read).await?;
        if let Target::Run(run) = &target
            && run.needs_files(&showing)
        {
            return run.show_output(&showing).await;
        }
        if let Target::Registered { name, arbiter: arbiter @ ArbiterUri::ZooKeeper(_) } = &target {
            let managed = Managed::open(arbiter).await?;
            let view = managed.view()?;
            if view.vms.get(name).and_then(|vm| vm.spec.as_ref()).is_some_and(|spec| spec.is.guest.is_some()) {
                return show(&managed, name, &showing).await;
            }
        }
        let hosts = target.follow().await?;
        ensure!(
            !showing.needs_times(),
            "--timestamps, --since and --until are for a VM that agents boot, or of `run -d`: only they store times"
        );
        let lines = showing.tail.unwrap_or(usize::MAX);
        let (mut console, pieces) = ConsoleOutput::attach_to(target.registered_name(), hosts, lines).await?;
        let mut printer = Printer::new(&showing);
        printer.print(pieces, None)?;
        while showing.follows
            && let Some(piece) = console.next().await?
        {
            printer.print([piece], None)?;
        }
        Ok(())
    })?;
    Ok(ExitCode::SUCCESS)
}
