//! Which volumes are a project's, and which of them may change.

use std::collections::BTreeSet;

use anyhow::bail;
use lockstep_cluster::state::View;
use lockstep_compose::{KeptFile, Project};
use lockstep_operations::volumes::owners;
use lockstep_store::catalogue::{Catalogue, CatalogueError, SizedBy};
use lockstep_store::growth::INITIAL_BYTES;

use crate::project_of;

/// Whether a volume is the project's for a file.
pub fn is_for_file_of(project: &Project, volume: &str) -> bool {
    Project::split_file_volume(volume).is_some_and(|(owner, _)| owner == project.name)
        && project.volumes.values().all(|declared| declared.name != volume)
}

/// The volumes in which a service may have its version of a file. Which one it mounts depends on the other services.
pub fn file_volumes_for(project: &Project, file: &KeptFile<'_>) -> [String; 2] {
    [project.file_volume(file.path), project.private_file_volume(file.path, file.service)]
}

/// Whether the files declare this volume, or it is the project's for a directory, for a file or for an image's `VOLUME`.
pub fn is_of(project: &Project, volume: &str) -> bool {
    let is_hash = |text: &str| text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_anonymous = |service| volume.strip_prefix(&format!("{}_{service}_", project.name)).is_some_and(is_hash);
    project.volumes.values().any(|declared| declared.name == volume)
        || Project::split_directory_volume(volume).is_some_and(|(owner, _)| owner == project.name)
        || is_for_file_of(project, volume)
        || project.services.keys().any(is_anonymous)
}

/// Whether a volume is of the services of this part of a project.
pub fn is_only_of(part: &Project, volume: &str) -> bool {
    match Project::split_directory_volume(volume) {
        Some(_) => part.volumes.values().any(|own| own.name == volume),
        None if is_for_file_of(part, volume) => {
            part.kept_files().any(|file| file_volumes_for(part, &file).iter().any(|name| name == volume))
        }
        None => is_of(part, volume),
    }
}

/// The named volumes of these services in Docker that belong to the project.
pub fn volumes_in_docker(project: &Project, services: &[String]) -> BTreeSet<String> {
    let whole = project.whole();
    let mounts = services.iter().filter_map(|service| whole.services.get(service)).flat_map(|it| &it.volumes);
    let volumes = mounts.filter_map(|mount| whole.volumes.get(&mount.volume));
    volumes.filter(|it| !it.is_external && it.host_directory.is_none()).map(|it| it.name.clone()).collect()
}

/// Fails if a VM would miss this volume under its present name.
pub fn check_unnamed(view: &View, volume: &str) -> anyhow::Result<()> {
    let Some(vm) = owners::named_by(view, volume) else { return Ok(()) };
    let project = project_of(&view.vms[vm]);
    let command = project.map_or_else(|| format!("rm {vm}"), |project| format!("compose -p {project} down"));
    bail!("the VM `{vm}` has the volume `{volume}`, so nothing was changed. First run: lockstep {command}")
}

/// Lets a volume grow by itself again.
pub fn lift_limit(catalogue: &mut Catalogue, name: &str) -> Result<(), CatalogueError> {
    let Some(size) = catalogue.volumes.get(name).map(|volume| volume.size) else { return Ok(()) };
    if catalogue.sized.get(name) == Some(&SizedBy::Creation) {
        return Ok(());
    }
    catalogue.sized.remove(name);
    match (size < INITIAL_BYTES).then(|| catalogue.resize(name, INITIAL_BYTES)) {
        // The boot refuses it, with advice.
        None | Some(Err(CatalogueError::InUse(_))) => Ok(()),
        Some(result) => result,
    }
}

/// The volumes of these services that have a limit which the files do not give them. External ones are not the project's
/// to change.
pub fn needlessly_limited<'a>(
    project: &Project,
    services: impl Iterator<Item = &'a String>,
    catalogue: &Catalogue,
) -> Vec<String> {
    let all = &project.volumes;
    let is_limited =
        |name: &String| all.values().any(|it| it.name == *name && (it.is_external || it.size_bytes.is_some()));
    let mounted = services.flat_map(|service| &project.services[service].volumes).map(|mount| &all[&mount.volume].name);
    let mut lifted = catalogue.clone();
    let mut changes = |name: &String| {
        let limit =
            |catalogue: &Catalogue| (catalogue.sized.get(name).copied(), catalogue.volumes.get(name).map(|it| it.size));
        let before = limit(&lifted);
        lift_limit(&mut lifted, name).is_err() || limit(&lifted) != before
    };
    mounted.filter(|name| !is_limited(name) && changes(name)).cloned().collect()
}
