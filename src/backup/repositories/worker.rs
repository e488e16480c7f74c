//! One run of a schedule: tries new credentials, takes the snapshot, copies it if there is a repository, checks that,
//! and deletes the expired snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, anyhow, bail};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::files::images;
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::state::reader;
use lockstep_image::roots::{RootId, Roots};

use super::layout::{self, FORMAT, Label, Listing, Manifest, Volume};
use super::messages::Cause;
use super::retention::Retention;
use super::upload::{self, Upload};
use super::{access, check, lineage, pins};
use crate::schedules::calendar::now;
use crate::schedules::checks::Check;
use crate::schedules::record::{Predecessors, Row, Run, Schedule, Taken, Trial, change_claimed, table};
use crate::schedules::{Repository, check_disk, checks};
use crate::snapshots::{Kind, Settings, Snapshot, Snapshots};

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
    let result = match worker.try_new_credentials().await {
        Ok(()) if worker.run.is_only_trial => return Ok(()),
        Ok(()) => worker.work().await,
        Err(error) => Err(error),
    };
    let result = result.map_err(|error| format!("{error:#}"));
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
        let mounts = vm.spec.program().mounts()?;
        disks.extend(vm.spec.volumes().into_iter().filter(|it| !mounts.named.iter().any(|own| own.name == *it)));
    }
    Ok(disks)
}

impl Worker {
    async fn try_new_credentials(&self) -> anyhow::Result<()> {
        let is_trial = self.run.is_only_trial || self.row.progress.trial == Some(Trial::Running);
        if let Some(repository) = self.row.repository.clone().filter(|_| is_trial) {
            self.provide(&repository).await?;
            on_a_thread(move || access::try_credentials(&repository)).await?;
        }
        change_claimed(&self.sessions, self.run.id, Row::pass_trial).await
    }

    /// Creates a repository that is missing. If a schedule has used it, it is a share that is not mounted, or a loss
    /// that the user must hear of.
    async fn provide(&self, repository: &Repository) -> anyhow::Result<()> {
        let (rows, own) = (table(&self.sessions).read().await?, repository.clone());
        let is_used = rows.values().any(|row| row.location() == self.row.location() && row.progress.last.is_some());
        if !is_used && on_a_thread(move || access::create_if_missing(&own)).await? {
            checks::store(&self.sessions, &repository.location, None).await?;
        }
        Ok(())
    }

    async fn work(&self) -> anyhow::Result<Taken> {
        let all = self.snapshots.list().await?;
        if let Some(left) = all.iter().find(|it| Some(&it.name) == self.row.progress.temporary.as_ref()) {
            self.snapshots.delete(left).await?;
        }
        let view = reader::read_any(&self.sessions).await?;
        for (name, vm) in self.row.owner.vms(&view)? {
            vm.spec.iter().try_for_each(|spec| check_disk(name, &spec.is))?;
        }
        let (name, retention) = match &self.row.repository {
            Some(repository) => self.back_up(repository).await?,
            None => self.keep_in_cluster(all).await?,
        };
        let is_locked = retention.as_ref().is_err_and(|error| Cause::of(error) == Cause::Locked);
        Ok(Taken { name, retention_error: retention.err().map(|error| format!("{error:#}")), is_locked })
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
        let expired = zone.expired(keep, &Vec::from_iter(all.iter().map(|it| it.time_ms / 1000)));
        let pinned = pins::pinned(&self.sessions).await?;
        for index in expired.into_iter().filter(|index| !pinned.contains(&all[*index].name)) {
            retention = retention.and(self.snapshots.delete_unless_pinned(&all[index]).await);
        }
        Ok((all.pop().map(|newest| newest.name).unwrap_or_default(), retention))
    }

