//! Chooses the volumes of a project that `compose backup` saves, and puts those of `compose restore` in place.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use lockstep_backup::export::{self, Manifest};
use lockstep_backup::files::{self, StoredFiles};
use lockstep_cluster::local_system::interruptible::until_signal;
use lockstep_hypervisor::output::print;
use lockstep_operations::volumes::staged_name;
use lockstep_plan::{check_unnamed, is_of};
use lockstep_store::transfer::Transfer;

use super::Stack;
use super::inventory::{Inventory, delete_volumes};
use super::origin::Directory;

impl Stack<'_> {
    fn directories(&self) -> impl Iterator<Item = Directory<'_>> {
        Directory::of_services(self.project, self.project.services.values()).into_iter().filter(|it| !it.is_seed)
    }

    /// The names of the volumes that a backup has.
    async fn volumes_to_save(&self, inventory: &Inventory<'_>) -> anyhow::Result<BTreeSet<String>> {
        for directory in self.directories() {
            if let Some(foreign) = inventory.foreign(&directory).await {
                bail!("the volume `{}` is not this project's: it {}", foreign.volume, foreign.reason);
            }
        }
        let mut volumes =
            BTreeSet::from_iter(inventory.catalogue.volumes.keys().filter(|it| is_of(self.project, it)).cloned());
        // The files may have changed since the services were created.
        for (vm, _) in self.vms(&[])? {
            volumes
                .extend(self.state_of(&vm)?.spec.iter().flat_map(|it| it.is.volumes()).filter(|it| inventory.has(it)));
        }
        ensure!(!volumes.is_empty(), "the project `{}` has no volumes yet", self.project.name);
        for missing in self.project.volumes.values().filter(|volume| !inventory.has(&volume.name)) {
            note!("the volume `{}` does not exist yet, and is left out", missing.name);
        }
        Ok(volumes)
    }

    /// Saves the project's volumes, as of one moment, in the new directory `to`.
    pub async fn backup(&self, to: &Path) -> anyhow::Result<()> {
        let is_free = fs::read_dir(to).map_or(!to.exists(), |mut entries| entries.next().is_none());
        ensure!(is_free, "{} exists already: name a new directory", to.display());
        let inventory = Inventory::take(self).await?;
        self.left_out_by("the backup").inspect(|text| note!("{text}"));
        let volumes = self.volumes_to_save(&inventory).await?;
        let files = StoredFiles::read(&self.managed, &self.project.name).await?;
        if files.is_none() {
            note!("the backup lacks the project's files, which the cluster has only after the next `up`");
        }
        let add_files = |directory: &Path| files.map(|files| files.save(directory)).transpose();
        export::save(&self.managed.writer.sessions, self.project, volumes, to, add_files).await
    }

    /// Creates the project's volumes from a backup: all, or none. If it `replaces` volumes, those get other names.
    pub(crate) async fn restore_volumes(&self, from: &Path, replaces: bool) -> anyhow::Result<()> {
        let manifest = Manifest::read(from)?;
        let saved_files = StoredFiles::in_backup(from, &self.project.name)?;
        let names = Vec::from_iter(manifest.volumes.iter().map(|saved| manifest.name_in(self.project, saved)));
        let fits = names.iter().any(|name| is_of(self.project, name))
            && manifest.services.iter().any(|service| self.project.services.contains_key(service));
        ensure!(
            fits,
            "this is a backup of `{}`, which has other services or volumes than these files",
            manifest.project
        );
        self.left_out_by("the restore").inspect(|text| note!("{text}"));
        let inventory = Inventory::take(self).await?;
        ensure!(!inventory.catalogue.nodes.is_empty(), "there are no storage nodes: start the agents with --store DIR");
        for name in names.iter().filter(|name| inventory.has(name)) {
            ensure!(replaces, "the volume `{name}` exists already. --replace keeps it under another name");
            check_unnamed(&*self.managed.view()?, name)?;
        }
        if manifest.checksums.is_none() {
            note!("this backup cannot be verified: it has no checksums, like all of release 0.6");
        }
        for name in inventory.catalogue.volumes.keys().filter(|it| is_of(self.project, it) && !names.contains(it)) {
            note!("warning: the backup lacks the volume `{name}`, which keeps its present data");
        }
        let staged = Vec::from_iter(names.iter().map(|name| staged_name(name)));
        let discard = async || delete_volumes(self, &staged).await;
        // A restore that was killed may have left them.
        discard().await?;
        inventory.known.renew().await?;
        let transfer = Transfer::begin(inventory.known.clone()).await;
        let written = until_signal(async {
            manifest.load(from, &staged, &inventory.known, &transfer).await?;
            // The copies have taken time.
            inventory.known.renew().await?;
            let now = inventory.known.newest();
            names
                .iter()
                .filter(|it| now.catalogue.volumes.contains_key(*it))
                .try_for_each(|it| check_unnamed(&*self.managed.view()?, it))
        });
        let written = written.await;
        transfer.end().await.unwrap_or_else(|left| note!("warning: {left}"));
        if let Err(error) = written {
            discard().await.unwrap_or_else(|left| note!("warning: {left:#}"));
            return Err(error.context("no volume was changed"));
        }
        inventory.replace(staged.iter().cloned().map(Some).zip(names.clone()).collect()).await?;
        if let Some(saved) = saved_files {
            saved.restore(&self.managed).await.context("the volumes are restored, but not the project's files")?;
            if !self.project.is_stored() {
                files::keep_current(&self.managed, self.project).await?;
            }
        }
        for directory in self.directories().filter(|directory| names.iter().any(|name| name == directory.volume)) {
            inventory.claim(directory.volume, directory.path).await?;
        }
        for name in Inventory::take(self).await?.unmounted().filter(|name| names.contains(name)) {
            note!("warning: no service mounts `{name}`. To give it to a directory: up --data-from DIR={name}");
        }
        Ok(print(&String::from_iter(names.iter().map(|name| format!("volume {name}: restored\n"))))?)
    }
}
