//! Lets a volume grow by itself again once the files no longer give it a size.

use lockstep_compose::Project;
use lockstep_operations::orders::Managed;
use lockstep_store::catalogue::{Catalogue, CatalogueError, Known, SizedBy};
use lockstep_store::growth::INITIAL_BYTES;

fn lift_limit(catalogue: &mut Catalogue, name: &str) -> Result<(), CatalogueError> {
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
pub(crate) fn needlessly_limited<'a>(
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

pub(crate) async fn lift_limits(managed: &Managed, names: Vec<String>) -> anyhow::Result<()> {
    let known = Known::unread(lockstep_arbiter::catalogue::over(managed.writer.sessions.clone()));
    Ok(known.change(move |new| names.iter().try_for_each(|name| lift_limit(&mut new.catalogue, name))).await?)
}
