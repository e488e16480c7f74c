//! `lockstep top`: shows the hosts and VMs of a cluster, live.
//!
//! ```text
//!  keys (thread) ────────┐
//!  ensemble (task) ──────┤  watches; reads everything again when something has changed
//!  figures (task) ───────┼──► Screen ──► draw
//!  signals ──────────────┘
//! ```

mod draw;
mod screen;

use std::io::IsTerminal;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::state::watcher::{Following, ViewResult};
use lockstep_cluster::state::{View, reader};
use lockstep_health::{Observation, observe};
use lockstep_hypervisor::process::{Signals, runtime};
use lockstep_hypervisor::units;
use lockstep_os::task;
use ratatui::crossterm::event::{self, Event, KeyEvent, KeyEventKind};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use self::screen::{Request, Screen};
use super::args::cluster::ClusterArgs;
use super::args::hosts::LookupArgs;
use super::stats::{self, StatsArgs};
use super::tables::cluster;

/// Watch the hosts and VMs of a cluster, live.
///
/// Keys: up, down, home and end (or k, j, g and G) select; s and S sort by the next or the previous column, and r
/// reverses the order; tab switches between VMs and hosts; q, Esc or Ctrl-C quits. If standard output is not a
/// terminal, the tables are printed once. Without a cluster, it shows what `lockstep stats` does.
#[derive(Clone, Debug, clap::Args)]
pub struct TopArgs {
    #[command(flatten)]
    lookup: LookupArgs,
    /// Time between two updates of the figures, in milliseconds (changes of roles are shown at once)
    #[arg(long, value_name = "MS", default_value_t = 1000, value_parser = units::within(units::milliseconds, 100.., "ms"))]
    every: u64,
    /// Print the tables once, and exit
    #[arg(long)]
    once: bool,
}

/// The shortest time between two updates of the screen.
const FRAME: Duration = Duration::from_millis(30);

/// Runs `lockstep top`.
pub fn run(args: TopArgs) -> anyhow::Result<ExitCode> {
    let once = args.once || !std::io::stdout().is_terminal();
    let Some(arbiter) = args.lookup.scope().cluster else {
        let interval = Duration::from_millis(args.every);
        return stats::run(StatsArgs { names: Vec::new(), all: false, no_stream: once, interval, lookup: args.lookup });
    };
    if once {
        return cluster::print_once(&ClusterArgs { arbiter });
    }
    let sessions = reader::open(&arbiter)?;
    runtime()?.block_on(async {
        // If the cluster cannot be read at all, this is an error, not an empty screen.
        reader::read_any(&sessions).await?;
        watch_it(args, sessions).await
    })
}

async fn watch_it(args: TopArgs, sessions: Arc<Sessions>) -> anyhow::Result<ExitCode> {
    let following = Following::start(sessions.clone());
    let mut views = following.views();
    let (observed, mut observations) = watch::channel(Observation::default());
    task::spawn(ask(sessions.clone(), views.clone(), Duration::from_millis(args.every), observed));
    let mut signals = Signals::catch()?;
    // Restores the terminal when dropped. A panic also restores it before its message is shown.
    let mut terminal = Terminal::take().context("cannot use this terminal")?;
    let mut keys = keys();
    let mut screen = Screen::new(sessions.location().to_owned());
    // The first value only means that nothing has been read yet.
    let _ = views.changed().await;
    screen.on_view(shown(&views.borrow_and_update()));
    let mut next_frame = Instant::now();
    let mut stale = true;
    loop {
        tokio::select! {
            biased;
            _ = signals.next() => break,
            event = keys.recv() => match event {
                Some(Event::Key(KeyEvent { code, modifiers, kind: KeyEventKind::Press, .. })) => {
                    if screen.on_key(code, modifiers) == Request::Quit {
                        break;
                    }
                    stale = true;
                }
                // For example, the terminal has a new size.
                Some(_) => stale = true,
                // The terminal is gone.
                None => break,
            },
            _ = views.changed() => {
                screen.on_view(shown(&views.borrow_and_update()));
                stale = true;
            }
            _ = observations.changed() => {
                screen.on_observation(observations.borrow_and_update().clone());
                stale = true;
            }
            () = sleep_until(next_frame), if stale => {
                terminal.0.draw(|frame| draw::draw(frame, &mut screen)).context("cannot write to the terminal")?;
                (stale, next_frame) = (false, Instant::now() + FRAME);
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The terminal, prepared for drawing.
struct Terminal(ratatui::DefaultTerminal);

impl Terminal {
    fn take() -> std::io::Result<Self> {
        ratatui::try_init().map(Terminal)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        ratatui::restore();
    }
}

/// The terminal's events, from a thread that ends with the process.
fn keys() -> mpsc::UnboundedReceiver<Event> {
    let (sender, keys) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if sender.send(event).is_err() {
                return;
            }
        }
    });
    keys
}

fn shown(views: &ViewResult) -> Result<Arc<View>, String> {
    match views {
        Ok(seen) => Ok(seen.view.clone()),
        Err(error) => Err(error.to_string()),
    }
}

/// Asks all processes at regular intervals, and at once when the cluster has changed.
async fn ask(
    sessions: Arc<Sessions>,
    mut views: watch::Receiver<ViewResult>,
    every: Duration,
    observed: watch::Sender<Observation>,
) {
    loop {
        let seen = views.borrow_and_update().clone();
        if let Ok(seen) = seen {
            observed.send_replace(observe(&sessions, Ok(seen.view)).await);
        }
        tokio::select! {
            () = sleep(every) => {}
            changed = views.changed() => if changed.is_err() { return },
        }
    }
}
