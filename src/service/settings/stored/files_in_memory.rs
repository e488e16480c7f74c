//! Release 0.8 has kept mounted files in the guest's memory. A VM that it has booted gets their volumes when something
//! else boots it.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, bail};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::Project;
use lockstep_image::reference::Reference;
use lockstep_image::store::Pulled;
use lockstep_operations::orders::Managed;
use lockstep_operations::protect::{Change, Mode, Request};
use lockstep_spec::VmSpec;
use lockstep_spec::disk::Disk;
use lockstep_spec::program::Program;

use crate::settings::Settings;
use crate::settings::kept_files::{add_volumes, share_of, volumes_of};

/// Adds the volumes for a project's files to a VM that has none, and changes nothing else.
struct KeepFiles<'a>(&'a Project);

impl Change for KeepFiles<'_> {
    fn apply(&self, spec: &mut VmSpec) -> anyhow::Result<()> {
        let program = &mut Arc::make_mut(&mut spec.guest.as_mut().context("it has no guest")?.options).program;
        if !volumes_of(program).is_empty() {
            return Ok(());
        }
        let keep = |service: &str, program: &mut Program| {
            let files = self.0.services.get(service).into_iter().flat_map(|service| &service.files);
            let mounted = files.filter(|file| program.volumes.iter().any(|it| it.mount().place() == file.target));
            program.kept_files = mounted.filter_map(share_of).collect();
        };
        match program.own_service().filter(|_| program.containers.is_empty()).cloned() {
            Some(service) => keep(&service.name, program),
            None => program.containers.iter_mut().for_each(|it| keep(&it.name, &mut it.program)),
        }
        add_volumes(program)?;
        spec.disk = Disk::replicated(&program.mounts()?.named);
        Ok(())
    }

    fn pull(&self, name: &Reference) -> anyhow::Result<(Pulled, PathBuf)> {
        bail!("{name} would have to be pulled")
    }
}

/// Lets the next boot of a VM have the volumes for its files. The missing ones are created.
pub async fn keep_files_from_next_boot(project: &Project, managed: &Managed, vm: &str) -> anyhow::Result<()> {
    let (change, mut next) = (KeepFiles(project), managed.specified(vm)?.0.is.at_next_boot());
    change.apply(&mut next)?;
    let (names, mut request) = (volumes_of(next.program()), Request::new(vm, Mode::NextBoot, &change));
    request.mounts.named = next.program().mounts()?.named;
    request.mounts.named.retain(|volume| names.contains(&volume.name));
    managed.write(async |managed| request.write(managed).await).await?;
    managed.renewed().await
}

impl Settings<'_> {
    /// The next settings of its VM, if that runs.
    fn running_record(&self, managed: &Managed) -> anyhow::Result<Option<VmSpec>> {
        let view = managed.view()?;
        let vm = view.vms.get(&self.vm).filter(|vm| !vm.stays_down());
        Ok(vm.and_then(|vm| Some(vm.spec.as_ref()?.is.at_next_boot())))
    }

    /// Leaves the volumes for its files out if its VM runs without any, so that the other settings can be compared.
    pub fn withhold_file_volumes(&mut self, managed: &Managed) -> anyhow::Result<()> {
        let old = self.running_record(managed)?;
        if !self.file_volumes().is_empty() && old.is_some_and(|old| volumes_of(old.program()).is_empty()) {
            self.withheld = Some(self.launch.options.program.clone());
            self.drop_file_volumes();
        }
        Ok(())
    }

    /// Adds them again if the VM boots anyway.
    pub async fn grant_file_volumes_at_boot(&mut self, managed: &Managed, is_recreated: bool) -> anyhow::Result<()> {
        let Some(whole) = self.withheld.take() else { return Ok(()) };
        let boots = match self.running_record(managed)? {
            Some(old) if !is_recreated => {
                // Release 0.4 has left out the volumes of a service's image.
                let without = if self.assembled.is_none() { self.without_image_volumes() } else { self.clone() };
                self.request(Mode::NextBoot)?.needs_boot(managed, &old).await?
                    && without.request(Mode::NextBoot)?.needs_boot(managed, &old).await?
            }
            Some(_) | None => true,
        };
        let program = &mut self.launch.options.program;
        if boots {
            program.kept_files = whole.kept_files;
            for (container, whole) in program.containers.iter_mut().zip(whole.containers) {
                container.program.kept_files = whole.program.kept_files;
            }
            return add_volumes(program);
        }
        let services = match &whole.containers[..] {
            [] => self.service.name.clone(),
            all => Vec::from_iter(all.iter().map(|container| container.name.as_str())).join(" "),
        };
        note!(
            "warning: `{}` still has its writable mounted files in memory, where a crash loses their changes. They get \
             volumes, with those changes, at its next update, or with: {COMPOSE} up -d --force-recreate {services}",
            self.vm
        );
        Ok(())
    }
}
