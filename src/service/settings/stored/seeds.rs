//! Release 0.7 has put the directory of `from` into a service's image. The service keeps that image until something else
//! boots it, whatever has become of the directory.

use std::path::{Path, PathBuf};

use lockstep_compose::Project;
use lockstep_image::bind;
use lockstep_operations::orders::Managed;
use lockstep_operations::protect::Mode;
use lockstep_operations::roots::{files_of, first_difference};
use lockstep_spec::VmSpec;
use lockstep_spec::mounts::{Mount, WrittenMount};
use lockstep_spec::program::Program;
use lockstep_spec::root_files::add_host_files;

use crate::settings::Settings;
use crate::settings::VOLUMES;

/// The mounts of a program that fill its volumes.
fn seeds_of(program: &Program) -> anyhow::Result<Vec<WrittenMount>> {
    let mounts = program.mounts()?;
    let is_seed = |it: &&WrittenMount| matches!(it.mount(), Mount::Host(files) if mounts.is_seed(files));
    Ok(program.volumes.iter().filter(is_seed).cloned().collect())
}

impl Settings<'_> {
    fn next_record(&self, managed: &Managed) -> anyhow::Result<Option<VmSpec>> {
        Ok(managed.view()?.vms.get(&self.vm).and_then(|vm| Some(vm.spec.as_ref()?.is.at_next_boot())))
    }

    /// Whether its image would have the files of the `old` one, except at these places.
    async fn has_files_of(&self, managed: &Managed, old: &VmSpec, places: &[PathBuf]) -> anyhow::Result<bool> {
        let program = &self.launch.options.program;
        let mounts = program.mounts()?;
        if self.assembled.is_none() {
            let is_same = old.origin() == self.image.0.pinned().map(|name| name.to_string()).as_ref();
            if !is_same || mounts.host.is_empty() {
                return Ok(is_same);
            }
        }
        let mut new = lockstep_machine::image::open(self.assembled.as_ref().unwrap_or(&self.image.1))?.1;
        add_host_files(&mut new, &mounts, &program.covered(mounts.named.len())?)?;
        let mut trees = [files_of(&*managed.view()?, old).await?, new];
        for tree in &mut trees {
            places.iter().for_each(|place| bind::blank_out(tree, place));
        }
        Ok(first_difference(&trees[0], &trees[1])?.is_none())
    }

    /// Takes the VM's image and the mounts that have made it, if those directories are all in which the images differ.
    pub async fn take_seeds_of_0_7(&mut self, project: &Project, managed: &Managed) -> anyhow::Result<()> {
        let Some(old) = self.next_record(managed)? else { return Ok(()) };
        let Some(guest) = &old.guest else { return Ok(()) };
        let has_seed =
            |name: &String| project.volumes.values().any(|it| it.name == *name && it.initial_contents.is_some());
        let seeded =
            Vec::from_iter(self.launch.options.program.mounts()?.named.into_iter().filter(|it| has_seed(&it.name)));
        let mut seeds = seeds_of(guest.program()).unwrap_or_default();
        seeds.retain(|seed| seeded.iter().any(|volume| volume.directory == seed.mount().place()));
        let places = match self.assembled {
            Some(_) => Vec::from_iter(seeded.iter().map(|volume| Path::new(VOLUMES).join(&volume.name))),
            None => Vec::from_iter(seeds.iter().map(|seed| seed.mount().place().into())),
        };
        // An image that cannot be compared has changed.
        if places.is_empty() || !self.has_files_of(managed, &old, &places).await.unwrap_or(false) {
            return Ok(());
        }
        let program = &mut self.launch.options.program;
        for seed in seeds {
            let volume = program.volumes.iter().position(|it| it.mount().place() == seed.mount().place());
            program.volumes.insert(volume.map_or(0, |index| index + 1), seed);
            program.host_files_in_root = true;
        }
        self.kept_image.clone_from(&guest.image);
        Ok(())
    }

    /// Drops them again if the VM boots anyway.
    pub async fn drop_seeds_at_boot(&mut self, managed: &Managed, is_recreated: bool) -> anyhow::Result<()> {
        let Some(old) = self.next_record(managed)?.filter(|_| self.kept_image.is_some()) else { return Ok(()) };
        // Release 0.4 has left out the volumes of a service's image.
        let without = if self.assembled.is_none() { self.without_image_volumes() } else { self.clone() };
        let boots = is_recreated
            || self.request(Mode::NextBoot)?.needs_boot(managed, &old).await?
                && without.request(Mode::NextBoot)?.needs_boot(managed, &old).await?;
        if boots {
            let program = &mut self.launch.options.program;
            let seeds = seeds_of(program)?;
            program.volumes.retain(|mount| !seeds.contains(mount));
            program.host_files_in_root = !program.mounts()?.host.is_empty();
            self.kept_image = None;
        }
        Ok(())
    }
}
