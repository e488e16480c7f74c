//! Gives orders to the agents: reads the state of a VM, writes an order, and waits until the VM is in the wanted state.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use lockstep_arbiter::ensemble::ELECTION;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::records::Replica;
use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::scheduling::advice::{advice, boot_command, lacks_first_standby, warn_of_first_standby};
use lockstep_cluster::scheduling::filter::{Fitting, PlacementError, Wanted};
use lockstep_cluster::scheduling::lan;
use lockstep_cluster::scheduling::scheduler::boots_alone;
use lockstep_cluster::scheduling::times::{Times, boots};
use lockstep_cluster::state::replica_status::REPLICA_TIMEOUT;
use lockstep_cluster::state::watcher::Following;
use lockstep_cluster::state::writer::{Writer, Written};
use lockstep_cluster::state::{Condition, Versioned, View, Vm, addresses, consoles, reader, safe_mode};
use lockstep_hypervisor::output::wait::Wait;
use lockstep_hypervisor::process::runtime;
use lockstep_hypervisor::status::{GuestState, Role};
use lockstep_spec::VmSpec;
use tokio::time::{Instant, timeout};

/// How long a VM must be down without an explanation before it is reported as lost.
const SURE_AFTER: Duration = Duration::from_millis(500);

/// How long a guest that has just booted must run before the command succeeds. Most programs that cannot start have
/// ended by then.
pub const STARTED_AFTER: Duration = Duration::from_secs(1);

/// A cluster whose VMs are managed by agents. Its clones share one connection.
#[derive(Clone)]
pub struct Managed {
    following: Arc<Following>,
    location: String,
    /// The cluster's arbiter.
    pub arbiter: ArbiterUri,
    /// Writes orders for the agents.
    pub writer: Writer,
    /// Whether [`wait`](Self::wait) prints nothing.
    pub(crate) is_quiet: bool,
}

/// What to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// The VM runs, with the specified number of standbys. After a reboot it may have none, if no host can be one.
    AsSpecified,
    /// The VM runs on the hosts that the user wants.
    Moved,
    /// The VM has neither a primary nor a standby, or a guest runs that has booted after this generation.
    Stopped(u64),
}

/// The error of a guest that cannot boot, or has ended by itself before it had run for [`STARTED_AFTER`].
#[derive(Debug, thiserror::Error)]
#[error("{what}. {advice}")]
pub struct NotStarted {
    /// What has happened.
    pub what: String,
    advice: String,
}

/// Writes an order for the agents (see [`Managed::write`]). Waits until the VM is in the wanted state, if there is one.
pub fn order(
    arbiter: &ArbiterUri,
    vm: &str,
    until: Option<Until>,
    attempt: impl AsyncFnMut(&Managed) -> anyhow::Result<Written>,
) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async {
        let managed = Managed::open(arbiter).await?;
        let before = managed.view()?.vms.get(vm).cloned().unwrap_or_default();
        managed.write(attempt).await?;
        match until {
            Some(until) => managed.wait(vm, &before, until).await,
            None => Ok(ExitCode::SUCCESS),
        }
    })
}

impl Managed {
    /// Connects to the cluster and reads its state.
    pub async fn open(arbiter: &ArbiterUri) -> anyhow::Result<Self> {
        let sessions = reader::open(arbiter)?;
        // If the ensemble cannot be reached, this fails at once.
        reader::read_any(&sessions).await?;
        let location = sessions.location().to_owned();
        let managed = Managed {
            following: Arc::new(Following::start(sessions.clone())),
            location,
            arbiter: arbiter.clone(),
            writer: Writer::new(sessions).retrying(),
            is_quiet: false,
        };
        let mut views = managed.following.views();
        let ready = async { while views.borrow_and_update().is_err() && views.changed().await.is_ok() {} };
        timeout(ELECTION, ready).await.with_context(|| format!("no answer from {}", managed.location))?;
        Ok(managed)
    }

    /// The current state of the cluster. The loss of one arbiter is no error.
    pub fn view(&self) -> anyhow::Result<Arc<View>> {
        self.following.recent().map_err(|error| anyhow::anyhow!("{error}"))
    }

    /// Waits until the state includes everything that was written before this call.
    pub async fn renewed(&self) -> anyhow::Result<()> {
        let mut views = self.following.views();
        let now_ns = lockstep_machine::os::clock::boot_clock_ns();
        self.following.renew();
        let renewed = views.wait_for(|latest| latest.as_ref().is_ok_and(|seen| seen.read_at_ns >= now_ns));
        timeout(ELECTION, renewed).await.with_context(|| format!("no answer from {}", self.location))??;
        Ok(())
    }

