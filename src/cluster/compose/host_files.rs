//! Gives a service that starts again the host's files as they are now, as a bind mount would. Its settings stay.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use lockstep_image::reference::Reference;
use lockstep_image::roots::RootId;
use lockstep_image::store::Pulled;
use lockstep_image::tree::{ROOT, Tree};

use super::Stack;
use crate::operations::protect::{self, Change, Mode, Request, first_difference};
use crate::spec::root_files::{add_host_files, private_image};
use crate::spec::{Image, Spec};

/// Replaces the root image `old`.
struct NewRoot {
    old: RootId,
    new: RootId,
}

impl Change for NewRoot {
    fn apply(&self, spec: &mut Spec) -> anyhow::Result<()> {
        let image = spec.guest.as_mut().and_then(|guest| guest.image.as_mut());
        let image = image.filter(|image| [self.old, self.new].contains(&image.id));
        image.context("another command has changed its image")?.id = self.new;
        Ok(())
    }

    fn pull(&self, name: &Reference) -> anyhow::Result<(Pulled, PathBuf)> {
        bail!("{name} would have to be pulled")
    }
}

impl Stack<'_> {
    /// The VM's next root image, the same with today's files for these services, and a path at which they differ.
    async fn changed_files(&self, vm: &str, services: &[String]) -> anyhow::Result<Option<(Image, Tree, PathBuf)>> {
        let spec = self.managed.specified(vm)?.0.is.at_next_boot();
        let guest = spec.guest.as_ref().context("it has no guest")?;
        let program = guest.program()?;
        // The root directory of each, its mounts, and the directories of its volumes.
        let mut parts = vec![(PathBuf::from("/"), program.mounts()?, program.covered(spec.disk_images())?)];
        for container in program.containers.iter().filter(|container| services.contains(&container.name)) {
            let covered = [container.volume_directories(), container.program.covered(0)?].concat();
            parts.push((Path::new("/").join(&container.name), container.program.mounts()?, covered));
        }
        parts.retain(|(_, mounts, _)| mounts.host.iter().any(|files| !mounts.is_seed(files)));
        let Some(image) = guest.image.clone().filter(|_| !parts.is_empty()) else { return Ok(None) };
        let file = protect::root_here(&*self.managed.view()?, guest, image.id).await?;
        let (mut whole, mut changed) = (lockstep_machine::image::open(&file)?.1, None);
        for (root, mounts, covered) in parts {
            let mut old = Tree::default();
            old.graft(Path::new("/"), &whole, whole.find(&root).context("its image lacks a service")?);
            let mut new = old.clone();
            add_host_files(&mut new, &mounts, &covered)?;
            if let Some(path) = first_difference(&old, &new)? {
                let mut sources = mounts.host.iter().rev();
                let source = sources.find(|it| path.to_string_lossy().contains(&it.target)).map(|it| it.source.clone());
                changed = Some(source.unwrap_or(path));
                whole.clear(&root);
                whole.graft(&root, &new, ROOT);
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
                 with the new one: lockstep compose up -d"
            );
            return Ok(false);
        }
        let file = private_image(&files)?;
        let change = NewRoot { old: image.id, new: RootId::of(&file)? };
        protect::send(&*self.managed.view()?, &Image { id: change.new, ..image }, &file).await?;
        let request = Request::new(vm, Mode::NextBoot, &change);
        self.managed.write(async |managed| request.write(managed).await).await?;
        note!("`{vm}` gets a new copy of {path}");
        self.managed.renewed().await.map(|()| true)
    }
}
