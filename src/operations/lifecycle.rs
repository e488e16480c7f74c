//! The steps that start and remove a VM that the agents manage, without a change of its settings.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::records::table::stop_timeouts;
use lockstep_cluster::state::Vm;
use lockstep_image::reference::Reference;
use lockstep_image::store::Pulled;
use lockstep_spec::VmSpec;
use lockstep_store::catalogue::Known;
use tokio::time::timeout;

use super::orders::Managed;
use super::protect::{Change, Mode, Request};
use super::stop::{END_RECORD_TIMEOUT, lacks_recorded_end};
use super::update::stop_quietly;

struct Unchanged;

impl Change for Unchanged {
    fn apply(&self, _: &mut VmSpec) -> anyhow::Result<()> {
        Ok(())
    }

    fn pull(&self, name: &Reference) -> anyhow::Result<(Pulled, PathBuf)> {
        bail!("{name} would have to be pulled: use lockstep update")
    }
}

/// The state of a VM that the agents can boot.
pub fn bootable(managed: &Managed, name: &str) -> anyhow::Result<Vm> {
    let guest = managed.specified(name)?.0.is.at_next_boot().guest;
    ensure!(guest.is_some(), "`{name}` was booted by hand, so the agents cannot boot it again");
    Ok(managed.vm(&*managed.view()?, name)?.clone())
}

/// Waits until the agents have recorded what has become of a VM whose processes have just gone, as after `stop`.
pub async fn await_recorded_end(managed: &Managed, name: &str) -> anyhow::Result<()> {
    let is_open = |vm: &Vm| vm.replicas.is_empty() && lacks_recorded_end(vm);
    let what = format!("the agents to record the end of `{name}`");
    let decided = managed.until(&what, |view| (!view.vms.get(name).is_some_and(is_open)).then_some(()));
    // Without agents, the caller says what it sees.
    timeout(END_RECORD_TIMEOUT, decided).await.unwrap_or(Ok(()))
}

/// Lets the agents boot a VM if it has ended. Returns its state before that.
pub async fn order_start(managed: &Managed, name: &str) -> anyhow::Result<Vm> {
    await_recorded_end(managed, name).await?;
    let before = bootable(managed, name)?;
    ensure!(
        !before.is_lost_for_good(),
        "`{name}` was lost with its hosts. If you are sure that none of them still runs it: lockstep restart {name}"
    );
    if before.has_ended() {
        let request = Request::new(name, Mode::BootAnew, &Unchanged);
        managed.write(async |managed| request.write(managed).await).await?;
    }
    Ok(before)
}

/// Begins the removal of a VM that has ended, with its machine log and its hidden volume. With a `grace`, any
/// other VM is stopped first.
pub async fn begin_removal(managed: &mut Managed, name: &str, grace: Option<Duration>) -> anyhow::Result<()> {
    let view = managed.view()?;
    if grace.is_none() && view.unreadable_specs.contains_key(name) {
        view.check_spec(name)?;
    }
    await_recorded_end(managed, name).await?;
    let vm = managed.vm(&*managed.view()?, name)?.clone();
    if !vm.replicas.is_empty() || (vm.spec.is_some() && !vm.stays_down()) {
        let grace = grace.with_context(|| format!("`{name}` has not ended: stop it first, or add --force"))?;
        ensure!(stop_quietly(managed, name, grace).await? == ExitCode::SUCCESS, "`{name}` is not removed");
        let is_gone = |vm: Option<&Vm>| vm.is_none_or(|vm| vm.replicas.is_empty()).then_some(());
        managed.until(&format!("the processes of `{name}` to end"), |view| is_gone(view.vms.get(name))).await?;
        await_recorded_end(managed, name).await?;
    }
    let known = Known::read(lockstep_arbiter::catalogue::open(&managed.arbiter)?).await?;
    // If it is still down after that, the log is not that of a new boot.
    managed.renewed().await?;
    check_down(name, managed.vm(&*managed.view()?, name)?)?;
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
    lockstep_store::layers::delete(&known, name).await?;
    stop_timeouts(&managed.writer.sessions).change(|all| _ = all.remove(name)).await
}

/// Deletes the VM's records. This comes last, so that the same command completes a removal that was interrupted.
pub async fn finish_removal(managed: &mut Managed, name: &str) -> anyhow::Result<()> {
    let forget = async |managed: &Managed| {
        let view = managed.view()?;
        let vm = managed.vm(&view, name)?;
        check_down(name, vm)?;
        Ok(managed.writer.forget(&view, name, vm).await?)
    };
    managed.remove(name, |_| true, forget).await
}

fn check_down(name: &str, vm: &Vm) -> anyhow::Result<()> {
    let is_down = vm.replicas.is_empty() && (vm.spec.is_none() || vm.stays_down());
    ensure!(is_down, "`{name}` is not removed: it has been started again, or no agent has recorded its end");
    Ok(())
}
