//! The cluster's volumes with their [identities](super::identity), and which of them may have a directory's data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use lockstep_cluster::records::table::{Table, directories};
use lockstep_compose::Project;
use lockstep_hypervisor::output::print;
use lockstep_operations::volumes::replace::{SET_ASIDE, replace};
use lockstep_operations::volumes::{self};
use lockstep_service::names::{own_name, vm_name};
use lockstep_store::catalogue::{Catalogue, Known};

use super::Stack;
use super::identity::{Identity, Location};
use super::origin::{self, Directory, Origin};

/// A volume that may have newer data of a directory than the directory itself.
#[derive(Clone)]
pub(super) struct Candidate {
    pub volume: String,
    /// Completes "The volume …".
    pub reason: String,
    /// Whether the candidate has that directory as its root, so that it can take its place.
    pub is_exact: bool,
}

pub(super) struct Inventory<'a> {
    stack: &'a Stack<'a>,
    pub known: Known,
    pub catalogue: Catalogue,
    /// By the numbers of their volumes. Those of release 0.5 and imported ones have none.
    identities: BTreeMap<u64, Identity>,
    /// The projects of which a VM runs.
    running: BTreeSet<String>,
}

fn table(stack: &Stack<'_>) -> Table<u64, Identity> {
    directories(&stack.managed.writer.sessions)
}

/// Where this computer has the bases of a volume's files, for each folder of the project.
pub(super) fn bases_of(volume: &str) -> anyhow::Result<PathBuf> {
    Ok(volumes::data_directory("compose")?.join("bases").join(volume))
}

/// Deletes them.
pub(super) fn forget_bases(volume: &str) {
    let _ = bases_of(volume).map(std::fs::remove_dir_all);
}

/// Deletes those of these volumes that exist, unless a VM needs one.
pub(crate) async fn delete_volumes(stack: &Stack<'_>, names: impl IntoIterator<Item = &String>) -> anyhow::Result<()> {
    for name in names {
        let known = Known::read(lockstep_arbiter::catalogue::over(stack.managed.writer.sessions.clone())).await?;
        if known.newest().catalogue.volumes.contains_key(name) {
            volumes::delete(stack.arbiter(), &known, name, false).await?;
            forget_bases(name);
            print(&format!("volume {name}: deleted\n"))?;
        }
    }
    Ok(())
}

impl<'a> Inventory<'a> {
    pub async fn take(stack: &'a Stack<'a>) -> anyhow::Result<Self> {
        // In this order, the catalogue lacks the volume of an identity only if that was deleted.
        let identities = table(stack).read().await?;
        let known = Known::read(lockstep_arbiter::catalogue::over(stack.managed.writer.sessions.clone())).await?;
        let catalogue = known.newest().catalogue.clone();
        Ok(Inventory { stack, known, catalogue, identities, running: stack.running_projects()? })
    }

    pub fn has(&self, volume: &str) -> bool {
        self.catalogue.volumes.contains_key(volume)
    }

    pub fn identity(&self, volume: &str) -> Option<&Identity> {
        self.identities.get(&self.catalogue.volumes.get(volume)?.number)
    }

    /// Changes a volume's identity, and forgets those of deleted volumes.
    pub async fn change(&self, volume: &str, change: impl Fn(&mut Identity)) -> anyhow::Result<()> {
        let number = self.known.newest().catalogue.volume(volume)?.number;
        let listed = BTreeSet::from_iter(self.catalogue.volumes.values().map(|volume| volume.number));
        let change = |all: &mut BTreeMap<u64, Identity>| {
            all.retain(|number, _| listed.contains(number) || !self.identities.contains_key(number));
            change(all.entry(number).or_default());
        };
        table(self.stack).change(change).await
    }

    /// Records that this volume keeps the project's directory at `path`.
    pub async fn claim(&self, volume: &str, path: &Path) -> anyhow::Result<()> {
        if self.stack.project.is_stored() {
            return Ok(());
        }
        let here = Location::of(self.stack.project, path);
        self.change(volume, |identity| identity.update(self.stack.project, &here)).await
    }

    /// Whether a directory's volume was filled in another folder, and this computer has nothing in its place.
    pub fn is_elsewhere(&self, directory: &Directory<'_>) -> bool {
        let (project, Directory { path, volume, .. }) = (self.stack.project, directory);
        let is_unknown = |identity: &Identity| !identity.keeps(&Location::of(project, path));
        project.is_stored() || !path.exists() && self.identity(volume).is_some_and(is_unknown)
    }

    /// The VM that has used a volume last.
    fn last_vm(&self, volume: &str) -> Option<&str> {
        self.catalogue.volumes.get(volume)?.owner.as_ref()?.metadata["vm"].as_str().filter(|vm| !vm.is_empty())
    }