    /// Waits until `poll` finds something in the state. `what`: what that is, for messages.
    pub async fn until<T>(&self, what: &str, poll: impl Fn(&View) -> Option<T>) -> anyhow::Result<T> {
        let (mut views, mut wait) = (self.following.views(), Wait::default());
        wait.set(Some(what.into()));
        let mut interrupted = std::pin::pin!(lockstep_hypervisor::process::signalled());
        loop {
            if let Some(found) = views.borrow_and_update().as_ref().ok().and_then(|seen| poll(&seen.view)) {
                return Ok(found);
            }
            tokio::select! {
                changed = views.changed() => changed.context("the connection to the cluster was closed")?,
                word = wait.notice() => note!("{word}"),
                _ = &mut interrupted => bail!("stopped waiting for {what}"),
            }
        }
    }

    /// Writes an order that is based on the current state. Tries again if another writer was faster.
    pub async fn write(&self, mut attempt: impl AsyncFnMut(&Self) -> anyhow::Result<Written>) -> anyhow::Result<()> {
        while attempt(self).await? == Written::Overtaken {
            self.renewed().await?;
        }
        Ok(())
    }

    /// Like `write`, for an order that removes a VM's records. If the answer to it is lost, the next attempt finds
    /// nothing to remove: `remains` says whether there is anything left.
    pub async fn remove(
        &self,
        name: &str,
        remains: impl Fn(&Vm) -> bool,
        mut attempt: impl AsyncFnMut(&Self) -> anyhow::Result<Written>,
    ) -> anyhow::Result<()> {
        while attempt(self).await? == Written::Overtaken {
            self.renewed().await?;
            if !self.view()?.vms.get(name).is_some_and(&remains) {
                break;
            }
        }
        Ok(())
    }

