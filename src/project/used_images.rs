//! The images that the services' VMs have. A tag may have moved since they were created.

use anyhow::Context;
use lockstep_image::reference::{Reference, Version};
use lockstep_image::store::{Pulled, Store};
use lockstep_service::images::ran::Ran;
use lockstep_service::names::own_name;
use serde::Serialize;

use super::Stack;

/// The image of a service. The names in JSON are Docker's.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct UsedImage {
    /// The image's digest. `None`: the service shares a VM, and this computer does not have the image.
    #[serde(rename = "ID")]
    pub id: Option<String>,
    /// The name of the VM that the service has, or would have alone.
    pub container_name: String,
    /// The image's name without the tag.
    pub repository: String,
    /// Empty if a digest names it.
    pub tag: String,
    /// There is only one.
    pub platform: &'static str,
    /// The bytes of its root image, if they are known.
    pub size: Option<u64>,
    /// When it was built, as RFC 3339, if this computer has its configuration.
    pub created: Option<String>,
}

fn created(store: &Store, image: &Pulled) -> Option<String> {
    let config: serde_json::Value =
        serde_json::from_slice(&std::fs::read(store.blob(image.blobs.first()?)).ok()?).ok()?;
    Some(config["created"].as_str()?.into())
}

impl Stack<'_> {
    /// The images of the `named` services that have VMs, or of all.
    pub(super) async fn images_of_vms(&self, named: &[String]) -> anyhow::Result<Vec<UsedImage>> {
        let (store, mut used) = (Store::open()?, Vec::new());
        for (vm, service) in self.vms(named)? {
            let spec = self.managed.specified(&vm)?.0.is;
            let guest = spec.guest.as_ref().with_context(|| format!("`{vm}` has no guest"))?;
            let mut names = guest.image_names().into_iter();
            // Its pod gets it at the next boot.
            let Some((member, name)) = names.find(|(own, _)| own.as_ref().is_none_or(|own| *own == service)) else {
                continue;
            };
            let name: Reference = name.parse()?;
            let is_related = |image: &Pulled| {
                image.pinned().is_some_and(|it| (&it.registry, &it.repository) == (&name.registry, &name.repository))
            };
            let related = Vec::from_iter(store.list()?.into_iter().filter(is_related));
            let (id, image) = if member.is_none() {
                let id = spec.origin().and_then(|origin| Some(origin.split_once('@')?.1.to_owned()));
                (id.clone(), related.into_iter().find(|image| Some(image.digest.to_string()) == id))
            } else if related.is_empty() {
                (None, None)
            } else {
                // A pod's record has no digests, so its files tell.
                let ran = Ran::in_vm(&*self.managed.view()?, &spec, &store).await?.remove(&service);
                let image = ran.map(|ran| ran.find_in(&store)).transpose()?.flatten();
                (image.as_ref().map(|image| image.digest.to_string()), image)
            };
            let text = name.to_string();
            let (repository, tag) = match &name.version {
                Version::Tag(_) => text.rsplit_once(':').unwrap_or((&text, "")),
                Version::Digest(_) => (text.split('@').next().unwrap_or_default(), ""),
            };
            let of_vm = guest.image.as_ref().filter(|_| member.is_none()).map(|image| image.id.bytes);
            let declared = self.project.services.get(&service).map(|service| own_name(self.project, service));
            used.push(UsedImage {
                id,
                container_name: if member.is_none() {
                    vm
                } else {
                    declared.unwrap_or(format!("{}-{service}", self.project.name))
                },
                repository: repository.into(),
                tag: tag.into(),
                platform: "linux/amd64",
                size: image.as_ref().map(|image| image.root.bytes).or(of_vm),
                created: image.and_then(|image| created(&store, &image)),
            });
        }
        used.sort_by(|one, other| one.container_name.cmp(&other.container_name));
        Ok(used)
    }
}
