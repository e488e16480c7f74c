//! `lockstep status`: shows the status of a machine's hosts.

use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use lockstep_admin::lookup::Access;
use lockstep_hypervisor::console_port::Port;
use lockstep_hypervisor::process::runtime;
use lockstep_hypervisor::status::address::AddressFault;
use lockstep_hypervisor::status::space::{GuestMemory, Shortage, VolumeInodes};
use lockstep_hypervisor::status::{PairStatus, Status};
use lockstep_hypervisor::units;
use tokio::time::{MissedTickBehavior, interval};

use super::args::hosts::Hosts;

/// Show the state of a machine.
///
/// Shows role, generation, peer, execution lag, log rate, outputs held and heartbeats, as each host reports them.
#[derive(Clone, Debug, clap::Args)]
pub struct StatusArgs {
    #[command(flatten)]
    hosts: Hosts,
    /// Repeat until interrupted
    #[arg(long, short)]
    pub watch: bool,
    /// Time between two updates, in milliseconds
    #[arg(
        long,
        value_name = "MS",
        default_value_t = 500,
        value_parser = units::within(units::milliseconds, 10.., "ms"),
        requires = "watch"
    )]
    pub every: u64,
    /// Print one JSON object per line, for programs
    #[arg(long)]
    pub json: bool,
}

/// What is shown of a host: its status, with some of the fields that other commands leave out.
#[derive(serde::Serialize)]
struct Shown<'a> {
    #[serde(flatten)]
    status: &'a Status,
    backend: Option<&'a str>,
    guest_memory: Option<&'a GuestMemory>,
    #[serde(skip_serializing_if = "VolumeInodes::is_empty")]
    volume_inodes: &'a VolumeInodes,
    #[serde(skip_serializing_if = "Option::is_none")]
    address_fault: Option<&'a AddressFault>,
    #[serde(flatten)]
    pair: &'a PairStatus,
}

impl<'a> Shown<'a> {
    fn of(status: &'a Status) -> Self {
        Shown {
            status,
            backend: status.backend.as_deref(),
            guest_memory: status.guest_memory.as_ref(),
            volume_inodes: &status.volume_inodes,
            address_fault: status.address_fault.as_ref(),
            pair: &status.pair,
        }
    }
}

impl std::fmt::Display for Shown<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.status)?;
        if self.pair.verifies_outputs {
            write!(f, "\n{:<14} leave when the standby has reproduced them", "outputs")?;
        }
        for shortage in Shortage::all(self.status, self.guest_memory, Some(self.volume_inodes)) {
            write!(f, "\n{:<14} {shortage}", "notice")?;
        }
        self.address_fault.iter().try_for_each(|fault| write!(f, "\n{:<14} {fault}", "address"))?;
        self.backend.iter().try_for_each(|backend| write!(f, "\n{:<14} {backend}", "back end"))
    }
}

/// How long a host may take to answer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Runs `lockstep status`.
pub fn run(args: StatusArgs) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async {
        let mut ticks = interval(Duration::from_millis(args.every));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut drawn_lines = 0;
        let target = match args.hosts.ports().filter(|_| args.watch) {
            Some(ports) => ports,
            None => args.hosts.find(Access::Read).await?,
        };
        // If the VM is given by its name, the list may contain a host that was lost a moment ago.
        let vm = target.registered_name();
        let consoles = target.follow().await?;
        loop {
            ticks.tick().await;
            let mut text = String::new();
            let (mut failed, mut answered) = (None, false);
            let addresses = consoles.borrow().clone();
            for address in &addresses {
                let status = Port { address, vm }.status(TIMEOUT).await;
                answered |= status.is_ok();
                match status {
                    Ok(status) if args.json => text += &serde_json::to_string(&Shown::of(&status))?,
                    Ok(status) => text += &Shown::of(&status).to_string(),
                    // With --watch, hosts may come and go. Without it, a host that does not answer is an error.
                    Err(error) if args.watch && args.json => {
                        text += &serde_json::json!({ "address": address, "error": error.to_string() }).to_string();
                    }
                    Err(error) if args.watch => text += &error.to_string(),
                    Err(error) => {
                        failed.get_or_insert(error);
                        continue;
                    }
                }
                text += if args.json { "\n" } else { "\n\n" };
            }
            let mut out = lockstep_hypervisor::output::stdout();
            if args.watch && !args.json && std::io::stdout().is_terminal() && drawn_lines > 0 {
                // Moves the cursor to the start of the previous output, and clears it.
                write!(out, "\x1b[{drawn_lines}A\x1b[J")?;
            }
            drawn_lines = text.lines().count();
            out.write_all(if args.json || args.watch { &text } else { text.trim_end() }.as_bytes())?;
            if !args.json && !args.watch && !text.is_empty() {
                writeln!(out)?;
            }
            out.flush()?;
            match failed {
                Some(error) if vm.is_some() && answered => note!("{error}"),
                Some(error) => return Err(error.into()),
                None => {}
            }
            if !args.watch {
                return Ok(ExitCode::SUCCESS);
            }
        }
    })
}
