//! The VMs of `run` and `record`: those that [announce](local_vms) themselves, and those that have left a directory.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::local_system::runs::{Record, RunDirectory};
use lockstep_hypervisor::control::commands::Ports;
use lockstep_hypervisor::control::local_vms;
use lockstep_hypervisor::process::DEADLINE;
use lockstep_operations::logs::local;
use lockstep_operations::logs::show::Showing;
use lockstep_operations::volumes::data_directory;
use tokio::time::{Instant, sleep};

/// How long a run may take from closing its console port to recording its end.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Where this user's runs have their directories.
pub fn runs_directory() -> anyhow::Result<PathBuf> {
    data_directory("runs")
}

/// A VM of `run` or `record`.
#[derive(Clone, Debug)]
pub struct Run {
    /// Without a directory, it has only the console port, and the name if that was asked for.
    pub(super) record: Record,
    /// `None`: it runs in the foreground, or is of an earlier release.
    pub(super) directory: Option<RunDirectory>,
    pub(super) state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Running,
    /// The process is about to end, or is in another network namespace.
    Unreachable,
    Ended,
}

/// A console port as it is announced.
pub(super) fn reachable(console: &str) -> String {
    console.parse().map_or_else(|_| console.into(), |address| local_vms::reachable(address).to_string())
}

impl Run {
    /// All of this user. Those with a directory come first, and of them the newest.
    pub(super) fn all() -> Vec<Run> {
        let stored = runs_directory().map(|parent| RunDirectory::list(&parent)).unwrap_or_default();
        let (mut announced, mut all) = (local_vms::all(), Vec::new());
        for (directory, record) in stored {
            let console = reachable(&record.console);
            let (state, record) = if directory.has_ended() {
                // That may have been a moment ago.
                (State::Ended, directory.read().unwrap_or(record))
            } else if let Some(at) = announced.iter().position(|announced| *announced == console) {
                announced.remove(at);
                (State::Running, record)
            } else {
                (State::Unreachable, record)
            };
            all.push(Run { record, directory: Some(directory), state });
        }
        let record = |console| Record { console, ..Record::default() };
        all.extend(announced.into_iter().map(|it| Run { record: record(it), directory: None, state: State::Running }));
        all
    }

    /// The one that runs with this name.
    pub(super) fn running(name: &str) -> anyhow::Result<Option<Run>> {
        let Some(console) = local_vms::find(name)? else { return Ok(None) };
        let found = Self::all().into_iter().find(|run| run.is_running() && reachable(&run.record.console) == console);
        Ok(found.map(|run| Run { record: Record { name: name.into(), ..run.record }, ..run }))
    }

    /// The newest one with this name, if none runs.
    pub(super) async fn ended(name: &str) -> Option<Run> {
        let found = Self::all().into_iter().find(|run| run.directory.is_some() && run.record.name == name)?;
        Some(found.settled().await)
    }

    /// The one that has this console port, or had it last if no other process has it now.
    pub(super) async fn at(console: &str) -> Option<Run> {
        let address = console.parse().ok()?;
        let is_free = || lockstep_transport::listening_user(address).is_none();
        let is_it = |run: &Run| run.record.console == console && (run.is_running() || is_free());
        let found = Self::all().into_iter().find(is_it)?;
        Some(found.settled().await)
    }

    /// Gives one that is about to end the time to record that.
    async fn settled(mut self) -> Run {
        if self.state == State::Unreachable && self.ends_within(RECORD_TIMEOUT).await {
            self.state = State::Ended;
            self.record = self.directory.as_ref().and_then(RunDirectory::read).unwrap_or(self.record);
        }
        self
    }

    async fn ends_within(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        while self.directory.as_ref().is_some_and(|directory| !directory.has_ended()) {
            if Instant::now() >= deadline {
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
        true
    }

    pub(super) fn is_running(&self) -> bool {
        self.state == State::Running
    }

    /// The VM's name, or else its console port.
    pub(super) fn label(&self) -> &str {
        if self.record.name.is_empty() { &self.record.console } else { &self.record.name }
    }

    /// The VM's console port, or why it has none.
    pub(super) fn console(&self) -> anyhow::Result<String> {
        let name = self.label();
        match (self.state, self.record.exit_status) {
            (State::Running, _) => Ok(reachable(&self.record.console)),
            (State::Unreachable, _) => bail!("`{name}` is ending, or runs in another network namespace"),
            (State::Ended, Some(status)) => bail!("`{name}` has exited with status {status} (lockstep logs {name})"),
            (State::Ended, None) => bail!("`{name}` has ended without a status (lockstep logs {name})"),
        }
    }

    /// Stops it, and waits until its ports and volumes are free. Answers begin with `shown`, or else its console port.
    pub(super) async fn stop(&self, shown: Option<&str>, grace: Duration) -> anyhow::Result<()> {
        if self.state == State::Ended {
            return Ok(lockstep_hypervisor::output::print(&format!("{}: it has ended already\n", self.label()))?);
        }
        Ports::at(&[self.console()?]).stop(shown, grace).await?;
        if !self.ends_within(DEADLINE).await {
            note!("the process of `{}` has not ended yet", self.label());
        }
        Ok(())
    }

    /// Removes its output and its status. With `force`, one that runs is stopped first.
    pub async fn remove(&self, force: bool) -> anyhow::Result<()> {
        if self.state != State::Ended {
            ensure!(force, "`{}` has not ended: stop it first, or add --force", self.label());
            self.stop(Some(self.label()), Duration::ZERO).await?;
        }
        self.directory.iter().try_for_each(RunDirectory::remove)
    }

    /// Whether `showing` needs its files. While it runs, its console has newer output, but no times.
    pub fn needs_files(&self, showing: &Showing) -> bool {
        self.directory.is_some() && (!self.is_running() || showing.needs_times())
    }

    /// Prints the output in its files.
    pub async fn show_output(&self, showing: &Showing) -> anyhow::Result<()> {
        local::show(self.directory.as_ref().context("it stores no output")?, showing).await
    }
}
