//! The images that services have brought from Docker or from the cluster. Each is stored under a tag of its service's own, because the
//! same tag may mean another image to another project.

use std::path::Path;
use std::time::SystemTime;

use anyhow::Context;
use lockstep_compose::{Project, PullPolicy, Service};
use lockstep_image::oci::Digest;
use lockstep_image::reference::{Reference, Version};
use lockstep_image::store::{Pulled, Store};
use lockstep_image::tree::Tree;
use xxhash_rust::xxh3::xxh3_64;

use super::Images;

/// Whose images a command gets.
#[derive(Default)]
pub(super) struct Moved {
    project: Option<String>,
    /// Whether they stay whatever the `pull_policy` is.
    are_kept: bool,
    /// The name of a one-off container, and the service whose image it has.
    one_off: Option<(String, String)>,
}

fn moved_name(project: &str, service: &str, name: Reference) -> Reference {
    let hash = xxh3_64(format!("{project}/{service}/{name}").as_bytes()) as u32;
    Reference { version: Version::Tag(format!("moved-{project:.64}-{hash:08x}")), ..name }
}

/// The image that a service gets if nothing is pulled or built.
pub fn stored(store: &Store, project: &Project, service: &Service) -> anyhow::Result<Option<Pulled>> {
    stored_as(store, &project.name, &service.name, service.image.parse()?)
}

/// Like `stored`, for a service whose image has this name.
pub fn stored_as(store: &Store, project: &str, service: &str, name: Reference) -> anyhow::Result<Option<Pulled>> {
    Ok(match store.find(&moved_name(project, service, name.clone()))? {
        Some(moved) => Some(Pulled { name: name.to_string(), ..moved }),
        None => store.find(&name)?,
    })
}

impl Images {
    /// Lets this project's services keep the images that they have brought.
    pub fn for_project(&mut self, project: &Project) {
        self.moved.project = Some(project.name.clone());
    }

    /// Lets this project's services keep the images that they have brought, even if their policies ask for others.
    pub fn keep_moved(&mut self, project: &Project) {
        self.moved = Moved { project: Some(project.name.clone()), are_kept: true, one_off: None };
    }

    /// Gives a one-off container the image that its service has brought.
    pub fn for_one_off(&mut self, container: &str, service: &str) {
        self.moved.one_off = Some((container.into(), service.into()));
    }

    fn moved_name(&self, service: &Service) -> anyhow::Result<Option<Reference>> {
        let name: Reference = service.image.parse()?;
        let one_off = self.moved.one_off.as_ref().filter(|(container, _)| *container == service.name);
        let owner = one_off.map_or(&service.name, |(_, owner)| owner);
        Ok(self.moved.project.as_ref().map(|project| moved_name(project, owner, name)))
    }

    /// The image of a service.
    pub fn get(&mut self, service: &Service) -> anyhow::Result<Pulled> {
        let Some(own_name) = self.moved_name(service)? else { return self.fetch(service) };
        let Some(moved) = self.store.find(&own_name)? else { return self.fetch(service) };
        let (name, policy) =
            (service.image.parse::<Reference>()?.to_string(), self.policy.unwrap_or(service.pull_policy));
        let is_built = service.build.is_some() && self.builds.unwrap_or(policy == PullPolicy::Build);
        if self.moved.are_kept || !(is_built || policy == PullPolicy::Always || self.fresh.contains(&name)) {
            return Ok(Pulled { name, ..moved });
        }
        let image = self.fetch(service)?;
        // A rollback may need it.
        self.store.add(&Pulled { name: moved.pinned().context("its name is damaged")?.to_string(), ..moved })?;
        self.store.remove(&own_name)?;
        Ok(image)
    }

    /// Whether a service would miss the image with this `digest`, which the cluster has given it at the time `since`. It
    /// does not if this computer has got another one later, or the command gets one anyway. `only_own`: a tag that was
    /// not pulled for this service does not count.
    pub fn lacks(&self, service: &Service, digest: &Digest, since: SystemTime, only_own: bool) -> anyhow::Result<bool> {
        let policy = self.policy.unwrap_or(service.pull_policy);
        if policy == PullPolicy::Always || service.build.is_some() && self.builds.unwrap_or(policy == PullPolicy::Build)
        {
            return Ok(false);
        }
        let own = self.moved_name(service)?.map(|name| self.store.added(&name)).transpose()?.flatten();
        let may_be_newer = own.is_some() || !only_own;
        let known = if own.is_some() { own } else { self.store.added(&service.image.parse()?)? };
        Ok(known.is_none_or(|(image, time)| image.digest != *digest && !(may_be_newer && time > since)))
    }

    /// Gives a service an image of the store, whatever its tag means to others.
    pub fn keep(&self, service: &Service, image: Pulled) -> anyhow::Result<()> {
        let own_name = self.moved_name(service)?.context("the images are of no project")?;
        self.store.add(&Pulled { name: own_name.to_string(), ..image })
    }

    /// Gives a service the image with this ID. If the store lacks it, `read` gets its files, with a directory for
    /// temporary ones.
    pub fn adopt(
        &self,
        service: &Service,
        id: Digest,
        read: impl FnOnce(&Path) -> anyhow::Result<Tree>,
    ) -> anyhow::Result<()> {
        let own_name = self.moved_name(service)?.context("the images are of no project")?;
        let image = match self.store.find(&Reference { version: Version::Digest(id.clone()), ..own_name.clone() })? {
            Some(known) => Pulled { name: own_name.to_string(), ..known },
            None => self.store.import_files(&own_name, id, &read(self.store.roots().directory())?)?,
        };
        self.store.add(&image)?;
        // For the commands that know an image only by its name.
        let name: Reference = service.image.parse()?;
        if self.store.find(&name)?.is_none() && matches!(name.version, Version::Tag(_)) {
            self.store.add(&Pulled { name: name.to_string(), ..image })?;
        }
        Ok(())
    }
}
