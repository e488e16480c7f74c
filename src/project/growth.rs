//! Lets a volume grow by itself again once the files no longer give it a size.

use lockstep_compose::Service;
use lockstep_store::catalogue::{Catalogue, CatalogueError, Known, SizedBy};
use lockstep_store::growth::INITIAL_BYTES;

use super::Stack;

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

impl Stack<'_> {
    /// For the volumes of these services. External ones are not the project's to change.
    pub(super) async fn lift_limits(&self, services: &[&Service]) -> anyhow::Result<()> {
        let all = &self.project.volumes;
        let is_limited =
            |name: &String| all.values().any(|it| it.name == *name && (it.is_external || it.size_bytes.is_some()));
        let mounted = services.iter().flat_map(|service| &service.volumes).map(|mount| all[&mount.volume].name.clone());
        let names = Vec::from_iter(mounted.filter(|name| !is_limited(name)));
        if names.is_empty() {
            return Ok(());
        }
        let known = Known::unread(lockstep_arbiter::catalogue::over(self.managed.writer.sessions.clone()));
        Ok(known.change(move |new| names.iter().try_for_each(|name| lift_limit(&mut new.catalogue, name))).await?)
    }
}
