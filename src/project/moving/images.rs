//! Takes the services' images from Docker, and finds those that they have run in lockstep.

use std::collections::BTreeMap;

use anyhow::{Context, anyhow, ensure};
use indicatif::HumanBytes;
use lockstep_cluster::local_system::invocation::docker_compose;
use lockstep_cluster::state::View;
use lockstep_compose::{Project, Service};
use lockstep_docker::client::{Engine, Image};
use lockstep_hypervisor::output::print;
use lockstep_image::oci::Digest;
use lockstep_image::reference::Reference;
use lockstep_image::store::{Pulled, Store};
use lockstep_image::tree::Tree;
use lockstep_plan::services_of;
use lockstep_service::images::Images;
use lockstep_service::images::ran::Ran;
use lockstep_store::space::FileSystem;

use super::containers::Containers;
use super::places::Slot;

fn files_of(images: &Images, image: &Pulled) -> anyhow::Result<Tree> {
    Ok(lockstep_machine::image::open(&images.store().roots().path(image.root))?.1)
}

/// The image that a service runs in Docker, or would run.
fn in_docker<'a>(
    engine: &Engine,
    project: &Project,
    service: &Service,
    own: &Containers,
    known: &'a [Image],
) -> anyhow::Result<Option<&'a Image>> {
    let name: Reference = service.image.parse()?;
    let Some(container) = own.get(&service.name) else {
        // Compose 1 has named a built image so.
        let former = service.build.as_ref().and_then(|_| format!("{}_{}", project.name, service.name).parse().ok());
        let tagged = [name].into_iter().chain(former).find_map(|name| known.iter().find(|it| it.has_name(&name)));
        let Service { name, image, .. } = service;
        match tagged {
            Some(_) => note!("`{name}` has no container in Docker, so it gets the image that is {image} there now"),
            None => note!("Docker has neither a container nor an image of `{name}`"),
        }
        return Ok(tagged);
    };
    let ran = &container.config.image;
    ensure!(
        service.build.is_some() || ran.starts_with("sha256:") || ran.parse() == Ok(name),
        "the files name {}, but its container runs {ran}. Make them agree first: {} up -d",
        service.image,
        docker_compose()
    );
    engine.image_of(container, known)?.map(Some).with_context(|| {
        format!(
            "Docker no longer has the image that its container runs. First give that the image which is {} now: \
             {} up -d --force-recreate {}",
            service.image,
            docker_compose(),
            service.name
        )
    })
}

/// Gives the services the images that Docker has for them. Returns whether there are any. It blocks.
pub fn take(engine: &Engine, project: &Project, own: &Containers, images: &Images) -> anyhow::Result<bool> {
    let (known, mut has_any) = (engine.images()?, false);
    for service in project.services.values() {
        let take = || {
            let Some(image) = in_docker(engine, project, service, own, &known)? else { return Ok(false) };
            let digest = Digest::try_from(image.id.clone()).map_err(|why| anyhow!(why))?;
            let short = digest.short().to_owned();
            images.adopt(service, digest, |directory| {
                // The archive, its layers if they are packed, and the root image.
                let unpacked = engine.unpacked_bytes(image);
                let needed =
                    image.size.saturating_add(unpacked.saturating_mul(if unpacked > image.size { 2 } else { 1 }));
                let (place, free) = (directory.display(), FileSystem::of(directory)?.free);
                ensure!(
                    needed <= free,
                    "its image needs {} in {place}, which has {}",
                    HumanBytes(needed),
                    HumanBytes(free)
                );
                engine.files_of(&image.id, directory)
            })?;
            print(&format!("{}: takes {} ({short}) from Docker\n", service.name, service.image))?;
            anyhow::Ok(true)
        };
        has_any |= take().with_context(|| format!("service `{}`", service.name))?;
    }
    Ok(has_any)
}

/// The slots of all services, which get their images if they lack them.
pub(crate) fn slots(project: &Project, images: &mut Images) -> anyhow::Result<Vec<Slot>> {
    let (mut services, mut slots) = (project.start_order(&[], true)?, Vec::new());
    // One service may use the image that another builds.
    services.sort_by_key(|service| service.build.is_none());
    for service in services {
        let image = images.get(service).with_context(|| format!("service `{}`", service.name))?;
        slots.extend(Slot::of_service(project, service, &files_of(images, &image)?)?);
    }
    Ok(slots)
}

/// The images that the VMs of the enabled services have, by service.
pub(crate) async fn ran(project: &Project, view: &View, store: &Store) -> anyhow::Result<BTreeMap<String, Ran>> {
    let mut all = BTreeMap::new();
    for (name, vm) in &view.vms {
        let is_enabled = services_of(project, vm).iter().any(|service| project.services.contains_key(service));
        if let Some(spec) = vm.spec.as_ref().filter(|_| is_enabled) {
            all.extend(
                Ran::in_vm(view, &spec.is, store)
                    .await
                    .with_context(|| format!("cannot read the image of `{name}`"))?,
            );
        }
    }
    Ok(all)
}
