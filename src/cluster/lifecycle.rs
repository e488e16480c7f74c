//! Starts, restarts and removes a VM that the agents manage, without a change of its settings.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_image::reference::Reference;
use lockstep_image::store::Pulled;
use lockstep_store::catalogue::Known;

use crate::managed::{Managed, Until};
use crate::protect::{Change, Mode, Request};
use crate::spec::Spec;
use crate::update::stop_quietly;
use crate::view::Vm;

struct Unchanged;

impl Change for Unchanged {
    fn apply(&self, _: &mut Spec) -> anyhow::Result<()> {
        Ok(())
    }

    fn pull(&self, name: &Reference) -> anyhow::Result<(Pulled, PathBuf)> {
        bail!("{name} would have to be pulled: use lockstep update")
    }
}

/// The state of a VM that the agents can boot.
fn bootable(managed: &Managed, name: &str) -> anyhow::Result<Vm> {
    let guest = managed.specified(name)?.0.is.at_next_boot().guest;
    ensure!(guest.is_some(), "`{name}` was booted by hand, so the agents cannot boot it again");
    Ok(managed.vm(&*managed.view()?, name)?.clone())
}

/// Boots a VM that has ended, and waits until it runs as specified.
pub async fn start(managed: &Managed, name: &str) -> anyhow::Result<ExitCode> {
    let before = bootable(managed, name)?;
    ensure!(
        !before.is_lost_for_good(),
        "`{name}` was lost with its hosts. If you are sure that none of them still runs it: lockstep restart {name}"
    );
    if before.has_ended() {
        boot(managed, name).await?;
    }
    managed.wait(name, &before, Until::AsSpecified).await
}

async fn boot(managed: &Managed, name: &str) -> anyhow::Result<()> {
    let request = Request::new(name, Mode::BootAnew, &Unchanged);
    managed.write(async |managed| request.write(managed).await).await
}

/// Stops a VM, whose program has `grace` to end, and starts it again.
pub async fn restart(managed: &mut Managed, name: &str, grace: Duration) -> anyhow::Result<ExitCode> {
    bootable(managed, name)?;
    let status = stop_quietly(managed, name, grace).await?;
    if status != ExitCode::SUCCESS {
        return Ok(status);
    }
    let before = bootable(managed, name)?;
    boot(managed, name).await?;
    managed.wait(name, &before, Until::AsSpecified).await
}

/// Deletes the records and the machine log of a VM that has ended. With a `grace`, any other VM is stopped first.
pub async fn remove(managed: &mut Managed, name: &str, grace: Option<Duration>) -> anyhow::Result<()> {
    let vm = managed.vm(&*managed.view()?, name)?.clone();
    if !vm.sides.is_empty() || (vm.spec.is_some() && !vm.stays_down()) {
        let grace = grace.with_context(|| format!("`{name}` has not ended: stop it first, or add --force"))?;
        ensure!(stop_quietly(managed, name, grace).await? == ExitCode::SUCCESS, "`{name}` is not removed");
        let is_gone = |vm: Option<&Vm>| vm.is_none_or(|vm| vm.sides.is_empty()).then_some(());
        managed.until(&format!("the processes of `{name}` to end"), |view| is_gone(view.vms.get(name))).await?;
    }
    // The log goes first, so that the same command completes a removal that was interrupted.
    let known = Known::read(lockstep_arbiter::catalogue::open(&managed.arbiter)?).await?;
    if let Some(log) = known.newest().catalogue.logs.get(name) {
        ensure!(
            log.has_ended || grace.is_some() || vm.spec.is_some(),
            "`{name}` did not end, and `lockstep restore {name}` would continue it: add --force"
        );
        let (name, number) = (name.to_owned(), log.number);
        let is_same = move |log: Option<u64>| log == Some(number);
        let delete = known.change(move |new| {
            Ok(is_same(new.catalogue.logs.get(&name).map(|log| log.number)) && new.catalogue.delete_log(&name))
        });
        delete.await?;
    }
    let forget = async |managed: &Managed| {
        let view = managed.view()?;
        let vm = managed.vm(&view, name)?;
        ensure!(vm.sides.is_empty(), "`{name}` has just been started again");
        Ok(managed.writer.forget(name, vm).await?)
    };
    managed.remove(name, |_| true, forget).await
}
