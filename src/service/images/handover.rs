//! Gives Docker the images that services have run. All calls block.

use std::collections::BTreeMap;

use anyhow::Context;
use lockstep_compose::{Project, PullPolicy, Service};
use lockstep_docker::client::{Container, Engine, Image};
use lockstep_hypervisor::output::print;
use lockstep_image::reference::{Reference, Version};
use lockstep_image::tree::{Kind, Tree};

use super::ran::Ran;
use super::{Images, moved};

/// Where secrets are mounted by default. Images have nothing there.
const SECRETS: &str = "/run/secrets";

/// One image, and the services that have run it.
struct Shared {
    image: Ran,
    services: Vec<String>,
    /// The ID under which Docker has it already.
    id: Option<String>,
    /// The name that it is to get in Docker. `None`: it has that already.
    new_name: Option<Reference>,
}

/// What Docker is to get. Finding that out changes nothing there.
pub struct Handover {
    images: Vec<Shared>,
    /// Where Docker's images will differ from what the services ran.
    pub warnings: Vec<String>,
}

/// What Docker has.
struct Docker<'a> {
    engine: &'a Engine,
    images: Vec<Image>,
    containers: Vec<Container>,
}

impl Docker<'_> {
    fn named(&self, name: &Reference) -> Option<&Image> {
        self.images.iter().find(|image| image.has_name(name))
    }

    fn read(&self, name: &Reference, image: &Image, images: &Images) -> anyhow::Result<Ran> {
        let files = self.engine.files_of(&image.id, images.store().roots().directory())?;
        Ok(Ran::whole(name.clone(), image.id.clone().try_into().ok(), files))
    }

    /// The image that is the same as this one. Digests differ between image stores, so it may have to read some.
    fn find(&self, project: &Project, wanted: &Shared, images: &Images) -> anyhow::Result<Option<&Image>> {
        let Ran { name, digest, .. } = &wanted.image;
        let mut candidates = self.named(name).into_iter().chain(&self.images);
        if let Some(image) = candidates.find(|image| digest.as_ref().is_some_and(|digest| image.has_digest(digest))) {
            return Ok(Some(image));
        }
        let is_own = |it: &&Container| it.service_in(&project.name).is_some_and(|own| wanted.has(own));
        let own = self
            .containers
            .iter()
            .filter(is_own)
            .filter_map(|it| self.images.iter().find(|image| image.id == it.image));
        let mut candidates = Vec::from_iter(own.chain(self.named(name)));
        candidates.dedup_by_key(|image| &image.id);
        for image in candidates {
            // An image that cannot be read, such as one for another platform, is another one.
            if let Ok(theirs) = self.read(name, image, images)
                && wanted.image.is_same(&theirs)?
            {
                return Ok(Some(image));
            }
        }
        Ok(None)
    }

    /// The image that a service without a VM would get: this computer's, or else Docker's, or else a new one.
    fn guess(&self, project: &Project, service: &Service, images: &mut Images) -> anyhow::Result<(Ran, &'static str)> {
        let name: Reference = service.image.parse()?;
        Ok(match (moved::stored(images.store(), project, service)?, self.named(&name)) {
            (Some(image), _) => (Ran::stored(name, &image, images.store())?, "lockstep has on this computer"),
            (None, Some(image)) => (self.read(&name, image, images)?, "Docker has"),
            (None, None) => (Ran::stored(name, &images.get(service)?, images.store())?, "was pulled or built just now"),
        })
    }
}

impl Shared {
    fn has(&self, service: &str) -> bool {
        self.services.iter().any(|own| own == service)
    }
}

impl Handover {
    /// Compares Docker's images with those that the enabled services `ran`.
    pub fn observe(
        engine: &Engine,
        project: &Project,
        mut ran: BTreeMap<String, Ran>,
        images: &mut Images,
    ) -> anyhow::Result<Self> {
        let docker = Docker { engine, images: engine.images()?, containers: engine.containers()? };
        let mut this = Handover { images: Vec::new(), warnings: Vec::new() };
        images.keep_moved(project);
        images.policy = Some(PullPolicy::Missing);
        let mut services = project.start_order(&[], true)?;
        // An image that has run gets its name before one that is guessed.
        services.sort_by_key(|service| !ran.contains_key(&service.name));
        for service @ Service { name, .. } in services {
            let mut add = || {
                let image = match ran.remove(name) {
                    Some(image) => image,
                    None => {
                        let same_name =
                            this.images.iter().find(|it| service.image.parse().as_ref() == Ok(&it.image.name));
                        let (image, origin) = match same_name {
                            Some(other) => (other.image.clone(), "another service has"),
                            None => docker.guess(project, service, images)?,
                        };
                        this.warnings.push(format!(
                            "`{name}` has no VM that tells which image it ran, so it gets the {} that {origin}",
                            image.name
                        ));
                        image
                    }
                };
                this.add(name, image)
            };
            add().with_context(|| format!("cannot read the image of `{name}`"))?;
        }
        for index in 0..this.images.len() {
            let service = this.images[index].services[0].clone();
            this.place(index, project, &docker, images)
                .with_context(|| format!("cannot read the image of `{service}`"))?;
        }
        Ok(this)
    }

