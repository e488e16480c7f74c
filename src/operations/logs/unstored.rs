//! Reads the output that no agent gives, from the memory of the replica that runs the VM: its host's disk is full or
//! hangs, or its agent does not answer.

use std::io;
use std::time::Duration;

use lockstep_cluster::records::Replica;
use lockstep_hypervisor::console::stored::Piece;
use tokio::sync::watch;
use tokio::time::timeout;

use super::LIST_TIMEOUT;
use crate::console_output::ConsoleOutput;

/// How long the console may take for its output, which is at most 4 MiB.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The console of the replica that runs a VM.
#[derive(Clone, Debug)]
pub(super) struct Unstored {
    vm: String,
    control: String,
    /// The boot and the position at which its output ended when it was asked.
    pub end: (u64, u64),
    /// Whether the replica's writes fail or hang.
    pub is_stuck: bool,
}

impl Unstored {
    /// Asks the replica. `None`: it has ended, or is of a release that does not tell.
    pub async fn of(runner: &Replica) -> Result<Option<Self>, String> {
        match runner.port().status(LIST_TIMEOUT).await {
            Ok(status) => Ok(status.storing.map(|storing| Unstored {
                vm: runner.vm.clone(),
                control: runner.control.clone(),
                end: (storing.boot, status.console.released_bytes),
                is_stuck: storing.is_stuck,
            })),
            Err(error) if error.is_refused() => Ok(None),
            Err(_) => Err("the process that runs the VM does not answer".into()),
        }
    }

    /// What it has after this boot and position.
    pub async fn after(&self, (boot, end): (u64, u64)) -> io::Result<Vec<Piece>> {
        let consoles = watch::channel(vec![self.control.clone()]).1;
        let position = if boot == self.end.0 { end } else { 0 };
        let read = timeout(TIMEOUT, ConsoleOutput::attach_at(Some(&self.vm), consoles, position)).await;
        let (_, pieces) = read.map_err(anyhow::Error::from).flatten().map_err(|error| {
            io::Error::other(format!("no agent has the newest output, and the console does not give it: {error:#}"))
        })?;
        Ok(pieces.into_iter().map(|piece| Piece { boot: self.end.0, ..piece }).collect())
    }
}
