//! Starts and stops VMs and their services for a server. Each request has a thread, so it goes on when its client leaves.

use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::records::table::stop_timeouts;
use lockstep_hypervisor::process::{GRACE, runtime};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::lifecycle::{await_recorded_end, bootable, order_start};
use super::orders::{Managed, Until};
use super::pod::{self, Pod};
use super::services::{Interrupted, mark};
use super::stop::stop;

/// How long the answer to an accepted request waits for its result. Most failures have happened by then.
const RESULT_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// Returns when the request is done, or has been under way for a moment. A later failure goes to the process's
    /// messages.
    pub async fn begin(self, arbiter: ArbiterUri) -> anyhow::Result<String> {
        let subject = self.service.clone().unwrap_or_else(|| self.vm.clone());
        let verb = if self.verb == Verb::Start { "started" } else { "stopped" };
        let ((accept, accepted), (finish, mut result)) = (oneshot::channel(), oneshot::channel());
        let work = move || {
            let done = runtime().and_then(|runtime| runtime.block_on(self.carry_out(&arbiter, accept)));
            if let Err(Err(error)) = finish.send(done) {
                note!("{error:#}");
            }
        };
        std::thread::Builder::new().name("request".into()).spawn(work).context("cannot start a thread")?;
        let limit = if accepted.await.is_ok() { RESULT_TIMEOUT } else { Duration::MAX };
        match timeout(limit, &mut result).await {
            Ok(done) => done?.map(|()| format!("`{subject}` was {verb}")),
            Err(_) => Ok(format!("`{subject}` is being {verb}")),
        }
    }

    /// `accept` is told when nothing can refuse the request any more.
    async fn carry_out(&self, arbiter: &ArbiterUri, accept: oneshot::Sender<()>) -> anyhow::Result<()> {
        let (mut managed, name) = (Managed::open(arbiter).await?, self.vm.as_str());
        managed.is_quiet = true;
        let managed = &managed;
        managed.renewed().await?;
        await_recorded_end(managed, name).await?;
        let vm = managed.vm(&*managed.view()?, name)?.clone();
        ensure!(self.generation.is_none_or(|seen| seen == vm.generation()), "`{name}` has changed meanwhile");
        let pod = Pod { managed, vm: name };
        match (self.verb, &self.service) {
            (Verb::Start, None) => {
                check_plain_start(managed, name)?;
                let before = order_start(managed, name).await?;
                let _ = accept.send(());
                let services = Interrupted::of(&before).await;
                if !services.is_empty() {
                    services.resume(managed, name, managed.wait(name, &before, Until::AsSpecified).await?).await?;
                }
            }
            (Verb::Start, Some(service)) => {
                let boots = vm.runner().is_none();
                if boots {
                    check_plain_start(managed, name)?;
                }
                let _ = accept.send(());
                if boots {
                    boot_empty(managed, name).await?;
                }
                if let Some(status) = pod.start(service).await? {
                    ensure!(!pod::has_failed(&status), "`{service}` has {}", pod::end(&status));
                }
            }
            (Verb::Stop, None) => {
                let grace = grace(managed, name).await?;
                let _ = accept.send(());
                stop(name, managed, grace).await?;
            }
            (Verb::Stop, Some(service)) => {
                let grace = grace(managed, name).await?;
                pod.unmark(service).await?;
                let _ = accept.send(());
                if vm.runner().is_some() {
                    pod.stop(service, grace).await?;
                }
            }
        }
        Ok(())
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