    /// The state of a VM.
    pub fn vm<'a>(&self, view: &'a View, name: &str) -> anyhow::Result<&'a Vm> {
        view.vms.get(name).with_context(|| format!("there is no VM `{name}` in {} (lockstep vms)", self.location))
    }

    /// The console ports of a VM's hosts. The host that runs it comes first.
    pub async fn consoles(&self, name: &str) -> anyhow::Result<Vec<String>> {
        Ok(self.follow_consoles(name).await?.borrow().clone())
    }

    /// The same, now and after each change.
    pub async fn follow_consoles(&self, name: &str) -> anyhow::Result<consoles::Consoles> {
        consoles::follow_over(name, &self.writer.sessions, || self.following.clone()).await
    }

    /// The specification of a VM, and its placement on hosts.
    #[allow(clippy::type_complexity, reason = "a pair of what one VM's nodes hold")]
    pub fn specified(&self, name: &str) -> anyhow::Result<(Versioned<VmSpec>, Option<Versioned<Placement>>)> {
        let view = self.view()?;
        let vm = self.vm(&view, name)?;
        let spec = vm.spec.clone();
        let spec = spec.with_context(|| format!("`{name}` is not managed by the agents: lockstep protect {name}"))?;
        Ok((spec, vm.placement.clone()))
    }

    /// Waits until a VM is in the wanted state, and prints what happens meanwhile. Ctrl-C ends only the waiting.
    /// `before`: the VM before the order was given.
    pub async fn wait(&self, name: &str, before: &Vm, until: Until) -> anyhow::Result<ExitCode> {
        // The state must include what was just written.
        self.renewed().await?;
        let mut views = self.following.views();
        let (mut reported, mut silent, mut down) = (String::new(), false, None);
        let (mut boots, mut arrived_at) = (before.runner().is_none(), None);
        let (mut running_since, mut has_run, mut is_reported_late) = (None::<Instant>, false, false);
        let mut awaits_boot = before.spec.is_none() || before.has_ended() || before.is_to_boot();
        let mut interrupted = std::pin::pin!(lockstep_hypervisor::process::signalled());
        loop {
            let now = views.borrow_and_update().clone();
            match now {
                Ok(seen) => {
                    silent = false;
                    let nothing = Vm::default();
                    let vm = seen.view.vms.get(name).unwrap_or(&nothing);
                    awaits_boot &= vm.runner().is_none();
                    let line = format!("{name}: {}", describe(&seen.view, name, vm, awaits_boot));
                    // The VM's processes disappear a moment before the agents can record its end.
                    let ended = vm.placement.as_ref().is_some_and(|placement| placement.is.ended.is_some());
                    let is_down = vm.condition() == Condition::Down && vm.last_winner().is_some() && !ended;
                    down = is_down.then(|| down.unwrap_or_else(Instant::now));
                    let is_sure = down.is_none_or(|since| since.elapsed() >= SURE_AFTER);
                    let unbooted = vm.spec.as_ref().filter(|_| until == Until::AsSpecified && vm.runner().is_none());
                    if let Some(why) = unbooted.and_then(|spec| lan::obstacle(&seen.view, &spec.is.at_next_boot())) {
                        let what = format!("`{name}` cannot get its address: {why}");
                        return Err(NotStarted { what, advice: "It boots as soon as it can".into() }.into());
                    }
                    let has_arrived = arrived(vm, before, name, until, has_run)?
                        || (boots && until == Until::AsSpecified && stays_alone(&seen.view, name, vm));
                    running_since = vm.runner().map(|_| running_since.unwrap_or_else(Instant::now));
                    if let Some((runner, since)) = vm.runner().zip(running_since).filter(|_| !has_run) {
                        has_run = since.elapsed() >= STARTED_AFTER && guest_runs(runner).await;
                    }
                    boots |= vm.runner().is_none();
                    let runner = vm.runner().filter(|_| has_arrived && boots && until == Until::AsSpecified);
                    arrived_at = runner.map(|_| arrived_at.unwrap_or_else(Instant::now));
                    let is_young = match runner.zip(arrived_at) {
                        Some((runner, at)) => match guest_state(runner).await {
                            // Its pair has formed, but its log has not begun.
                            Some(GuestState::Starting) => {
                                let is_late = running_since.is_some_and(|since| since.elapsed() >= 2 * STARTED_AFTER);
                                if is_late && !std::mem::replace(&mut is_reported_late, true) {
                                    note!("waiting for the guest of `{name}` to start (lockstep status {name})");
                                }
                                arrived_at = Some(Instant::now());
                                true
                            }
                            state => at.elapsed() < STARTED_AFTER || matches!(state, Some(GuestState::Ended(_))),
                        },
                        None => false,
                    };
                    if line != reported && !self.is_quiet && is_sure && !is_young {
                        lockstep_hypervisor::output::print(&format!("{line}\n"))?;
                        reported = line;
                        if let Some((spec, reasons)) = vm.spec.as_ref().zip(lacks_first_standby(&seen.view, name)) {
                            warn_of_first_standby(name, &spec.is, &reasons);
                        }
                    }
                    if until == Until::AsSpecified {
                        safe_mode::warn(name, vm).await;
                    }
                    if has_arrived && !is_young {
                        if boots && until == Until::AsSpecified {
                            check_sole_service(name, vm).await?;
                        }
                        if boots && until == Until::AsSpecified && !self.is_quiet {
                            addresses::announce(name, vm).await?;
                        }
                        return Ok(ExitCode::SUCCESS);
                    }
                }
                Err(error) if !std::mem::replace(&mut silent, true) => note!("{error}; waiting"),
                Err(_) => {}
            }
            // Changes at the same moment are printed as one line.
            tokio::time::sleep(Duration::from_millis(20)).await;
            tokio::select! {
                () = tokio::time::sleep(SURE_AFTER), if down.is_some() || running_since.is_some() => {}
                changed = views.changed() => changed.context("the connection to the cluster was closed")?,
                _ = &mut interrupted => {
                    note!("stopped waiting; the agents continue (see the progress with lockstep vms)");
                    return Ok(ExitCode::FAILURE);
                }
            }
        }
    }
}

/// What a replica says of its guest. Its record changes before that starts, and only when the last outputs have left.
pub(super) async fn guest_state(runner: &Replica) -> Option<GuestState> {
    Some(runner.port().status(REPLICA_TIMEOUT).await.ok()?.guest)
}

/// Fails if the only service of a guest that has just booted has ended. The kernel restarts it, so the VM runs on.
async fn check_sole_service(name: &str, vm: &Vm) -> Result<(), NotStarted> {
    let Some(runner) = vm.runner().filter(|_| vm.program().sole_restart.is_some()) else { return Ok(()) };
    let services = runner.port().status(REPLICA_TIMEOUT).await.map(|status| status.services).unwrap_or_default();
    let Some(service) = services.first().filter(|service| service.ends_in_a_row > 0) else { return Ok(()) };
    let what = format!("`{name}` has {}", service.end.as_deref().unwrap_or("ended"));
    Err(NotStarted { what, advice: "Its restart policy starts it again".into() })
}

