//! Gives commands to a running machine, for the command line and the HTTP API.

use std::time::Duration;

use crate::console_port::Port;
use crate::console_port::wire::Command;

/// How long a guest's program may take to end after it was asked to.
pub const GRACE: Duration = Duration::from_secs(10);
/// How long a host may take to answer.
pub const PATIENCE: Duration = Duration::from_secs(2);
/// How long a host may take to hand the machine over to the other one.
pub const SWITCH_PATIENCE: Duration = Duration::from_secs(15);

/// No host has accepted a command. The text has the answer of each.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NotAccepted(String);

/// The console ports of a machine's hosts.
#[derive(Clone, Copy, Debug)]
pub struct Ports<'a> {
    /// `HOST:PORT` of each.
    pub addresses: &'a [String],
    /// As [`Port::vm`].
    pub vm: Option<&'a str>,
}

impl<'a> Ports<'a> {
    /// The ports at these addresses, of any VM.
    pub fn at(addresses: &'a [String]) -> Self {
        Ports { addresses, vm: None }
    }

    /// The ports of this VM.
    pub fn of(vm: &'a str, addresses: &'a [String]) -> Self {
        Ports { addresses, vm: Some(vm) }
    }

    /// Each port.
    pub fn iter(self) -> impl Iterator<Item = Port<'a>> {
        self.addresses.iter().map(move |address| Port { address, vm: self.vm })
    }

    /// Exchanges the roles of a pair, and returns the answer.
    pub async fn exchange_roles(self) -> anyhow::Result<String> {
        Ok(self.ask(Command::Switch, SWITCH_PATIENCE).await?.1)
    }

    /// Gives the machine a command, and prints the answer.
    pub async fn tell(self, command: Command, patience: Duration) -> anyhow::Result<()> {
        let (address, answer) = self.ask(command, patience).await?;
        Ok(crate::output::print(&format!("{address}: {answer}\n"))?)
    }

    /// Asks the hosts in turn until one accepts the command. Returns that host's address, and its answer.
    pub async fn ask(self, command: Command, patience: Duration) -> anyhow::Result<(&'a str, String)> {
        let mut refusals = Vec::new();
        for address in self.addresses {
            match (Port { address, vm: self.vm }).command(command, patience).await {
                Ok(answer) if answer.accepted => return Ok((address, answer.text)),
                Ok(answer) => refusals.push(format!("{address}: {}", answer.text)),
                Err(error) => refusals.push(error.to_string()),
            }
        }
        Err(NotAccepted(refusals.join("; ")).into())
    }
}
