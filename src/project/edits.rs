//! Finds the edits of the host's files that services lack, and remembers what their volumes have got.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::state::{Vm, consoles};
use lockstep_compose::{Project, Service};
use lockstep_plan::{DirectoryEdits, Edits};
use lockstep_service::settings::files_of;
use lockstep_tree::edits::{FirstCopy, Folder, Guest, OldKernel, Source, Verdict, some_of};
use xxhash_rust::xxh3::xxh3_64;

use super::Stack;
use super::inventory::{Inventory, bases_of};
use super::listing::State;
use super::origin::{self, Directory};

/// The file which says that a service may have other mounted files than its image.
pub(super) fn mark_of(project: &Project, service: &str) -> anyhow::Result<PathBuf> {
    Ok(files_of(project)?.join(format!("{service}.watched")))
}

/// Each service that writes to a directory's volume, and where it has that.
pub(super) fn mounts<'a>(project: &'a Project, volume: &'a str) -> impl Iterator<Item = (&'a String, &'a Path)> {
    project.services.values().flat_map(move |service| {
        let writable = service.volumes.iter().filter(|it| !it.read_only && it.subpath.is_none());
        let own = writable.filter(move |it| project.volumes[&it.volume].name == volume);
        own.map(|mount| (&service.name, Path::new(&mount.target)))
    })
}

/// Adds the remedy to the refusal of a guest's kernel.
pub(super) fn explain(vm: &str, error: anyhow::Error) -> anyhow::Error {
    match error.is::<OldKernel>() {
        true => {
            error.context(format!("`{vm}` needs a boot on upgraded hosts ({COMPOSE} stop, and then {COMPOSE} up -d)"))
        }
        false => error,
    }
}

pub(super) fn warn(verdict: &Verdict) {
    verdict.warnings.iter().for_each(|warning| note!("warning: {warning}"));
}

