//! Starts and stops VMs and their services for a server. Each request has a thread, so it goes on when its client leaves.

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::records::project_lock::ProjectLock;
use lockstep_cluster::records::table::stop_timeouts;
use lockstep_cluster::state::Vm;
use lockstep_hypervisor::process::{GRACE, runtime};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::interrupted::Interrupted;
use super::lifecycle::{await_recorded_end, bootable, order_start};
use super::orders::{Managed, Until};
use super::pod::{self, Pod};
use super::services::mark;
use super::stop::stop;

/// How long the answer to an accepted request waits for its result. Most failures have happened by then.
const RESULT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request waits for its project's lock. The page shows a change a moment before its request has ended.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a change may take beyond the grace period. Nobody can interrupt it, and it keeps other commands waiting.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Start it.
    Start,
    /// Stop it, so that it stays down.
    Stop,
}

/// A request about a VM that the agents manage.
#[derive(Clone, Debug)]
pub struct Request {
    /// What to do.
    pub verb: Verb,
    /// The VM's name.
    pub vm: String,
    /// Only this one of the services that share the VM. Its dependencies and the VM go on as they are.
    pub service: Option<String>,
    /// The request is refused unless the VM is still in this generation.
    pub generation: Option<u64>,
}

impl Request {
    fn subject(&self) -> &str {
        self.service.as_ref().unwrap_or(&self.vm)
    }

    /// Returns when the request is done, or has been under way for a moment. A later failure goes to the process's
    /// messages.
    pub async fn begin(self, arbiter: ArbiterUri) -> anyhow::Result<String> {
        let verb = if self.verb == Verb::Start { "started" } else { "stopped" };
        let text = format!("`{}` is being {verb}", self.subject());
        let ((accept, accepted), (finish, result)) = (oneshot::channel(), oneshot::channel());
        let work = move || {
            let done = runtime().and_then(|runtime| runtime.block_on(self.carry_out(&arbiter, accept)));
            if let Err(Err(error)) = finish.send(done) {
                note!("{error:#}");
            }
        };
        std::thread::Builder::new().name("request".into()).spawn(work).context("cannot start a thread")?;
        let limit = if accepted.await.is_ok() { RESULT_TIMEOUT } else { Duration::MAX };
        if let Ok(done) = timeout(limit, result).await {
            done??;
        }
        Ok(text)
    }

    /// `accept` is told when nothing can refuse the request any more.
    async fn carry_out(&self, arbiter: &ArbiterUri, accept: oneshot::Sender<()>) -> anyhow::Result<()> {
        let (mut managed, name) = (Managed::open(arbiter).await?, self.vm.as_str());
        managed.is_quiet = true;
        let (managed, grace) = (&managed, grace(&managed, name).await?);
        let lock = self.lock(managed).await?;
        let changed = tokio::select! {
            changed = self.change(managed, grace, accept) => changed,
            Some(loss) = async { Some(lock.as_ref()?.lost().await) } => Err(loss),
            () = sleep(grace.saturating_add(CHANGE_TIMEOUT)) => Err(anyhow!("stopped waiting for `{name}` (lockstep vms)")),
        };
        if let Some(lock) = lock {
            lock.release().await;
        }
        // Services wait for their dependencies without a limit, so this must not keep the lock.
        let Some(before) = changed? else { return Ok(()) };
        let services = Interrupted::of(&before).await;
        if !services.is_empty() {
            services.resume(managed, name, managed.wait(name, &before, Until::AsSpecified).await?).await?;
        }
        Ok(())
    }

    /// Takes the lock of the VM's project, if it has one.
    async fn lock(&self, managed: &Managed) -> anyhow::Result<Option<ProjectLock>> {
        let view = managed.view()?;
        let Some(own) = managed.vm(&view, &self.vm)?.program().own_service() else { return Ok(None) };
        let verb = if self.verb == Verb::Start { "start" } else { "stop" };
        let (command, since) = (format!("{verb} {} on the web page", self.subject()), Instant::now());
        loop {
            match ProjectLock::try_take(&managed.writer.sessions, &own.project, &command).await {
                Err(_) if since.elapsed() < LOCK_TIMEOUT => sleep(pod::POLL_INTERVAL).await,
                taken => return taken.map(Some),
            }
        }
    }

    /// If it has ordered the start of the whole VM, it returns the VM's state before that.
    async fn change(
        &self,
        managed: &Managed,
        grace: Duration,
        accept: oneshot::Sender<()>,
    ) -> anyhow::Result<Option<Vm>> {
        let (name, pod) = (self.vm.as_str(), Pod { managed, vm: &self.vm });
        managed.renewed().await?;
        await_recorded_end(managed, name).await?;
        let vm = managed.vm(&*managed.view()?, name)?.clone();
        ensure!(self.generation.is_none_or(|seen| seen == vm.generation()), "`{name}` has changed meanwhile");
        let boots = self.verb == Verb::Start && (self.service.is_none() || vm.runner().is_none());
        if boots {
            check_plain_start(managed, name)?;
        }
        match (self.verb, &self.service) {
            (Verb::Start, None) => {
                let before = order_start(managed, name).await?;
                let _ = accept.send(());
                return Ok(Some(before));
            }
            (Verb::Start, Some(service)) => {
                let _ = accept.send(());
                if boots {
                    boot_empty(managed, name).await?;
                }
                if let Some(status) = pod.start(service).await? {
                    ensure!(!pod::has_failed(&status), "`{service}` has {}", pod::end(&status));
                }
            }
            (Verb::Stop, None) => {
                let _ = accept.send(());
                stop(name, managed, grace).await?;
            }
            (Verb::Stop, Some(service)) => {
                pod.unmark(service).await?;
                let _ = accept.send(());
                if vm.runner().is_some() {
                    pod.stop(service, grace).await?;
                }
            }
        }
        Ok(None)
    }
}

/// Fails unless the VM has ended, and its boot needs no snapshot.
fn check_plain_start(managed: &Managed, name: &str) -> anyhow::Result<()> {
    ensure!(bootable(managed, name)?.has_ended(), "`{name}` has not ended");
    let spec = managed.specified(name)?.0.is;
    ensure!(
        spec.has_same_image(&spec.at_next_boot()),
        "`{name}` gets a new image, so its data is saved first. Use: lockstep start {name}"
    );
    Ok(())
}

/// Boots a pod in which no container starts by itself.
async fn boot_empty(managed: &Managed, name: &str) -> anyhow::Result<()> {
    mark(managed, name, Vec::clear).await?;
    let before = order_start(managed, name).await?;
    managed.wait(name, &before, Until::AsSpecified).await.map(drop)
}

/// How long a program of this VM may take to end. The cluster has the sum of its services' grace periods.
async fn grace(managed: &Managed, name: &str) -> anyhow::Result<Duration> {
    let all = stop_timeouts(&managed.writer.sessions).read().await?;
    Ok(all.get(name).copied().map_or(GRACE, Duration::from_millis))
}
