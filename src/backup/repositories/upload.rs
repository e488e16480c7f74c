//! Copies a snapshot into a repository. All of it blocks.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use lockstep_ext4::{self as ext4, FileSystem};
use lockstep_image::delta::DeltaFile;
use lockstep_image::roots::RootId;
use lockstep_tree::listing;
use lockstep_tree::read_only::Device;
use nix::sys::signal::Signal;

use super::layout::{Form, Item, Label, MANIFEST, Manifest, Part, ROOT};
use super::locks;
use super::mount::{Content, Tree};
use super::restic::{self, Restic, Timeout};
use crate::schedules::Repository;

/// The files of a backup.
pub(super) struct Upload {
    tree: Tree,
    scratch: PathBuf,
}

impl Upload {
    pub fn new(scratch: PathBuf) -> Self {
        Upload { tree: Tree::new(), scratch }
    }

    pub fn add_image(&mut self, id: RootId, path: &Path) -> anyhow::Result<()> {
        let device = |file: DeltaFile| Ok(Device::new(file.length()?, move |at, to| file.read_exact_at(to, at)));
        let file = DeltaFile::open(path).and_then(device).with_context(|| path.display().to_string())?;
        self.tree.add(Item::Image(id).place(), Content::File(file));
        Ok(())
    }

    pub fn add_disk(&mut self, name: &str, device: Device) -> Form {
        self.tree.add(Item::Disk(name).place(), Content::File(device));
        Form::Disk
    }

    /// Adds a volume's files. If they cannot all be listed, it adds the image, from which `e2fsck` may get them.
    pub fn add_volume(&mut self, name: &str, device: Device) -> anyhow::Result<Form> {
        let added = self.add_files(name, device.clone());
        device.check()?;
        match added {
            Err(error) if error.is::<ext4::Error>() => {
                note!("the volume `{name}` is saved as an image: {error}");
                Ok(self.add_disk(name, device))
            }
            added => added,
        }
    }

    fn add_files(&mut self, name: &str, mut device: Device) -> anyhow::Result<Form> {
        if ext4::is_blank(&mut device)? {
            return Ok(Form::Blank);
        }
        let (mut system, list) = (FileSystem::mount(device, true)?, tempfile::tempfile_in(&self.scratch)?);
        listing::list(&mut system, &list)?;
        self.tree.add(Item::Inodes(name).place(), Content::File(Device::of_file(list)?));
        self.tree.add(Item::Files(name).place(), Content::FileSystem(Box::new(system)));
        Ok(Form::Files)
    }

    /// Saves them. This thread gets a mount namespace of its own.
    pub fn save(self, repository: &Repository, label: &Label) -> anyhow::Result<()> {
        let Upload { tree, scratch } = self;
        let (_mounted, activity) = tree.mount(&scratch.join(ROOT))?;
        let [tags, host, time] = label.options(Part::Files);
        // A file's time may be older than its data: a snapshot can fall between the two, and `mmap` changes no time.
        let arguments = ["backup", "--force", &tags, &host, &time, ROOT];
        locks::despite_dead(repository, || {
            Restic::start(repository, &arguments, Signal::SIGKILL, |it| it.current_dir(&scratch))?
                .wait(|| activity.check())
        })
    }
}

/// Completes a backup whose files are saved.
pub(super) fn commit(repository: &Repository, label: &Label, manifest: &Manifest) -> anyhow::Result<()> {
    let [tags, host, time] = label.options(Part::Manifest);
    let arguments = ["backup", "--force", &tags, &host, &time, "--stdin", "--stdin-filename", MANIFEST];
    restic::run_with_input(repository, &arguments, &serde_json::to_vec_pretty(manifest)?, Timeout::Normal).map(drop)
}
