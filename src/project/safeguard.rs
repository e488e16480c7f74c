//! Takes the project's snapshot before `up`, `start`, `restart` or `run` lets a new version get at its data.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_backup::safeguard::{Safeguard, cause};
use lockstep_backup::snapshots::{Cause, Settings};
use lockstep_compose::Service;
use lockstep_image::reference::Reference;
use lockstep_image::store::Pulled;
use lockstep_service::images::{Images, moved};
use lockstep_spec::VmSpec;
use lockstep_spec::root_files::{ProgramRoot, add_host_files};

use super::Stack;
use super::host_files::{leave_out_seeds, take_sources};

impl Stack<'_> {
    pub(super) fn declared_volumes(&self) -> BTreeSet<String> {
        let of_files = self.project.kept_files().map(|file| file.volume.to_owned());
        self.project.volumes.values().map(|volume| volume.name.clone()).chain(of_files).collect()
    }

    pub(super) async fn begin_safeguard(&self, is_enabled: bool) -> Option<Safeguard> {
        let mut safeguard = Safeguard::begin(&self.managed, self.owner(), is_enabled).await?;
        safeguard.more_volumes = self.declared_volumes();
        Some(safeguard)
    }

    /// The services whose update a command of `service` may prepare.
    pub(super) async fn awaiting_update(&self, service: &str, images: &Images) -> BTreeSet<String> {
        let Some(safeguard) = self.begin_safeguard(true).await else { return BTreeSet::new() };
        self.outdated(&safeguard.before, service, images).await.into_keys().collect()
    }

    /// A command of `service` is about to run. If that is a new version, the update begins now, because the command may
    /// be its migration. It is pending until `up` has started the outdated services.
    pub(super) async fn before_command(&self, service: &str, images: &Images) {
        let Some(mut safeguard) = self.begin_safeguard(true).await else { return };
        let outdated = self.outdated(&safeguard.before, service, images).await;
        let Some(&cause) = outdated.values().max() else { return };
        safeguard.postponed = outdated.into_keys().collect();
        let news_for = async |other: &Settings| self.outdated(other, service, images).await.into_values().max();
        Box::pin(safeguard.before_update(cause, news_for)).await;
    }

    /// Whether the project has a newer version of `service` than the `saved` VMs. A tool that has no VM may migrate the
    /// data of any service, so then all count.
    async fn outdated(&self, saved: &Settings, service: &str, images: &Images) -> BTreeMap<String, Cause> {
        let mut all = BTreeMap::new();
        for spec in saved.vms.values().map(|vm| &vm.spec) {
            for root in ProgramRoot::all(spec).unwrap_or_default() {
                all.extend(root.service.clone().map(|name| (name, (spec, root))));
            }
        }
        if all.contains_key(service) {
            all.retain(|name, _| name == service);
        }
        let mut outdated = BTreeMap::new();
        for (name, (spec, root)) in all {
            let Some(service) = self.project.services.get(&name) else { continue };
            let cause = Box::pin(self.news_of(service, spec, root, images)).await.unwrap_or(Some(Cause::Image));
            outdated.extend(cause.map(|cause| (name, cause)));
        }
        outdated
    }

    /// What `up` would bring to a service that has this `root` in `spec`. It pulls and builds nothing.
    async fn news_of(
        &self,
        service: &Service,
        spec: &VmSpec,
        mut root: ProgramRoot,
        images: &Images,
    ) -> anyhow::Result<Option<Cause>> {
        let (name, origin) = (service.image.parse::<Reference>()?, spec.origin());
        let pulled = moved::stored(images.store(), self.project, service)?;
        let has_other_image = match (pulled.as_ref().and_then(Pulled::pinned), origin) {
            (Some(pinned), Some(origin)) => pinned.to_string() != *origin,
            (Some(_), None) => false,
            (None, _) => {
                let mut named = spec.guest.iter().flat_map(|guest| guest.image_names());
                !named.any(|(own, image)| own.is_none_or(|own| own == service.name) && image == name.to_string())
            }
        };
        leave_out_seeds(&mut root);
        // In a pod, only the files tell which image it has.
        let candidate = pulled.filter(|_| origin.is_none());
        if has_other_image || (candidate.is_none() && root.mounts.host.is_empty()) {
            return Ok(has_other_image.then_some(Cause::Image));
        }
        let old = root.files(&lockstep_operations::roots::files_of(&*self.managed.view()?, spec).await?)?;
        let mut new = match &candidate {
            Some(pulled) => lockstep_machine::image::open(&images.store().roots().path(pulled.root))?.1,
            None => old.clone(),
        };
        take_sources(self.project, service, &mut root)?;
        add_host_files(&mut new, &root.mounts, &root.covered)?;
        Ok(cause::in_program([&root, &root], [old, new], candidate.is_none())?)
    }
}
