//! Reads a project from the cluster's files, and gives this computer the images that its services run.

use std::path::Path;

use anyhow::Context;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_backup::files::{Checkout, StoredFiles, StoredImages};
use lockstep_compose::{Project, Source};
use lockstep_hypervisor::process::runtime;
use lockstep_operations::lone;
use lockstep_operations::orders::Managed;
use lockstep_service::images::Images;

/// Runs `work` in the cluster. `None`: this machine is in none, and has never run a project.
fn in_cluster<T>(
    arbiter: Option<&ArbiterUri>,
    work: impl AsyncFnOnce(&Managed) -> anyhow::Result<Option<T>>,
) -> anyhow::Result<Option<T>> {
    runtime()?.block_on(async {
        match arbiter {
            Some(arbiter) => work(&Managed::open(arbiter).await?).await,
            None if lone::is_used() => lone::within(work).await,
            None => Ok(None),
        }
    })
}

/// What reads the cluster's files of a project as a command has `asked`. `None`: it has none. Only a command that
/// `creates_services` needs all mounts.
pub fn stored_source(
    arbiter: Option<&ArbiterUri>,
    name: &str,
    asked: &Source,
    creates_services: bool,
) -> anyhow::Result<Option<Source>> {
    in_cluster(arbiter, async |managed| match StoredFiles::read(managed, name).await? {
        Some(files) if creates_services => files.source_with_mounts(managed, asked).await.map(Some),
        files => files.map(|files| files.source(asked)).transpose(),
    })
}

/// The error for a project of which there are no files.
pub fn missing(name: &str) -> String {
    format!("the cluster has no files of `{name}`: `up` in the project's folder stores them")
}

/// Writes the cluster's files of a project into a new folder.
pub fn check_out(arbiter: Option<&ArbiterUri>, name: &str, to: &Path) -> anyhow::Result<Checkout> {
    let written = in_cluster(arbiter, async |managed| match StoredFiles::read(managed, name).await? {
        Some(files) => files.check_out(managed, to).await.map(Some),
        None => Ok(None),
    });
    written?.with_context(|| missing(name))
}

/// Gives this computer the images that the project's services have in the cluster, unless it has got others for them
/// since. So a service keeps its image on whichever computer a command runs.
pub fn provide_images(project: &Project, arbiter: Option<&ArbiterUri>, images: &mut Images) -> anyhow::Result<()> {
    images.for_project(project);
    if project.is_stored() {
        images.builds = Some(false);
    }
    let provide = async |managed: &Managed| {
        let stored = match StoredImages::read(managed, project).await {
            Ok(Some(stored)) => stored,
            Err(error) if project.is_stored() => return Err(error),
            // `up` in a folder replaces what cannot be read.
            Ok(None) | Err(_) => return Ok(None),
        };
        for service in project.services.values() {
            let Some((digest, since)) = stored.of(service) else { continue };
            if !images.lacks(service, digest, since, project.is_stored())? {
                continue;
            }
            let (name, _held) = (&service.name, images.store().hold()?);
            match stored.extract(managed, service, images.store()).await.with_context(|| format!("service `{name}`"))? {
                Some(image) => images.keep(service, image)?,
                None => {
                    note!("no VM or snapshot has the last image of `{name}`, so it gets what {} is now", service.image)
                }
            }
        }
        Ok(Some(()))
    };
    in_cluster(arbiter, provide).map(drop)
}
