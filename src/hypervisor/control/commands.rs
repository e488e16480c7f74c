//! Gives commands to a running machine, for the command line and the HTTP API.

use std::time::Duration;

use super::request;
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
#[doc(hidden)]
pub struct NotAccepted(String);

/// Exchanges the roles of a pair, and returns the answer.
pub async fn exchange_roles(addresses: &[String]) -> anyhow::Result<String> {
    Ok(ask(addresses, Command::Switch, SWITCH_PATIENCE).await?.1)
}

/// Gives the machine a command, and prints the answer.
pub async fn tell(addresses: &[String], command: Command, patience: Duration) -> anyhow::Result<()> {
    let (address, answer) = ask(addresses, command, patience).await?;
    Ok(crate::output::print(&format!("{address}: {answer}\n"))?)
}

/// Asks the hosts in turn until one accepts the command. Returns that host's address, and its answer.
pub async fn ask(addresses: &[String], command: Command, patience: Duration) -> anyhow::Result<(&str, String)> {
    let mut refusals = Vec::new();
    for address in addresses {
        match request::command(address, command, patience).await {
            Ok(answer) if answer.accepted => return Ok((address, answer.text)),
            Ok(answer) => refusals.push(format!("{address}: {}", answer.text)),
            Err(error) => refusals.push(error.to_string()),
        }
    }
    Err(NotAccepted(refusals.join("; ")).into())
}

#[doc(hidden)]
pub use crate::stop::{begin_stop, stop_at, stop_named};
