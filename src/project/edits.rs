//! Warns of files that were edited on the host after their directory had become a volume.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::Project;
use lockstep_service::names::shown;

use super::Stack;
use super::conflicts::Copies;
use super::inventory::Inventory;
use super::origin::{self, Directory};

/// With more edited files, no command is given: a part of them may be of no use without the rest.
const MAX_SHOWN: usize = 8;
/// The likely reason for changes that nobody has made by hand.
const OTHER_WRITER: &str = "If another program writes there, such as Docker, stop it";
/// So many paths that `cp` has copied into one volume are remembered.
const MAX_COPIED: usize = 64;

fn is_born_after(file: &fs::Metadata, time_ns: i128) -> bool {
    let born = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    born.is_some_and(|born| born.as_nanos() as i128 > time_ns)
}

/// The relative paths of the files that have changed since they were copied, and of new directories. The others must
/// not be copied again: the volume may have newer versions.
fn edited(directory: &Directory, copies: &Copies) -> Vec<PathBuf> {
    let (mut ahead, mut found) = (vec![PathBuf::new()], Vec::new());
    while let Some(above) = ahead.pop().filter(|_| found.len() <= MAX_SHOWN) {
        for entry in fs::read_dir(directory.path.join(&above)).into_iter().flatten().flatten() {
            let path = above.join(entry.file_name());
            let Some(file) = entry.metadata().ok().filter(|_| !directory.inner.contains(&path)) else { continue };
            let copied_ns = copies.time_of(&path);
            let is_new = is_born_after(&file, copied_ns);
            let modified_ns = i128::from(file.mtime()) * 1_000_000_000 + i128::from(file.mtime_nsec());
            if file.is_dir() && !is_new {
                ahead.push(path);
            } else if is_new || modified_ns > copied_ns {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// Each service that writes to a directory's volume, and where it has that.
fn mounts<'a>(project: &'a Project, directory: &'a Directory) -> impl Iterator<Item = (&'a String, &'a Path)> {
    project.services.values().flat_map(move |service| {
        let writable = service.volumes.iter().filter(|it| !it.read_only && it.subpath.is_none());
        let own = writable.filter(move |it| project.volumes[&it.volume].name == directory.volume);
        own.map(|mount| (&service.name, Path::new(&mount.target)))
    })
}

/// The command that copies the file at this relative path into the volume.
fn command(project: &Project, directory: &Directory, path: &Path) -> Option<String> {
    let ((service, target), source) = (mounts(project, directory).next()?, directory.path.join(path));
    let is_near = std::env::current_dir().is_ok_and(|here| here == project.directory);
    let source = if is_near { shown(project, &source) } else { source.display().to_string() };
    let target = format!("{service}:{}", target.join(path).parent()?.display());
    Some(format!("{COMPOSE} cp -a {}", shlex::try_join([&*source, &target]).ok()?))
}

impl Stack<'_> {
    /// What the services do not see of a directory that has its volume.
    async fn edits(&self, inventory: &Inventory<'_>, directory: &Directory<'_>) -> anyhow::Result<Option<String>> {
        let Directory { shown, volume, .. } = directory;
        if inventory.is_elsewhere(directory) {
            return Ok(None);
        }
        let first = origin::first_copy(&inventory.known, volume).await?;
        if first.fingerprint == directory.contents().await?.fingerprint {
            return Ok(None);
        }
        if !directory.path.exists() {
            let command = self.command("volume delete", volume);
            return Ok(Some(format!(
                "{shown} is gone, but the services still have its data. To delete them: {command}"
            )));
        }
        let mut times = inventory.identity(volume).map(|it| it.copied.clone()).unwrap_or_default();
        let was_updated = times.values().any(|at_ns| *at_ns > first.before_ns);
        let copied_ns = *times.entry(PathBuf::new()).or_insert(first.before_ns);
        let copies = Copies { first, times };
        // In a new clone of the project, all files look edited, although they are those of the first day.
        let is_clone = is_born_after(&fs::metadata(directory.path)?, copied_ns.into());
        let paths = if is_clone { Vec::new() } else { edited(directory, &copies) };
        let remedy = match paths.len() {
            0 if was_updated && !is_clone => return Ok(None),
            0 => "Change their files with `lockstep compose cp` or `exec`".into(),
            1..=MAX_SHOWN => self.remedy(directory, copies, paths).await,
            _ => format!(
                "More than {MAX_SHOWN} files differ, and a copy could destroy the services' data. {OTHER_WRITER}"
            ),
        };
        Ok(Some(format!("{shown} has changed since it was copied. The services do not see that. {remedy}")))
    }

    /// The commands that copy the edited `paths`, if all are safe. The files of a database only fit each other.
    async fn remedy(&self, directory: &Directory<'_>, copies: Copies, paths: Vec<PathBuf>) -> String {
        let commands = Vec::from_iter(paths.iter().filter_map(|it| command(self.project, directory, it))).join(" && ");
        match self.first_conflict(directory, copies, paths).await {
            Ok(None) => format!("They have not changed these files so far. To replace theirs with yours: {commands}"),
            Ok(Some(path)) => format!(
                "They may have changed {} too, so a copy could destroy their data. {OTHER_WRITER}",
                shown(self.project, &directory.path.join(path))
            ),
            Err(error) => format!("A copy could destroy their data, which cannot be checked now: {error:#}"),
        }
    }

    pub(super) async fn warn_of_edits_in(&self, inventory: &Inventory<'_>, directory: &Directory<'_>) {
        match self.edits(inventory, directory).await {
            Ok(warning) => warning.iter().for_each(|warning| note!("warning: {warning}")),
            Err(error) => note!("cannot tell whether {} has changed since it was copied: {error:#}", directory.shown),
        }
    }

    /// Warns of edited files in all directories of these services.
    pub(super) async fn warn_of_edits(&self, services: &[String]) -> anyhow::Result<()> {
        super::file_volumes::check_edits(self, services).await?;
        let services = services.iter().filter_map(|name| self.project.services.get(name));
        let mut directories = Directory::of_services(self.project, services);
        directories.retain(|directory| !directory.is_seed);
        if !directories.is_empty() {
            let inventory = Inventory::take(self).await?;
            for directory in directories.iter().filter(|directory| inventory.has(directory.volume)) {
                self.warn_of_edits_in(&inventory, directory).await;
            }
        }
        Ok(())
    }

    /// Notes that `cp` has copied `source`, as it was at `at_ns`, to `destination` in a service.
    pub async fn note_copy(&self, source: &Path, service: &str, destination: &Path, at_ns: u64) -> anyhow::Result<()> {
        for directory in Directory::of_services(self.project, self.project.services.get(service)) {
            let (Ok(source), Ok(top)) = (source.canonicalize(), directory.path.canonicalize()) else { continue };
            let Some(path) = source.strip_prefix(top).ok().and_then(Path::to_str) else { continue };
            let is_its_place = |target: &Path| target.join(path).ancestors().take(2).any(|it| it == destination);
            let inventory = Inventory::take(self).await?;
            if inventory.identity(directory.volume).is_some()
                && mounts(self.project, &directory).any(|(name, target)| name == service && is_its_place(target))
            {
                let note = inventory.change(directory.volume, |identity| {
                    identity.copied.retain(|known, _| !known.starts_with(path));
                    if identity.copied.len() < MAX_COPIED {
                        identity.copied.insert(path.into(), at_ns);
                    }
                });
                note.await?;
            }
        }
        Ok(())
    }
}
