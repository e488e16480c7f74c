//! One run of a schedule: takes the snapshot, copies it if there is a repository, and deletes the expired ones.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_image::roots::{RootId, Roots};

use super::device::Device;
use super::layout::{self, Backup, FORMAT, Label, Manifest, Volume};
use super::restic::{self, TIMEOUT};
use super::upload::{self, Upload};
use crate::compose::on_a_thread;
use crate::files::images;
use crate::records::table::Table;
use crate::schedules::calendar::now;
use crate::schedules::record::{Row, Run, Schedule, Taken, change_claimed, table};
use crate::schedules::{Repository, check_disk};
use crate::snapshots::{Kind, Settings, Snapshot, Snapshots};
use crate::state::reader;

struct Worker {
    sessions: Arc<Sessions>,
    snapshots: Snapshots,
    row: Row,
    run: Run,
    images: Roots,
}

/// Carries out the run with this ID, and records its result. `images`: the agent's directory of root images.
pub async fn serve(arbiter: &ArbiterUri, id: u32, images: PathBuf) -> anyhow::Result<()> {
    let sessions = reader::open(arbiter)?;
    reader::read_any(&sessions).await?;
    let row = table(&sessions).read().await?.into_values().find(|row| row.is_claimed_by(id));
    let (run, row) = row.and_then(|row| Some((row.progress.run.clone()?, row))).context("another host has the run")?;
    let snapshots = Snapshots::open(&sessions).await?;
    let worker = Worker { sessions, snapshots, row, run, images: Roots::at(images) };
    let result = worker.work().await.map_err(|error| format!("{error:#}"));
    match &result {
        Ok(taken) => note!("{} has the snapshot {}", worker.row.owner, taken.name),
        Err(error) => note!("the scheduled snapshot of {} has failed: {error}", worker.row.owner),
    }
    change_claimed(&worker.sessions, id, |row| row.finish(result.clone(), now())).await
}

/// The volumes that guests have as block devices. Only an image has all that another kernel may keep there.
fn disks(settings: &Settings) -> anyhow::Result<BTreeSet<String>> {
    let mut disks = BTreeSet::new();
    for vm in settings.vms.values() {
        let mounts = vm.spec.guest.clone().unwrap_or_default().program()?.mounts()?;
        disks.extend(vm.spec.volumes().into_iter().filter(|it| !mounts.named.iter().any(|own| own.name == *it)));
    }
    Ok(disks)
}

/// Creates the repository unless it exists. restic never replaces one.
fn initialize(repository: &Repository) -> anyhow::Result<()> {
    let path = Path::new(&repository.location);
    ensure!(path.is_relative() || path.is_dir(), "there is no directory {}: all hosts must share it", path.display());
    let Err(error) = layout::list(repository) else { return Ok(()) };
    let created = restic::run(repository, &["init"], &[], TIMEOUT);
    created.map(drop).map_err(|second| anyhow::anyhow!("{error:#}. Nor can it be created: {second:#}"))
}

/// The backups that are no longer needed now that there is the `newest`. Only those of its owner and cluster.
pub(super) fn expired<'a>(all: &'a [Backup], newest: &Label, schedule: &Schedule) -> Vec<&'a Backup> {
    let is_own = |it: &&Backup| (&it.label.owner, &it.label.cluster) == (&newest.owner, &newest.cluster);
    // A later one may be that of a host that has taken this run over.
    let own = all.iter().filter(is_own).filter(|it| it.label.time < newest.time || it.label == *newest);
    let (complete, mut expired): (Vec<&Backup>, Vec<&Backup>) = own.partition(|backup| backup.is_complete());
    let times = Vec::from_iter(complete.iter().map(|backup| backup.label.time));
    expired.extend(schedule.zone.expired(&schedule.keep, &times).into_iter().map(|index| complete[index]));
    expired
}

impl Worker {
    async fn work(&self) -> anyhow::Result<Taken> {
        let all = self.snapshots.list().await?;
        if let Some(left) = all.iter().find(|it| Some(&it.name) == self.row.progress.temporary.as_ref()) {
            self.snapshots.delete(left).await?;
        }
        let view = reader::read_any(&self.sessions).await?;
        for (name, vm) in self.row.owner.vms(&view) {
            vm.spec.iter().try_for_each(|spec| check_disk(name, &spec.is))?;
        }
        let (name, retention) = match &self.row.repository {
            Some(repository) => self.back_up(repository).await?,
            None => self.keep_in_cluster(all).await?,
        };
        Ok(Taken { name, retention_error: retention.err().map(|error| format!("{error:#}")) })
    }

    /// Whether a snapshot of this time is the work of this run's first host.
    fn is_own(&self, name: &String, time: u64) -> bool {
        self.run.is_resumed && time >= self.run.started && Some(name) != self.row.progress.last.as_ref()
    }

    async fn take(&self, kind: Kind) -> anyhow::Result<Snapshot> {
        let snapshot = self.snapshots.take(&self.row.owner, kind, &self.row.schedule.volumes).await?;
        let needed = self.snapshots.settings(&snapshot).await?.volumes();
        // It must not take the place of those that have the volume.
        if let Some(missing) = needed.iter().find(|name| !snapshot.volumes.contains_key(*name)) {
            self.snapshots.delete(&snapshot).await.unwrap_or_else(|error| note!("warning: {error:#}"));
            bail!("the volume `{missing}` of {} does not exist", self.row.owner);
        }
        snapshot.warning().iter().for_each(|warning| note!("warning: {warning}"));
        Ok(snapshot)
    }

