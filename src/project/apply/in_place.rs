//! Replaces the containers of a VM that runs on, and goes back if a new version does not start.
//!
//! The new settings wait in the record as `next_boot` until the guest has them. So a boot at any moment gets them, and
//! the same command completes an update that was interrupted.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_abi::exec::pod::Phase;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::state::writer::Written;
use lockstep_hypervisor::output::print;
use lockstep_operations::lifecycle::await_recorded_end;
use lockstep_operations::orders::Managed;
use lockstep_operations::pod::{Status, end, has_failed};
use lockstep_operations::services::marked;
use lockstep_operations::update::{go_back, print_changes};
use lockstep_spec::VmSpec;

use super::Applier;

/// An update of one VM that is under way.
#[derive(Clone, Default)]
pub(super) struct Progress {
    /// The services that the guest was given, and those that it has lost, each with whether it ran before.
    changed: Vec<(String, bool)>,
    /// A service that has started with a new image.
    converted: Option<String>,
    /// Whether the VM has its old version again.
    has_gone_back: bool,
}

/// Changes a VM's record, without a boot.
async fn rewrite(managed: &Managed, vm: &str, change: impl Fn(&VmSpec) -> VmSpec) -> anyhow::Result<()> {
    let write = async |managed: &Managed| {
        let old = managed.specified(vm)?.0;
        if old.is.next_boot.is_none() {
            return Ok(Written::Done);
        }
        Ok(managed.writer.specify(vm, (&change(&old.is), Some(old.version)), None).await?)
    };
    managed.renewed().await?;
    managed.write(write).await?;
    managed.renewed().await
}

