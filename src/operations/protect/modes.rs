//! One function for each mode of a request: decides what is written, given the VM and the wanted specification.

use anyhow::{anyhow, bail, ensure};
use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::state::Condition;
use lockstep_spec::VmSpec;

use super::bootable;
use super::found::Found;

/// What a request writes.
pub(super) struct Records {
    pub spec: VmSpec,
    /// `None`: the agents decide.
    pub placement: Option<Placement>,
}

/// The hosts of the primary and the standby, if the request names them.
type Hosts<'a> = [Option<&'a str>; 2];

/// What needs a boot waits for the next one, except a log.
pub(super) fn change(found: &Found, wanted: VmSpec) -> anyhow::Result<Records> {
    if let Some(running) = &found.running {
        // Its owner would believe that the VM survives the loss of all its hosts.
        ensure!(
            found.is_to_boot() || wanted.log == running.at_next_boot().log,
            "`{}` gets or loses a log only when it boots: use --log-quorum together with --boot-anew, when it does not \
             run",
            found.name
        );
    }
    next_boot(found, wanted)
}

/// What needs a boot waits for the next one. A new VM boots.
pub(super) fn next_boot(found: &Found, wanted: VmSpec) -> anyhow::Result<Records> {
    let Some(mut running) = found.running.clone() else { return first(found, wanted, None) };
    let name = found.name;
    if found.is_to_boot() && !found.runs {
        bootable::check_hosts(found.view, name, &wanted, true)?;
    }
    if wanted.guest.is_none() {
        // It was booted by hand, and these options tell its standbys where its devices are.
        (running.disk, running.net) = (wanted.disk.clone(), wanted.net.clone());
    }
    if found.runs && wanted.keep != running.keep {
        note!("what `{name}` keeps of its run changes only for replicas that start from now on");
    }
    Ok(Records { spec: running.until_boot_of(&wanted), placement: None })
}

/// A new VM does not boot yet.
pub(super) fn create(found: &Found, wanted: VmSpec) -> anyhow::Result<Records> {
    match found.running {
        None => first(found, wanted, Some(Placement { ended: Some("created".into()), ..Placement::default() })),
        Some(_) => change(found, wanted),
    }
}

/// A VM that has ended or was lost boots with the wanted settings.
pub(super) fn boot_anew(found: &Found, wanted: VmSpec) -> anyhow::Result<Records> {
    if found.is_to_boot() && (found.runs || found.is_starting()) {
        return next_boot(found, wanted);
    }
    let name = found.name;
    ensure!(!found.runs, "`{name}` runs: there is nothing to boot (lockstep vms)");
    ensure!(wanted.guest.is_some(), "`{name}` has no guest: use --root or --guest");
    bootable::check_hosts(found.view, name, &wanted, true)?;
    let number = found.placement().map_or(0, |placement| placement.number) + 1;
    let placement = Placement { number, boot: Some(found.held()), ..Placement::default() };
    let spec = found.running.as_ref().map_or_else(|| wanted.clone(), |before| before.until_boot_of(&wanted).booted());
    Ok(Records { spec, placement: Some(placement) })
}

/// The next boot follows at once, so the program must not be stopped for one that cannot be.
pub(super) async fn update(
    found: &Found<'_>,
    wanted: VmSpec,
    [primary, standby]: Hosts<'_>,
) -> anyhow::Result<Records> {
    let Some(running) = found.running.as_ref().filter(|_| found.runs || !found.is_to_boot()) else {
        return next_boot(found, wanted);
    };
    let (name, stops) = (found.name, found.runs && found.needs_boot_for(&wanted));
    // The hosts that its first boot preferred may be gone.
    let anywhere = VmSpec { primary: primary.map(String::from), standby: standby.map(String::from), ..wanted.clone() };
    let lacks_standby = running.standbys > 0 && found.vm.condition() == Condition::Unprotected;
    bootable::check_hosts(found.view, name, &anywhere, !stops || lacks_standby)?;
    check_successor(found, &wanted).await?;
    next_boot(found, wanted)
}

/// Fails if the guest that runs would stop for one that cannot boot.
pub(super) async fn check_successor(found: &Found<'_>, wanted: &VmSpec) -> anyhow::Result<()> {
    let Some(running) = found.running.as_ref().filter(|_| found.runs && found.needs_boot_for(wanted)) else {
        return Ok(());
    };
    let checked = bootable::check_guest(found.view, running, wanted).await;
    // As text, so that the exit status is that of a failed update and not `run`'s for a missing program.
    checked.map_err(|why| anyhow!("`{}` runs on unchanged, because the new version cannot boot: {why:#}", found.name))
}

/// Like `update`, if the hosts still have the previous root image.
pub(super) async fn rollback(found: &Found<'_>, wanted: VmSpec, hosts: Hosts<'_>) -> anyhow::Result<Records> {
    let records = update(found, wanted.clone(), hosts).await?;
    bootable::check_unreplaced(found.view, &wanted).await.map(|()| records)
}

/// The records of a new VM.
fn first(found: &Found, wanted: VmSpec, placement: Option<Placement>) -> anyhow::Result<Records> {
    let name = found.name;
    if let Some(claim) = found.vm.last_winner() {
        bail!(
            "{} ran `{name}` before (generation {}), and no host seems to run it now: if this is true, boot it with \
             --boot-anew and --root or --guest",
            claim.host_name,
            claim.generation
        );
    }
    ensure!(wanted.guest.is_some(), "there is no VM `{name}` yet: name its image, or use --root, --kernel or --guest");
    bootable::check_hosts(found.view, name, &wanted, true)?;
    // `unprotect --forget` has left the register of a VM that has never run.
    let to_boot =
        || found.vm.register.is_some().then(|| Placement { boot: Some(found.held()), ..Placement::default() });
    Ok(Records { spec: wanted, placement: placement.or_else(to_boot) })
}
