//! Takes the services' images from Docker, and gives them back. All calls block.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use indicatif::HumanBytes;
use lockstep_cluster::local_system::invocation::docker_compose;
use lockstep_compose::{Project, PullPolicy, Service};
use lockstep_docker::client::{Engine, Image};
use lockstep_hypervisor::output::print;
use lockstep_image::container::CONFIG;
use lockstep_image::oci::Digest;
use lockstep_image::reference::{Reference, Version};
use lockstep_image::store::Pulled;
use lockstep_image::tree::{Kind, Tree};
use lockstep_service::images::Images;
use lockstep_store::space::FileSystem;

use super::containers::Containers;
use super::places::Slot;

fn has_name(image: &Image, name: &Reference) -> bool {
    image.repo_tags.iter().chain(&image.repo_digests).any(|text| text.parse().as_ref() == Ok(name))
}

fn files_of(images: &Images, image: &Pulled) -> anyhow::Result<Tree> {
    Ok(lockstep_machine::image::open(&images.store().roots().path(image.root))?.1)
}

/// The ID of the image that a service runs in Docker, or would run.
fn id_in_docker(
    project: &Project,
    service: &Service,
    own: &Containers,
    known: &[Image],
) -> anyhow::Result<Option<String>> {
    let name: Reference = service.image.parse()?;
    let Some(container) = own.get(&service.name) else {
        // Compose 1 has named a built image so.
        let former = service.build.as_ref().and_then(|_| format!("{}_{}", project.name, service.name).parse().ok());
        let tagged = [name].into_iter().chain(former).find_map(|name| known.iter().find(|it| has_name(it, &name)));
        let Service { name, image, .. } = service;
        match tagged {
            Some(_) => note!("`{name}` has no container in Docker, so it gets the image that is {image} there now"),
            None => note!("Docker has neither a container nor an image of `{name}`"),
        }
        return Ok(tagged.map(|image| image.id.clone()));
    };
    let ran = &container.config.image;
    ensure!(
        service.build.is_some() || ran.starts_with("sha256:") || ran.parse() == Ok(name),
        "the files name {}, but its container runs {ran}. Make them agree first: {} up -d",
        service.image,
        docker_compose()
    );
    Ok(Some(container.image.clone()))
}

/// Gives the services the images that Docker has for them. Returns whether there are any.
pub fn take(engine: &Engine, project: &Project, own: &Containers, images: &Images) -> anyhow::Result<bool> {
    let (known, mut has_any) = (engine.images()?, false);
    for service in project.services.values() {
        let take = || {
            let Some(id) = id_in_docker(project, service, own, &known)? else { return Ok(false) };
            let digest = Digest::try_from(id.clone()).map_err(|why| anyhow!(why))?;
            let short = digest.short().to_owned();
            images.adopt(service, digest, |archive| {
                let directory = images.store().roots().directory().to_owned();
                // The archive, and the root image.
                let needed = known.iter().find(|it| it.id == id).map_or(0, |it| 2 * it.size);
                let (place, free) = (directory.display(), FileSystem::of(&directory)?.free);
                ensure!(
                    needed <= free,
                    "its image needs {} in {place}, which has {}",
                    HumanBytes(needed),
                    HumanBytes(free)
                );
                engine.order(&["save", "--output", archive.to_str().context("a path is not UTF-8")?, &id]).map(drop)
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

/// The image that a service's VM has.
pub struct Running {
    pub name: String,
    /// The image's name with its digest, if the VM's record has that.
    pub pinned: Option<String>,
}

/// Gives Docker the services' images under their names, and returns the slots of those.
pub(crate) fn give(
    engine: &Engine,
    project: &Project,
    running: &BTreeMap<String, Running>,
    images: &mut Images,
) -> anyhow::Result<Vec<Slot>> {
    let (known, mut given, mut slots) = (engine.images()?, BTreeMap::new(), Vec::new());
    images.keep_moved(project);
    images.policy = Some(PullPolicy::Missing);
    for service in project.start_order(&[], true)? {
        let mut give = || {
            let (running, mut wanted) = (running.get(&service.name), service.clone());
            let name: Reference = running.map_or(&service.image, |it| &it.name).parse()?;
            let pinned = running.and_then(|it| it.pinned.clone());
            wanted.build = wanted.build.filter(|_| pinned.is_none());
            wanted.image = pinned.unwrap_or_else(|| name.to_string());
            if let Ok(Reference { version: Version::Digest(id), .. }) = wanted.image.parse()
                && known.iter().any(|it| it.id == id.to_string())
            {
                // Another computer may have moved it in.
                let save =
                    |archive: &Path| engine.order(&["save", "--output", &archive.to_string_lossy(), &id.to_string()]);
                if images.store().find(&wanted.image.parse()?)?.is_none() {
                    images.adopt(&wanted, id.clone(), |archive| save(archive).map(drop))?;
                }
            }
            let image = images.get(&wanted)?;
            let files = files_of(images, &image)?;
            slots.extend(Slot::of_service(project, service, &files)?);
            match given.get(&name.to_string()) {
                // Docker can pull that very image, and cannot tag one so.
                _ if matches!(name.version, Version::Digest(_)) => {}
                Some(digest) if *digest == image.digest => {}
                Some(_) => note!("warning: `{}` gets another service's {name}: a tag has one image", service.name),
                None => give_one(engine, &known, &name, &image.digest, files, images.store().roots().directory())?,
            }
            given.entry(name.to_string()).or_insert(image.digest);
            anyhow::Ok(())
        };
        give().with_context(|| format!("cannot give Docker the image of `{}`", service.name))?;
    }
    Ok(slots)
}

fn give_one(
    engine: &Engine,
    known: &[Image],
    name: &Reference,
    digest: &Digest,
    mut files: Tree,
    scratch: &Path,
) -> anyhow::Result<()> {
    let digest = digest.to_string();
    match known.iter().find(|it| it.id == digest || it.repo_digests.iter().any(|name| name.ends_with(&digest))) {
        Some(same) if has_name(same, name) => return Ok(()),
        Some(same) => engine.order(&["tag", &same.id, &name.to_string()]).map(drop)?,
        None => {
            let config = match files.resolve(Path::new(CONFIG)).map(|id| &files.node(id).kind) {
                Some(Kind::File(data)) => serde_json::from_reader(data.open()?.1)?,
                _ => serde_json::json!({}),
            };
            Path::new(CONFIG).parent().into_iter().for_each(|own| files.remove(own));
            engine.load(&name.to_string(), &files, &config, scratch)?;
        }
    }
    Ok(print(&format!("image {name}: given to Docker\n"))?)
}