    /// Backs up to a repository. Returns the backup's name, and the result of the retention.
    async fn back_up(&self, repository: &Repository) -> anyhow::Result<(String, anyhow::Result<()>)> {
        let list = async || {
            let repository = repository.clone();
            on_a_thread(move || layout::list(&repository)).await
        };
        self.provide(repository).await?;
        let (cluster, earlier) = (lineage::provide_cluster_id(&self.sessions).await?, list().await?.backups);
        let mut earlier = earlier.into_iter().filter(|it| it.is_complete()).map(|backup| backup.label);
        let label = match earlier.rfind(|it| it.owner == self.row.owner && it.cluster == cluster) {
            Some(last) if self.is_own(&last.name, last.time) => last,
            last => {
                // The last backup remembers them if the schedule does not, as after `down -v`.
                let mut predecessors = last.map(|it| it.predecessors).unwrap_or_default();
                predecessors.extend(self.row.progress.predecessors.clone());
                let snapshot = self.take(Kind::Backup).await?;
                let copied = self.copy(&snapshot, repository.clone(), cluster, predecessors).await;
                // The next run tries again.
                self.snapshots.delete(&snapshot).await.unwrap_or_else(|error| note!("warning: {error:#}"));
                copied?
            }
        };
        let listing = list().await?;
        if !listing.backups.iter().any(|it| it.label == label && it.is_complete()) {
            return Err(listing.unreadable.unwrap_or_else(|| anyhow!("the repository does not list the backup")));
        }
        Ok((label.name.clone(), self.check_and_expire(repository, label, listing).await))
    }

    /// The repository's last check, after a new one if that is due.
    async fn check(&self, repository: &Repository, listing: &Listing) -> anyhow::Result<Check> {
        let (last, own) =
            (checks::table(&self.sessions).read().await?.remove(&repository.location), repository.clone());
        let is_requested = self.run.request > self.row.progress.answered;
        let is_refuted = |check: &Check| check.damage.is_none() && listing.unreadable.is_some();
        if let Some(last) = last.clone().filter(|it| !it.is_outdated(now(), is_requested) && !is_refuted(it)) {
            return Ok(last);
        }
        let check =
            on_a_thread(move || check::run(&own, last.as_ref())).await.context("cannot check the repository")?;
        checks::store(&self.sessions, &repository.location, Some(&check)).await?;
        Ok(check)
    }

    async fn check_and_expire(&self, repository: &Repository, newest: Label, listing: Listing) -> anyhow::Result<()> {
        let check = self.check(repository, &listing).await?;
        let mut retention = Retention {
            newest,
            schedule: self.row.schedule.clone(),
            check: check.clone(),
            pinned: pins::pinned(&self.sessions).await?,
            needs_prune: self.row.progress.needs_prune,
        };
        let own = repository.clone();
        let (result, needs_prune) =
            on_a_thread(move || Ok((retention.apply(&own, listing), retention.needs_prune))).await?;
        if needs_prune != self.row.progress.needs_prune {
            change_claimed(&self.sessions, self.run.id, |row| row.progress.needs_prune = needs_prune).await?;
        }
        if let Some(error) = result.as_ref().err().filter(|error| Cause::of(error) == Cause::Damaged) {
            let failed = Check { time: now(), damage: Some(format!("{error:#}")), ..check };
            checks::store(&self.sessions, &repository.location, Some(&failed)).await?;
        }
        result
    }

    async fn copy(
        &self,
        snapshot: &Snapshot,
        repository: Repository,
        cluster: String,
        predecessors: Predecessors,
    ) -> anyhow::Result<Label> {
        change_claimed(&self.sessions, self.run.id, |row| row.progress.temporary = Some(snapshot.name.clone())).await?;
        let (settings, mut upload) = (self.snapshots.settings(snapshot).await?, Upload::new(layout::scratch()?));
        let (images, mut devices) = (self.add_images(&settings, &mut upload).await?, Vec::new());
        for name in snapshot.volumes.keys() {
            devices.push((name.clone(), self.snapshots.open_volume(snapshot, name).await?.into_device()));
        }
        let (owner, schedule) = (self.row.owner.clone(), self.row.schedule.clone());
        let (time, volumes) =
            (Label::time_of(snapshot.time_ms), snapshot.volumes.values().map(|it| it.number).collect());
        let label = Label { name: snapshot.name.clone(), owner, cluster, time, volumes: Some(volumes), predecessors };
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
        for id in settings.files.iter().flat_map(|version| [version.files, version.images]) {
            let file = images::fetch(&ports, id, &self.images, |_| ()).await;
            upload.add_image(id, &file.context("cannot read the project's files")?)?;
            added.insert(id);
        }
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
