//! Whose directory a volume keeps. The volume's name does not tell: folders are renamed, and many are called `docker`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use lockstep_compose::{Project, Service};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// So many of a volume's locations are kept, the newest ones.
const MAX_LOCATIONS: usize = 4;
/// So many variables, mounts and ports describe a service whose image is built.
const MAX_HASHES: usize = 32;

/// A directory of one computer. It need not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Folder {
    /// Without symbolic links.
    path: PathBuf,
    /// The folder's inode's number and time of birth, which a rename keeps. A device's number may change at each boot.
    inode: Option<(u64, u64)>,
}

impl Folder {
    fn at(path: &Path) -> Self {
        let real = path.ancestors().find_map(|above| {
            Some(PathBuf::from_iter(above.canonicalize().ok()?.iter().chain(path.strip_prefix(above).ok()?)))
        });
        let inode = fs::metadata(path).ok().and_then(|found| {
            Some((found.ino(), found.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos() as u64))
        });
        // JSON has only Unicode.
        Folder { path: real.as_deref().unwrap_or(path).to_string_lossy().into_owned().into(), inode }
    }

    fn has_inode_of(&self, other: &Folder) -> bool {
        self.inode.is_some() && self.inode == other.inode
    }
}

/// Where a project has mounted a directory from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Location {
    computer: u64,
    project: Folder,
    directory: Folder,
}

impl Location {
    pub fn of(project: &Project, directory: &Path) -> Self {
        let name = fs::read("/etc/machine-id").ok().filter(|id| !id.is_empty());
        let name = name.or_else(|| fs::read("/proc/sys/kernel/hostname").ok()).unwrap_or_default();
        Location { computer: xxh3_64(&name), project: Folder::at(&project.directory), directory: Folder::at(directory) }
    }

    pub fn path(&self) -> &Path {
        &self.directory.path
    }

    /// The way from the project's folder to the directory: so many levels up, and then this path.
    fn relative(&self) -> Option<(usize, &Path)> {
        let mut above = self.project.path.ancestors().enumerate();
        above.find_map(|(levels, above)| Some((levels, self.path().strip_prefix(above).ok()?)))
    }

    /// Whether both are the very same directory, whatever it is called now.
    fn has_inode_of(&self, other: &Location) -> bool {
        let is_in_same_folder = self.project.has_inode_of(&other.project) && self.relative() == other.relative();
        self.computer == other.computer && (self.directory.has_inode_of(&other.directory) || is_in_same_folder)
    }
}

/// What the cluster knows of a volume that keeps a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Identity {
    pub project: String,
    /// The project's services, each with [its program](program_of).
    services: BTreeMap<String, String>,
    /// The newest is the last.
    locations: Vec<Location>,
    /// The projects that are to get the host's files of this directory, although those are older.
    pub readers: BTreeSet<String>,
    /// At the empty path: when the directory was copied, in nanoseconds since 1970. Release 0.8 adds the paths of `cp`.
    pub copied: BTreeMap<PathBuf, u64>,
    /// If it keeps a file: the digest of a version of the host that had nothing new for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settled: Option<String>,
}

/// What a service runs, in any version.
fn program_of(service: &Service) -> String {
    if service.build.is_none() {
        return service
            .image
            .rsplit('/')
            .next()
            .and_then(|last| last.split([':', '@']).next())
            .unwrap_or_default()
            .into();
    }
    // A built image is named after its project. The service's interface tells more.
    let (mounts, ports) =
        (service.volumes.iter().map(|it| it.target.clone()), service.ports.iter().map(|it| it.target.to_string()));
    let interface = service.environment.keys().cloned().chain(mounts).chain(ports);
    let hashes = BTreeSet::from_iter(interface.map(|item| format!(" {:04x}", xxh3_64(item.as_bytes()) as u16)));
    hashes.into_iter().take(MAX_HASHES).collect()
}

/// An interface changes a little with each version.
fn is_same_program(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|program| BTreeSet::from_iter(program.split_whitespace()));
    one == other || 2 * one.intersection(&other).count() > one.len().min(other.len())
}

fn services_of(project: &Project) -> BTreeMap<String, String> {
    project.services.iter().map(|(name, service)| (name.clone(), program_of(service))).collect()
}

impl Identity {
    /// Notes that this project uses the volume for the directory `here`.
    pub fn update(&mut self, project: &Project, here: &Location) {
        (self.project, self.services) = (project.name.clone(), services_of(project));
        self.locations
            .retain(|old| !old.has_inode_of(here) && (old.computer, old.path()) != (here.computer, here.path()));
        self.locations.push(here.clone());
        self.locations.drain(..self.locations.len().saturating_sub(MAX_LOCATIONS));
    }

    fn on_computer_of<'a>(&'a self, here: &'a Location) -> impl Iterator<Item = &'a Location> {
        self.locations.iter().filter(|it| it.computer == here.computer)
    }

    /// Whether most services of the smaller project are in the other one too. A common database is not enough.
    fn is_same_application(&self, project: &Project) -> bool {
        let own = services_of(project);
        let common = own
            .iter()
            .filter(|(name, image)| self.services.get(*name).is_some_and(|it| is_same_program(it, image)))
            .count();
        2 * common > own.len().min(self.services.len())
    }

