//! Collects what is stored of a project's folder: all that reading the project takes, and the files that its services
//! get copies of. Data directories and build contexts are left out.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use anyhow::Context;
use lockstep_compose::{FileSource, Project, Source};
use lockstep_image::extended;
use lockstep_image::tree::{Data, Kind, Node, NodeId, Tree};
use nix::unistd::{getegid, geteuid, gethostname};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::bundle::Bundle;

/// A larger mount is not stored a second time: its service's root image has it.
pub(super) const MAX_MOUNT_BYTES: u64 = 32 << 20;
/// The same for the mounts that follow when so many bytes are stored.
const MAX_TOTAL_BYTES: u64 = 128 << 20;
/// What each file takes in an image, at least.
const BLOCK_BYTES: u64 = 4096;

/// These describe a login, and no choice of the user.
const SESSION_VARIABLES: [&str; 10] =
    ["HOME", "HOSTNAME", "LANG", "LOGNAME", "OLDPWD", "PATH", "PWD", "SHELL", "TERM", "USER"];

pub(super) fn is_of_session(variable: &str) -> bool {
    SESSION_VARIABLES.contains(&variable)
}

/// The item with the index N is at `/N` in the tree.
pub(super) type Folder = Bundle<Manifest>;

/// The paths are those of the computer that had the folder.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Manifest {
    /// The project's directory.
    pub directory: PathBuf,
    pub options: Options,
    /// The shell's variables that the files have used.
    pub variables: BTreeMap<String, String>,
    /// The user and the group that have run `up`.
    pub owner: (u32, u32),
    /// Ordered by their paths, so a directory comes before what is in it.
    pub items: Vec<Item>,
}

/// What the command line has said.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Options {
    pub working_directory: PathBuf,
    pub files: Vec<PathBuf>,
    pub project_directory: Option<PathBuf>,
    pub env_files: Vec<PathBuf>,
    pub profiles: Vec<String>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Item {
    pub path: PathBuf,
    /// The way to it from the project's directory, which begins with `.` or `..`. If it does not move with that
    /// directory, its path.
    pub name: PathBuf,
    pub role: Role,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Role {
    /// A Compose file, or a file of variables.
    Text,
    /// A secret, a config or a bind mount.
    Mount,
    /// A mount that only the root image of a service has. The tree has an empty file or directory.
    InImage { service: String, target: String },
    /// Only its type matters, as for a data directory. The tree has an empty file or directory.
    Placeholder,
}

/// JSON has only Unicode. Volumes are named by their paths inside the project, which stay the same.
fn lossy(path: &Path) -> PathBuf {
    path.to_string_lossy().into_owned().into()
}

/// The way from a directory to a path.
pub(super) fn way(from: &Path, to: &Path) -> PathBuf {
    let mut above = from.ancestors().enumerate();
    match above.find_map(|(levels, above)| Some((levels, to.strip_prefix(above).ok()?))) {
        Some((0, rest)) => [Path::new(".").as_os_str()].into_iter().chain(rest).collect(),
        Some((levels, rest)) => std::iter::repeat_n(Path::new("..").as_os_str(), levels).chain(rest).collect(),
        None => to.into(),
    }
}

/// The bytes that a mount would take, unless that is more than the `limit`, or it cannot be read.
fn size(path: &Path, limit: u64) -> Option<u64> {
    let (mut ahead, mut bytes) = (vec![path.canonicalize().ok()?], 0);
    while let Some(path) = ahead.pop() {
        let found = fs::symlink_metadata(&path).ok()?;
        if found.is_dir() {
            for entry in fs::read_dir(&path).ok()?.take((limit / BLOCK_BYTES) as usize + 1) {
                ahead.push(entry.ok()?.path());
            }
        } else if found.is_file() {
            fs::File::open(&path).ok()?;
        }
        bytes += found.len().max(1).next_multiple_of(BLOCK_BYTES);
        if bytes + ahead.len() as u64 * BLOCK_BYTES > limit {
            return None;
        }
    }
    Some(bytes)
}

/// What the projects of one folder use together, with different profiles.
#[derive(Default)]
struct Uses<'a> {
    texts: BTreeMap<&'a Path, &'a [u8]>,
    /// Each with a service that has it in its image, and the place there. Docker's services have no image.
    mounts: BTreeMap<&'a Path, Option<(&'a str, &'a str)>>,
    data: BTreeSet<&'a Path>,
    examined: BTreeSet<&'a Path>,
    relative: BTreeSet<&'a Path>,
    variables: BTreeSet<&'a String>,
}