    /// Whether one of the project's services would have this VM, if the project had this name.
    fn is_of_a_service(&self, vm: &str, project_name: &str) -> bool {
        let mut project = self.stack.project.clone();
        project.name = project_name.into();
        let usual = project.services.keys().chain(&project.disabled).map(|service| format!("{project_name}-{service}"));
        let chosen = project.services.values().flat_map(|it| [own_name(&project, it), vm_name(&project, it)]);
        usual.chain(chosen).any(|name| vm == name || vm.starts_with(&format!("{name}-run-")))
    }

    /// Whether a volume has begun as a copy of exactly these files.
    async fn is_copy_of(&self, volume: &str, directory: &Directory<'_>) -> bool {
        let Some(fingerprint) = directory.distinct_fingerprint().await else { return false };
        origin::first_copy(&self.known, volume).await.is_ok_and(|copy| copy.fingerprint == fingerprint)
    }

    /// Why the volume with the name that a directory expects is not the project's. `None`: it is, or there is none.
    pub async fn foreign(&self, directory: &Directory<'_>) -> Option<Candidate> {
        let (project, volume) = (self.stack.project, directory.volume);
        if project.is_stored() {
            return None;
        }
        let here = Location::of(project, directory.path);
        let reason = match self.identity(volume) {
            Some(identity) => {
                // Another project's folder was given this one's name.
                let is_displaced = !identity.has_inode_of(&here)
                    && self.others().filter_map(|it| self.identity(it)).any(|it| it.has_inode_of(&here));
                (is_displaced || !identity.belongs_to(project, &here)).then(|| identity.describe(&here))?
            }
            None => {
                let vm = self.last_vm(volume).filter(|vm| !self.is_of_a_service(vm, &project.name))?;
                if !directory.path.starts_with(&project.directory) || self.is_copy_of(volume, directory).await {
                    return None;
                }
                format!("was last used by `{vm}`, which is no service of these files")
            }
        };
        Some(Candidate { volume: volume.into(), reason, is_exact: true })
    }

    /// The volumes that keep directories, and that the project does not mount.
    fn others(&self) -> impl Iterator<Item = &String> {
        let keeps_one = |name: &&String| {
            let is_for_a_file = Project::split_file_volume(name.rsplit_once(SET_ASIDE).map_or(name, |it| it.0))
                .is_some()
                || Project::split_file_volume(name).is_some();
            Project::split_directory_volume(name).is_some() || (self.identity(name).is_some() && !is_for_a_file)
        };
        let is_mounted = |name: &String| self.stack.project.volumes.values().any(|volume| volume.name == *name);
        self.catalogue.volumes.keys().filter(keeps_one).filter(move |name| !is_mounted(name))
    }