    /// Whether both have a service's name or an image in common.
    fn is_related(&self, project: &Project) -> bool {
        let own = services_of(project);
        let has = |name, image| {
            own.contains_key(name) || project.disabled.contains(name) || own.values().any(|it| it == image)
        };
        self.services.iter().any(|(name, image)| has(name, image))
    }

    /// For a volume that has the name which `project` expects for the directory `here`: whether it is that project's.
    pub fn belongs_to(&self, project: &Project, here: &Location) -> bool {
        if self.has_inode_of(here) {
            return true;
        }
        if project.has_explicit_name {
            return self.is_related(project);
        }
        let has_path = self.on_computer_of(here).any(|it| it.path() == here.path());
        (has_path && self.is_same_application(project)) || self.may_have_become(project, here)
    }

    /// Whether the volume has kept this very directory, and not only one with its path.
    pub fn has_inode_of(&self, here: &Location) -> bool {
        self.locations.iter().any(|it| it.has_inode_of(here))
    }

    /// Whether the volume keeps exactly the directory `here`.
    pub fn keeps(&self, here: &Location) -> bool {
        self.on_computer_of(here).any(|it| it.has_inode_of(here) || it.path() == here.path())
    }

    /// Whether the last command that has used the volume had it `here`.
    pub fn was_last_at(&self, here: &Location) -> bool {
        let is_here = |it: &Location| it.has_inode_of(here) || (it.computer, it.path()) == (here.computer, here.path());
        self.locations.last().is_none_or(is_here)
    }

    /// Whether its project has reached it by the same relative path, such as `../data`.
    pub fn has_relative_path_of(&self, here: &Location) -> bool {
        self.locations.iter().any(|it| it.relative() == here.relative())
    }

    /// Whether its directory and its project's folder are still where they were, and that folder is the one of `here`.
    /// Then another path means another directory.
    pub fn is_in_place(&self, here: &Location) -> bool {
        self.on_computer_of(here).any(|it| it.project == here.project && it.path().exists())
    }

    /// Whether the project keeps a directory above `here`.
    pub fn keeps_outer(&self, here: &Location) -> bool {
        self.on_computer_of(here).any(|it| here.path().starts_with(it.path()))
    }

    /// Whether the project keeps a directory inside `here`.
    pub fn keeps_inner(&self, here: &Location) -> bool {
        self.inner_path(here).is_some()
    }

    /// The path of what it keeps inside `here`.
    pub fn inner_path(&self, here: &Location) -> Option<PathBuf> {
        self.on_computer_of(here).map(Location::path).find(|path| path.starts_with(here.path())).map(Into::into)
    }

    /// Whether its project looks like this one, in a folder that is gone or on another computer. A folder that is still
    /// there was not moved.
    pub fn may_have_become(&self, project: &Project, here: &Location) -> bool {
        self.is_same_application(project) && !self.on_computer_of(here).any(|it| it.project.path.exists())
    }

    /// Completes "The volume …".
    pub fn describe(&self, here: &Location) -> String {
        let last = self.locations.last().cloned().unwrap_or_default();
        let computer = if last.computer == here.computer { "" } else { " of another computer" };
        let services = Vec::from_iter(self.services.keys().take(5).map(String::as_str)).join(", ");
        format!("keeps {}{computer} for the project `{}` ({services})", last.path().display(), self.project)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_project::test_project;

    #[test]
    fn a_built_service_is_known_by_most_of_its_interface() {
        let built = |variables: &str| {
            program_of(
                &test_project(&format!("services: {{app: {{build: ., environment: [{variables}]}}}}")).services["app"],
            )
        };
        assert!(is_same_program(&built("DB=1, WIKI=1"), &built("DB=1, WIKI=2, THEME=1")));
        assert!(!is_same_program(&built("DB=1, WIKI=1"), &built("DB=1, SHOP=1")));
    }

    #[test]
    fn another_computer_gets_the_volume_only_for_the_same_application() {
        let project = |services: &str, has_explicit_name| {
            let mut project = test_project(&format!("services: {{{services}}}"));
            project.has_explicit_name = has_explicit_name;
            project
        };
        let (first, mut identity) =
            (project("db: {image: 'postgres:16'}, app: {image: wiki}", false), Identity::default());
        identity.update(&first, &Location { computer: 1, ..Location::of(&first, &first.directory.join("data")) });
        for (services, has_explicit_name, belongs) in [
            ("db: {image: 'mirror:5000/postgres:17'}, app: {image: 'wiki:2'}, cache: {image: redis}", false, true),
            ("db: {image: postgres}, app: {image: shop}", false, false),
            ("db: {image: postgres}, app: {image: fork-of-wiki}", true, true),
            ("proxy: {image: nginx}", true, false),
        ] {
            let other = project(services, has_explicit_name);
            let here = Location::of(&other, &other.directory.join("data"));
            assert_eq!(identity.belongs_to(&other, &here), belongs, "{services}");
        }
    }
}
