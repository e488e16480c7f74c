//! Gives a VM a new image or setting: stops its program, boots it again, and goes back if the new version does not start.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::state::Vm;
use lockstep_cluster::state::writer::Written;
use lockstep_hypervisor::output::print;
use lockstep_spec::{VmSpec, difference};

use super::interrupted::Interrupted;
use super::orders::{Managed, NotStarted, Until};
use super::protect::Request;
use super::services::unmark_finished;
use super::stop::stop_guest;

/// Changes a VM, prints what changes, and boots the VM again if that is needed. Its program has `grace` to end. If the
/// command `waits`, and the new version does not start, the old one boots again.
pub async fn update(
    mut managed: Managed,
    request: &Request<'_>,
    grace: Duration,
    waits: bool,
) -> anyhow::Result<ExitCode> {
    let name = request.vm;
    let old = managed.specified(name)?.0.is;
    ensure!(old.at_next_boot().guest.is_some(), "`{name}` was booted by hand, so the agents cannot boot it again");
    let before = managed.vm(&*managed.view()?, name)?.clone();
    managed.write(async |managed| request.write(managed).await).await?;
    managed.renewed().await?;
    let new = managed.specified(name)?.0.is;
    if !print_changes(name, &old, &new.at_next_boot())? {
        return Ok(ExitCode::SUCCESS);
    }

    // Changes wait in the specification until the boot. So the same command completes an update that was interrupted.
    let vm = managed.vm(&*managed.view()?, name)?.clone();
    let stops = new.next_boot.is_some() && vm.runner().is_some();
    let services = if stops { Interrupted::of(&vm).await } else { Interrupted::default() };
    if stops {
        unmark_finished(&managed, name, None).await?;
        let stopped = stop_quietly(&mut managed, name, grace).await;
        if !matches!(stopped, Ok(ExitCode::SUCCESS)) {
            note!("`{name}` does not boot again before `lockstep update {name}`");
            return stopped;
        }
    }
    let before = if stops { managed.vm(&*managed.view()?, name)?.clone() } else { before };
    managed.write(async |managed| boot(managed, name, stops).await).await?;
    let stays_down = new.next_boot.is_none() && vm.placement.is_some_and(|placement| placement.is.ended.is_some());
    if !waits || stays_down {
        return Ok(ExitCode::SUCCESS);
    }
    let failure = match managed.wait(name, &before, Until::AsSpecified).await {
        Err(error) if stops => error.downcast::<NotStarted>()?,
        booted => return services.resume(&managed, name, booted?).await,
    };
    note!("{}", failure.what);
    note!("going back to the old version of `{name}`");
    let went_back = go_back(&mut managed, name, [&new.at_next_boot(), &old], grace).await;
    went_back.with_context(|| format!("the new version of `{name}` did not start, and going back has failed"))?;
    services.resume(&managed, name, ExitCode::SUCCESS).await?;
    bail!("the new version of `{name}` did not start, so it runs its old version again")
}

/// Prints how two specifications of a VM differ. Returns whether they do.
pub fn print_changes(name: &str, old: &VmSpec, new: &VmSpec) -> anyhow::Result<bool> {
    let lines: String = difference::between(old, new).iter().map(|line| format!("{name}: {line}\n")).collect();
    print(&if lines.is_empty() { format!("{name}: nothing changes\n") } else { lines.clone() })?;
    Ok(!lines.is_empty())
}

/// Stops the VM, and reads the state after that.
pub async fn stop_quietly(managed: &mut Managed, name: &str, grace: Duration) -> anyhow::Result<ExitCode> {
    // The advice for a VM that is down would mislead.
    managed.is_quiet = true;
    let status = stop_guest(name, managed, grace).await?;
    managed.is_quiet = false;
    managed.renewed().await?;
    Ok(status)
}

/// Ends the attempts to boot `failed`, and boots `old` without the changes that waited in it.
pub async fn go_back(
    managed: &mut Managed,
    name: &str,
    [failed, old]: [&VmSpec; 2],
    grace: Duration,
) -> anyhow::Result<()> {
    let old = VmSpec { next_boot: None, ..old.clone() };
    let unchanged = |managed: &Managed| {
        let (spec, placement) = managed.specified(name)?;
        ensure!(difference::between(failed, &spec.is.at_next_boot()).is_empty(), "another command has changed it");
        Ok((spec.version, placement.context("it has no placement")?))
    };
    unchanged(managed)?;
    let interrupted = || format!("interrupted. To go on: lockstep update {name} --rollback");
    ensure!(stop_quietly(managed, name, grace).await? == ExitCode::SUCCESS, interrupted());
    let before = managed.vm(&*managed.view()?, name)?.clone();
    let write = async |managed: &Managed| {
        // The answer to an earlier attempt may have been lost.
        if managed.specified(name)?.0.is == old {
            return Ok(Written::Done);
        }
        let (version, placement) = unchanged(managed)?;
        let booted = boot_after(managed.vm(&*managed.view()?, name)?, &placement.is);
        Ok(managed.writer.specify(name, (&old, Some(version)), Some((&booted, Some(placement.version)))).await?)
    };
    managed.write(write).await?;
    let status = managed.wait(name, &before, Until::AsSpecified).await?;
    ensure!(status == ExitCode::SUCCESS, "it was not awaited");
    Ok(())
}

/// The placement that lets the agents boot a new guest.
fn boot_after(vm: &Vm, placement: &Placement) -> Placement {
    let held = vm.register.as_ref().map_or(0, |claim| claim.generation);
    Placement { number: placement.number + 1, boot: Some(held), ..Placement::default() }
}

/// Lets a guest that has ended boot with the changes that wait. `was_stopped`: its end is certain, although the agents
/// may not have recorded it yet.
async fn boot(managed: &Managed, name: &str, was_stopped: bool) -> anyhow::Result<Written> {
    let view = managed.view()?;
    let vm = managed.vm(&view, name)?;
    let (Some(spec), Some(placement)) = (&vm.spec, &vm.placement) else { return Ok(Written::Done) };
    // Otherwise the agents have been faster, or decide themselves whether a lost VM may boot.
    if spec.is.next_boot.is_none() || vm.runner().is_some() || !(was_stopped || placement.is.ended.is_some()) {
        return Ok(Written::Done);
    }
    let (specified, booted) = ((&spec.is.booted(), Some(spec.version)), boot_after(vm, &placement.is));
    Ok(managed.writer.specify(name, specified, Some((&booted, Some(placement.version)))).await?)
}