    /// The project in a volume's name, if that name is for a path with the same spelling.
    fn project_with_spelling<'n>(&self, volume: &'n str, path: &Path) -> Option<&'n str> {
        let (own, (project, key)) =
            (self.stack.project.directory_volume(path), Project::split_directory_volume(volume)?);
        (Project::split_directory_volume(&own)?.1 == key).then_some(project)
    }

    /// The volumes of other projects that keep this directory, or one above or inside it.
    pub fn overlapping(&self, path: &Path) -> Vec<Candidate> {
        let project = self.stack.project;
        let here = Location::of(project, path);
        let candidate = |volume: &String| {
            let (reason, is_exact) = match self.identity(volume) {
                Some(it) if it.project == project.name => return None,
                Some(it) => (it.keeps(&here) || it.keeps_outer(&here) || it.keeps_inner(&here))
                    .then(|| (it.describe(&here), it.keeps(&here)))?,
                None => path.ancestors().filter(|above| !above.starts_with(&project.directory)).find_map(|above| {
                    let other = self.project_with_spelling(volume, above).filter(|other| *other != project.name)?;
                    Some((format!("keeps {} for the project `{other}`", above.display()), above == path))
                })?,
            };
            Some(Candidate { volume: volume.clone(), reason, is_exact })
        };
        self.others().filter_map(candidate).collect()
    }

    /// The volumes that may have the data of a directory which has no volume of its own.
    pub async fn candidates(&self, directory: &Directory<'_>) -> Vec<Candidate> {
        let (project, mut found) = (self.stack.project, self.overlapping(directory.path));
        let here = Location::of(project, directory.path);
        for volume in self.others() {
            if found.iter().any(|known| known.volume == *volume) {
                continue;
            }
            // Outside of the project, a volume's name has the absolute path, which differs in each checkout.
            let is_outside = !directory.path.starts_with(&project.directory);
            let moved = self.identity(volume).filter(|it| is_outside && it.has_relative_path_of(&here));
            let owner = self.project_with_spelling(volume, directory.path).or(moved.map(|it| &*it.project));
            // Most projects have a `./data`. Only one that does not run may be this one under its former name.
            let former = owner.filter(|owner| !self.running.contains(*owner));
            let reason = match (self.identity(volume), owner) {
                (Some(it), _) if it.keeps(&here) || (former.is_some() && it.may_have_become(project, &here)) => {
                    it.describe(&here)
                }
                (Some(it), _) if moved.is_some() && it.project == project.name => it.describe(&here),
                (_, Some(owner)) if owner == project.name => format!("has kept {} so far", directory.shown),
                (None, _)
                    if let Some(vm) = self.last_vm(volume)
                        && former.is_some_and(|former| self.is_of_a_service(vm, former)) =>
                {
                    format!("has kept a {} for `{vm}`", directory.shown)
                }
                _ if self.is_copy_of(volume, directory).await => "has begun as a copy of the same files".into(),
                // An unchanged `~/data` or `${DATA}` is another path for another user, such as under sudo.
                (Some(it), _) if it.is_in_place(&here) && !self.is_mounted_namesake(volume, directory).await => {
                    continue;
                }
                _ if let Some(service) = self.mounted_instead(volume, directory) => {
                    format!("is what `{service}` has there now")
                }
                _ if self.is_namesake(volume, directory).await => "keeps a directory of the same name".into(),
                _ => continue,
            };
            found.push(Candidate { volume: volume.clone(), reason, is_exact: true });
        }
        for volume in self.catalogue.volumes.keys().filter(|volume| self.identity(volume).is_none()) {
            let reason = self.former_name(volume, directory);
            found.extend(reason.map(|reason| Candidate { volume: volume.clone(), reason, is_exact: true }));
        }
        found
    }

    /// A service whose VM has this volume where the files now mount the directory.
    fn mounted_instead(&self, volume: &str, directory: &Directory<'_>) -> Option<&'a String> {
        let project = self.stack.project;
        project.services.values().find_map(|service| {
            let vm = self.stack.state_of(&self.stack.vm_of(&service.name).ok()?).ok()?;
            let program = vm.program();
            let present: Vec<_> = match program.containers.iter().find(|it| it.name == service.name) {
                Some(own) => own.shares.iter().map(|it| (it.volume.clone(), it.directory.clone())).collect(),
                None => program.mounts().ok()?.named.into_iter().map(|it| (it.name, it.directory)).collect(),
            };
            let is_at =
                |target: &str| present.iter().any(|(name, at)| name == volume && Path::new(at) == Path::new(target));
            let mut mounts = service.volumes.iter().filter(|it| project.volumes[&it.volume].name == directory.volume);
            mounts.any(|mount| is_at(&mount.target)).then_some(&service.name)
        })
    }

    async fn is_mounted_namesake(&self, volume: &str, directory: &Directory<'_>) -> bool {
        self.mounted_instead(volume, directory).is_some() && self.is_namesake(volume, directory).await
    }

    /// Whether a volume is the project's for a path with the same last part, and one of the two paths can change with the
    /// checkout, the user or the computer. Of a restored or imported volume, no more is known.
    async fn is_namesake(&self, volume: &str, directory: &Directory<'_>) -> bool {
        let (project, own) = (self.stack.project, self.stack.project.directory_volume(directory.path));
        let [stem, own_stem] = [volume, &own].map(|name| name.rsplit_once('-').map(|(stem, _hash)| stem));
        if stem != own_stem {
            return false;
        }
        let origin = Origin::read(project, &self.known, volume).await.ok().flatten();
        !origin.is_some_and(|it| [&it.path, directory.path].iter().all(|path| path.starts_with(&project.directory)))
    }

    /// Why a volume without an identity may be the directory's, although its name is not that of any directory.
    fn former_name(&self, volume: &str, directory: &Directory<'_>) -> Option<String> {
        if volume.strip_prefix(directory.volume).is_some_and(|rest| rest.starts_with(SET_ASIDE)) {
            return Some(format!("was once called `{}`", directory.volume));
        }
        let project = self.stack.project;
        let key =
            directory.volume.strip_prefix(&project.name).filter(|_| directory.is_seed && !project.has_explicit_name)?;
        let (former, vm) = (volume.strip_suffix(key)?, self.last_vm(volume)?);
        (!self.running.contains(former) && self.is_of_a_service(vm, former)).then(|| format!("was last used by `{vm}`"))
    }

    /// The project's own volumes for directories that no service mounts now.
    pub fn unmounted(&self) -> impl Iterator<Item = &String> {
        let is_own =
            |name: &&String| Project::split_directory_volume(name).is_some_and(|it| it.0 == self.stack.project.name);
        self.others().filter(is_own)
    }

    /// Gives volumes new names, all or none. One that has such a name already is kept under another.
    pub async fn replace(&self, renames: Vec<(Option<String>, String)>) -> anyhow::Result<()> {
        replace(&self.known, renames, Vec::new()).await
    }
}