    /// Returns the snapshot's name, and the result of the retention.
    async fn keep_in_cluster(&self, mut all: Vec<Snapshot>) -> anyhow::Result<(String, anyhow::Result<()>)> {
        all.retain(|it| it.owner == self.row.owner && it.kind == Kind::Scheduled);
        if !all.last().is_some_and(|it| self.is_own(&it.name, it.time_ms / 1000)) {
            all.push(self.take(Kind::Scheduled).await?);
        }
        let (Schedule { zone, keep, .. }, mut retention) = (&self.row.schedule, Ok(()));
        for index in zone.expired(keep, &Vec::from_iter(all.iter().map(|it| it.time_ms / 1000))) {
            retention = retention.and(self.snapshots.delete_unless_pinned(&all[index]).await);
        }
        Ok((all.pop().map(|newest| newest.name).unwrap_or_default(), retention))
    }

    /// The same with a repository.
    async fn back_up(&self, repository: &Repository) -> anyhow::Result<(String, anyhow::Result<()>)> {
        let (cluster, own) = (self.cluster_id().await?, repository.clone());
        // Later, a missing repository is a share that is not mounted, or a loss that the user must hear of.
        let is_first = self.row.progress.last.is_none();
        let is_retry = self.run.is_resumed || self.row.progress.failure.is_some();
        let earlier = on_a_thread(move || {
            if is_first {
                initialize(&own)?;
            }
            if is_retry { layout::unlock(&own).and_then(|()| layout::list(&own)) } else { Ok(Vec::new()) }
        });
        let mut labels = earlier.await?.into_iter().filter(Backup::is_complete).map(|backup| backup.label);
        let done =
            labels.rfind(|it| it.owner == self.row.owner && it.cluster == cluster && self.is_own(&it.name, it.time));
        let label = match done {
            Some(label) => label,
            None => {
                let snapshot = self.take(Kind::Backup).await?;
                let copied = self.copy(&snapshot, repository.clone(), cluster).await;
                // The next run tries again.
                self.snapshots.delete(&snapshot).await.unwrap_or_else(|error| note!("warning: {error:#}"));
                copied?
            }
        };
        let (repository, schedule) = (repository.clone(), self.row.schedule.clone());
        on_a_thread(move || {
            let all = layout::list(&repository)?;
            ensure!(
                all.iter().any(|it| it.label == label && it.is_complete()),
                "the repository does not list the backup"
            );
            let retention = layout::delete(&repository, &expired(&all, &label, &schedule));
            Ok((label.name, retention))
        })
        .await
    }

    /// A cluster that was set up by hand has no other.
    async fn cluster_id(&self) -> anyhow::Result<String> {
        let table = Table::<String, String>::open(&self.sessions, "backup-source");
        let new = format!("{:08x}", getrandom::u32()?);
        table.change(|rows| _ = rows.entry("id".into()).or_insert_with(|| new.clone())).await?;
        table.read().await?.remove("id").context("the cluster's ID is gone")
    }

    async fn copy(&self, snapshot: &Snapshot, repository: Repository, cluster: String) -> anyhow::Result<Label> {
        change_claimed(&self.sessions, self.run.id, |row| row.progress.temporary = Some(snapshot.name.clone())).await?;
        let (settings, mut upload) = (self.snapshots.settings(snapshot).await?, Upload::new(layout::scratch()?));
        let (images, mut devices) = (self.add_images(&settings, &mut upload).await?, Vec::new());
        for name in snapshot.volumes.keys() {
            devices.push((name.clone(), Device::of_volume(self.snapshots.open_volume(snapshot, name).await?)));
        }
        let (owner, schedule) = (self.row.owner.clone(), self.row.schedule.clone());
        let label = Label { name: snapshot.name.clone(), owner, cluster, time: snapshot.time_ms / 1000 };
        on_a_thread(move || {
            let (disks, mut volumes) = (disks(&settings)?, BTreeMap::new());
            for (name, device) in devices {
                let size = device.size;
                let form = match disks.contains(&name) {
                    true => upload.add_disk(&name, device),
                    false => upload.add_volume(&name, device).with_context(|| format!("volume `{name}`"))?,
                };
                volumes.insert(name, Volume { size, form });
            }
            upload.save(&repository, &label)?;
            upload::commit(&repository, &label, &Manifest { format: FORMAT, volumes, images, settings, schedule })?;
            Ok(label)
        })
        .await
    }

    /// All root images go into the backup: a registry may lose one, and never has the host's files in it.
    async fn add_images(&self, settings: &Settings, upload: &mut Upload) -> anyhow::Result<BTreeSet<RootId>> {
        let (ports, mut added) = (images::ports(&reader::read_any(&self.sessions).await?), BTreeSet::new());
        for guest in settings.vms.values().flat_map(|vm| &vm.spec.guest) {
            let Some(image) = guest.image.as_ref().filter(|image| !added.contains(&image.id)) else { continue };
            let (id, named) = (image.id, guest.root.as_ref().filter(|_| image.is_file).map(PathBuf::from));
            let named = on_a_thread(move || Ok(named.filter(|path| RootId::of(path).is_ok_and(|own| own == id))));
            let found = match named.await? {
                Some(path) => Ok(path),
                None => images::fetch(&ports, id, &self.images, |_| ()).await,
            };
            match found {
                // The user has replaced the file of `--root`. The data matter more.
                Err(error) if image.is_file => note!("warning: {error:#}"),
                found => {
                    upload.add_image(id, &found?)?;
                    added.insert(id);
                }
            }
        }
        Ok(added)
    }
}
