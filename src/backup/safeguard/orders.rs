//! The orders for one VM that involve its snapshots: those that may boot a new image, and its removal.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use lockstep_operations::interrupted::Interrupted;
use lockstep_operations::lifecycle::{begin_removal, bootable, finish_removal, order_start};
use lockstep_operations::orders::{Managed, Until};
use lockstep_operations::protect::{Mode, Request};
use lockstep_operations::services::unmark_finished;
use lockstep_operations::unsaved;
use lockstep_operations::update::stop_quietly;

use super::Safeguard;
use crate::snapshots::Owner;

/// Writes a request, and waits for the VM if there is a state to wait for. A new image gets a snapshot even if it is
/// only for the next boot, because a crash may cause that.
pub async fn protect(managed: &Managed, request: Request<'_>, until: Option<Until>) -> anyhow::Result<ExitCode> {
    let name = request.vm;
    let before = managed.view()?.vms.get(name).cloned().unwrap_or_default();
    let starts = (request.mode == Mode::BootAnew).then(|| name.to_owned());
    let safeguard = Safeguard::begin(managed, Owner::of(name, &before), true).await.map(|it| it.starting(starts));
    let request = request.guarded_by(safeguard.as_ref());
    managed.write(async |managed| request.write(managed).await).await?;
    let status = match until {
        Some(until) => managed.wait(name, &before, until).await?,
        None => ExitCode::SUCCESS,
    };
    Ok(Safeguard::conclude(safeguard.as_ref(), status).await)
}

/// Boots a VM that has ended, and waits until it runs as specified.
pub async fn start(managed: &Managed, name: &str) -> anyhow::Result<ExitCode> {
    let is_down = managed.vm(&*managed.view()?, name)?.runner().is_none();
    let safeguard = if is_down { Safeguard::before_boots(managed, &[name], BTreeSet::new()).await } else { None };
    let before = order_start(managed, name).await?;
    let boots = before.has_ended() || before.is_to_boot();
    let services = if boots { Interrupted::of(&before).await } else { Interrupted::default() };
    let status = services.resume(managed, name, managed.wait(name, &before, Until::AsSpecified).await?).await?;
    Ok(Safeguard::conclude(safeguard.as_ref(), status).await)
}

/// Stops a VM, whose program has `grace` to end, and starts it again.
pub async fn restart(managed: &mut Managed, name: &str, grace: Duration) -> anyhow::Result<ExitCode> {
    let services = Interrupted::of(&bootable(managed, name)?).await;
    unmark_finished(managed, name, None).await?;
    unsaved::warn(managed, name, "", name).await;
    match stop_quietly(managed, name, grace).await? {
        ExitCode::SUCCESS => {
            let safeguard = Safeguard::before_boots(managed, &[name], BTreeSet::new()).await;
            let booted = managed.wait(name, &order_start(managed, name).await?, Until::AsSpecified).await?;
            Ok(Safeguard::conclude(safeguard.as_ref(), services.resume(managed, name, booted).await?).await)
        }
        interrupted => Ok(interrupted),
    }
}

/// Deletes the records, the machine log and the schedule of a VM that has ended. With a `grace`, any other VM is stopped
/// first.
pub async fn remove(managed: &mut Managed, name: &str, grace: Option<Duration>) -> anyhow::Result<()> {
    begin_removal(managed, name, grace).await?;
    #[cfg(feature = "full")]
    crate::schedules::remove(&managed.writer.sessions, &Owner::Vm(name.into())).await?;
    finish_removal(managed, name).await
}
