//! The snapshots in a cluster and in its repositories: lists, finds, requests and deletes them, and reads single files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::local_system::interruptible::{on_a_thread, until_signal};
use lockstep_compose::Project;
use lockstep_ext4::{FileSystem, FileType};
use lockstep_hypervisor::output::wait::Wait;
use lockstep_operations::lone;
use lockstep_operations::orders::Managed;
use lockstep_tree::read_only::Device;
use serde::Serialize;

use super::layout::{self, Backup, Form, Item, Label, Listing};
use super::{lineage, pins, restic, retention};
use crate::schedules::calendar::shown;
use crate::schedules::checks::Checks;
use crate::schedules::record::{Row, Rows, key, table};
use crate::schedules::{Repository, checks};
use crate::snapshots::{Kind, Owner, Snapshot, Snapshots};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const CHUNK_BYTES: usize = 1 << 20;

/// Where snapshots are looked for.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// `None`: the private cluster of a machine that is in no other.
    pub arbiter: Option<ArbiterUri>,
    /// Only this repository, instead of the cluster and the repositories of its schedules.
    pub repository: Option<String>,
    /// The repository's credentials. The file may also name it.
    pub env_file: Option<PathBuf>,
}

/// A complete snapshot, as it is listed.
#[derive(Serialize)]
pub struct Listed {
    /// The snapshot's name.
    pub name: String,
    /// Whose it is.
    #[serde(flatten)]
    pub owner: Owner,
    /// The snapshot's moment, as in RFC 3339.
    pub time: String,
    /// Why it was taken.
    pub kind: String,
    /// `None`: it is in the cluster.
    pub repository: Option<String>,
    /// restic's ID for its files.
    pub restic_id: Option<String>,
    /// Whether retention spares it, as the last with a volume that was then deleted or replaced.
    #[serde(skip)]
    pub is_last_of_volume: bool,
    #[serde(skip)]
    pub(super) stored: Stored,
}

impl Listed {
    fn label(&self) -> Option<&Label> {
        match &self.stored {
            Stored::InRepository(_, backup) => Some(&backup.label),
            Stored::InCluster(_) => None,
        }
    }
}

pub(super) enum Stored {
    InCluster(Snapshot),
    InRepository(Repository, Backup),
}

/// See the module.
pub struct Library {
    pub(super) managed: Option<Managed>,
    pub(super) lone: Option<lone::InUse>,
    named: Option<Repository>,
    rows: Rows,
    checks: Checks,
}

/// Whether a user means this owner: by its name, or as `project/NAME` or `vm/NAME`.
fn is_meant(owner: &Owner, name: Option<&str>) -> bool {
    name.is_none_or(|name| name == owner.name() || name == key(owner))
}

/// A volume by its name, by its key in the project's files, or by the directory or file that it keeps there.
fn volume_in<V>(volumes: &BTreeMap<String, V>, owner: &Owner, name: &str) -> anyhow::Result<String> {
    let project = Project { name: owner.name().into(), ..Project::default() };
    let path = Path::new(name.trim_start_matches("./").trim_end_matches('/'));
    let found = [
        name.to_owned(),
        format!("{}_{name}", owner.name()),
        project.directory_volume(path),
        project.file_volume(path),
    ]
    .into_iter()
    .find(|it| volumes.contains_key(it));
    let all = || Vec::from_iter(volumes.keys().map(String::as_str)).join(", ");
    found.with_context(|| format!("the snapshot has no volume `{name}`. It has: {}", all()))
}

fn copy_file(device: Device, path: &str, mut to: &File) -> anyhow::Result<()> {
    let (mut system, mut chunk) = (FileSystem::mount(device, true)?, vec![0; CHUNK_BYTES]);
    let inode = lockstep_tree::resolve(&mut system, path.as_bytes())?;
    let attributes = system.attributes(inode)?;
    ensure!(attributes.file_type == FileType::Regular, "it is no regular file");
    for at in (0..attributes.size).step_by(CHUNK_BYTES) {
        let length = system.read(inode, at, &mut chunk)?;
        to.write_all(&chunk[..length])?;
    }
    Ok(())
}

