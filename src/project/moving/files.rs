//! Moves mounted files. One that moves in needs no copy: its image gets the host's file anew once Docker has stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use anyhow::{Context, ensure};
use lockstep_compose::Project;
use lockstep_hypervisor::output::print;
use lockstep_operations::volumes::owners::named_by;
use lockstep_plan::{file_volumes_for, is_for_file_of};
use lockstep_service::names::shown;
use lockstep_tree::kept_file::{self, State};
use lockstep_tree::walk::Layout;

use super::containers::real;
use super::courier::{Place, Task};
use super::session::Session;
use crate::Stack;
use crate::file_volumes::reading::with_volume;
use crate::inventory::Inventory;

/// The volumes with versions of the files of a project's `part`, each with its file. A VM that is not among the `moving`
/// ones keeps its own.
async fn volumes<'a>(
    stack: &Stack<'_>,
    part: &'a Project,
    moving: &BTreeSet<String>,
) -> anyhow::Result<BTreeMap<String, &'a Path>> {
    let (inventory, view) = (Inventory::take(stack).await?, stack.managed.view()?);
    let all = part.kept_files().flat_map(|file| file_volumes_for(part, &file).map(|name| (name, file.path)));
    // A guest of release 0.8 gets its volume only when it stops.
    let exists = |name: &String| inventory.has(name) || part.kept_files().any(|file| file.volume == name);
    Ok(all.filter(|(name, _)| exists(name) && named_by(&view, name).is_none_or(|vm| moving.contains(vm))).collect())
}

/// The same for a `part` that moves out.
pub(super) async fn leaving<'a>(stack: &Stack<'_>, part: &'a Project) -> anyhow::Result<BTreeMap<String, &'a Path>> {
    let vms = stack.vms(&[])?.into_iter().filter(|(_, service)| part.services.contains_key(service));
    volumes(stack, part, &vms.map(|(vm, _)| vm).collect()).await
}

/// Gives other names to the volumes that would hide the files of the services that move in.
pub(super) async fn set_aside(stack: &Stack<'_>, part: &Project) -> anyhow::Result<()> {
    let (all, inventory) = (volumes(stack, part, &BTreeSet::new()).await?, Inventory::take(stack).await?);
    let stale = Vec::from_iter(all.into_keys().filter(|name| inventory.has(name)).map(|name| (None, name)));
    if stale.is_empty() { Ok(()) } else { inventory.replace(stale).await }
}

/// Fails if this computer lacks a file that one of these `volumes` keeps. Docker would mount a directory in its place.
pub(super) fn check_present(project: &Project, volumes: &BTreeSet<String>) -> anyhow::Result<()> {
    for path in project.volumes.values().filter_map(|volume| volume.host_directory.as_ref()) {
        let is_kept =
            volumes.iter().any(|name| is_for_file_of(project, name) && name.starts_with(&project.file_volume(path)));
        ensure!(
            !is_kept || path.exists(),
            "{} does not exist here, and a service has it as a file. First copy it from there (lockstep compose cp)",
            shown(project, path)
        );
    }
    Ok(())
}

/// Writes what the stopped services have changed into the host's files. The older versions get names that end with `suffix`.
pub(super) async fn copy_out(stack: &Stack<'_>, session: &Session, suffix: &str) -> anyhow::Result<()> {
    let (volumes, mut written) = (leaving(stack, stack.project).await?, BTreeSet::new());
    let inventory = Inventory::take(stack).await?;
    for (index, (volume, path)) in volumes.iter().filter(|(name, _)| inventory.has(name)).enumerate() {
        // Each VM has had a version of its own, and Docker has one file for all.
        let is_second = written.contains(path);
        let (file, couriers) = (real(path), session.couriers.clone());
        let (directory, name) = file.parent().zip(file.file_name()).context("a file has a directory")?;
        let (layout, name) = (Layout::whole(Place::Directory(directory.into())), name.to_string_lossy().into_owned());
        let aside = if is_second { format!("{name}{suffix}-{index}") } else { format!("{name}{suffix}") };
        let kept_as = directory.join(&aside);
        let copied = with_volume(stack, volume, move |system| {
            let Some(State { bytes, .. }) = State::read(system, None)?.filter(State::is_changed) else {
                return Ok(None);
            };
            let send = |mut input| Ok(io::copy(&mut kept_file::contents(system)?, &mut input).map(drop)?);
            couriers.send(Task::Overwrite { name, aside, bytes }, &layout, send).map(Some)
        });
        if copied.await.with_context(|| format!("volume `{volume}`"))?.is_some() {
            print(&format!("volume {volume}: copied to {}\n", path.display()))?;
            match is_second {
                true => note!("warning: several VMs have changed that file. Another version is {}", kept_as.display()),
                false if kept_as.exists() => note!("its older version is {}", kept_as.display()),
                false => {}
            }
            written.insert(*path);
        }
    }
    Ok(())
}
