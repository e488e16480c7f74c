//! Gives a service that starts again the host's files as they are now, as a bind mount would. Its settings stay.

use std::path::PathBuf;

use anyhow::{Context, bail};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_image::reference::Reference;
use lockstep_image::roots::RootId;
use lockstep_image::store::Pulled;
use lockstep_image::tree::{ROOT, Tree};
use lockstep_operations::protect;
use lockstep_operations::protect::{Change, Mode, Request};
use lockstep_operations::roots::{first_difference, root_here};
use lockstep_spec::root_files::{ProgramRoot, add_host_files, private_image};
use lockstep_spec::{Image, VmSpec};

use super::Stack;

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

impl Stack<'_> {
    /// The VM's next root image, the same with today's files for these services, and a path at which they differ.
    async fn changed_files(&self, vm: &str, services: &[String]) -> anyhow::Result<Option<(Image, Tree, PathBuf)>> {
        let spec = self.managed.specified(vm)?.0.is.at_next_boot();
        let guest = spec.guest.as_ref().context("it has no guest")?;
        let mut parts = ProgramRoot::all(&spec)?;
        parts.iter_mut().for_each(leave_out_seeds);
        parts
            .retain(|it| it.service.as_ref().is_some_and(|name| services.contains(name)) && !it.mounts.host.is_empty());
        let Some(image) = guest.image.clone().filter(|_| !parts.is_empty()) else { return Ok(None) };
        let file = root_here(&*self.managed.view()?, guest, image.id).await?;
        let (mut whole, mut changed) = (lockstep_machine::image::open(&file)?.1, None);
        for part @ ProgramRoot { directory, mounts, covered, .. } in &parts {
            let old = part.files(&whole)?;
            let mut new = old.clone();
            add_host_files(&mut new, mounts, covered)?;
            if let Some(path) = first_difference(&old, &new)? {
                let mut sources = mounts.host.iter().rev();
                let source = sources.find(|it| path.to_string_lossy().contains(&it.target)).map(|it| it.source.clone());
                changed = Some(source.unwrap_or(path));
                whole.clear(directory);
                whole.graft(directory, &new, ROOT);
            }
        }
        Ok(changed.map(|path| (image, whole, path)))
    }

    /// Lets the next boot of a VM have the files of these services as they are now. Returns whether any have changed. A
    /// pod in which other services run keeps its files.
    pub(super) async fn renew_files(&self, vm: &str, services: &[String]) -> anyhow::Result<bool> {
        let (image, files, path) = match self.changed_files(vm, services).await {
            Ok(Some(changed)) => changed,
            Ok(None) => return Ok(false),
            Err(error) => {
                note!("warning: `{vm}` keeps its copies of the host's files: {error:#}");
                return Ok(false);
            }
        };
        let path = path.display();
        if let Some(other) = self.life_cycle(vm)?.running().await?.iter().find(|other| !services.contains(other)) {
            note!(
                "warning: {path} has changed, but `{vm}` keeps its old copy while `{other}` runs there. To boot them all \
                 with the new one: {COMPOSE} up -d"
            );
            return Ok(false);
        }
        let file = private_image(&files)?;
        // That lets later comparisons find the file on this computer.
        lockstep_machine::machine::root_image::open(&file)?;
        let change = NewRoot { old: image.id, new: RootId::of(&file)? };
        protect::send(&*self.managed.view()?, vm, &Image { id: change.new, ..image }, &file).await?;
        let request = Request::new(vm, Mode::NextBoot, &change);
        self.managed.write(async |managed| request.write(managed).await).await?;
        note!("`{vm}` gets a new copy of {path}");
        self.managed.renewed().await.map(|()| true)
    }
}
