//! Connects the [state machine](super::state_machine) with this host and the ensemble: waits for its inputs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_backup::snapshots::upkeep::Upkeep;
use lockstep_cluster::files::space::AgentSpace;
use lockstep_cluster::records::Host;
use lockstep_cluster::scheduling::lan;
use lockstep_cluster::state::View;
use lockstep_cluster::state::watcher::{Following, ViewResult};
use lockstep_hypervisor::output::wait::Wait;
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_os::task;
use lockstep_transport::timer::Pulse;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::absent_hosts;
use super::disk::Disk;
use super::housekeeping::Housekeeping;
use super::image_release::Release;
use super::images::Images;
use super::lan::Interfaces;
use super::presence::Presence;
use super::process_table::ProcessTable;
use super::routes::Routes;
use super::settings::{AgentError, Settings};
use super::shutdown::{OwnNode, Shutdown};
use super::slow_hosts::SlowHosts;
use super::state_machine::{Agent, Departure, Input};
use super::taken_ports::TakenPorts;

/// Time between two polls when nothing changes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time between two polls when nothing has changed for [`CALM_AFTER`], which is longer than an agent waits before
/// it heals a VM.
const CALM_POLL_INTERVAL: Duration = Duration::from_millis(400);
const CALM_AFTER: Duration = Duration::from_secs(8);

/// The port of a host's storage node.
pub(super) const STORE_PORT: u16 = 7720;

/// An agent, and the parts of its host.
pub(super) struct Driver {
    pub agent: Agent,
    pub settings: Settings,
    pub sessions: Arc<Sessions>,
    pub following: Following,
    pub views: watch::Receiver<ViewResult>,
    /// The view of the last survey.
    pub view: Arc<View>,
    /// The host's record, once the agent has one.
    pub presence: Option<(Presence, watch::Sender<Host>)>,
    pub processes: ProcessTable,
    pub images: Images,
    pub disk: Disk,
    pub slow_hosts: SlowHosts,
    pub routes: Routes,
    pub taken_ports: TakenPorts,
    pub interfaces: Interfaces,
    pub housekeeping: Housekeeping,
    /// The last error of each daemon, to print it once.
    pub printed: BTreeMap<&'static str, String>,
    /// The last stage of a shutdown, from when the agent asks for it until it begins.
    pub last_stage: Option<Shutdown>,
    /// The outcomes of the effects that run in the background.
    pub outcomes: (mpsc::UnboundedSender<Input>, mpsc::UnboundedReceiver<Input>),
    /// Receives the name of each VM whose process ends.
    ended: mpsc::UnboundedReceiver<String>,
}

impl Driver {
    pub fn new(
        settings: Settings,
        sessions: Arc<Sessions>,
        (processes, ended): (ProcessTable, mpsc::UnboundedReceiver<String>),
        following: Following,
        disk: Disk,
        space: AgentSpace,
    ) -> Self {
        if settings.arbiter.is_own_cluster() {
            task::spawn(absent_hosts::keep(sessions.clone(), following.views()));
        }
        let storage = settings.store.as_ref().unwrap_or(&settings.data).clone();
        let snapshots = Upkeep::start(sessions.clone(), settings.address.clone(), storage);
        let attached = Release::start(sessions.clone(), settings.host.name.clone(), following.views());
        Driver {
            agent: Agent::new(settings.host.clone()),
            images: Images::new(&settings.data, space, snapshots, attached),
            taken_ports: TakenPorts::resume(&processes.ingress_report()),
            views: following.views(),
            view: Arc::default(),
            presence: None,
            routes: Routes::default(),
            interfaces: Interfaces::default(),
            housekeeping: Housekeeping::default(),
            printed: BTreeMap::new(),
            last_stage: None,
            outcomes: mpsc::unbounded_channel(),
            settings,
            slow_hosts: SlowHosts::watch(sessions.clone()),
            sessions,
            following,
            processes,
            disk,
            ended,
        }
    }

    /// The agent's host's name.
    pub fn me(&self) -> &str {
        &self.settings.host.name
    }

    /// Works until `task` is done. `None`: the connection to the cluster was closed before.
    pub(crate) async fn work_during<T>(&mut self, task: impl Future<Output = T>) -> Result<Option<T>, AgentError> {
        tokio::select! {
            worked = self.work() => worked.map(|()| None),
            done = task => Ok(Some(done)),
        }
    }

    /// Takes the host through [the stages of a shutdown](super::shutdown).
    pub async fn shut_down(&mut self, departure: Departure) -> Result<Option<Shutdown>, AgentError> {
        self.feed(Input::ShutDown(departure)).await?;
        self.work().await?;
        let Some(shutdown) = self.last_stage.take() else { return Ok(None) };
        let node = OwnNode { address: self.settings.at(STORE_PORT), is_member: self.settings.arbiter.is_own_cluster() };
        let data = self.settings.data.clone();
        self.work_during(shutdown.leave_chains(&data, node, self.sessions.clone())).await?;
        Ok(Some(shutdown))
    }

    /// Deletes the host's record.
    pub(crate) async fn withdraw(&mut self) {
        if let Some((presence, _record)) = self.presence.take() {
            presence.end().await;
        }
    }

    /// Works until the last stage of a shutdown is due, or the connection to the cluster is closed.
    async fn work(&mut self) -> Result<(), AgentError> {
        let (mut view, mut changed_at, mut pulse, mut wait) = (None, Instant::now(), Pulse::default(), Wait::default());
        while self.last_stage.is_none() {
            let latest = self.views.borrow().clone().map(|seen| seen.view);
            let obstacle = latest.as_ref().err().filter(|_| self.presence.is_none());
            wait.set(obstacle.map(|error| format!("the cluster: {error}")));
            if std::mem::replace(&mut view, latest.ok()) != view {
                changed_at = Instant::now();
            }
            // Only a poll shows that the uplink has failed.
            let is_calm = changed_at.elapsed() > CALM_AFTER
                && self.settings.uplink.is_none()
                && lan::wanted(self.view.vms.values()).is_empty();
            tokio::select! {
                changed = self.views.changed() => if changed.is_err() { break },
                () = pulse.tick(if is_calm { CALM_POLL_INTERVAL } else { POLL_INTERVAL }) => {}
                _ = self.ended.recv() => changed_at = Instant::now(),
                Some(outcome) = self.outcomes.1.recv() => self.feed(outcome).await?,
                word = wait.notice() => note!("{word}"),
            }
            let poll = self.poll().await;
            self.feed(Input::Sample(poll)).await?;
        }
        Ok(())
    }

    /// Gives the agent an input, and then the replies to its effects.
    async fn feed(&mut self, input: Input) -> Result<(), AgentError> {
        let mut effects = VecDeque::from(self.agent.step(input, boot_clock_ns()));
        while let Some(effect) = effects.pop_front() {
            if let Some(reply) = self.carry_out(effect).await? {
                effects.extend(self.agent.step(Input::Reply(reply), boot_clock_ns()));
            }
        }
        Ok(())
    }
}