fn dump_file(repository: &Repository, backup: &Backup, volume: &str, path: &str, mut to: &File) -> anyhow::Result<()> {
    let volumes = backup.manifest(repository)?.volumes;
    let (volume, id) = (volume_in(&volumes, &backup.label.owner, volume)?, backup.id());
    let path = match volumes[&volume].form {
        Form::Files => format!("{}/{path}", Item::Files(&volume).path()),
        Form::Disk => bail!("`{volume}` was saved as an image: restic dump {id:.8} {}", Item::Disk(&volume).path()),
        Form::Blank => bail!("`{volume}` was empty"),
    };
    restic::dump(repository, id, &path, |stream| Ok(io::copy(stream, &mut to).map(drop)?))
}

impl Library {
    /// A repository that is named can be read without a cluster, unless the caller `needs_cluster`.
    pub async fn open(sources: &Sources, needs_cluster: bool) -> anyhow::Result<Self> {
        let (location, env_file) = (sources.repository.as_deref(), sources.env_file.as_deref());
        let named = (location.is_some() || env_file.is_some()).then(|| Repository::find(location, env_file, None));
        let (managed, lone, rows, checks) = Default::default();
        let mut library = Library { managed, lone, named: named.transpose()?, rows, checks };
        if needs_cluster || library.named.is_none() {
            (library.managed, library.lone) = match &sources.arbiter {
                Some(arbiter) => (Some(Managed::open(arbiter).await?), None),
                None => Some(lone::open().await?).unzip(),
            };
            library.rows = table(library.sessions()?).read().await?;
            library.checks = checks::table(library.sessions()?).read().await?;
        }
        Ok(library)
    }

    pub(super) fn sessions(&self) -> anyhow::Result<&Arc<Sessions>> {
        Ok(&self.managed.as_ref().context("this needs a cluster")?.writer.sessions)
    }

    fn rows_of(&self, name: Option<&str>) -> Vec<&Row> {
        self.rows.values().filter(|row| is_meant(&row.owner, name)).collect()
    }

    pub(super) fn has_schedule(&self, owner: &Owner) -> bool {
        self.rows.contains_key(&key(owner))
    }

    /// The schedules with their states, for people.
    pub fn schedules(&self, name: Option<&str>) -> Vec<String> {
        let describe = |row: &Row| {
            let mut sentences = vec![row.describe()];
            sentences.push(match (&row.progress.run, &row.progress.failure) {
                (Some(run), _) if !run.is_only_trial => format!("One is being taken on {}", run.host),
                (_, Some(it)) => format!("The last has failed on {}: {}", it.host, it.error),
                (_, None) => format!("The next is due at {}", shown(row.progress.due)),
            });
            sentences.extend(row.location().map(|location| {
                self.checks.get(location).map_or("The repository has not been checked yet".into(), |it| it.describe())
            }));
            sentences
                .extend(row.progress.retention_failure.iter().map(|it| format!("Expired ones stay: {}", it.error)));
            sentences.join(". ")
        };
        self.rows_of(name).into_iter().map(describe).collect()
    }

    async fn in_cluster(&self, name: Option<&str>) -> anyhow::Result<Vec<Listed>> {
        if self.named.is_some() {
            return Ok(Vec::new());
        }
        let listed = |snapshot: Snapshot| Listed {
            name: snapshot.name.clone(),
            owner: snapshot.owner.clone(),
            time: shown(snapshot.time_ms / 1000),
            kind: snapshot.kind.to_string(),
            repository: None,
            restic_id: None,
            is_last_of_volume: false,
            stored: Stored::InCluster(snapshot),
        };
        let all = Snapshots::open(self.sessions()?).await?.list().await?;
        Ok(all.into_iter().filter(|it| it.kind != Kind::Backup && is_meant(&it.owner, name)).map(listed).collect())
    }

