//! Finds the files of the host that must not be copied into their volume, because the services have changed theirs too.
//! The volume's own times tell. In doubt, a file has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use lockstep_backup::snapshots::{Kind, Settings, Snapshots};
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_ext4::{self as ext4, Attributes, FileSystem, FileType};
use tokio::time::timeout;

use super::Stack;
use super::origin::{Directory, FirstCopy};

/// How long the search may delay a command.
const TIMEOUT: Duration = Duration::from_secs(20);

/// When the volume got its files from the host.
pub(super) struct Copies {
    pub first: FirstCopy,
    /// In nanoseconds since 1970, by their relative paths. The first copy has the empty one.
    pub times: BTreeMap<PathBuf, u64>,
}

impl Copies {
    /// The time of the last one that has included `path`.
    pub fn time_of(&self, path: &Path) -> i128 {
        path.ancestors().filter_map(|it| self.times.get(it).copied()).max().unwrap_or(0).into()
    }

    /// Whether the volume's file at `path` still has the contents that were copied. Copies keep the time of the last
    /// write, but so do `tar` and `rsync` in a service, and a guest's clock may be behind.
    fn is_intact(&self, path: &Path, file: &Attributes) -> bool {
        let is_copied_again = path.ancestors().any(|it| it != Path::new("") && self.times.contains_key(it));
        let was_written_last = file.modified == file.changed && file.changed != file.created;
        i128::from(file.modified) <= self.time_of(path)
            && !was_written_last
            && (is_copied_again || self.first.was_made_at(file.created))
    }
}

struct Search<D> {
    system: FileSystem<D>,
    /// The directory of the host.
    top: PathBuf,
    copies: Copies,
}

impl<D: ext4::Device> Search<D> {
    fn inode(&mut self, path: &Path) -> ext4::Result<Option<u32>> {
        match path.iter().try_fold(ext4::ROOT, |directory, name| self.system.lookup(directory, name.as_bytes())) {
            Ok(inode) => Ok(Some(inode)),
            Err(ext4::Error::NotFound | ext4::Error::NotDirectory) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn attributes(&mut self, path: &Path) -> ext4::Result<Option<Attributes>> {
        self.inode(path)?.map(|inode| self.system.attributes(inode)).transpose()
    }

    /// Whether nothing but copies has added or removed names in this directory.
    fn has_same_names(&mut self, directory: &Path) -> ext4::Result<bool> {
        let Some(found) = self.attributes(directory)? else { return Ok(false) };
        let mut copied_ns = self.copies.time_of(directory);
        for path in Vec::from_iter(self.copies.times.keys().filter(|it| it.parent() == Some(directory)).cloned()) {
            // A copy ends by setting the file's attributes.
            let file = self.attributes(&path)?.filter(|file| self.copies.is_intact(&path, file));
            copied_ns = copied_ns.max(file.map_or(0, |file| file.changed.into()));
        }
        Ok(found.file_type == FileType::Directory && i128::from(found.modified) <= copied_ns)
    }

    /// A file that belongs to the one at `path` and differs from the host's, such as `app.db-wal` beside `app.db`. A
    /// database keeps its newest changes there, and would apply them to the wrong file.
    fn changed_companion(&mut self, path: &Path) -> ext4::Result<Option<PathBuf>> {
        let (parent, name) = (path.parent().unwrap_or(Path::new("")), path.file_name().unwrap_or_default().as_bytes());
        let Some(directory) = self.inode(parent)? else { return Ok(None) };
        let mut cookie = 0;
        loop {
            let entries = self.system.read_directory(directory, cookie)?;
            let Some(last) = entries.last().filter(|last| last.cookie > cookie) else { return Ok(None) };
            cookie = last.cookie;
            for entry in entries.iter().filter(|entry| entry.name.len() > name.len() && entry.name.starts_with(name)) {
                let other = parent.join(OsStr::from_bytes(&entry.name));
                let is_intact = self.attributes(&other)?.is_some_and(|file| self.copies.is_intact(&other, &file));
                if !is_intact || !self.top.join(&other).exists() {
                    return Ok(Some(other));
                }
            }
        }
    }

    /// The first of these paths, or of those below them, that the services may have written, replaced or deleted.
    fn first_conflict(&mut self, mut ahead: Vec<PathBuf>) -> anyhow::Result<Option<PathBuf>> {
        ahead.reverse();
        while let Some(path) = ahead.pop() {
            let own = self.top.join(&path);
            let is_safe = match self.attributes(&path)? {
                None => self.has_same_names(path.parent().unwrap_or(Path::new("")))?,
                Some(file) if file.file_type == FileType::Directory && own.is_dir() && !own.is_symlink() => {
                    for entry in fs::read_dir(&own)? {
                        ahead.push(path.join(entry?.file_name()));
                    }
                    true
                }
                Some(file) => file.file_type != FileType::Directory && self.copies.is_intact(&path, &file),
            };
            if !is_safe {
                return Ok(Some(path));
            }
            if !own.is_dir()
                && let Some(companion) = self.changed_companion(&path)?
            {
                return Ok(Some(companion));
            }
        }
        Ok(None)
    }
}

impl Stack<'_> {
    /// The first of these relative `paths` in a directory whose copy would destroy what the services have written.
    pub(super) async fn first_conflict(
        &self,
        directory: &Directory<'_>,
        copies: Copies,
        paths: Vec<PathBuf>,
    ) -> anyhow::Result<Option<PathBuf>> {
        let search = async {
            // A file system that is in use can be read only as of one moment.
            let snapshots = Snapshots::open(&self.managed.writer.sessions).await?;
            let volumes = BTreeSet::from([directory.volume.to_owned()]);
            let snapshot = snapshots.take_with(&self.owner(), Kind::Backup, &Settings::default(), &volumes).await?;
            let read = async {
                let device = snapshots.open_volume(&snapshot, directory.volume).await?.into_device();
                let top = directory.path.to_owned();
                on_a_thread(move || {
                    Search { system: FileSystem::mount(device, true)?, top, copies }.first_conflict(paths)
                })
                .await
            };
            let found = read.await;
            snapshots.delete(&snapshot).await.and(found)
        };
        timeout(TIMEOUT, Box::pin(search)).await.ok().context("the volume does not answer")?
    }
}