/// Whether a replica says that its guest has started, and not ended.
async fn guest_runs(runner: &Replica) -> bool {
    guest_state(runner).await.is_some_and(|state| !matches!(state, GuestState::Starting | GuestState::Ended(_)))
}

/// Whether a VM runs without a standby, and the agents have no host to try for one.
fn stays_alone(view: &View, name: &str, vm: &Vm) -> bool {
    let (Some(runner), Some(spec), Some(placement)) = (vm.runner(), &vm.spec, &vm.placement) else { return false };
    let wanted = Wanted { vm: name, spec: &spec.is, other: Some(&runner.host) };
    let is_tried_again =
        |(host, why): &(String, _)| matches!(why, PlacementError::Out { .. }) && placement.is.out(host).is_some();
    let choice = Fitting { view, times: &Times::default() }.choose(&wanted, None);
    boots_alone(vm) && choice.is_err_and(|reasons| !reasons.0.iter().any(is_tried_again))
}

/// Whether the wanted state is reached. An error means that it cannot be reached any more. `has_run`: a guest was seen
/// to run for [`STARTED_AFTER`].
fn arrived(vm: &Vm, before: &Vm, name: &str, until: Until, has_run: bool) -> anyhow::Result<bool> {
    let placement = vm.placement.as_ref().map(|placement| &placement.is);
    if let Until::Stopped(generation) = until {
        let boot = placement.and_then(|placement| placement.boot).unwrap_or(0);
        return Ok(vm.replicas.is_empty() || (vm.runner().is_some() && boot >= generation));
    }
    let Some(spec) = &vm.spec else { bail!("`{name}` is no longer managed by the agents") };
    if let Some(placement) = placement {
        // A failure from before the order, or with settings that are replaced since, says nothing about the next boot.
        let is_old = before.placement.as_ref().is_some_and(|before| before.is.number >= placement.number)
            || spec.is.next_boot.is_some();
        let restarts = placement.is_to_restart(&spec.is);
        let was_stopped = placement.ended.is_some() && placement.ends_in_a_row() == 0;
        let failure = |what, advice| match has_run || was_stopped {
            true => anyhow::anyhow!("{what}. {advice}"),
            false => NotStarted { what, advice }.into(),
        };
        match (&placement.ended, &placement.boot_error) {
            (Some(_), _) if restarts && is_old && until == Until::AsSpecified => return Ok(false),
            (Some(end), _) if restarts => {
                let how = if placement.has_crashed() { "crashed" } else { "ended" };
                return Err(failure(
                    format!("`{name}` has {how}: {end}"),
                    "The agents boot it again (--restart)".into(),
                ));
            }
            (Some(end), _) => {
                let advice = format!("To boot it again: {}", boot_command(name, &spec.is));
                return Err(failure(format!("`{name}` no longer runs: {end}"), advice));
            }
            (None, Some(error)) if !is_old => {
                let advice = match vm.program().service.is_some() {
                    true => "The agents keep trying; to correct it, edit the file and repeat `compose up`".into(),
                    false => format!("The agents keep trying; to correct it: lockstep protect {name} …"),
                };
                return Err(failure(format!("`{name}` does not boot: {error}"), advice));
            }
            (None, _) => {}
        }
        let boot = before.generation().max(placement.created_after);
        let was_booted = before.runner().is_none() && placement.boot == Some(boot);
        let is_lost = vm.runner().is_none() && placement.lost == Some(vm.generation());
        if was_booted && is_lost && placement.lost > placement.boot && spec.is.log.is_none() {
            bail!("`{name}` was lost right after its boot (lockstep events {name})");
        }
    }
    let settled = match (spec.is.standbys, vm.runner()) {
        (_, None) => false,
        // The other host may not know yet that it is not wanted.
        (0, Some(replica)) => replica.role == Role::Unprotected && vm.standbys().next().is_none(),
        (_, Some(_)) => vm.condition() == Condition::Protected,
    };
    let placed = placement.is_some_and(|placement| placement.wish.is_none() && placement.leaving.is_none());
    let refused = placement.and_then(|placement| placement.note.as_ref()).filter(|_| until == Until::Moved);
    match (placed, refused) {
        (true, Some(note)) => bail!("`{name}`: {note}"),
        (placed, _) => Ok(settled && (placed || until == Until::AsSpecified)),
    }
}

