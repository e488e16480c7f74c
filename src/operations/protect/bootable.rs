//! Checks that a VM can boot: that hosts fit it, and, before an update stops a guest, the next one's image and program.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::files;
use lockstep_cluster::files::{Directory, image_name, images};
use lockstep_cluster::scheduling::advice::warn_of_first_standby;
use lockstep_cluster::scheduling::filter::{Fitting, PlacementErrors, Wanted};
use lockstep_cluster::scheduling::times::Times;
use lockstep_cluster::state::View;
use lockstep_image::roots::RootId;
use lockstep_spec::boot::{Root, Unkept};
use lockstep_spec::program::Program;
use lockstep_spec::{Guest, VmSpec};

use crate::roots::{copy_here, fetch};

/// The hosts that the agents would choose for a VM.
pub struct ChosenHosts {
    /// The primary's.
    pub primary: String,
    /// The standby's, if the VM is to have one, or why no host can be that.
    pub standby: Result<Option<String>, PlacementErrors>,
}

/// Checks whether there are suitable hosts, including those that the user has named, for a VM that does not run yet.
/// `may_lack_standby`: its standby's host may come later.
pub(super) fn check_hosts(view: &View, vm: &str, spec: &VmSpec, may_lack_standby: bool) -> anyhow::Result<()> {
    if let Err(reasons) = choose_hosts(view, vm, spec, may_lack_standby)?.standby
        && view.vms.get(vm).is_none_or(|vm| vm.last_winner().is_none())
    {
        warn_of_first_standby(vm, spec, &reasons);
    }
    Ok(())
}

/// Fails unless a host can run the VM, and another one be its standby. `may_lack_standby`: that may come later.
pub fn choose_hosts(view: &View, vm: &str, spec: &VmSpec, may_lack_standby: bool) -> anyhow::Result<ChosenHosts> {
    // Failures with an earlier specification exclude no host.
    let mut view = view.clone();
    if let Some(vm) = view.vms.get_mut(vm) {
        vm.placement = None;
    }
    let times = Times::default();
    let fitting = Fitting { view: &view, times: &times };
    let wanted = |other| Wanted { vm, spec, other };
    for (named, other) in [(&spec.primary, None), (&spec.standby, spec.primary.as_deref())] {
        if let Some(host) = named {
            fitting.fits(&wanted(other), host).with_context(|| format!("host {host} cannot run `{vm}`"))?;
        }
    }
    let primary = fitting.choose(&wanted(spec.standby.as_deref()), spec.primary.as_deref());
    let primary = primary.map_err(|reasons| anyhow::anyhow!("no host can run `{vm}`: {reasons}"))?;
    let standby = (spec.standbys > 0).then(|| fitting.choose(&wanted(Some(&primary)), spec.standby.as_deref()));
    match standby.transpose() {
        Err(reasons) if !may_lack_standby => {
            bail!("`{vm}` is updated only with a standby (--backups), and no host can be one: {reasons}")
        }
        standby => Ok(ChosenHosts { primary, standby }),
    }
}

/// Fails if it is certain that the guest of `next` cannot boot. `running` shows what is known to work.
pub(super) async fn check_guest(view: &View, running: &VmSpec, next: &VmSpec) -> anyhow::Result<()> {
    let Some(guest) = &next.guest else { return Ok(()) };
    next.check_decoded()?;
    let options = &guest.options;
    let program = &options.program;
    if let Some(old) = &running.guest
        && (&old.name, &old.root, &old.image, &old.arguments)
            == (&guest.name, &guest.root, &guest.image, &guest.arguments)
        && program.kernel.is_none()
        && finds_program_alike(old.program(), program)
    {
        return Ok(());
    }
    let Some(image) = &guest.image else {
        let path = Path::new(guest.root.as_ref().unwrap_or(&guest.name));
        ensure!(!path.is_absolute() || may_be_on_a_host(view, path).await, "no host has {}", path.display());
        return Ok(());
    };
    let root = match copy_here(guest, image.id) {
        Some(path) => path,
        // Only the hosts have the file, and they do not send it by its path.
        None if image.is_file => return Ok(()),
        None => fetch(view, image.id).await?,
    };
    if program.kernel.is_some() {
        let kernel = program.read_kernel(Some(&root), &guest.arguments, None)?;
        return program.kernel_image(&kernel, next.memory_mib).map(drop);
    }
    // The disk's sizes only go into the kernel's command line.
    let sectors = vec![0; next.disk_images()];
    // This is what the host does before the boot. The warnings about its data were given when the image was chosen.
    options.boot(Root::Image(&root), &guest.arguments, &sectors, Unkept::Accept).map(drop)
}

/// Fails if the file of `--root` has been replaced since `spec` was written. Its hosts would boot the new file.
pub(super) async fn check_unreplaced(view: &View, spec: &VmSpec) -> anyhow::Result<()> {
    let Some(Guest { root: Some(root), image: Some(image), .. }) = &spec.guest else { return Ok(()) };
    if !image.is_file || RootId::of(Path::new(root)).ok().is_none_or(|found| found == image.id) {
        return Ok(());
    }
    for (_, address) in images::ports(view) {
        // A host without a file at that path has got the image by its digest.
        let kept = files::list(&address, Directory::Images).await.unwrap_or_default();
        if kept.iter().any(|file| file.name == image_name(image.id.digest))
            && matches!(files::has_file(&address, Path::new(root)).await, Ok(false))
        {
            return Ok(());
        }
    }
    bail!("{root} has been replaced since the previous version ran: name a copy of the old file with --root")
}

/// Whether the settings that decide which file is the program are the same.
fn finds_program_alike(old: &Program, new: &Program) -> bool {
    (old.variable("PATH"), &old.workdir, &old.entrypoint, &old.volumes, &old.tmpfs, &old.containers)
        == (new.variable("PATH"), &new.workdir, &new.entrypoint, &new.volumes, &new.tmpfs, &new.containers)
}

/// Whether a host has this file, or one of them does not say.
async fn may_be_on_a_host(view: &View, path: &Path) -> bool {
    for agent in view.hosts.values().filter_map(|host| host.record.as_ref()) {
        let Some(address) = &agent.control else { return true };
        if !matches!(files::has_file(address, path).await, Ok(false)) {
            return true;
        }
    }
    false
}
