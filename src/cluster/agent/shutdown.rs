//! What an agent waits for when its host shuts down.
//!
//! | stage | the agent |
//! | --- | --- |
//! | [`Stage::Vms`] | switches its primaries to hosts that stay, lets its backups leave, and [ends the rest](super::replica_signals) |
//! | [`Stage::Storage`] | waits until no host is at the first stage, and takes its storage node out of [some chains](chains) |
//! | without a record | waits until no host is at any stage |
//!
//! So hosts that shut down together keep their nodes and arbiters for each other's VMs. And the hosts that stay have no
//! more need of this one's arbiter, which may be the last one of a majority. The node ends after that arbiter, so
//! that it loses no place in a chain that it would keep in a power cut. For the same reason, some VMs end on
//! all hosts when the [majority] powers off.

mod chains;
pub(super) mod majority;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::ensemble::ELECTION;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_hypervisor::console_port::wire::Command;
use lockstep_hypervisor::control::commands::{PATIENCE, SWITCH_PATIENCE};
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::Role;
use lockstep_hypervisor::stop;
use lockstep_store::catalogue::Known;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

pub(super) use self::chains::OwnNode;
use super::process_table::running_command;
use super::replica_signals::MAX_GRACE;
use crate::local_system::process::Process;
use crate::records::{Host, Replica};
use crate::scheduling::filter::{Fitting, Wanted};
use crate::scheduling::times::{Times, is_somewhere};
use crate::state::watcher::ViewResult;
use crate::state::{Condition, View, Vm};

/// The label of a host that shuts down. Its value is the [`Stage`].
pub(super) const LABEL: &str = "shutting-down";
/// Hosts that begin within this time shut down together, and move no VM to each other.
const SAME_SHUTDOWN: Duration = Duration::from_secs(2);
/// How long a VM may take to move, and how long if its state is being copied.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the last writes of a process may take, and how long a chain may take to remove a node.
const STORAGE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the agents may take to allow the next boot of a VM that has ended.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);
/// The sum of all that a host may wait for.
const HOST_TIMEOUT: Duration = Duration::from_secs(520);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How far a host has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Vms,
    Storage,
}

impl Stage {
    pub fn as_str(self) -> &'static str {
        match self {
            Stage::Vms => "vms",
            Stage::Storage => "storage",
        }
    }

    fn of(host: &Host) -> Option<Stage> {
        let label = host.labels.get(LABEL)?;
        [Stage::Vms, Stage::Storage].into_iter().find(|stage| stage.as_str() == label)
    }
}

fn agents(view: &View) -> impl Iterator<Item = &Host> {
    view.hosts.values().filter_map(|host| host.record.as_ref())
}

/// What a VM needs next.
#[derive(Debug, PartialEq)]
enum Step<'a> {
    Ask(&'a Replica, Command),
    Wait,
    /// It is gone from this host, or cannot move.
    Done,
}

/// The next step for the VM `name`, if `own` is its replica on the host `me`.
fn next_step<'a>(view: &View, (name, vm): (&str, &Vm), me: &str, own: Option<&'a Replica>) -> Step<'a> {
    let may_move = !(majority::is_announced(view) && majority::is_affected(vm));
    let stays = |host: &String| may_move && view.agent(host).and_then(Stage::of).is_none();
    let Some(runner) = vm.runner() else {
        // A replica may be asking the arbiters. A guest that has not started has nothing to save.
        let has_started = vm.sides.iter().any(|it| it.generation > 0 && it.peer.is_some() && !it.process.is_gone());
        return if has_started { Step::Wait } else { Step::Done };
    };
    if runner.host != me {
        return match own {
            Some(backup) => Step::Ask(backup, Command::Leave),
            None if runner.role == Role::Primary && runner.peer.as_deref() == Some(me) => Step::Wait,
            None => Step::Done,
        };
    }
    let Some(own) = own else { return Step::Done };
    if own.role == Role::Primary {
        // Otherwise that backup is about to leave.
        return if own.peer.as_ref().is_some_and(stays) { Step::Ask(own, Command::Switch) } else { Step::Wait };
    }
    let fits =
        |spec| Fitting { view, times: &Times::default() }.choose(&Wanted { vm: name, spec, other: Some(me) }, None);
    match &vm.spec {
        Some(spec) if may_move && spec.is.backups > 0 && fits(&spec.is).is_ok() => Step::Wait,
        _ => Step::Done,
    }
}

/// Sends these processes SIGTERM, and waits for their end.
pub(crate) async fn end_all(processes: Vec<Process>, limit: Duration) {
    processes.iter().for_each(Process::terminate);
    let began = Instant::now();
    while processes.iter().any(Process::runs_here) && began.elapsed() < limit {
        sleep(POLL_INTERVAL).await;
    }
}