    /// The snapshots of one project or VM, or of all, the oldest first; and why repositories could not be read.
    pub async fn list(&self, name: Option<&str>) -> anyhow::Result<(Vec<Listed>, Vec<anyhow::Error>)> {
        let (mut all, mut errors) = (self.in_cluster(name).await?, Vec::new());
        let scheduled = self.rows_of(name).into_iter().flat_map(|row| &row.repository).filter(|_| self.named.is_none());
        for repository in BTreeMap::from_iter(scheduled.chain(&self.named).map(|it| (&it.location, it))).into_values() {
            let (own, cannot) = (repository.clone(), format!("cannot read {}", repository.shown()));
            let Listing { backups, unreadable } = on_a_thread(move || layout::list(&own))
                .await
                .unwrap_or_else(|error| Listing { backups: Vec::new(), unreadable: Some(error) });
            let listed = |backup: &Backup| Listed {
                name: backup.label.name.clone(),
                owner: backup.label.owner.clone(),
                time: shown(backup.label.time),
                kind: Kind::Backup.to_string(),
                repository: Some(repository.shown()),
                restic_id: Some(backup.id().into()),
                is_last_of_volume: retention::is_last_of_volume(&backups, &backup.label),
                stored: Stored::InRepository(repository.clone(), backup.clone()),
            };
            all.extend(backups.iter().filter(|it| it.is_complete() && is_meant(&it.label.owner, name)).map(listed));
            errors.extend(unreadable.map(|error| error.context(cannot)));
        }
        all.sort_by_key(|listed| listed.time.clone());
        Ok((all, errors))
    }

    /// The `wanted` snapshot, or the newest of those that `fit`.
    pub(super) async fn find(
        &self,
        name: &str,
        wanted: Option<&str>,
        fits: fn(&Listed) -> bool,
    ) -> anyhow::Result<Listed> {
        // That needs no repository.
        if let Some(found) = self.in_cluster(Some(name)).await?.into_iter().find(|it| Some(it.name.as_str()) == wanted)
        {
            return Ok(found);
        }
        let (mut all, errors) = self.list(Some(name)).await?;
        all.retain(|it| wanted.map_or_else(|| fits(it), |wanted| it.name == wanted));
        if let Some(error) = errors.into_iter().next() {
            if all.iter().all(|it| it.label().is_none()) {
                return Err(error);
            }
            ensure!(wanted.is_some(), "the newest backup may be unreadable, so choose with --snapshot: {error:#}");
        }
        let owners = BTreeSet::from_iter(all.iter().map(|it| &it.owner)).len();
        ensure!(owners <= 1, "a project and a VM have this name: write project/{name} or vm/{name}");
        // The newest may be that of a trial, or of a project that was started empty after a loss.
        let own = match self.sessions() {
            Ok(sessions) => lineage::cluster_id(sessions).await?,
            Err(_) => None,
        };
        let heads = lineage::heads(all.iter().filter_map(Listed::label), own.as_deref());
        ensure!(
            heads.len() <= 1,
            "several clusters have backed up `{name}` there, so choose with --snapshot. Their newest are {}",
            Vec::from_iter(heads.iter().map(|it| it.name.as_str())).join(" and ")
        );
        let head = heads.first().copied().cloned();
        all.retain(|it| it.label().is_none() || it.label() == head.as_ref());
        all.pop().with_context(|| match wanted {
            Some(wanted) => format!("`{name}` has no snapshot `{wanted}` (lockstep snapshots list)"),
            None => format!("found no backup of `{name}` (lockstep snapshots list, --repo)"),
        })
    }