impl Stack<'_> {
    /// A directory that has its volume. It is not read yet.
    pub(super) async fn folder(&self, inventory: &Inventory<'_>, directory: &Directory<'_>) -> anyhow::Result<Folder> {
        let before_ns = origin::first_copy(&inventory.known, directory.volume).await?.before_ns;
        let read_ns = inventory.identity(directory.volume).and_then(|it| it.copied.get(Path::new("")).copied());
        // A new clone of the project, and a new volume of the same name, have other bases.
        let project = fs::metadata(&self.project.directory)?;
        let key = format!("{before_ns} {} {:?}", project.ino(), project.created().ok());
        let stored = bases_of(directory.volume)?.join(format!("{:016x}", xxh3_64(key.as_bytes())));
        let mut source = Source::new(directory.path, directory.shown.clone());
        source.left_out.clone_from(&directory.inner);
        Ok(Folder::new(source, stored, FirstCopy { read_ns: read_ns.unwrap_or(before_ns), before_ns }))
    }

    /// A session with the VM that runs with a volume, and where that has the volume. `None`: no VM does.
    pub(super) async fn guest_with(&self, volume: &str) -> anyhow::Result<Option<(String, Guest, String)>> {
        let view = self.managed.view()?;
        for (vm, state) in view.vms.iter().filter(|(_, state)| !state.has_ended()) {
            let Some(mount) = state.program().mounts()?.named.into_iter().find(|it| it.name == volume) else {
                continue;
            };
            if state.runner().is_some() {
                let hosts = consoles::follow_registered(vm, self.arbiter()).await?;
                let guest = Guest::open(vm, hosts, None).await.with_context(|| format!("`{vm}` does not answer"))?;
                return Ok(Some((vm.clone(), guest, mount.directory)));
            } else if self.lone.is_none() && state.placement.is_some() {
                // A restore needs the volume as the guest has left it.
                bail!("no host runs `{vm}` at the moment");
            }
        }
        Ok(None)
    }

    /// The name of the VM that boots to give a volume its edits.
    pub(super) fn carrier_of(&self, volume: &str) -> String {
        format!("{}-edits-{:08x}", self.project.name, xxh3_64(volume.as_bytes()) as u32)
    }

    /// Whether an interrupted command has left that behind. It would keep the services from their volume.
    pub(super) fn has_carrier(&self, volume: &str) -> bool {
        let is_one_off = |vm: Vm| vm.program().service.as_ref().is_some_and(|service| service.is_one_off);
        self.state_of(&self.carrier_of(volume)).is_ok_and(is_one_off)
    }

    async fn find_edits(&self, inventory: &Inventory<'_>, directory: &Directory<'_>) -> anyhow::Result<Vec<String>> {
        let Directory { shown, volume, .. } = directory;
        let is_as_copied = async || {
            let first = origin::first_copy(&inventory.known, volume).await?;
            anyhow::Ok(first.fingerprint == directory.contents().await?.fingerprint)
        };
        let mut folder = self.folder(inventory, directory).await?;
        if !directory.path.exists() && !is_as_copied().await? {
            let command = self.command("volume delete", volume);
            note!("warning: {shown} is gone, but the services still have its data. To delete them: {command}");
        } else if folder.is_stranger() && !is_as_copied().await? {
            note!(
                "warning: {shown} has changed since it was copied, and is a new folder. The services get only its later \
                 edits. Copy other files with `lockstep compose cp`"
            );
        }
        let has_edits;
        (has_edits, folder) = on_a_thread(move || Ok((folder.read()?, folder))).await?;
        let guest = if has_edits { self.guest_with(volume).await? } else { None };
        let verdict = on_a_thread(move || {
            // The bases only describe the host's files, so even a dry run may store them.
            folder.settle(&[])?;
            let Some((vm, mut guest, mount_point)) = guest else { return folder.judge(None) };
            folder.mount_point = mount_point;
            folder.judge(Some(&mut guest)).map_err(|error| explain(&vm, error))
        });
        let verdict = verdict.await?;
        // Otherwise the step says what it leaves out.
        Some(&verdict).filter(|it| it.carried.is_empty()).into_iter().for_each(warn);
        Ok(verdict.carried)
    }

    /// The edits of a directory that has its volume. Nothing here keeps the services from starting.
    async fn edits_in(&self, inventory: &Inventory<'_>, directory: &Directory<'_>) -> Option<DirectoryEdits> {
        if inventory.is_elsewhere(directory) {
            return None;
        }
        let Directory { shown, volume, .. } = directory;
        let files = Box::pin(self.find_edits(inventory, directory)).await;
        let files = files.inspect_err(|error| note!("warning: edits of {shown} are not carried in: {error:#}")).ok()?;
        let files = if files.is_empty() { self.has_carrier(volume).then(|| shown.clone())? } else { some_of(&files) };
        Some(DirectoryEdits { volume: (*volume).into(), files })
    }

    /// The edits for these services, and in those of these directories that have their volumes.
    pub(super) async fn edits_of<'d>(
        &self,
        services: &[&Service],
        directories: impl Iterator<Item = &'d Directory<'d>>,
    ) -> anyhow::Result<Edits> {
        let is_watched =
            |name: &String| !self.project.is_stored() && mark_of(self.project, name).is_ok_and(|it| it.exists());
        let marked = Vec::from_iter(services.iter().map(|service| service.name.clone()).filter(is_watched));
        let listed = if marked.is_empty() { Vec::new() } else { self.list_vms(&marked).await.unwrap_or_default() };
        let runs = |name: &String| listed.iter().any(|it| it.service == *name && it.state == State::Running);
        let (watched, watched_at_rest) = marked.into_iter().partition(runs);
        let (mut edits, directories) = (Vec::new(), Vec::from_iter(directories.filter(|it| !it.is_seed)));
        if !directories.is_empty() {
            let inventory = Inventory::take(self).await?;
            for directory in directories.into_iter().filter(|directory| inventory.has(directory.volume)) {
                edits.extend(self.edits_in(&inventory, directory).await);
            }
        }
        Ok(Edits { directories: edits, watched, watched_at_rest })
    }

    /// The edits for services that start with the settings that they have.
    pub(super) async fn edits_for(&self, services: &[String]) -> anyhow::Result<Edits> {
        super::file_volumes::check_edits(self, services).await?;
        let services = Vec::from_iter(services.iter().filter_map(|name| self.project.services.get(name)));
        self.edits_of(&services, Directory::of_services(self.project, services.iter().copied()).iter()).await
    }

    /// Records that a directory's volume has the host's files at these relative paths. Without any, it records only those
    /// that have not changed since the first copy.
    pub(super) async fn settle_edits(&self, directory: &Directory<'_>, paths: Vec<PathBuf>) {
        let settle = async {
            let mut folder = self.folder(&Inventory::take(self).await?, directory).await?;
            on_a_thread(move || {
                folder.read().and_then(|_| folder.settle(&Vec::from_iter(paths.iter().map(|it| &**it))))
            })
            .await
        };
        let warn = |error| note!("warning: later edits of {} may not be carried in: {error:#}", directory.shown);
        Box::pin(settle).await.unwrap_or_else(warn);
    }

    /// Notes that `cp` has copied `source` to `destination` in a service.
    pub async fn note_copy(&self, source: &Path, service: &str, destination: &Path) -> anyhow::Result<()> {
        for directory in Directory::of_services(self.project, self.project.services.get(service)) {
            let (Ok(source), Ok(top)) = (source.canonicalize(), directory.path.canonicalize()) else { continue };
            let Ok(path) = source.strip_prefix(top) else { continue };
            let is_its_place = |target: &Path| target.join(path).ancestors().take(2).any(|it| it == destination);
            if !directory.is_seed
                && mounts(self.project, directory.volume).any(|(name, target)| name == service && is_its_place(target))
            {
                self.settle_edits(&directory, vec![path.into()]).await;
            }
        }
        Ok(())
    }
}
