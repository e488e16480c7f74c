//! Keeps an agent's recordings, output and images within their [limits](lockstep_store::space), and says what uses the
//! space of each host.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, io};

use lockstep_hypervisor::console::archive;
use lockstep_hypervisor::console::stored::Segment;
use lockstep_hypervisor::keeper::directory::Name;
use lockstep_hypervisor::migration::snapshot;
use lockstep_image::delta::links;
use lockstep_image::roots::{RootId, Roots};
use lockstep_machine::log::file::LogReader;
use lockstep_store::space::Kind;
use lockstep_store::space::reclaim::{Disposable, Holder, Reason, remove};
use lockstep_store::space::usage::{FileSystemUsage, Tally, allocated, bytes_below};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::images::id_of;
use super::{Directory, FilesError, OUTPUT, RECORDINGS};
use crate::files;
use crate::state::View;

/// An image stays for so long after it has arrived or was needed. An operator sends it before any VM names it.
const IMAGE_GRACE: Duration = Duration::from_secs(120);
/// How long an agent may take to count its files. Its disk may hang.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Counts files of the host that are not the agent's.
pub type CountOthers = Arc<dyn Fn(&mut Tally) -> io::Result<()> + Send + Sync>;

/// The files in an agent's directory.
#[derive(Clone)]
pub struct AgentSpace {
    data: PathBuf,
    /// The images that VMs have or will boot with. `None`: the cluster's state was not read yet.
    needed: Arc<Mutex<Option<BTreeSet<RootId>>>>,
    /// Those that guests have had, and that are deleted even if there is room for them.
    released: Arc<Mutex<BTreeSet<RootId>>>,
    of_recordings: ImagesOfLogs,
    count_others: CountOthers,
}

impl AgentSpace {
    /// For the agent with the directory `data`.
    pub fn new(data: &Path) -> Self {
        let count_others = Arc::new(|_: &mut Tally| Ok(()));
        let (needed, released, of_recordings) = Default::default();
        AgentSpace { data: data.into(), needed, released, of_recordings, count_others }
    }

    /// Has its usage include other files of the host.
    pub fn counting(self, count_others: CountOthers) -> Self {
        AgentSpace { count_others, ..self }
    }

    fn needed(&self) -> MutexGuard<'_, Option<BTreeSet<RootId>>> {
        self.needed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Names the images that never give way.
    pub fn keep_images(&self, ids: BTreeSet<RootId>) {
        *self.needed() = Some(ids);
    }

    /// Has these images deleted as soon as they may give way. Updates would fill the whole budget otherwise.
    pub fn release_images(&self, ids: impl IntoIterator<Item = RootId>) {
        self.released.lock().unwrap_or_else(PoisonError::into_inner).extend(ids);
    }

    /// The directory with this name of each VM.
    fn of_vms(&self, name: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.data).into_iter().flatten().flatten().map(|entry| entry.path());
        let own = entries.filter(|path| path.extension().is_some_and(|end| end == "files"));
        // A VM's process may have replaced it by a symbolic link.
        own.map(|path| path.join(name)).filter(|path| path.symlink_metadata().is_ok_and(|it| it.is_dir())).collect()
    }

    /// What uses the host's space.
    pub fn usage(&self) -> io::Result<Vec<FileSystemUsage>> {
        let (mut tally, disposable) = (Tally::default(), self.clone().list());
        let images = vec![Directory::Images.path(&self.data)];
        let kinds =
            [(Kind::Recordings, self.of_vms(RECORDINGS)), (Kind::Output, self.of_vms(OUTPUT)), (Kind::Images, images)];
        for (kind, directories) in kinds {
            let reclaimable = disposable.iter().filter(|file| file.kind == kind).map(|file| file.bytes).sum();
            tally.add(&self.data, kind, directories.iter().map(|path| bytes_below(path)).sum(), reclaimable)?;
        }
        (self.count_others)(&mut tally)?;
        Ok(tally.finish())
    }
}

impl Holder for AgentSpace {
    fn list(&mut self) -> Vec<Disposable> {
        let mut found = Vec::new();
        for directory in self.of_vms(RECORDINGS) {
            found.extend(files_in(&directory, Kind::Recordings, |name| Name::parse(name).is_some()));
        }
        let needed = self.needed().clone();
        if let Some(mut needed) = needed {
            // A recording cannot be replayed without its image.
            needed.extend(self.of_recordings.of(found.iter().map(|recording| recording.path.clone())));
            found.extend(unneeded_images(&Roots::at(Directory::Images.path(&self.data)), &needed));
        }
        for directory in self.of_vms(OUTPUT) {
            let mut segments = files_in(&directory, Kind::Output, |name| Segment::of_file(name).is_some());
            let segment_of = |file: &Disposable| Segment::of_file(file.path.file_name()?.to_str()?);
            // The newest one is being written, or has the guest's last words.
            let newest = segments.iter().filter_map(segment_of).max();
            segments.retain(|file| segment_of(file) != newest);
            found.extend(segments);
            found.extend(files_in(&directory, Kind::Output, archive::is_file));
        }
        found
    }

    fn is_released(&mut self, file: &Disposable) -> bool {
        let roots = Roots::at(Directory::Images.path(&self.data));
        let mut released = self.released.lock().unwrap_or_else(PoisonError::into_inner);
        released.extract_if(.., |id| roots.path(*id) == file.path).count() > 0
    }

    fn give_up(&mut self, file: &Disposable, _: Reason) -> io::Result<()> {
        delete(file)
    }
}

/// Finds the root images of recordings or snapshots, and reads each of these files only once.
#[derive(Clone, Debug, Default)]
pub struct ImagesOfLogs(Arc<Mutex<BTreeMap<PathBuf, Vec<RootId>>>>);

