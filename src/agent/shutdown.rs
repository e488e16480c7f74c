//! What an agent waits for when its host shuts down.
//!
//! | stage | the agent |
//! | --- | --- |
//! | [`Stage::Vms`] | switches its primaries to hosts that stay, lets its standbys leave, and [ends the rest](super::replica_signals) |
//! | [`Stage::Storage`] | waits until no host is at the first stage, and takes its storage node out of [some chains](chains) |
//! | without a record | waits until no host is at any stage |
//!
//! So hosts that shut down together keep their nodes and arbiters for each other's VMs. And the hosts that stay have no
//! more need of this one's arbiter, which may be the last one of a majority. The node ends after that arbiter, so
//! that it loses no place in a chain that it would keep in a power cut. For the same reason, some VMs end on
//! all hosts when the majority powers off.
//!
//! The [state machine](super::state_machine) decides the first stage. The later ones are here.

mod chains;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::ensemble::ELECTION;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::local_system::process::Process;
use lockstep_cluster::local_system::shutdown::is_power_off;
use lockstep_cluster::state::View;
use lockstep_cluster::state::watcher::ViewResult;
use lockstep_store::catalogue::Known;
use lockstep_transport::roster::{self, ARBITER_PORT, Member, SeatState};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

pub(super) use self::chains::OwnNode;
use super::process_table::running_command;
use super::state_machine::{Departure, SAME_SHUTDOWN, STORAGE_TIMEOUT, Stage};

/// The sum of all that a host may wait for.
const HOST_TIMEOUT: Duration = Duration::from_secs(550);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The machines whose arbiters vote, with their addresses.
fn voters() -> Vec<(String, IpAddr)> {
    let votes = |member: &Member| member.seat.is_some_and(|seat| seat.state == SeatState::Voting);
    let roster = roster::known().unwrap_or_default();
    roster.machines().filter(|(_, member, _)| votes(member)).map(|(name, _, ip)| (name.clone(), ip)).collect()
}

/// The kind of the shutdown that has begun. `is_member`: whether this host is one of `lockstep cluster`.
pub(super) async fn departure(is_member: bool) -> Departure {
    match is_member && is_power_off().await {
        true => Departure::PowerOff { voters: voters().into_iter().map(|(name, _)| name).collect() },
        false => Departure::Harmless,
    }
}

/// Whether a voter is there. Its kernel accepts a connection however busy its arbiter is.
pub(super) async fn answers(voter: &str) -> bool {
    let Some((_, ip)) = voters().into_iter().find(|(name, _)| name == voter) else { return false };
    matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect((ip, ARBITER_PORT))).await, Ok(Ok(_)))
}

/// Sends these processes SIGTERM, and waits for their end.
pub(crate) async fn end_all(processes: Vec<Process>, limit: Duration) {
    processes.iter().for_each(Process::terminate);
    let began = Instant::now();
    while processes.iter().any(Process::runs_here) && began.elapsed() < limit {
        sleep(POLL_INTERVAL).await;
    }
}

/// Ends the storage node of the agent with this directory.
pub(crate) async fn end_node(agent: &Path) {
    end_all(Vec::from_iter(running_command(agent, "store")), STORAGE_TIMEOUT).await;
}

/// The shutdown of one machine.
pub(crate) struct Shutdown {
    me: String,
    views: watch::Receiver<ViewResult>,
    /// Since when the arbiters have been awaited in vain.
    silent_since: watch::Sender<Option<Instant>>,
}

impl Shutdown {
    /// For a machine without an agent: waits for the hosts that begin at the same time.
    #[cfg_attr(not(feature = "full"), allow(dead_code, reason = "only a member's daemon uses it"))]
    pub async fn begin(me: String, views: watch::Receiver<ViewResult>) -> Self {
        sleep(SAME_SHUTDOWN).await;
        Shutdown { me, views, silent_since: watch::Sender::default() }
    }

    /// For an agent whose VMs are gone, and whose arbiters have not answered for this time.
    pub(super) fn resume(me: String, views: watch::Receiver<ViewResult>, silent_for: Duration) -> Self {
        Shutdown { me, views, silent_since: watch::Sender::new(Instant::now().checked_sub(silent_for)) }
    }

    /// `None`: the arbiters have no majority.
    async fn view(&self) -> Option<Arc<View>> {
        let since = self.silent_since.borrow().unwrap_or_else(Instant::now);
        self.silent_since.send_replace(Some(since));
        let (mut views, deadline) = (self.views.clone(), since + ELECTION);
        let seen = tokio::time::timeout_at(deadline, views.wait_for(Result::is_ok)).await.ok()?.ok()?.clone().ok()?;
        self.silent_since.send_replace(None);
        Some(seen.view)
    }

    /// Whether another host's agent is at a stage that counts.
    async fn has_other(&self, counts: impl Fn(Option<Stage>) -> bool) -> bool {
        let Some(view) = self.view().await else { return false };
        view.agents().any(|agent| agent.name != self.me && counts(Stage::of(agent)))
    }

    async fn await_none(&self, counts: impl Fn(Option<Stage>) -> bool) {
        let began = Instant::now();
        while self.has_other(&counts).await && began.elapsed() < HOST_TIMEOUT {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until no other host shuts down.
    pub(crate) async fn await_others(&self) {
        self.await_none(|stage| stage.is_some()).await;
    }

    /// Waits until the VMs that run on do not need the storage node of the agent with this directory.
    pub(super) async fn leave_chains(&self, agent: &Path, node: OwnNode, sessions: Arc<Sessions>) {
        self.await_none(|stage| stage == Some(Stage::Vms)).await;
        let known = Known::unread(lockstep_arbiter::catalogue::over(sessions));
        if node.is_member && timeout(STORAGE_TIMEOUT, self.withdraw(&node, &known)).await.is_ok() {
            return;
        }
        // No daemon will end the node, or it does not withdraw by itself.
        end_node(agent).await;
        let _ = timeout(STORAGE_TIMEOUT, self.withdraw(&node, &known)).await;
    }

    async fn withdraw(&self, node: &OwnNode, known: &Known) {
        while let Some(view) = self.view().await
            && !node.withdraw(known, &view).await.unwrap_or(false)
        {
            sleep(POLL_INTERVAL).await;
        }
    }
}
