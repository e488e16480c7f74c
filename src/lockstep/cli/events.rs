//! `lockstep events`: shows the history of a VM. Also reports the events of a running pair.

use std::process::ExitCode;
use std::sync::{Arc, mpsc};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, ensure};
use lockstep_admin::lookup::Access;
use lockstep_arbiter::SharedValue;
use lockstep_cluster::records::history::{self, KEPT, RecentEvents};
use lockstep_health::json;
use lockstep_hypervisor::host::events::{Event, What};
use lockstep_hypervisor::process::runtime;
use tokio::sync::{broadcast, oneshot};
use tokio::time::timeout;

use super::args::hosts::LookupArgs;
use super::tables::Table;

/// How long it may take to write a host's last events into the VM's history.
const LAST_TIMEOUT: Duration = Duration::from_secs(1);

/// Show what happened to a VM: its protection, lost hosts, failovers, and how its guest ended.
///
/// Shows the newest events from all its hosts, the oldest first. An end comes with the guest's last lines of output.
/// Each time comes from the clock of the host that reported the event.
#[derive(Clone, Debug, clap::Args)]
pub struct EventsArgs {
    /// Name of the VM
    #[arg(value_name = "VM")]
    vm: String,
    #[command(flatten)]
    lookup: LookupArgs,
    /// Print one JSON object per line, for programs
    #[arg(long)]
    json: bool,
}

/// Runs `lockstep events`.
pub fn run(args: EventsArgs) -> anyhow::Result<ExitCode> {
    let uri = runtime()?.block_on(args.lookup.scope().arbiter_of(&args.vm, Access::Read))?;
    let (arbiter, _) = lockstep_arbiter::open(&uri)?;
    let (_, history) = RecentEvents::read(&*arbiter.events(&args.vm)?).with_context(|| uri.to_string())?;
    ensure!(!history.events.is_empty(), "there are no events of a VM `{}` in {uri}", args.vm);
    if args.json {
        super::print(&history.events.iter().map(|event| format!("{}\n", json::event_json(event))).collect::<String>())?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut table = Table::new(["TIME", "HOST", "GENERATION", "EVENT"]);
    for event in &history.events {
        let at = UNIX_EPOCH + Duration::from_millis(event.at_ms);
        let time = humantime::format_rfc3339_millis(at).to_string();
        table.row([time, event.host.clone(), event.generation.to_string(), event.to_string()]);
        for line in &event.output {
            table.row([String::new(), String::new(), String::new(), format!("| {line}")]);
        }
    }
    super::print(&table.to_string())?;
    Ok(ExitCode::SUCCESS)
}

/// Reports the events of the VM on this host, until `stop` is dropped. They go to the log of this process, and to the
/// VM's `history` at its arbiter. `advice` is the command that would start a standby for the VM.
pub async fn print_events(
    mut events: broadcast::Receiver<Event>,
    vm: String,
    advice: String,
    history: Arc<dyn SharedValue>,
    mut stop: oneshot::Receiver<()>,
) {
    let ((keep, kept), (done, end)) = (mpsc::sync_channel(KEPT), oneshot::channel::<()>());
    let write = move || {
        history::keep(&*history, &kept);
        drop(done);
    };
    // If the thread cannot start, there is no history, but everything else works.
    let _ = std::thread::Builder::new().name("events".into()).spawn(write);
    // After a warning about a loss, the end of the problem is reported as a warning as well.
    let mut alarmed = false;
    loop {
        let event = tokio::select! {
            // Events from before the end are still reported.
            biased;
            event = events.recv() => match event {
                Ok(event) => event,
                Err(broadcast::error::RecvError::Lagged(_)) => continue,
                Err(broadcast::error::RecvError::Closed) => break,
            },
            _ = &mut stop => break,
        };
        let generation = event.generation;
        if event.what == What::Recorded {
            // Whoever has saved it has said so.
        } else if event.leaves_unprotected() {
            tracing::warn!(generation, "`{vm}` {event}. To protect it: {advice}");
        } else if alarmed || event.what == What::PeerLost || event.volume.is_some() {
            tracing::warn!(generation, "`{vm}` {event}");
        } else {
            tracing::info!(generation, "`{vm}` {event}");
        }
        if event.volume.is_none() && event.recording.is_none() {
            alarmed = event.leaves_unprotected() || event.what == What::PeerLost;
        }
        // If the queue is full, the event is left out. The history keeps no more events than the queue holds.
        let _ = keep.try_send(event);
    }
    drop(keep);
    let _ = timeout(LAST_TIMEOUT, end).await;
}
