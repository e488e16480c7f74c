//! `lockstep logs`: prints what a VM's programs have written.

use std::io::Write;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::ensure;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::console_output::ConsoleOutput;
use lockstep_cluster::logs::{Listing, Reader};
use lockstep_cluster::managed::Managed;
use lockstep_cluster::view::View;
use lockstep_hypervisor::console::stored::Piece;
use lockstep_hypervisor::output;
use lockstep_hypervisor::process::runtime;
use lockstep_machine::machine::interface::Stream;

use super::args::hosts::Hosts;

/// The time between two questions to the agents.
const PAUSE: Duration = Duration::from_millis(250);
/// How long after the end of a guest `lockstep update` may take to let the next one boot.
const UPDATE_PATIENCE: Duration = Duration::from_secs(10);

/// Print a VM's output, from all its hosts and boots.
///
/// The program's standard output goes to standard output, and its standard error to standard error. Each agent keeps
/// the newest 16 MiB of a VM, of at most 64 boots. A VM that was started by hand has its newest 4 MiB while it runs.
#[derive(Clone, Debug, clap::Args)]
pub struct LogsArgs {
    #[command(flatten)]
    hosts: Hosts,
    /// Go on with new output, across failovers, restarts and updates, until the guest has ended and is not to boot again
    #[arg(long, short)]
    follow: bool,
    /// Begin with the last N lines
    #[arg(long, short = 'n', value_name = "N", default_value = "all", value_parser = lines)]
    tail: usize,
}

fn lines(text: &str) -> Result<usize, String> {
    if text == "all" { Ok(usize::MAX) } else { text.parse().map_err(|_| "write a number of lines, or `all`".into()) }
}

/// Prints output, and says where some is missing.
#[derive(Default)]
struct Printer {
    /// The boot and the position after the last piece.
    end: Option<(u64, u64)>,
}

impl Printer {
    fn print(&mut self, pieces: impl IntoIterator<Item = Piece>) -> anyhow::Result<()> {
        for piece in pieces {
            let expected = self.end.map_or(piece.position, |(boot, end)| if boot == piece.boot { end } else { 0 });
            if piece.position > expected {
                note!("{} bytes of output are missing here", piece.position - expected);
            }
            self.end = Some((piece.boot, piece.end()));
            let mut stdout = std::io::stdout();
            match piece.stream {
                Stream::Output => {
                    stdout.write_all(&piece.bytes).and_then(|()| stdout.flush()).map_err(output::failed)?
                }
                // Like a program's own, a standard error that fails ends nothing.
                Stream::Error => drop(std::io::stderr().write_all(&piece.bytes)),
            }
        }
        Ok(())
    }
}

/// Runs `lockstep logs`.
pub fn run(args: LogsArgs) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async {
        if let Some((name, arbiter @ ArbiterUri::ZooKeeper(_))) = args.hosts.named()? {
            let managed = Managed::open(arbiter).await?;
            let view = managed.view()?;
            if view.vms.get(name).and_then(|vm| vm.spec.as_ref()).is_some_and(|spec| spec.is.guest.is_some()) {
                return from_agents(&managed, name, &args).await;
            }
        }
        let (mut console, pieces) = ConsoleOutput::attach(args.hosts.follow().await?, args.tail).await?;
        let mut printer = Printer::default();
        printer.print(pieces)?;
        while args.follow
            && let Some(piece) = console.next().await?
        {
            printer.print([piece])?;
        }
        Ok(())
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn from_agents(managed: &Managed, name: &str, args: &LogsArgs) -> anyhow::Result<()> {
    let (mut reader, mut printer) = (Reader::new(name), Printer::default());
    let mut view = managed.view()?;
    let mut listing = Listing::of(&view, name).await;
    let failures: Vec<String> = listing.failures.iter().map(|(host, why)| format!("{host}: {why}")).collect();
    ensure!(listing.answers > 0, "no agent gives the output of `{name}`. {}", failures.join("; "));
    for failure in failures {
        note!("some output may be missing: {failure}");
    }
    if args.tail < usize::MAX {
        printer.print(reader.tail(&listing, args.tail, usize::MAX).await?)?;
    }
    let mut has_run = None;
    loop {
        if !is_over(&view, name) {
            has_run = Some(Instant::now());
        }
        let is_updated = has_changes(&view, name) && has_run.is_some_and(|at| at.elapsed() < UPDATE_PATIENCE);
        let follows = args.follow && (is_updated || !is_over(&view, name));
        match reader.next(&listing).await {
            Ok(Some(pieces)) => {
                printer.print(pieces)?;
                continue;
            }
            Ok(None) if !follows => return Ok(()),
            Err(error) if !follows => return Err(error.into()),
            // A host may just have died.
            Ok(None) | Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
        // The agents answer without the arbiters too.
        view = managed.view().unwrap_or(view);
        listing = Listing::of(&view, name).await;
    }
}

/// Whether changes wait for the VM's next boot.
fn has_changes(view: &View, name: &str) -> bool {
    view.vms.get(name).and_then(|vm| vm.spec.as_ref()).is_some_and(|spec| spec.is.next_boot.is_some())
}

/// Whether the guest has ended, and is not to boot again. Its hosts have stored all its output by then.
fn is_over(view: &View, name: &str) -> bool {
    let Some((vm, spec)) = view.vms.get(name).and_then(|vm| Some((vm, &vm.spec.as_ref()?.is))) else { return true };
    let placement = vm.placement.as_ref().map(|placement| &placement.is);
    vm.sides.is_empty()
        && placement.is_some_and(|placement| placement.ended.is_some() && !spec.restarts_after(placement))
}
