//! `lockstep update`: changes a managed VM, and boots it again if the change needs that.

mod difference;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::builder::Resettable;
use lockstep_cluster::placement::Placement;
use lockstep_cluster::write::Written;

use super::protect::{self, ProtectArgs};
use super::shared::managed::{Managed, Until};
use super::shared::remote::Hosts;
use super::shared::units;
use super::stop;
use crate::process::{GRACE, runtime};

/// Give a VM a new image or setting: says what changes, stops its program, and boots it again.
///
/// Example: `lockstep update db -e PGTZ=UTC postgres:17.2`. It takes the options of `lockstep protect`, and keeps what
/// they do not name. Volumes keep their data. The program gets its stop signal, and clients lose their connections.
///
/// Without options, it applies the changes that wait for the next boot. If no change needs a boot, the program runs on.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("boot_anew", |option| option.hide(true).help(Resettable::Reset)))]
pub struct UpdateArgs {
    #[command(flatten)]
    change: ProtectArgs,
    /// Seconds until a program that does not end by itself is stopped; 0: at once
    #[arg(long, value_name = "SECONDS", value_parser = units::duration, default_value = &*GRACE.as_secs().to_string().leak())]
    grace: Duration,
}

/// Runs `lockstep update`.
pub fn run(args: UpdateArgs) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(update(args))
}

async fn update(UpdateArgs { mut change, grace }: UpdateArgs) -> anyhow::Result<ExitCode> {
    ensure!(!change.boot_anew, "--boot-anew is an option of `lockstep protect`");
    change.is_update = true;
    let (mut managed, name) = (Managed::open(&change.cluster).await?, change.vm.as_str());
    let old = managed.specified(name)?.0.is;
    ensure!(old.at_next_boot().guest.is_some(), "`{name}` was booted by hand, so the agents cannot boot it again");
    let before = managed.vm(&*managed.view()?, name)?.clone();
    managed.write(async |managed| protect::write(&change, managed).await).await?;
    managed.renewed().await?;
    let new = managed.specified(name)?.0.is;
    let lines = difference::between(&old, &new.at_next_boot());
    if lines.is_empty() {
        super::print(&format!("{name}: nothing changes\n"))?;
        return Ok(ExitCode::SUCCESS);
    }
    super::print(&lines.iter().map(|line| format!("{name}: {line}\n")).collect::<String>())?;

    // Changes wait in the specification until the boot. So the same command completes an update that was interrupted.
    let vm = managed.vm(&*managed.view()?, name)?.clone();
    let stops = new.next_boot.is_some() && vm.runner().is_some();
    if stops {
        let hosts = Hosts::of(name, &change.cluster.arbiter);
        // The advice for a VM that is down would mislead.
        managed.is_quiet = true;
        let status = stop::stop_by_name(name, &managed, &hosts, grace).await?;
        managed.is_quiet = false;
        if status != ExitCode::SUCCESS {
            note!("`{name}` does not boot again before `lockstep update {name}`");
            return Ok(status);
        }
        managed.renewed().await?;
    }
    let before = if stops { managed.vm(&*managed.view()?, name)?.clone() } else { before };
    managed.write(async |managed| boot(managed, name, stops).await).await?;
    let stays_down = new.next_boot.is_none() && vm.placement.is_some_and(|placement| placement.is.ended.is_some());
    if change.no_wait || stays_down {
        return Ok(ExitCode::SUCCESS);
    }
    managed.wait(name, &before, Until::AsSpecified).await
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
    let held = vm.register.as_ref().map_or(0, |claim| claim.generation);
    let booted = Placement { number: placement.is.number + 1, boot: Some(held), ..Placement::default() };
    let specified = (&spec.is.at_next_boot(), Some(spec.version));
    Ok(managed.writer.specify(name, specified, Some((&booted, Some(placement.version)))).await?)
}
