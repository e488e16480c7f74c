//! Gives commands to a running machine, for the command line and the HTTP API.
#![allow(clippy::disallowed_methods, reason = "this module reads the host's clock")]

use std::time::{Duration, Instant};

use anyhow::bail;

use super::request;
use crate::console_port::wire::Command;
use crate::status::GuestState;

/// How long a guest's program may take to end after it was asked to.
pub const GRACE: Duration = Duration::from_secs(10);
/// How long a host may take to answer.
pub const PATIENCE: Duration = Duration::from_secs(2);
/// How long a host may take to hand the machine over to the other one.
pub const SWITCH_PATIENCE: Duration = Duration::from_secs(15);

/// Waits until the guest that the host `asked` is to end has ended, at most for `grace`. Returns whether it has.
async fn ends_within(addresses: &[String], asked: &str, grace: Duration) -> bool {
    /// Time between two status requests.
    const LOOK_EVERY: Duration = Duration::from_millis(50);
    let deadline = Instant::now() + grace;
    while may_run(addresses, asked).await {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    true
}

/// Asks a machine to end by itself, and returns the answer. Later, a task stops it if it has not.
pub async fn begin_stop(addresses: Vec<String>) -> anyhow::Result<String> {
    let (asked, answer) = ask(&addresses, Command::PowerButton, PATIENCE).await?;
    let asked = asked.to_owned();
    lockstep_machine::os::task::spawn(async move {
        if !ends_within(&addresses, &asked, GRACE).await {
            // It may have ended at this moment.
            let _ = ask(&addresses, Command::Stop, PATIENCE).await;
        }
    });
    Ok(answer)
}

/// Exchanges the roles of a pair, and returns the answer.
pub async fn exchange_roles(addresses: &[String]) -> anyhow::Result<String> {
    Ok(ask(addresses, Command::Switch, SWITCH_PATIENCE).await?.1)
}

/// Whether the guest may still be running: a host reports it, or the host that was `asked` to end it does not answer
/// although its port is not closed.
async fn may_run(addresses: &[String], asked: &str) -> bool {
    for address in addresses {
        let runs = match request::status(address, PATIENCE).await {
            Ok(status) => !matches!(status.guest, GuestState::Ended(_)),
            Err(error) => address == asked && !error.is_refused(),
        };
        if runs {
            return true;
        }
    }
    false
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
    bail!("{}", refusals.join("; "))
}

/// Ends a machine: by itself, or by force after `grace`.
pub async fn stop_at(addresses: &[String], grace: Duration) -> anyhow::Result<()> {
    stop_named(None, addresses, grace).await
}

/// The same, but the answers are printed with the VM's name, if it is given, instead of the host's address.
#[doc(hidden)]
pub async fn stop_named(name: Option<&str>, addresses: &[String], grace: Duration) -> anyhow::Result<()> {
    let give = |command| async move {
        let (asked, answer) = ask(addresses, command, PATIENCE).await?;
        crate::output::print(&format!("{}: {answer}\n", name.unwrap_or(asked)))?;
        anyhow::Ok(asked)
    };
    if grace.is_zero() {
        return give(Command::Stop).await.map(drop);
    }
    let asked = give(Command::PowerButton).await?;
    if ends_within(addresses, asked, grace).await {
        return Ok(());
    }
    match give(Command::Stop).await {
        // It has ended by itself at the last moment.
        Err(_) if !may_run(addresses, asked).await => Ok(()),
        stopped => stopped.map(drop),
    }
}