/// The state of a VM, in one line. `awaits_boot`: it was to boot, and has not been seen to run since.
fn describe(view: &View, name: &str, vm: &Vm, awaits_boot: bool) -> String {
    let placement = vm.placement.as_ref().map(|placement| &placement.is);
    // A primary claims its generation before its record says that it runs.
    let has_claimed = awaits_boot
        && vm.runner().is_none()
        && !vm.is_to_boot()
        && placement.is_some_and(|it| it.ended.is_none() && it.boot.is_some() && it.lost != Some(vm.generation()));
    let part = |part: Option<&String>| part.map_or("nobody", String::as_str).to_owned();
    let text = match (vm.runner(), vm.condition()) {
        (Some(replica), Condition::Protected) => {
            format!("runs on {}, protected by {}", replica.host, part(replica.peer.as_ref()))
        }
        (Some(replica), Condition::Joining) => {
            format!(
                "runs on {}, unprotected; its state is being copied to {}",
                replica.host,
                part(replica.peer.as_ref())
            )
        }
        (Some(replica), _) => match placement.and_then(|placement| placement.standby.as_ref()) {
            Some(standby) => format!("runs on {}, unprotected; a standby starts on {standby}", replica.host),
            None => format!("runs on {}, unprotected", replica.host),
        },
        (None, _) if boots(vm) && boots_alone(vm) => {
            format!("starts on {}", part(placement.and_then(|placement| placement.primary.as_ref())))
        }
        (None, _) if boots(vm) => {
            let on = placement.and_then(|placement| placement.primary.as_ref());
            match placement.and_then(|placement| placement.standby.as_ref()) {
                Some(standby) => format!("waits on {} for its standby on {standby}", part(on)),
                None => format!("waits on {}", part(on)),
            }
        }
        (None, _) if vm.is_to_boot() || has_claimed => {
            let primary = placement.filter(|it| it.ended.is_none()).and_then(|it| it.primary.as_ref());
            primary.map_or("waits to start".into(), |primary| format!("starts on {primary}"))
        }
        (None, Condition::Waiting) => "no host runs it at the moment".into(),
        (None, _) => "no host runs it".into(),
    };
    // If a host could not do its part, the reason is shown.
    let trouble =
        placement.and_then(|placement| placement.out.last()).map(|out| format!(" ({}: {})", out.host, out.text));
    let trouble = trouble.filter(|_| vm.condition() != Condition::Protected).unwrap_or_default();
    // The remedies for that are printed only once.
    let lack = lacks_first_standby(view, name).map(|_| "no host can be its first standby".to_owned());
    match lack.or_else(|| advice(view, &Default::default(), name).filter(|_| !has_claimed)) {
        Some(advice) => format!("{text}{trouble}: {advice}"),
        None => format!("{text}{trouble}"),
    }
}

#[cfg(test)]
mod tests {
    use lockstep_arbiter::Claim;
    use lockstep_cluster::records::Host;

    use super::*;

    #[test]
    fn a_vm_that_is_starting_is_not_said_to_run_nowhere() {
        let mut view = View::default();
        view.hosts.entry("a".into()).or_default().record = Some(Host { capacity_mib: 1000, ..Host::default() });
        let spec = Some(Versioned { is: VmSpec { standbys: 0, ..VmSpec::default() }, version: 0 });
        let mut says = |placement: Option<Placement>, generation: u64, awaits_boot| {
            let claim = Claim { generation, host: 1, host_name: "a".into(), shared_with: None, control: None };
            let placement = placement.map(|is| Versioned { is, version: 0 });
            let vm =
                Vm { register: (generation > 0).then_some(claim), spec: spec.clone(), placement, replicas: vec![] };
            view.vms.insert("vm".into(), vm.clone());
            describe(&view, "vm", &vm, awaits_boot)
        };
        let placed = Placement { boot: Some(0), primary: Some("a".into()), ..Placement::default() };
        assert_eq!(says(None, 0, true), "waits to start");
        assert_eq!(says(Some(Placement { primary: None, ..placed.clone() }), 0, true), "waits to start");
        assert_eq!([0, 1].map(|generation| says(Some(placed.clone()), generation, true)), ["starts on a"; 2]);
        assert!(says(Some(placed.clone()), 1, false).starts_with("no host runs it"));
        assert!(says(Some(Placement { lost: Some(1), ..placed }), 1, true).starts_with("no host runs it"));
    }
}
