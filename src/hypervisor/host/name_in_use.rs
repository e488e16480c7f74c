//! Finds out whether the host that ran a VM last still runs it.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::bail;
use lockstep_arbiter::Claim;
use tokio::time::{Instant, sleep};

use crate::control::request;
use crate::status::{GuestState, Role, Status};

/// How long the host that ran a VM last may take to report whether it still does.
pub const RUNS_PATIENCE: Duration = Duration::from_secs(2);
/// Pause before it is asked again.
const RUNS_PAUSE: Duration = Duration::from_millis(50);

/// Whether this is the status of a host that has the VM `name`, and whose guest may be running.
pub fn has_it(status: &Status, name: &str) -> bool {
    let ended = matches!(status.guest, GuestState::Ended(_));
    let part = matches!(status.role, Role::Primary | Role::Unprotected | Role::Waiting);
    status.vm == name && status.generation > 0 && part && !ended
}

/// Fails if the VM of this name is still running, or if the host that ran it last does not answer. A new VM with the
/// name would prevent the failover of the old one.
pub async fn refuse_if_it_runs(name: &str, me: &str, claim: &Claim) -> anyhow::Result<()> {
    let Claim { generation, host_name, control: Some(control), .. } = claim else { return Ok(()) };
    // Another host's loopback address would mean this host here.
    let is_elsewhere = host_name != me && control.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback());
    let ends = Instant::now() + RUNS_PATIENCE;
    let answer = loop {
        match request::status(control, RUNS_PATIENCE).await {
            // A process that was just killed still accepts connections for a moment, and resets them.
            Err(error) if !error.is_refused() && Instant::now() < ends => sleep(RUNS_PAUSE).await,
            answer => break answer,
        }
    };
    match answer {
        // Another VM uses the port now, or this VM has ended.
        Ok(status) if !has_it(&status, name) => Ok(()),
        Ok(_) => bail!(
            "a VM `{name}` already runs on {host_name} ({control}, generation {generation}): choose another --name, or \
             stop that VM (lockstep stop {control}). --replace takes the name anyway; then the other VM can never fail \
             over again"
        ),
        Err(error) if error.is_refused() && !is_elsewhere => Ok(()),
        Err(error) => bail!(
            "{host_name} ran `{name}` last (generation {generation}) and does not answer, so it may still run it: \
                 {error}. If it does not, start with --replace"
        ),
    }
}
