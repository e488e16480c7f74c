//! The volumes that stand for writable directories of the host. Each appears as a whole copy, once.

use std::collections::BTreeSet;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use indicatif::HumanBytes;
use lockstep_compose::{Project, Service};
use lockstep_hypervisor::files::create_private_directory;
use lockstep_hypervisor::output::progress_bar;
use lockstep_store::catalogue::{Catalogue, Known};
use lockstep_store::transfer::{Check, Image, Transfer};

use super::Stack;
use super::file_system::{Contents, FINGERPRINT_AT};
use super::origin::{self, Origin, copied_directories, first_block};
use crate::operations::volumes::{self, DEFAULT_BYTES, least_used, unreachable, wait_for_chain};

/// A writable directory, and its volume.
struct Directory<'a> {
    path: &'a Path,
    volume: &'a str,
    /// As the user would write it.
    shown: String,
    /// The directories in it that have volumes of their own.
    inner: Vec<PathBuf>,
}

impl<'a> Directory<'a> {
    fn of(project: &'a Project, key: &str) -> Option<Self> {
        let volume = &project.volumes[key];
        let path = volume.host_directory.as_deref()?;
        let all = project.volumes.values().filter_map(|other| other.host_directory.as_deref());
        let inner = all.filter(|other| *other != path).filter_map(|other| Some(other.strip_prefix(path).ok()?.into()));
        Some(Directory { path, volume: &volume.name, shown: origin::shown(project, path), inner: inner.collect() })
    }

    async fn contents(&self) -> anyhow::Result<Contents> {
        let (path, inner) = (self.path.to_owned(), self.inner.clone());
        on_a_thread(move || Ok(Contents::of(&path, &inner)?)).await
    }

    /// Creates the volume.
    async fn copy(&self, project: &Project, known: &Known) -> anyhow::Result<()> {
        let catalogue = known.newest().catalogue.clone();
        ensure!(!catalogue.nodes.is_empty(), "there are no storage nodes: start the agents with --store DIR");
        let (contents, scratch) = (self.contents().await?, volumes::data_directory("compose")?);
        let (fingerprint, bytes) = (contents.fingerprint, contents.bytes);
        create_private_directory(&scratch)?;
        let file = on_a_thread(move || {
            let (file, bar) = (tempfile::tempfile_in(scratch)?, progress_bar(bytes));
            file.set_len(contents.room().max(DEFAULT_BYTES))?;
            let written = contents.write(&file, |bytes| bar.inc(bytes));
            bar.finish_and_clear();
            written.map(|()| file)
        });
        let file = file.await?;
        file.write_all_at(&Origin { path: self.path.into(), inner: self.inner.clone() }.to_bytes(project), 0)?;
        ensure!(self.contents().await?.fingerprint == fingerprint, "it has changed meanwhile: stop what writes to it");

        let image = Image::open(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd()))).await?;
        let (nodes, transfer) =
            (least_used(&catalogue, &unreachable(&catalogue).await), Transfer::begin(known.clone()).await);
        let written = transfer.write(image, self.volume, &nodes, Check::Content).await;
        written.and(transfer.end().await)?;
        let Directory { shown, volume, .. } = self;
        match self.path.exists() {
            true => note!("created the volume `{volume}` as a copy of {shown} ({})", HumanBytes(bytes)),
            false => note!("created the volume `{volume}`. It is empty, because {shown} does not exist"),
        }
        if nodes.len() == 1 {
            note!("there is one storage node: the volume is lost with its disk");
        }
        wait_for_chain(known, self.volume).await
    }

    /// Whether it differs from what the volume has started with.
    async fn has_changed(&self, known: &Known) -> anyhow::Result<bool> {
        let head = first_block(known, self.volume).await?;
        Ok(!head[FINGERPRINT_AT..].starts_with(&self.contents().await?.fingerprint))
    }
}

/// Unlike a blocking task, the work does not keep an interrupted command from ending.
async fn on_a_thread<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let (done, result) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().spawn(move || done.send(work()).ok())?;
    result.await?
}

/// The volumes that may have newer data of a directory than the directory itself, each with the reason. `running`: the
/// projects of which a VM runs.
fn rivals(project: &Project, directory: &Directory, catalogue: &Catalogue, running: &BTreeSet<String>) -> Vec<String> {
    let own_key = Project::split_directory_volume(directory.volume).map(|(_, key)| key);
    let reason = |name: &String| match Project::split_directory_volume(name)? {
        (owner, _) if owner == project.name => {
            let is_mounted = project.volumes.values().any(|volume| volume.name == *name);
            (!is_mounted).then(|| format!("`{name}` keeps a directory that no service mounts now"))
        }
        // Most projects have a `./data`. One that does not run may be this one under its former name.
        (owner, key) => {
            let may_be_same = !directory.path.starts_with(&project.directory) || !running.contains(owner);
            (Some(key) == own_key && may_be_same).then(|| format!("`{name}` keeps that path for the project `{owner}`"))
        }
    };
    catalogue.volumes.keys().filter_map(reason).collect()
}

impl Stack<'_> {
    /// Creates the missing volumes for the directories of these services, and tells the user where their data are.
    pub(super) async fn provide_directories(&self, services: impl Iterator<Item = &Service>) -> anyhow::Result<()> {
        let services = Vec::from_iter(services);
        let keys = BTreeSet::from_iter(services.iter().flat_map(|service| &service.volumes).map(|mount| &mount.volume));
        let directories = Vec::from_iter(keys.into_iter().filter_map(|key| Directory::of(self.project, key)));
        if directories.is_empty() && services.iter().all(|service| copied_directories(service).next().is_none()) {
            return Ok(());
        }
        let known = Known::read(lockstep_arbiter::catalogue::open(self.arbiter())?).await?;
        let (before, running) = (known.newest().catalogue.clone(), self.running_projects()?);
        self.check_unmounted_directories(&known, &services).await?;
        for directory in directories.iter().filter(|directory| !before.volumes.contains_key(directory.volume)) {
            self.check_new_directory(&known, directory.path).await?;
        }
        for directory @ Directory { shown, volume, .. } in &directories {
            if before.volumes.contains_key(*volume) {
                match directory.has_changed(&known).await {
                    Ok(false) => {}
                    Ok(true) if !directory.path.exists() => {
                        let command = self.command("volume delete", volume);
                        note!(
                            "warning: {shown} is gone, but the services still have its data. To delete them: {command}"
                        );
                    }
                    Ok(true) => note!("warning: {shown} has changed since it was copied. The services do not see that"),
                    Err(error) => note!("cannot tell whether {shown} has changed since it was copied: {error:#}"),
                }
            } else {
                directory
                    .copy(self.project, &known)
                    .await
                    .with_context(|| format!("cannot copy {shown} into a volume"))?;
                for reason in rivals(self.project, directory, &before, &running) {
                    note!("warning: a volume may have newer data than {shown}: {reason}");
                }
            }
            note!("{shown} itself is no longer written: its data are in the volume `{volume}` (lockstep compose cp)");
        }
        Ok(())
    }
}
