//! Saves all volumes of a project in a directory, and restores them from there.
//!
//! The directory has a raw image for each volume, and a manifest. It gets its name when it is complete.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use lockstep_compose::Project;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::process::signalled;
use lockstep_hypervisor::stop;
use lockstep_store::chain::snapshots::is_name;
use lockstep_store::transfer::{Check, Image, Output, Transfer};
use lockstep_transport::roster::write_durably;
use serde::{Deserialize, Serialize};

use super::Stack;
use super::inventory::Inventory;
use super::origin::Directory;
use crate::operations::volumes::{least_used, owners, unreachable, wait_for_chain};

const MANIFEST: &str = "manifest.json";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Manifest {
    format: u32,
    project: String,
    services: BTreeSet<String>,
    volumes: BTreeSet<String>,
}

impl Manifest {
    fn read(directory: &Path) -> anyhow::Result<Self> {
        let manifest: Manifest =
            serde_json::from_reader(std::io::BufReader::new(File::open(directory.join(MANIFEST))?))?;
        ensure!(manifest.format == FORMAT, "it has the format {}, and this program knows {FORMAT}", manifest.format);
        ensure!(manifest.volumes.iter().all(|name| is_name(name)), "it has an invalid name");
        Ok(manifest)
    }

    /// What a saved volume is called in `project`, which may have another name by now.
    fn name_in(&self, project: &Project, saved: &str) -> String {
        let is_declared = project.volumes.values().any(|volume| volume.name == saved);
        match saved.strip_prefix(&format!("{}_", self.project)).filter(|_| !is_declared) {
            Some(key) => format!("{}_{key}", project.name),
            None => saved.into(),
        }
    }
}

fn image_path(directory: &Path, volume: &str) -> PathBuf {
    directory.join(format!("{volume}.img"))
}

/// Whether the files declare this volume, or it is the project's for a directory or for an image's `VOLUME`.
fn is_of(project: &Project, volume: &str) -> bool {
    let is_hash = |text: &str| text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_anonymous = |service| volume.strip_prefix(&format!("{}_{service}_", project.name)).is_some_and(is_hash);
    project.volumes.values().any(|declared| declared.name == volume)
        || Project::split_directory_volume(volume).is_some_and(|(owner, _)| owner == project.name)
        || project.services.keys().any(is_anonymous)
}

