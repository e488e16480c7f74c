//! Stops a machine through its console ports, and finds out whether its last writes were stored.
//!
//! The time of grace limits the guest's programs, not its disk: that is awaited while it makes progress.
#![allow(clippy::disallowed_methods, reason = "this module reads the host's clock")]

use std::time::{Duration, Instant};

use anyhow::ensure;
use lockstep_abi::exec::pod;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::console::exec::order::Order;
use crate::console_port::Port;
use crate::console_port::wire::Command;
use crate::control::commands::{GRACE, PATIENCE, Ports};
use crate::status::{DiskStatus, GuestState, Status};

/// A disk that completes no request for this long is given up. A chain needs less to remove a dead node.
pub(crate) const DISK_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a host that has given its disk up stays, so that whoever stops it learns of that.
pub(crate) const LOSS_LINGER: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The machine has ended without all of its writes.
#[derive(Debug, thiserror::Error)]
#[error("its last writes were lost, as in a power failure, because its storage did not take them")]
pub struct WritesLost;

/// What the hosts say of a guest that is being stopped.
enum Guest {
    Runs(Box<Status>),
    /// The host that was asked does not answer, although its port is not closed.
    Unknown,
    Ended,
}

/// A guest that the host `asked` is to end.
#[derive(Clone, Copy)]
struct Ending<'a> {
    ports: Ports<'a>,
    asked: &'a str,
}

impl Ending<'_> {
    async fn look(self) -> Result<Guest, WritesLost> {
        let mut ports = Vec::from_iter(self.ports.iter());
        ports.sort_by_key(|port| port.address != self.asked);
        for port in ports {
            match port.status(PATIENCE).await {
                Ok(status) if status.has_lost_writes => return Err(WritesLost),
                Ok(status) if !matches!(status.guest, GuestState::Ended(_)) => {
                    return Ok(Guest::Runs(status.into()));
                }
                Err(error) if port.address == self.asked && !error.is_refused() => return Ok(Guest::Unknown),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(Guest::Ended)
    }

    async fn ends_within(self, grace: Duration) -> Result<bool, WritesLost> {
        let began = Instant::now();
        while !matches!(self.look().await?, Guest::Ended) {
            if began.elapsed() >= grace {
                return Ok(false);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(true)
    }

    /// Waits for the guest's end while its disk makes progress, and for `timeout` while that has requests but makes
    /// none. Returns whether requests are left.
    async fn await_disk(self, timeout: Duration) -> Result<bool, WritesLost> {
        let (mut last, mut progress_at, mut first_bytes) = (DiskStatus::default(), Instant::now(), None);
        loop {
            match self.look().await? {
                Guest::Ended => return Ok(false),
                Guest::Unknown => {}
                Guest::Runs(status) => {
                    let Status { disk: Some(disk), memory_mib, .. } = *status else { return Ok(false) };
                    // More than its memory is no backlog: a program writes without end.
                    let written = disk.written_bytes.saturating_sub(*first_bytes.get_or_insert(disk.written_bytes));
                    if disk.writes != last.writes && written >> 20 <= memory_mib.unwrap_or(1 << 10) {
                        progress_at = Instant::now();
                    }
                    last = disk;
                }
            }
            if progress_at.elapsed() > if last.in_flight > 0 { timeout } else { PATIENCE } {
                return Ok(last.in_flight > 0);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets the guest's kernel write what it has cached. Other guests, and older kernels, refuse that.
    async fn sync(self, argument: u64) -> Result<(), WritesLost> {
        let (_addresses, hosts) = watch::channel(self.ports.addresses.to_vec());
        tokio::select! {
            _ = Order { verb: pod::SYNC, argument, ..Order::default() }.give(self.ports.vm, hosts, Duration::MAX) => Ok(()),
            waited = self.await_disk(DISK_TIMEOUT) => waited.map(drop),
        }
    }

    /// Stops a guest whose power button was pressed, unless it ends within `grace`.
    async fn enforce(self, grace: Duration, tell: impl Fn(&str, &str) -> anyhow::Result<()>) -> anyhow::Result<()> {
        if self.ends_within(grace).await? {
            return Ok(());
        }
        self.sync(pod::LAST_SYNC).await?;
        match force(self.ports, tell).await {
            // It has ended by itself at the last moment.
            Err(error) if !error.is::<WritesLost>() && matches!(self.look().await?, Guest::Ended) => Ok(()),
            stopped => stopped,
        }
    }
}

/// Stops the guest at once, and waits for its writes. `tell` gets the host that does it, and its answer.
async fn force(ports: Ports<'_>, tell: impl Fn(&str, &str) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let (asked, answer) = ports.ask(Command::Stop, PATIENCE).await?;
    tell(asked, &answer)?;
    // The host waits for the writes, and then for each volume that it gives back.
    let has_requests = Ending { ports, asked }.await_disk(5 * DISK_TIMEOUT).await?;
    ensure!(!has_requests, "it is being stopped, but its last writes are not stored yet (lockstep status)");
    Ok(())
}

/// Lets the guest that runs at this console port write what it has cached, as far as it can.
pub async fn sync(Port { address, vm }: Port<'_>) {
    let _ = Ending { ports: Ports { addresses: &[address.into()], vm }, asked: address }.sync(0).await;
}

/// The same for a guest whose grace is over. It also kills its containers, and saves their layers.
pub async fn sync_for_the_end(Port { address, vm }: Port<'_>) {
    let _ = Ending { ports: Ports { addresses: &[address.into()], vm }, asked: address }.sync(pod::LAST_SYNC).await;
}

impl Ports<'_> {
    /// Asks a machine to end by itself, and returns the answer. Later, a task stops it if it has not.
    pub async fn begin_stop(self) -> anyhow::Result<String> {
        let (asked, answer) = self.ask(Command::PowerButton, PATIENCE).await?;
        let (asked, addresses, vm) = (asked.to_owned(), self.addresses.to_vec(), self.vm.map(str::to_owned));
        lockstep_os::task::spawn(async move {
            let ports = Ports { addresses: &addresses, vm: vm.as_deref() };
            // The VM's events have the result.
            let _ = Ending { ports, asked: &asked }.enforce(GRACE, |_, _| Ok(())).await;
        });
        Ok(answer)
    }

    /// Ends a machine: by itself, or by force after `grace`. The answers are printed with `label`, if it is given,
    /// instead of the host's address.
    pub async fn stop(self, label: Option<&str>, grace: Duration) -> anyhow::Result<()> {
        let tell =
            |asked: &str, answer: &str| Ok(crate::output::print(&format!("{}: {answer}\n", label.unwrap_or(asked)))?);
        if grace.is_zero() {
            return force(self, tell).await;
        }
        let (asked, answer) = self.ask(Command::PowerButton, PATIENCE).await?;
        tell(asked, &answer)?;
        Ending { ports: self, asked }.enforce(grace, tell).await
    }
}