    /// Writes a file of a snapshot's volume to `to`.
    pub async fn get(
        &self,
        name: &str,
        wanted: Option<&str>,
        volume: &str,
        path: &str,
        to: File,
    ) -> anyhow::Result<()> {
        let Listed { name, owner, time, stored, .. } = self.find(name, wanted, |_| true).await?;
        note!("reading {name}, of {time}");
        let (volume, inner) = (volume.to_owned(), path.to_owned());
        let copy = async {
            match stored {
                Stored::InCluster(snapshot) => {
                    let (snapshots, volume) =
                        (Snapshots::open(self.sessions()?).await?, volume_in(&snapshot.volumes, &owner, &volume)?);
                    let device = snapshots.open_volume(&snapshot, &volume).await?.into_device();
                    let copy =
                        move || copy_file(device.clone(), &inner, &to).or_else(|error| device.check().and(Err(error)));
                    until_signal(on_a_thread(copy)).await
                }
                Stored::InRepository(repository, backup) => {
                    let own = (repository.clone(), backup.clone());
                    let dump = on_a_thread(move || dump_file(&own.0, &own.1, &volume, &inner, &to));
                    pins::while_locked(&repository, &backup, until_signal(dump)).await
                }
            }
        };
        pins::while_pinned(self.sessions().ok(), &name, copy).await.with_context(|| format!("cannot get {path}"))
    }

    /// Deletes a snapshot.
    pub async fn delete(&self, name: &str, snapshot: &str) -> anyhow::Result<()> {
        match self.find(name, Some(snapshot), |_| true).await?.stored {
            Stored::InCluster(snapshot) => Snapshots::open(self.sessions()?).await?.delete(&snapshot).await,
            Stored::InRepository(repository, backup) => {
                let delete = move || {
                    layout::forget(&repository, &[&backup])?;
                    layout::prune(&repository).context("the backup is deleted, but its data stay until the next prune")
                };
                on_a_thread(delete).await
            }
        }
    }

    /// Has the cluster run a schedule now, and returns the snapshot's name.
    pub async fn take(&self, name: &str) -> anyhow::Result<String> {
        let row = match self.rows_of(Some(name))[..] {
            [row] => row,
            [] => bail!("`{name}` has no schedule: add `x-lockstep.snapshots`, or use lockstep protect --snapshots"),
            _ => bail!("a project and a VM have this name: write project/{name} or vm/{name}"),
        };
        let (table, key, request) = (table(self.sessions()?), key(&row.owner), row.progress.requested + 1);
        let ask = |row: &mut Row| row.progress.requested = row.progress.requested.max(request);
        table.change(|rows| rows.get_mut(&key).into_iter().for_each(ask)).await?;
        let (mut version, mut wait) = (None, Wait::default());
        loop {
            if let Some((number, mut rows)) = table.read_if_changed(version).await? {
                let progress = rows.remove(&key).context("the schedule was removed")?.progress;
                if progress.answered >= request {
                    if let Some(failure) = progress.failure {
                        bail!("the snapshot has failed on {}: {}", failure.host, failure.error);
                    }
                    progress
                        .retention_failure
                        .iter()
                        .for_each(|it| note!("warning: expired snapshots stay: {}", it.error));
                    let new = progress.last.filter(|last| Some(last) != row.progress.last.as_ref());
                    let new = new.with_context(|| format!("{} is down, so its schedule rests", row.owner))?;
                    let checks = checks::table(self.sessions()?).read().await?;
                    if let Some(damage) = row.location().and_then(|location| checks.get(location)?.damage.as_ref()) {
                        bail!("{new} is saved, but may be unreadable, because the repository is damaged: {damage}");
                    }
                    return Ok(new);
                }
                let host = progress.run.map_or_else(|| "a host".into(), |run| run.host);
                wait.set(Some(format!("{host} to take the snapshot")));
                version = Some(number);
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                notice = wait.notice() => note!("{notice}"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_found_as_the_compose_file_names_it() {
        let (named, of_directory) = ("shop_data", "shop_dir-data-d57d5d1e");
        let volumes = BTreeMap::from([(named.to_owned(), ()), (of_directory.to_owned(), ())]);
        for (written, meant) in [(named, named), ("data", named), ("./data/", of_directory)] {
            assert_eq!(volume_in(&volumes, &Owner::Project("shop".into()), written).unwrap(), meant);
        }
    }
}