impl ImagesOfLogs {
    /// The images that the machines in these files need.
    pub fn of(&mut self, paths: impl IntoIterator<Item = PathBuf>) -> BTreeSet<RootId> {
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut known = lock().clone();
        let read = |path: PathBuf| {
            let scan = || Some(snapshot::images(&mut LogReader::open(&path).ok()?).into_iter().map(id_of).collect());
            let images = known.remove(&path).or_else(scan)?;
            Some((path, images))
        };
        let found: BTreeMap<_, _> = paths.into_iter().filter_map(read).collect();
        let images = found.values().flatten().copied().collect();
        *lock() = found;
        images
    }
}

/// The images in `roots` that may give way.
pub fn unneeded_images(roots: &Roots, needed: &BTreeSet<RootId>) -> Vec<Disposable> {
    let needed: BTreeSet<PathBuf> = needed.iter().map(|id| roots.path(*id)).collect();
    let mut images = files_in(roots.directory(), Kind::Images, |name| name.ends_with(".img"));
    images.retain(|image| !needed.contains(&image.path) && image.time.elapsed().is_ok_and(|age| age >= IMAGE_GRACE));
    images.iter_mut().for_each(|image| image.bytes = links::share(&image.path));
    images
}

/// Deletes a file that gives way. An image takes its links to its bases along.
pub fn delete(file: &Disposable) -> io::Result<()> {
    remove(&file.path)?;
    file.path.parent().filter(|_| file.kind == Kind::Images).into_iter().for_each(links::delete_unused);
    Ok(())
}

/// The regular files in a directory that have such a name.
fn files_in(directory: &Path, kind: Kind, is_wanted: impl Fn(&str) -> bool) -> Vec<Disposable> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let file = |entry: fs::DirEntry| {
        let found = entry.metadata().ok().filter(fs::Metadata::is_file)?;
        Some(Disposable::new(kind, entry.path(), allocated(&found), found.modified().ok()?))
    };
    entries.filter(|entry| entry.file_name().to_str().is_some_and(&is_wanted)).filter_map(file).collect()
}

/// Why the usage of a host is not known.
#[derive(Debug, thiserror::Error)]
pub enum Unknown {
    /// The host is down, or its agent is.
    #[error("it does not answer")]
    Unreachable,
    /// The host's agent does not know the request.
    #[error("its agent runs a release before 0.8: install 0.8 there first")]
    OlderRelease,
    /// The host has no agent that could be asked.
    #[error("it runs no agent")]
    NoAgent,
    /// The host's agent cannot count the files.
    #[error("{0}")]
    Failed(String),
}

impl Unknown {
    /// The reason's name, for programs.
    pub fn as_str(&self) -> &'static str {
        match self {
            Unknown::Unreachable => "unreachable",
            Unknown::OlderRelease => "older_release",
            Unknown::NoAgent => "no_agent",
            Unknown::Failed(_) => "failed",
        }
    }
}

/// Asks all agents at once what uses the space of their hosts.
pub async fn of_hosts(view: &View) -> BTreeMap<String, Result<Vec<FileSystemUsage>, Unknown>> {
    let mut asked = JoinSet::new();
    for (name, host) in &view.hosts {
        let (name, port) = (name.clone(), host.record.as_ref().map(|agent| agent.control.clone()));
        asked.spawn(async move {
            let usage = match port {
                Some(Some(address)) => of_agent(&address).await,
                Some(None) => Err(Unknown::OlderRelease),
                None => Err(Unknown::NoAgent),
            };
            (name, usage)
        });
    }
    asked.join_all().await.into_iter().collect()
}

async fn of_agent(address: &str) -> Result<Vec<FileSystemUsage>, Unknown> {
    match timeout(TIMEOUT, files::usage(address)).await {
        Ok(Ok(usage)) => Ok(usage),
        Ok(Err(FilesError::Refused(why))) if why == files::UNKNOWN_REQUEST => Err(Unknown::OlderRelease),
        Ok(Err(FilesError::Io(error))) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(Unknown::Failed(error.to_string()))
        }
        Ok(Err(FilesError::Io(_))) | Err(_) => Err(Unknown::Unreachable),
        Ok(Err(error)) => Err(Unknown::Failed(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_no_vm_needs_may_give_way() {
        let data = tempfile::tempdir().unwrap();
        let [needed, old, fresh] = [1, 2, 3].map(|digest| RootId { bytes: 1, digest });
        let [first, last] = [0, 1].map(|start| format!("vm.files/logs/{}", Segment { boot: 1, start }.name()));
        let recording = "vm.files/recordings/19700101T000101.000Z-100s-request.log".to_owned();
        let image = |id: RootId| format!("images/{id}.img");
        let others = ["vm.files/recordings/.saving-x", "vm.files/outcome", "vm.side"].map(str::to_owned);
        for name in [&first, &last, &recording, &image(needed), &image(old), &image(fresh)].into_iter().chain(&others) {
            let path = data.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::File::create(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        Roots::at(data.path().join("images")).touch(fresh);
        fs::create_dir(data.path().join("link.files")).unwrap();
        std::os::unix::fs::symlink("../vm.files/recordings", data.path().join("link.files/recordings")).unwrap();

        let space = AgentSpace::new(data.path());
        let listed = || {
            let name = |file: Disposable| file.path.strip_prefix(&data).unwrap().display().to_string();
            space.clone().list().into_iter().map(name).collect::<Vec<_>>()
        };
        assert_eq!(listed(), [recording.clone(), first.clone()], "any image may be needed");
        space.keep_images([needed].into());
        assert_eq!(listed(), [recording, image(old), first]);
    }
}
