//! Shared by `exec` and `cp`: runs a process in a guest until it ends, or until a signal arrives.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use lockstep_abi::exec::field;
use lockstep_admin::lookup::Access;
use lockstep_hypervisor::console::exec::client::{ExecError, Input, Output, Process, Wishes};
use lockstep_hypervisor::console::terminal::{self, RawMode};
use lockstep_hypervisor::output::wait::Wait;
use lockstep_hypervisor::process::{self, Signals, runtime};
use lockstep_hypervisor::units;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};

use crate::cli::args::hosts::Hosts;

/// How long a client that leaves waits for the guest to confirm that.
const FAREWELL: Duration = Duration::from_secs(2);

/// The exit status if the guest ends before the process: that of a process that was killed.
const KILLED: u8 = 137;

/// Options of `exec` and `cp`.
#[derive(Clone, Debug, clap::Args)]
pub struct TimeoutArgs {
    /// Give up after this time without a host that runs the VM. The guest waits as long for a client that has vanished
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = units::within(units::seconds, 2..=86_400, "s"))]
    give_up: u64,
}

/// Where a process runs, in a guest with several containers.
#[derive(Clone, Debug, Default)]
pub struct Container {
    /// `None`: the first.
    pub name: Option<String>,
    /// Whether it is the first process of a new container with the settings of that one.
    pub is_new: bool,
}

impl Container {
    /// The [fields](field) that say so.
    pub fn fields(&self) -> impl Iterator<Item = (u8, Vec<u8>)> {
        let name = self.name.iter().map(|name| (field::CONTAINER, name.clone().into_bytes()));
        name.chain(self.is_new.then(|| (field::NEW_CONTAINER, Vec::new())))
    }
}

/// What to run in a guest.
#[derive(Default)]
pub struct Request {
    /// Its [fields](lockstep_abi::exec::field).
    pub fields: Vec<(u8, Vec<u8>)>,
    /// Whether this process's terminal passes all keys on.
    pub is_raw: bool,
}

/// Runs a process in a guest. `work` exchanges its input and output, on a thread of its own. It returns the exit status,
/// or `None` if the output has ended without one.
pub fn run(
    hosts: &Hosts,
    timeout: &TimeoutArgs,
    request: Request,
    work: impl FnOnce(Input, mpsc::Receiver<Output>) -> anyhow::Result<Option<u8>> + Send + 'static,
) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async {
        let mut resized = signal(SignalKind::window_change()).context("cannot catch signals")?;
        let (wish, wishes) = watch::channel(Wishes { window: terminal::size(), hang_up: false });
        let target = hosts.find(Access::Control).await?;
        let (hosts, timeout) = (target.follow().await?, Duration::from_secs(timeout.give_up));
        let mut signals = Signals::catch()?;
        let fields = request.fields.iter().map(|(letter, value)| (*letter, value.as_slice()));
        let Process { input, output, mut is_open, task } =
            Process::start(target.registered_name(), hosts, fields, wishes, timeout)?;
        let (done, mut worked) = oneshot::channel();
        std::thread::Builder::new().spawn(move || done.send(work(input, output))).context("cannot start a thread")?;
        let (mut raw_mode, mut wait) = (None, Wait::default());
        wait.set(Some("the guest to answer: it may be paused, or its host may wait for the arbiter".into()));
        let worked = loop {
            tokio::select! {
                biased;
                signal = signals.next() => {
                    wish.send_modify(|wishes| wishes.hang_up = true);
                    let _ = tokio::time::timeout(FAREWELL, task).await;
                    return Ok(process::status(signal));
                }
                // Until then, Ctrl-C ends the wait.
                Ok(()) = is_open.changed() => {
                    wait.set(None);
                    if request.is_raw {
                        raw_mode = RawMode::enter().context("cannot set up the terminal")?;
                    }
                }
                _ = resized.recv() => wish.send_modify(|wishes| wishes.window = terminal::size()),
                notice = wait.notice() => note!("{notice}"),
                worked = &mut worked => break worked.context("a thread has panicked")?,
            }
        };
        drop(raw_mode);
        match (worked, tokio::time::timeout(FAREWELL, task).await) {
            (Ok(Some(status)), _) => Ok(ExitCode::from(status)),
            (_, Ok(Ok(Err(ExecError::Ended(reason))))) => {
                note!("{reason}");
                Ok(ExitCode::from(KILLED))
            }
            (_, Ok(Ok(Err(error)))) => Err(error.into()),
            (worked, _) => worked.and(Err(ExecError::Forgotten.into())),
        }
    })
}