impl<'a> Uses<'a> {
    fn add(&mut self, project: &'a Project) {
        let inputs = &*project.inputs;
        for (path, text) in &inputs.texts {
            self.texts.entry(path).or_insert(text);
        }
        for service in project.services.values() {
            for file in &service.files {
                if let FileSource::Path(path) = &file.source {
                    self.mounts.entry(path).or_default().get_or_insert((&service.name, &file.target));
                }
            }
        }
        // A service in Docker also reads the host's logs and sockets, and writes to single files.
        let in_docker = project.whole().services.values().filter(|it| project.in_docker.has(&it.name));
        for file in in_docker.flat_map(|service| &service.files).filter(|file| !file.is_writable) {
            if let FileSource::Path(path) = &file.source
                && (path.starts_with(&project.directory) || inputs.relative.contains(path))
            {
                self.mounts.entry(path).or_default();
            }
        }
        self.data.extend(project.whole().volumes.values().filter_map(|volume| volume.host_directory.as_deref()));
        self.examined.extend(inputs.examined.iter().map(PathBuf::as_path));
        let is_named = |path: &&PathBuf| inputs.source.files.contains(path) || inputs.source.env_files.contains(path);
        self.relative.extend(inputs.relative.iter().filter(|path| !is_named(path)).map(PathBuf::as_path));
        self.variables.extend(&inputs.variables);
    }

    /// The `.env` of an included project is found beside its files.
    fn moves_with(&self, directory: &Path, path: &Path) -> bool {
        let is_beside = |other: &&Path| path.ends_with(".env") && other.parent() == path.parent();
        path.starts_with(directory) || self.relative.contains(path) || self.relative.iter().any(is_beside)
    }
}

/// Puts a text at `place` as it was read, with the attributes that its file has now.
fn add_text(tree: &mut Tree, place: &Path, path: &Path, text: &[u8]) -> std::io::Result<()> {
    let real = path.canonicalize()?;
    let node = Node::of_host(&real, &fs::metadata(&real)?)?;
    let id = tree.insert(place, Node { kind: Kind::File(Data::Bytes(text.into())), ..node });
    extended::of_host(&real).map(|attributes| tree.set_extended(id, attributes))
}

impl Folder {
    /// Reads the files of a project that has its folder on this computer.
    pub fn collect(project: &Project) -> anyhow::Result<Self> {
        let source = &project.inputs.source;
        // A later command may enable other profiles. Their files are stored if they can be read.
        let all_profiles = Source { profiles: vec!["*".into()], tolerates_absence: true, ..source.clone() };
        let others = (!project.disabled.is_empty()).then(|| lockstep_compose::survey(&all_profiles).ok()).flatten();
        let mut uses = Uses::default();
        [project].into_iter().chain(others.as_ref().map(|(all, _)| all)).for_each(|it| uses.add(it));

        let (mut tree, mut items, mut room) = (Tree::default(), Vec::new(), MAX_TOTAL_BYTES);
        for &path in uses.examined.iter().filter(|path| path.is_file() || path.is_dir()) {
            let (place, mount) = (PathBuf::from(items.len().to_string()), uses.mounts.get(path));
            let has_data = uses.data.iter().any(|data| data.starts_with(path));
            let role = if let Some(text) = uses.texts.get(path) {
                add_text(&mut tree, &place, path, text).with_context(|| path.display().to_string())?;
                if mount.is_some() { Role::Mount } else { Role::Text }
            } else if let Some(bytes) = mount.filter(|_| !has_data).and_then(|_| size(path, room.min(MAX_MOUNT_BYTES)))
            {
                room -= bytes;
                tree.insert_host(&place, &path.canonicalize()?)?;
                Role::Mount
            } else {
                tree.insert(&place, if path.is_dir() { Node::directory() } else { Node::file(Vec::new()) });
                let in_image =
                    |(service, target): (&str, &str)| Role::InImage { service: service.into(), target: target.into() };
                mount.copied().flatten().map_or(Role::Placeholder, in_image)
            };
            let name = if uses.moves_with(&project.directory, path) { &way(&project.directory, path) } else { path };
            items.push(Item { path: lossy(path), name: lossy(name), role });
        }
        let all = |paths: &[PathBuf]| paths.iter().map(|path| lossy(path)).collect();
        let options = Options {
            working_directory: lossy(&source.working_directory),
            files: all(&source.files),
            project_directory: source.project_directory.as_deref().map(lossy),
            env_files: all(&source.env_files),
            profiles: source.profiles.clone(),
        };
        let mut variables = source.environment.clone();
        variables.retain(|name, _| uses.variables.contains(name));
        let (directory, owner) = (lossy(&project.directory), (geteuid().as_raw(), getegid().as_raw()));
        Ok(Folder { manifest: Manifest { directory, options, variables, owner, items }, tree })
    }

    /// Each item with its node.
    pub fn items(&self) -> impl Iterator<Item = (&Item, NodeId)> {
        let items = self.manifest.items.iter().enumerate();
        items.filter_map(|(index, item)| Some((item, self.tree.find(Path::new(&index.to_string()))?)))
    }
}

/// The names by which the cluster knows a directory of this computer: one that a new clone keeps, and one that a rename
/// keeps.
pub(super) fn names_of(directory: &Path) -> Vec<String> {
    let computer = (fs::read("/etc/machine-id").unwrap_or_default(), gethostname().unwrap_or_default());
    let name = |what: String| format!("{:016x}", xxh3_64(format!("{computer:?} {what}").as_bytes()));
    let path = directory.canonicalize().unwrap_or_else(|_| directory.into());
    let inode = fs::metadata(&path).ok().and_then(|found| {
        Some(format!("{} {}", found.ino(), found.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos()))
    });
    [path.display().to_string()].into_iter().chain(inode).map(name).collect()
}