/// Fails at a signal, so that the caller can clean up.
async fn until_signal(work: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    tokio::select! {
        _ = signalled() => bail!("interrupted"),
        result = work => result,
    }
}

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
            volumes.extend(
                self.state_of(&vm)?.spec.iter().flat_map(|it| owners::volumes(&it.is)).filter(|it| inventory.has(it)),
            );
        }
        ensure!(!volumes.is_empty(), "the project `{}` has no volumes yet", self.project.name);
        for missing in self.project.volumes.values().filter(|volume| !inventory.has(&volume.name)) {
            note!("the volume `{}` does not exist yet, and is left out", missing.name);
        }
        Ok(volumes)
    }

    /// Saves the project's volumes in the new directory `to`.
    #[doc(hidden)]
    pub async fn backup(&self, to: &Path) -> anyhow::Result<()> {
        let is_free = fs::read_dir(to).map_or(!to.exists(), |mut entries| entries.next().is_none());
        ensure!(is_free, "{} exists already: name a new directory", to.display());
        let inventory = Inventory::take(self).await?;
        let volumes = self.volumes_to_save(&inventory).await?;
        let (to, cannot) =
            (PathBuf::from_iter(std::path::absolute(to)?.components()), || format!("cannot create {}", to.display()));
        let parent = to.parent().with_context(cannot)?;
        let mut partial = tempfile::Builder::new();
        let partial =
            partial.prefix("incomplete-backup-").permissions(fs::Permissions::from_mode(0o700)).tempdir_in(parent);
        let (partial, mut transfers) = (partial.with_context(cannot)?, Vec::new());
        for _ in &volumes {
            transfers.push(Transfer::begin(inventory.known.clone()).await);
        }
        let saved = until_signal(async {
            for vm in BTreeSet::from_iter(self.vms(&[])?.into_iter().map(|(vm, _)| vm)) {
                if let Some(runner) = self.state_of(&vm)?.runner() {
                    stop::sync(&runner.control).await;
                }
            }
            // All snapshots are taken before the first copy, so that they are of nearly one moment.
            let snapshots = transfers.iter_mut().zip(&volumes).map(|(transfer, volume)| transfer.read(volume));
            for (image, volume) in futures_util::future::join_all(snapshots).await.into_iter().zip(&volumes) {
                let written = async { Output::create(&image_path(partial.path(), volume))?.write(image?).await };
                written.await.with_context(|| format!("cannot save the volume `{volume}`"))?;
                print(&format!("volume {volume}: saved\n"))?;
            }
            Ok(())
        });
        let saved = saved.await;
        for transfer in transfers {
            transfer.end().await.unwrap_or_else(|left| note!("warning: {left}"));
        }
        saved?;
        let services = self.project.services.keys().cloned().collect();
        let manifest = Manifest { format: FORMAT, project: self.project.name.clone(), services, volumes };
        write_durably(&partial.path().join(MANIFEST), &serde_json::to_vec_pretty(&manifest)?, 0o600)?;
        let complete = partial.keep();
        fs::rename(&complete, &to).with_context(|| format!("{}: the backup is in {}", cannot(), complete.display()))?;
        Ok(File::open(parent)?.sync_all()?)
    }

    /// Creates the project's volumes from a backup: all, or none. If it `replaces` volumes, those get other names.
    #[doc(hidden)]
    pub async fn restore(&self, from: &Path, replaces: bool) -> anyhow::Result<()> {
        let manifest =
            Manifest::read(from).with_context(|| format!("cannot read {}", from.join(MANIFEST).display()))?;
        let names = Vec::from_iter(manifest.volumes.iter().map(|saved| manifest.name_in(self.project, saved)));
        let fits = names.iter().any(|name| is_of(self.project, name))
            && manifest.services.iter().any(|service| self.project.services.contains_key(service));
        ensure!(
            fits,
            "this is a backup of `{}`, which has other services or volumes than these files",
            manifest.project
        );
        let inventory = Inventory::take(self).await?;
        ensure!(!inventory.catalogue.nodes.is_empty(), "there are no storage nodes: start the agents with --store DIR");
        for name in names.iter().filter(|name| inventory.has(name)) {
            ensure!(replaces, "the volume `{name}` exists already. --replace keeps it under another name");
            inventory.check_unnamed(name)?;
        }
        let staged = Vec::from_iter(names.iter().map(|name| format!("{name}.restoring")));
        let discard = async || self.delete_volumes(&staged.iter().cloned().collect()).await;
        // A restore that was killed may have left them.
        discard().await?;
        inventory.known.renew().await?;
        let (transfer, silent) =
            (Transfer::begin(inventory.known.clone()).await, unreachable(&inventory.catalogue).await);
        let written = until_signal(async {
            for (saved, staged) in manifest.volumes.iter().zip(&staged) {
                let (path, nodes) = (image_path(from, saved), least_used(&inventory.known.newest().catalogue, &silent));
                let written = async { transfer.write(Image::open(&path).await?, staged, &nodes, Check::Content).await };
                written.await.with_context(|| format!("cannot restore {}", path.display()))?;
                wait_for_chain(&inventory.known, staged).await?;
            }
            // The copies have taken time.
            inventory.known.renew().await?;
            let now = inventory.known.newest();
            names
                .iter()
                .filter(|it| now.catalogue.volumes.contains_key(*it))
                .try_for_each(|it| inventory.check_unnamed(it))
        });
        let written = written.await;
        transfer.end().await.unwrap_or_else(|left| note!("warning: {left}"));
        if let Err(error) = written {
            discard().await.unwrap_or_else(|left| note!("warning: {left:#}"));
            return Err(error.context("no volume was changed"));
        }
        inventory.replace(staged.iter().cloned().map(Some).zip(names.clone()).collect()).await?;
        for directory in self.directories().filter(|directory| names.iter().any(|name| name == directory.volume)) {
            inventory.claim(directory.volume, directory.path).await?;
        }
        for name in Inventory::take(self).await?.unmounted().filter(|name| names.contains(name)) {
            note!("warning: no service mounts `{name}`. To give it to a directory: up --data-from DIR={name}");
        }
        Ok(print(&String::from_iter(names.iter().map(|name| format!("volume {name}: restored\n"))))?)
    }
}