    fn add(&mut self, service: &str, image: Ran) -> anyhow::Result<()> {
        for known in &mut self.images {
            if known.image.name == image.name && known.image.is_same(&image)? {
                known.image.complete_with(&image);
                known.services.push(service.into());
                return Ok(());
            }
        }
        self.images.push(Shared { image, services: vec![service.into()], id: None, new_name: None });
        Ok(())
    }

    /// Finds out how one of the images gets to Docker, and under which name.
    fn place(&mut self, index: usize, project: &Project, docker: &Docker, images: &Images) -> anyhow::Result<()> {
        let (earlier, [own, ..]) = self.images.split_at_mut(index) else { unreachable!("the index is in the list") };
        if (own.image.digest.is_none() || !own.image.covered.is_empty())
            && let Some(stored) = own.image.find_in(images.store())?
        {
            own.image = Ran::stored(own.image.name.clone(), &stored, images.store())?;
        }
        let (same, service, mut name) = (docker.find(project, own, images)?, &own.services[0], own.image.name.clone());
        own.id = same.map(|image| image.id.clone());
        let obstacle = match earlier.iter().find(|other| other.image.name == name) {
            Some(other) => Some(format!("in Docker, {name} will be the other image that `{}` ran", other.services[0])),
            None if same.is_some_and(|image| image.has_name(&name)) => return Ok(()),
            None if matches!(name.version, Version::Digest(_)) => {
                Some(format!("only a registry can give Docker {name}"))
            }
            None => None,
        };
        if let Some(obstacle) = obstacle {
            name.version = Version::Tag(format!("{:.60}-{service:.60}", project.name));
            self.warnings.push(format!("{obstacle}. To give `{service}` the image that it ran, write `image: {name}`"));
        }
        let is_affected = |it: &&Container| {
            it.config.image.parse().as_ref() == Ok(&name)
                && own.id.as_ref() != Some(&it.image)
                && !it.service_in(&project.name).is_some_and(|service| project.services.contains_key(service))
        };
        for Container { name: other, .. } in docker.containers.iter().filter(is_affected) {
            self.warnings.push(format!(
                "{name} becomes the image that `{service}` ran, also for `{other}` when that is created anew"
            ));
        }
        let covered = own.image.covered.iter().filter(|place| same.is_none() && !place.starts_with(SECRETS));
        let covered = Vec::from_iter(covered.map(|place| place.display().to_string()));
        if !covered.is_empty() {
            self.warnings.push(format!(
                "{name} is taken from the VM of `{service}`, so it lacks its own files below that service's mounts: {}",
                covered.join(", ")
            ));
        }
        own.new_name = Some(name);
        Ok(())
    }

    fn of(&self, service: &str) -> Option<&Shared> {
        self.images.iter().find(|image| image.has(service))
    }

    /// The files of a service's image.
    pub fn files_of(&self, service: &str) -> Option<&Tree> {
        Some(&self.of(service)?.image.files)
    }

    /// Whether a service's container has the image that the service ran. Otherwise Docker Compose replaces it.
    pub fn is_image_of(&self, service: &str, container: &Container) -> bool {
        self.of(service).is_some_and(|image| image.id.as_ref() == Some(&container.image))
    }

    /// The names that Docker is to get images for.
    pub fn new_names(&self) -> impl Iterator<Item = &Reference> {
        self.images.iter().filter_map(|image| image.new_name.as_ref())
    }

    /// The room that Docker needs for the images that it lacks: each as an archive, and unpacked.
    pub fn bytes(&self) -> anyhow::Result<u64> {
        let mut sum = 0;
        for Ran { files, .. } in self.images.iter().filter(|it| it.id.is_none()).map(|it| &it.image) {
            for id in std::collections::BTreeSet::from_iter(files.walk().map(|(_, id)| id)) {
                if let Kind::File(data) = &files.node(id).kind {
                    sum += 2 * data.open()?.0.next_multiple_of(4096);
                }
            }
        }
        Ok(sum)
    }

    /// Tags and loads the images.
    pub fn give(&self, engine: &Engine) -> anyhow::Result<()> {
        for Shared { image, services, id, new_name } in &self.images {
            let Some(name) = new_name.as_ref().map(Reference::to_string) else { continue };
            let given = match id {
                Some(id) => engine.order(&["tag", id, &name]).map(drop),
                None => engine.load(&name, &image.layer(), &image.config()?),
            };
            given.with_context(|| format!("cannot give Docker the image of `{}`", services[0]))?;
            print(&format!("image {name}: given to Docker\n"))?;
        }
        Ok(())
    }
}
