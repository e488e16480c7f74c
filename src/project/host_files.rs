//! Gives a service that starts again the host's files as they are now, as a bind mount would. Its settings stay.

use std::path::PathBuf;

use anyhow::{Context, bail};
use lockstep_backup::files::Update;
use lockstep_compose::{Project, Service};
use lockstep_image::reference::Reference;
use lockstep_image::roots::RootId;
use lockstep_image::store::Pulled;
use lockstep_image::tree::{ROOT, Tree};
use lockstep_operations::protect;
use lockstep_operations::protect::{Change, Mode, Request};
use lockstep_operations::roots::{first_difference, root_here};
use lockstep_service::settings::source_of;
use lockstep_spec::root_files::{ProgramRoot, add_host_files, private_image};
use lockstep_spec::{Image, VmSpec};

use super::Stack;

/// New copies of the host's files for a VM.
pub(crate) struct Renewal {
    /// The root image that has the old ones.
    image: Image,
    files: Tree,
    /// One that has changed.
    pub path: PathBuf,
    /// The services whose files have changed.
    pub services: Vec<String>,
}

/// Replaces the root image `old`.
struct NewRoot {
    old: RootId,
    new: RootId,
}

impl Change for NewRoot {
    fn apply(&self, spec: &mut VmSpec) -> anyhow::Result<()> {
        let image = spec.guest.as_mut().and_then(|guest| guest.image.as_mut());
        let image = image.filter(|image| [self.old, self.new].contains(&image.id));
        image.context("another command has changed its image")?.id = self.new;
        Ok(())
    }

    fn pull(&self, name: &Reference) -> anyhow::Result<(Pulled, PathBuf)> {
        bail!("{name} would have to be pulled")
    }
}

/// Release 0.7 has mounted the directory of `from`. It only fills a new volume, so a service gets nothing by a new copy.
pub(super) fn leave_out_seeds(root: &mut ProgramRoot) {
    let all = root.mounts.clone();
    root.mounts.host.retain(|files| !all.is_seed(files));
}

/// Lets a root's mounts name the service's files as they are now. The project may be in another folder by now.
pub(super) fn take_sources(project: &Project, service: &Service, root: &mut ProgramRoot) -> anyhow::Result<()> {
    for mount in &mut root.mounts.host {
        if let Some(file) = service.files.iter().find(|file| file.target == mount.target) {
            mount.source = source_of(project, service, file)?;
        }
    }
    Ok(())
}

impl Stack<'_> {
    /// The VM's next root image with today's files for these services, if any have changed.
    async fn changed_files(&self, vm: &str, services: &[String]) -> anyhow::Result<Option<Renewal>> {
        let spec = self.managed.specified(vm)?.0.is.at_next_boot();
        let guest = spec.guest.as_ref().context("it has no guest")?;
        let mut parts = ProgramRoot::all(&spec)?;
        parts.iter_mut().for_each(leave_out_seeds);
        for part in &mut parts {
            let service = part.service.as_ref().and_then(|name| self.project.services.get(name));
            service.map_or(Ok(()), |service| take_sources(self.project, service, part))?;
        }
        parts
            .retain(|it| it.service.as_ref().is_some_and(|name| services.contains(name)) && !it.mounts.host.is_empty());
        let Some(image) = guest.image.clone().filter(|_| !parts.is_empty()) else { return Ok(None) };
        let file = root_here(&*self.managed.view()?, guest, image.id).await?;
        let (mut whole, mut changed, mut services) = (lockstep_machine::image::open(&file)?.1, None, Vec::new());
        for part @ ProgramRoot { directory, mounts, covered, .. } in &parts {
            let old = part.files(&whole)?;
            let mut new = old.clone();
            add_host_files(&mut new, mounts, covered)?;
            if let Some(path) = first_difference(&old, &new)? {
                let mut sources = mounts.host.iter().rev();
                let source = sources.find(|it| path.to_string_lossy().contains(&it.target)).map(|it| it.source.clone());
                changed = Some(source.unwrap_or(path));
                services.extend(part.service.clone());
                whole.clear(directory);
                whole.graft(directory, &new, ROOT);
            }
        }
        Ok(changed.map(|path| Renewal { image, files: whole, path, services }))
    }

    /// What gives the cluster's files the mounts of these services. Otherwise a later `up` without the folder would undo them.
    async fn update_of_mounts(&self, services: &[String]) -> anyhow::Result<Option<Update>> {
        let files = services.iter().filter_map(|name| self.project.services.get(name)).flat_map(|it| &it.files);
        Box::pin(Update::of_mounts(&self.managed, self.project, &Vec::from_iter(files))).await
    }

    /// Compares the copies that these services have in a VM with the host's files. `None`: the copies stay.
    pub(super) async fn renewal(&self, vm: &str, services: &[String]) -> Option<Renewal> {
        // Without its folder, whatever this computer has at those paths is not the project's.
        if self.project.is_stored() || self.project.services.is_empty() {
            return None;
        }
        let changed = self.changed_files(vm, services).await;
        let warn = |error: &anyhow::Error| note!("warning: `{vm}` keeps its copies of the host's files: {error:#}");
        let renewal = changed.inspect_err(warn).ok()??;
        if let Err(error) = self.update_of_mounts(services).await {
            note!("warning: `{vm}` keeps its copy of {}: {error:#}", renewal.path.display());
            return None;
        }
        Some(renewal)
    }

    /// Lets the next boot of a VM have the files of these services as they are now. Returns whether any have changed.
    pub(super) async fn renew_files_now(&self, vm: &str, services: &[String]) -> anyhow::Result<bool> {
        let Some(renewal) = self.changed_files(vm, services).await? else { return Ok(false) };
        self.renew_files(vm, &renewal).await.map(|()| true)
    }

    /// Lets the next boot of a VM have the new copies.
    pub(super) async fn renew_files(&self, vm: &str, renewal: &Renewal) -> anyhow::Result<()> {
        let Renewal { image, files, path, services } = renewal;
        // The step for another VM may have replaced the cluster's files since the observation.
        if let Some(update) = self.update_of_mounts(services).await? {
            update.store(&self.managed).await?;
        }
        let file = private_image(files)?;
        // That lets later comparisons find the file on this computer.
        lockstep_machine::machine::root_image::open(&file)?;
        let change = NewRoot { old: image.id, new: RootId::of(&file)? };
        protect::send(&*self.managed.view()?, vm, &Image { id: change.new, ..image.clone() }, &file).await?;
        let request = Request::new(vm, Mode::NextBoot, &change);
        self.managed.write(async |managed| request.write(managed).await).await?;
        note!("`{vm}` gets a new copy of {}", path.display());
        self.managed.renewed().await
    }
}