/// Ends the replicas that could not move.
pub(super) async fn end_replicas(replicas: Vec<Process>) {
    end_all(replicas, MAX_GRACE + STORAGE_TIMEOUT).await;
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
    /// Waits for the hosts that begin at the same time.
    pub async fn begin(me: String, views: watch::Receiver<ViewResult>) -> Self {
        sleep(SAME_SHUTDOWN).await;
        Shutdown { me, views, silent_since: watch::Sender::default() }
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
        let mut agents = view.hosts.values().filter_map(|host| host.record.as_ref());
        agents.any(|agent| agent.name != self.me && counts(Stage::of(agent)))
    }

    async fn await_none(&self, counts: impl Fn(Option<Stage>) -> bool) {
        let began = Instant::now();
        while self.has_other(&counts).await && began.elapsed() < HOST_TIMEOUT {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until no other host shuts down.
    pub async fn await_others(&self) {
        self.await_none(|stage| stage.is_some()).await;
    }

    /// Whether the [majority] powers off with this host. `before`: the view when its shutdown began.
    pub(super) async fn ends_majority(&self, before: &View) -> bool {
        let Some(view) = self.view().await else { return false };
        majority::ends_with(&self.me, before, &view).await
    }

    /// Waits until the VMs that end with the majority have done so. Those with a restart policy are then allowed to boot,
    /// so that they need not wait for their last hosts.
    pub(super) async fn await_affected_vms(&self) {
        self.await_no_affected(MAX_GRACE + STORAGE_TIMEOUT, is_somewhere).await;
        let restarts = |vm: &Vm| vm.spec.as_ref().is_some_and(|spec| spec.is.restarts());
        self.await_no_affected(VERDICT_TIMEOUT, |vm| restarts(vm) && !vm.has_ended() && !vm.is_to_boot()).await;
    }

    async fn await_no_affected(&self, limit: Duration, counts: impl Fn(&Vm) -> bool) {
        let began = Instant::now();
        while let Some(view) = self.view().await
            && view.vms.values().any(|vm| majority::is_affected(vm) && counts(vm))
            && began.elapsed() < limit
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Moves the VMs away, as far as they can move. `last`: the view from before the arbiters may have fallen silent.
    pub(super) async fn move_vms(&self, last: Arc<View>) {
        let view = self.view().await.unwrap_or(last);
        let here = view.vms.iter().filter(|(_, vm)| vm.spec.is_some() && self.own(vm).is_some());
        futures_util::future::join_all(here.map(|(name, vm)| self.move_vm(name, vm))).await;
    }

    fn own<'a>(&self, vm: &'a Vm) -> Option<&'a Replica> {
        vm.sides.iter().find(|replica| replica.host == self.me && replica.process.runs_here())
    }

    async fn move_vm(&self, name: &str, before: &Vm) {
        let (began, mut limit) = (Instant::now(), MOVE_TIMEOUT);
        while let Some(view) = self.view().await.filter(|_| began.elapsed() < limit) {
            let Some(vm) = view.vms.get(name) else { return };
            if vm.condition() == Condition::Joining {
                limit = TRANSFER_TIMEOUT;
            }
            match next_step(&view, (name, vm), &self.me, self.own(vm)) {
                Step::Done => return,
                Step::Wait => {}
                Step::Ask(replica, command) => {
                    let patience = if command == Command::Switch { SWITCH_PATIENCE } else { PATIENCE };
                    match request::command(&replica.control, command, patience).await {
                        Ok(answer) if answer.accepted => note!("`{name}`: {}", answer.text),
                        refused => tracing::info!(name, ?command, ?refused, "the replica stays for now"),
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        note!("`{name}` cannot move now");
        // Without the arbiters, neither replica can go on alone. So this may be the guest's last chance to write.
        if let Some(runner) = before.runner().filter(|_| before.spec.as_ref().is_some_and(|spec| spec.is.log.is_none()))
        {
            stop::sync(&runner.control).await;
        }
    }

    /// Waits until the VMs that run on do not need the storage node of the agent with this directory.
    pub(super) async fn leave_chains(&self, agent: &Path, node: OwnNode, sessions: Arc<Sessions>) {
        self.await_none(|stage| stage == Some(Stage::Vms)).await;
        let known = Known::unread(lockstep_arbiter::catalogue::over(sessions));
        if node.is_member && timeout(STORAGE_TIMEOUT, self.withdraw(&node, &known)).await.is_ok() {
            return;
        }
        // No daemon will end the node, or it does not withdraw, like those of release 0.6.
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
