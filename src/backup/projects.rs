//! The record that names the stored files of each project. The files themselves are images, which all agents keep.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::records::table::Table;
use lockstep_image::roots::RootId;
use lockstep_machine::os::clock::wall_clock_ns;
use nix::unistd::{User, geteuid, gethostname};
use serde::{Deserialize, Serialize};

/// So many replaced revisions are kept, to recognize a folder that still has one of them.
const MAX_EARLIER: usize = 10;
/// So many names of folders are remembered. Each folder has two.
const MAX_FOLDERS: usize = 32;

/// The rows of all projects, by name.
pub(crate) fn table(sessions: &Arc<Sessions>) -> Table<String, Row> {
    Table::open(sessions, "projects")
}

/// Whether the cluster has the files of this project.
pub async fn has_files(sessions: &Arc<Sessions>, project: &str) -> anyhow::Result<bool> {
    Ok(table(sessions).read().await?.contains_key(project))
}

/// What `up` has stored of a project.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The image with the project's files.
    pub(crate) files: RootId,
    /// The image that says which container images its services have.
    pub(crate) images: RootId,
}

/// One change of a project's files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Revision {
    pub number: u64,
    pub files: RootId,
    /// `USER@HOST`.
    pub author: String,
    /// In ms since 1970.
    pub time_ms: u64,
}

/// An update that has not succeeded yet, so that services may still run as an earlier version says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pending {
    /// `None`: the cluster had no files of the project.
    pub replaced: Option<Version>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Row {
    pub current: Revision,
    /// See [`Version::images`].
    pub images: RootId,
    /// The oldest is the first.
    pub earlier: Vec<Revision>,
    pub pending: Option<Pending>,
    /// When a rollback or a restore has last brought a version back, in ms since 1970.
    pub restored_ms: u64,
    /// The newest revision that each folder has had, by the hashes of its path and of its inode.
    pub folders: BTreeMap<String, u64>,
}

impl Revision {
    fn new(number: u64, files: RootId) -> Self {
        let user = User::from_uid(geteuid()).ok().flatten().map_or_else(|| geteuid().to_string(), |user| user.name);
        let user = std::env::var("SUDO_USER").unwrap_or(user);
        let author = format!("{user:.32}@{:.64}", gethostname().unwrap_or_default().to_string_lossy());
        Revision { number, files, author, time_ms: wall_clock_ns() / 1_000_000 }
    }
}

impl Row {
    pub fn new(Version { files, images }: Version) -> Self {
        let (earlier, pending, restored_ms, folders) = Default::default();
        Row { current: Revision::new(1, files), images, earlier, pending, restored_ms, folders }
    }

    pub fn version(&self) -> Version {
        Version { files: self.current.files, images: self.images }
    }

    /// The version that the services had before the update that is under way, if there is one.
    pub fn applied(&self) -> Option<Version> {
        self.pending.map_or(Some(self.version()), |pending| pending.replaced)
    }

    /// Begins a new revision.
    pub fn advance(&mut self, files: RootId) {
        let next = Revision::new(self.current.number + 1, files);
        self.earlier.push(std::mem::replace(&mut self.current, next));
        self.earlier.drain(..self.earlier.len().saturating_sub(MAX_EARLIER));
    }

    /// The newest revision that the folder with these names has had.
    #[cfg(feature = "full")]
    pub fn seen_by(&self, folder: &[String]) -> Option<u64> {
        folder.iter().filter_map(|name| self.folders.get(name)).max().copied()
    }

    /// Notes that the folder with these names has the current revision.
    #[cfg(feature = "full")]
    pub fn show_to(&mut self, folder: &[String]) {
        self.folders.extend(folder.iter().map(|name| (name.clone(), self.current.number)));
        while self.folders.len() > MAX_FOLDERS {
            let oldest = self.folders.iter().min_by_key(|(name, seen)| (**seen, folder.contains(name)));
            let oldest = oldest.map(|(name, _)| name.clone()).unwrap_or_default();
            self.folders.remove(&oldest);
        }
    }

    /// The images that the agents must keep for it.
    pub fn needed(&self) -> BTreeSet<RootId> {
        let versions = self.applied().into_iter().chain([self.version()]).flat_map(|it| [it.files, it.images]);
        versions.chain(self.earlier.iter().map(|revision| revision.files)).collect()
    }
}

/// Notes that the project's services have been given its current files.
pub(crate) async fn settle(sessions: &Arc<Sessions>, project: &str) -> anyhow::Result<()> {
    table(sessions).change(|all| all.get_mut(project).into_iter().for_each(|row| row.pending = None)).await
}

/// Makes the version of a snapshot the current one. The hosts must have its images.
pub(crate) async fn put_back(sessions: &Arc<Sessions>, project: &str, version: Version) -> anyhow::Result<()> {
    let change = |all: &mut BTreeMap<String, Row>| {
        let row = all.entry(project.into()).or_insert_with(|| Row::new(version));
        if row.current.files != version.files {
            row.advance(version.files);
        }
        (row.images, row.pending, row.restored_ms) = (version.images, None, wall_clock_ns() / 1_000_000);
    };
    table(sessions).change(change).await
}