impl Applier<'_> {
    fn progress<T>(&self, vm: &str, with: impl FnOnce(&mut Progress) -> T) -> T {
        with(self.replacements.borrow_mut().entry(vm.into()).or_default())
    }

    /// Writes the new settings, after the snapshot, and removes the services that go.
    pub(super) async fn begin_replacement(&self, vm: &str, removed: &[String]) -> anyhow::Result<()> {
        let (stack, old) = (self.stack, self.stack.managed.specified(vm)?.0.is);
        self.write(vm, lockstep_operations::protect::Mode::NextBoot).await?;
        let new = stack.managed.specified(vm)?.0.is;
        if new.next_boot.is_some() {
            print_changes(vm, &old, &new.at_next_boot())?;
        }
        for service in removed {
            let ran = self.runs(vm, service).await?;
            self.progress(vm, |progress| progress.changed.push((service.clone(), ran)));
            stack.pod(vm).remove(service, stack.grace(service, self.up()?.targets.options.grace)).await?;
            print(&format!("{vm}: `{service}` is removed\n"))?;
        }
        Ok(())
    }

    async fn runs(&self, vm: &str, service: &str) -> anyhow::Result<bool> {
        Ok(self.stack.statuses(vm).await?.iter().any(|it| it.name == service && !crate::pod::is_at_rest(it)))
    }

    /// Gives a service the settings and files of its VM's next boot. If it runs, it restarts with them.
    pub(super) async fn replace(&self, vm: &str, service: &str, grace: Duration, starts: bool) -> anyhow::Result<()> {
        let (stack, pod) = (self.stack, self.stack.pod(vm));
        // One after the other, so that a failure finds no other replacement half done.
        let _turn = stack.turn(vm).await;
        ensure!(!self.progress(vm, |it| it.has_gone_back), "`{service}` keeps its old version, like all of `{vm}`");
        let record = stack.managed.specified(vm)?.0.is;
        let (new, is_sole) = (record.at_next_boot(), record.program().containers.is_empty());
        let (ran, definition) = (self.runs(vm, service).await?, pod.prepare(service, &new).await?);
        self.progress(vm, |progress| progress.changed.push((service.into(), ran)));
        let started = async {
            let status = pod.define(service, &definition, grace).await?;
            match (ran, starts) {
                (true, _) => pod.watch_start(status).await.map(Some),
                (false, true) => pod.start(service).await,
                (false, false) => Ok(None),
            }
        };
        let failure = match started.await {
            Ok(None) => return Ok(()),
            Ok(Some(status)) if is_rejected(&status, is_sole) && !stack.expects_exits => end(&status),
            Ok(Some(status)) => {
                let image = |spec: &VmSpec| spec.container(service).map(|it| it.program.image_digest);
                if image(&record) != image(&new) {
                    self.progress(vm, |progress| progress.converted = Some(service.into()));
                }
                return stack.report_start(vm, &status).await;
            }
            Err(error) if is_sole => return self.after_end(vm, service, [&new, &record], grace, error).await,
            Err(error) => return Err(error),
        };
        note!("`{service}` has {failure} ({COMPOSE} logs {service})");
        if let Some(other) = self.progress(vm, |progress| progress.converted.clone()) {
            bail!(
                "`{vm}` keeps its new version, because `{other}` has started with a new image, and may have converted \
                 its data. To go back anyway: {}",
                stack.command("update --rollback", vm)
            );
        }
        self.go_back(vm, async || self.restore_containers(vm, &record).await).await
    }

    /// A VM of one service ends with its program, and its guest then gives no more answers.
    async fn after_end(
        &self,
        vm: &str,
        service: &str,
        [new, old]: [&VmSpec; 2],
        grace: Duration,
        error: anyhow::Error,
    ) -> anyhow::Result<()> {
        let stack = self.stack;
        let Some(placement) = stack.await_end(vm).await? else { return Err(error) };
        await_recorded_end(&stack.managed, vm).await?;
        if !placement.has_crashed() || stack.expects_exits {
            return Ok(print(&format!("{vm}: {}\n", placement.ended.unwrap_or_default()))?);
        }
        note!("`{service}` no longer runs: {}", placement.ended.unwrap_or_default());
        self.go_back(vm, async || go_back(&mut stack.connect().await?, vm, [new, old], grace).await).await
    }

    /// Always fails, because the command has.
    async fn go_back(&self, vm: &str, restore: impl AsyncFnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
        let record = self.stack.managed.specified(vm)?.0.is;
        // The record may have the new version from an earlier command.
        ensure!(record.next_boot.is_some(), "the new version of `{vm}` did not start");
        note!("going back to the old version of `{vm}`");
        self.progress(vm, |progress| progress.has_gone_back = true);
        let restored = restore().await;
        restored.with_context(|| format!("the new version of `{vm}` did not start, and going back has failed"))?;
        bail!("the new version of `{vm}` did not start, so it runs its old version again")
    }

    /// Gives the guest the containers of its `record` again.
    async fn restore_containers(&self, vm: &str, record: &VmSpec) -> anyhow::Result<()> {
        let (stack, pod) = (self.stack, self.stack.pod(vm));
        for (service, ran) in self.progress(vm, |progress| progress.changed.clone()).iter().rev() {
            let grace = stack.grace(service, None);
            if record.container(service).is_none() {
                pod.remove(service, grace).await?;
                continue;
            }
            pod.define(service, &pod.prepare(service, record).await?, grace).await?;
            if *ran {
                pod.start(service).await?;
            }
        }
        rewrite(&stack.managed, vm, |spec| VmSpec { next_boot: None, ..spec.clone() }).await
    }

    /// Records that the guest has the settings of the next boot. If it lacks some, the next `up` finds that out.
    pub(super) async fn commit(&self, vm: &str, replaces_any: bool) -> anyhow::Result<()> {
        let Progress { changed, has_gone_back, .. } = self.progress(vm, |progress| progress.clone());
        if has_gone_back || (replaces_any && changed.is_empty()) {
            return Ok(());
        }
        rewrite(&self.stack.managed, vm, |spec| {
            let members = spec.at_next_boot().versions();
            marked(spec.booted(), |started| started.retain(|name| members.contains_key(name)))
        })
        .await
    }
}

/// Whether a new version has failed. In a shared VM, a service with a restart policy may crash until another one is ready.
fn is_rejected(status: &Status, is_sole: bool) -> bool {
    has_failed(status) && (is_sole || status.phase == Phase::Exited || status.conflict.is_some())
}
