//! Saves the volumes of a project in a directory, and reads them from there.
//!
//! The directory has a raw image for each volume, the project's files, and a manifest with their checksums. It gets its
//! name when it is complete.

mod partial;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::local_system::interruptible::until_signal;
use lockstep_compose::Project;
use lockstep_hypervisor::output::print;
use lockstep_image::roots::RootId;
use lockstep_operations::volumes::{least_used, unreachable, wait_for_chain};
use lockstep_store::catalogue::Known;
use lockstep_store::chain::snapshots::is_name;
use lockstep_store::transfer::{Check, Image, Output, Transfer};
use lockstep_transport::roster::write_durably;
use serde::{Deserialize, Serialize};

use self::partial::Partial;
use crate::snapshots::{Kind, Owner, Settings, Snapshots};

const MANIFEST: &str = "manifest.json";
const FORMAT: u32 = 1;

/// What a directory has.
#[derive(Serialize, Deserialize)]
pub struct Manifest {
    format: u32,
    /// The project's name at the time of the backup.
    pub project: String,
    /// The names of its services.
    pub services: BTreeSet<String>,
    /// The names of the saved volumes.
    pub volumes: BTreeSet<String>,
    /// By volume. Release 0.6 has written none.
    pub checksums: Option<BTreeMap<String, String>>,
    /// The image with the project's files. `None`: the cluster had none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<RootId>,
}

impl Manifest {
    /// Reads and checks the manifest in a directory.
    pub fn read(directory: &Path) -> anyhow::Result<Self> {
        let path = directory.join(MANIFEST);
        Self::read_file(&path).with_context(|| format!("cannot read {}", path.display()))
    }

    fn read_file(path: &Path) -> anyhow::Result<Self> {
        let manifest: Manifest = serde_json::from_reader(std::io::BufReader::new(File::open(path)?))?;
        ensure!(manifest.format == FORMAT, "it has the format {}, and this program knows {FORMAT}", manifest.format);
        ensure!(manifest.volumes.iter().all(|name| is_name(name)), "it has an invalid name");
        let is_whole = manifest.checksums.as_ref().is_none_or(|checksums| checksums.keys().eq(&manifest.volumes));
        ensure!(is_whole, "it is damaged: its checksums are not those of its volumes");
        Ok(manifest)
    }

    /// What a saved volume is called in `project`, which may have another name by now.
    pub fn name_in(&self, project: &Project, saved: &str) -> String {
        let is_declared = project.volumes.values().any(|volume| volume.name == saved);
        match saved.strip_prefix(&format!("{}_", self.project)).filter(|_| !is_declared) {
            Some(key) => format!("{}_{key}", project.name),
            None => saved.into(),
        }
    }

    /// Copies the images in the directory `from` into new volumes with these `names`.
    pub async fn load(&self, from: &Path, names: &[String], known: &Known, transfer: &Transfer) -> anyhow::Result<()> {
        let silent = unreachable(&known.newest().catalogue).await;
        for (saved, name) in self.volumes.iter().zip(names) {
            let path = image_path(from, saved);
            let nodes = least_used(&known.newest().catalogue, &silent);
            let checksum = self.checksums.as_ref().map(|checksums| checksums[saved].clone());
            let written = async {
                transfer.write(Image::open(&path).await?.expecting(checksum), name, &nodes, Check::Content).await
            };
            written.await.with_context(|| format!("cannot restore {}", path.display()))?;
            wait_for_chain(known, name).await?;
        }
        Ok(())
    }
}

fn image_path(directory: &Path, volume: &str) -> PathBuf {
    directory.join(format!("{volume}.img"))
}

/// Saves these `volumes` of a project, as of one moment, in the new directory `to`. `add_files` adds the project's
/// files to a directory, and returns their image.
pub async fn save(
    sessions: &Arc<Sessions>,
    project: &Project,
    volumes: BTreeSet<String>,
    to: &Path,
    add_files: impl FnOnce(&Path) -> anyhow::Result<Option<RootId>>,
) -> anyhow::Result<()> {
    let cannot = || format!("cannot create {}", to.display());
    let to = PathBuf::from_iter(std::path::absolute(to)?.components());
    let parent = to.parent().with_context(cannot)?;
    let snapshots = Snapshots::open(sessions).await?;
    let left = partial::remove_leftovers(parent);
    for snapshot in snapshots.list().await?.iter().filter(|it| it.kind == Kind::Backup && left.contains(&it.name)) {
        snapshots.delete(snapshot).await.unwrap_or_else(|left| note!("warning: {left:#}"));
    }
    let mut partial = Partial::create(parent).with_context(cannot)?;
    let files = add_files(partial.path())?;
    let owner = Owner::Project(project.name.clone());
    let snapshot = until_signal(snapshots.take_with(&owner, Kind::Backup, &Settings::default(), &volumes)).await?;
    snapshot.warning().iter().for_each(|warning| note!("warning: {warning}"));
    let saved = until_signal(async {
        partial.note_snapshot(&snapshot.name)?;
        let mut checksums = BTreeMap::new();
        for volume in &volumes {
            let (image, path) = (snapshots.read(&snapshot, volume).await?, image_path(partial.path(), volume));
            let written = async { Output::create(&path)?.write(image).await };
            let checksum = written.await.with_context(|| format!("cannot save the volume `{volume}`"))?;
            checksums.insert(volume.clone(), checksum);
            print(&format!("volume {volume}: saved\n"))?;
        }
        Ok(checksums)
    });
    let saved = saved.await;
    snapshots.delete(&snapshot).await.unwrap_or_else(|left| note!("warning: {left:#}"));
    let checksums = Some(saved?);
    let services = project.services.keys().cloned().collect();
    let manifest = Manifest { format: FORMAT, project: project.name.clone(), services, volumes, checksums, files };
    write_durably(&partial.path().join(MANIFEST), &serde_json::to_vec_pretty(&manifest)?, 0o600)?;
    let complete = partial.keep()?;
    fs::rename(&complete, &to).with_context(|| format!("{}: the backup is in {}", cannot(), complete.display()))?;
    Ok(File::open(parent)?.sync_all()?)
}
