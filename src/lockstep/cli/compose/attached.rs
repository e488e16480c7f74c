//! `lockstep compose up` without `--detach`: prints the services' output until they end.

use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use lockstep_hypervisor::process::{self, signalled};
use lockstep_operations::logs::show::Showing;
use lockstep_project::Stack;

use super::args::UpArgs;

const STOPPING: &str = "stopping (send the signal again to end this command at once)";

/// When it stops the services.
pub(super) struct Attached {
    /// Whether it does so when one exits.
    pub aborts: bool,
    /// The service whose exit status is the command's.
    chosen: Option<String>,
    /// The services that the command names.
    named: Vec<String>,
    grace: Option<Duration>,
}

impl Attached {
    pub fn of(args: &UpArgs) -> anyhow::Result<Self> {
        let aborts = args.abort_on_container_exit || args.exit_code_from.is_some();
        ensure!(
            !aborts || !(args.detach || args.wait || args.no_start),
            "--detach, --wait and --no-start cannot be combined with --abort-on-container-exit or --exit-code-from"
        );
        let (chosen, named) = (args.exit_code_from.clone(), args.stopped.named.services.clone());
        Ok(Attached { aborts, chosen, named, grace: args.stopped.timeout })
    }

    /// Refuses the status of a service that is not among those that start.
    pub fn check(&self, started: &[String]) -> anyhow::Result<()> {
        let Some(chosen) = &self.chosen else { return Ok(()) };
        ensure!(started.contains(chosen), "--exit-code-from: this command starts no service {chosen:?}");
        Ok(())
    }

    async fn abort(&self, stack: &Stack<'_>, started: &[String]) -> anyhow::Result<ExitCode> {
        // As in Docker, the dependencies of named services neither end the command, nor are stopped.
        let is_watched =
            |it: &&String| self.named.is_empty() || self.named.contains(it) || self.chosen.as_ref() == Some(it);
        let watched = Vec::from_iter(started.iter().filter(is_watched).cloned());
        let (first, status) = tokio::select! {
            exited = stack.await_exit(&watched, self.chosen.as_deref()) => exited?,
            signal = signalled() => {
                note!("{STOPPING}");
                return stack.stop(&watched, self.grace).await.map(|()| process::status(signal));
            }
        };
        note!("`{first}` has exited with status {status}: stopping");
        match self.chosen.as_ref().filter(|chosen| **chosen != first) {
            Some(chosen) => stack.stop_for_status(&watched, chosen, self.grace).await.map(ExitCode::from),
            None => stack.stop(&watched, self.grace).await.map(|()| status.into()),
        }
    }

    /// For the services that have `started`, in that order.
    pub async fn follow(&self, stack: &Stack<'_>, started: &[String], showing: &Showing) -> anyhow::Result<ExitCode> {
        if self.aborts {
            let shown = if self.named.is_empty() { started } else { &self.named };
            return Ok(tokio::try_join!(self.abort(stack, started), stack.logs(shown, showing, true))?.0);
        }
        let (interrupted, mut logs) = (signalled(), pin!(stack.logs(started, showing, true)));
        tokio::select! {
            result = &mut logs => return result.map(|()| ExitCode::SUCCESS),
            _ = interrupted => note!("{STOPPING}"),
        }
        tokio::try_join!(stack.stop(started, self.grace), logs).map(|_| ExitCode::SUCCESS)
    }
}
