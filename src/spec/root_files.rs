//! A program's root image beside its volumes: adds the host's files, and warns of data that no volume keeps.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use lockstep_image::tree::Tree;
use lockstep_image::{bind, cache, container};
use lockstep_machine::machine::snapshot::RootImageId;

use super::mounts::{HostFiles, Mount, Mounts, WrittenMount};
use super::program::Program;
use super::{Guest, VmSpec};

/// Where the root image has the host's files that a volume or a tmpfs would hide. The guest's kernel mounts them from
/// there. At their own places, a new volume would get copies of them.
const STASH: &str = "/.lockstep/mounts";

/// The place of these files in the stash, if they need one. `covered`: the directories of volumes and of `--tmpfs`.
pub fn stashed(files: &HostFiles, mounts: &Mounts, covered: &[String]) -> Option<String> {
    (files.is_below(covered) && !mounts.is_seed(files)).then(|| format!("{STASH}{}", files.target))
}

/// A program's part of a root image: all of it, or a container's directory in that of a pod.
pub struct ProgramRoot {
    /// The service of Compose that the program is.
    pub service: Option<String>,
    /// Where the program's files are in the root image.
    pub directory: PathBuf,
    /// The program's volumes and files of the host.
    pub mounts: Mounts,
    /// The directories of its volumes and of `--tmpfs`.
    pub covered: Vec<String>,
}

impl ProgramRoot {
    /// The program roots of a VM, ordered by their services.
    pub fn all(spec: &VmSpec) -> anyhow::Result<Vec<Self>> {
        let program = spec.guest.as_ref().context("it has no guest")?.program();
        if program.containers.is_empty() {
            let service = program.own_service().map(|service| service.name.clone());
            let (mounts, covered) = (program.mounts()?, program.covered(spec.disk_images())?);
            return Ok(vec![ProgramRoot { service, directory: "/".into(), mounts, covered }]);
        }
        let mut all = Vec::new();
        for container in &program.containers {
            let (service, directory) = (Some(container.name.clone()), Path::new("/").join(&container.name));
            let covered = [container.volume_directories(), container.program.covered(0)?].concat();
            all.push(ProgramRoot { service, directory, mounts: container.program.mounts()?, covered });
        }
        all.sort_by(|one, other| one.service.cmp(&other.service));
        Ok(all)
    }

    /// The program's files in the `whole` image.
    pub fn files(&self, whole: &Tree) -> anyhow::Result<Tree> {
        let mut own = Tree::default();
        own.graft(Path::new("/"), whole, whole.find(&self.directory).context("its image lacks a service")?);
        Ok(own)
    }

    /// Where it has these files of the host.
    pub fn place_of(&self, files: &HostFiles) -> PathBuf {
        stashed(files, &self.mounts, &self.covered).unwrap_or_else(|| files.target.clone()).into()
    }
}

fn take_sources(own: &mut Program, earlier: &Program) {
    let target = |written: &WrittenMount| match written.mount() {
        Mount::Host(files) => Some(files.target.clone()),
        Mount::Disk(_) | Mount::Named(_) => None,
    };
    for written in own.volumes.iter_mut().filter(|written| target(written).is_some()) {
        if let Some(same) = earlier.volumes.iter().find(|other| target(other) == target(written)) {
            written.clone_from(same);
        }
    }
    for container in &mut own.containers {
        let same = earlier.containers.iter().find(|other| other.name == container.name);
        same.into_iter().for_each(|same| take_sources(&mut container.program, &same.program));
    }
}

/// Lets the mounts of a service name the host's paths that they named `earlier`. With the same files in its image, it
/// then does not boot because its project is in another folder.
pub fn keep_sources(spec: &mut VmSpec, earlier: &VmSpec) {
    if let Some(guest) = spec.guest.as_mut().filter(|guest| guest.program().service.is_some()) {
        take_sources(&mut Arc::make_mut(&mut guest.options).program, earlier.program());
    }
}

/// Makes a root image of `image` and the host's files of `-v`. `disks`: the mount points of `--disk` and `--tmpfs`.
pub fn with_host_files(mut image: Tree, mounts: &Mounts, disks: &[String]) -> anyhow::Result<PathBuf> {
    add_host_files(&mut image, mounts, disks)?;
    private_image(&image)
}

/// Like `with_host_files`, and opens the image for a machine. That reads it only once.
pub(super) fn open_with_host_files(
    mut image: Tree,
    mounts: &Mounts,
    disks: &[String],
) -> anyhow::Result<(RootImageId, Tree)> {
    add_host_files(&mut image, mounts, disks)?;
    make_cache_private()?;
    Ok(cache::open(&image, lockstep_machine::image::open)?.2)
}

/// The first half of both.
pub fn add_host_files(image: &mut Tree, mounts: &Mounts, disks: &[String]) -> anyhow::Result<()> {
    let mut all: Vec<&HostFiles> = mounts.host.iter().collect();
    // A directory comes before what is put into it.
    all.sort_by_key(|files| &files.target);
    let covered: Vec<String> = mounts.named.iter().map(|volume| &volume.directory).chain(disks).cloned().collect();
    for files @ HostFiles { source, target, read_only } in all {
        let option = format!("--volume {}:{target}", source.display());
        ensure!(
            read_only,
            "{option}: a guest cannot write to the host's files. Add `:ro` to give it a copy, or use -v NAME:{target} \
             to keep what it writes"
        );
        if mounts.is_seed(files) {
            ensure!(!source.is_file(), "{option}: a volume can only start with the contents of a directory");
        } else {
            ensure!(!covered.contains(target), "{option}: the disk at {target} would hide it");
        }
        let place = stashed(files, mounts, &covered).unwrap_or_else(|| target.clone());
        bind::add(image, source, Path::new(&place)).context(option)?;
    }
    Ok(())
}

/// The second half.
pub fn private_image(image: &Tree) -> anyhow::Result<PathBuf> {
    make_cache_private()?;
    Ok(cache::image(image)?.0)
}

fn make_cache_private() -> anyhow::Result<()> {
    // The files may be secrets, and the index of used images creates the cache with the usual permissions.
    if let Some(cache) = cache::directory().filter(|cache| cache.exists()) {
        fs::set_permissions(&cache, fs::Permissions::from_mode(0o700)).with_context(|| cache.display().to_string())?;
    }
    Ok(())
}

/// Warns of each `VOLUME` of an image that is in the guest's memory. Docker would keep its data on the disk.
/// `disks`: the mount points of `--disk`.
pub fn warn_of_data_in_memory(image: &Tree, mounts: &Mounts, disks: &[String]) -> anyhow::Result<()> {
    let absolute = |path: &str| Path::new("/").join(path);
    let named = mounts.named.iter().map(|volume| &volume.directory);
    let places: Vec<_> = named.chain(mounts.host.iter().map(|files| &files.target)).chain(disks).collect();
    let is_lost = |volume: &&String| !places.iter().any(|place| absolute(volume).starts_with(absolute(place)));
    for volume in container::volumes(image)?.iter().filter(is_lost) {
        let volume = volume.escape_debug();
        note!("warning: the image's VOLUME {volume} is in memory, and lost when the guest ends: use -v NAME:{volume}");
    }
    Ok(())
}

/// Warns of each `VOLUME` of a root image that is not on the disk, if there is a disk.
pub(super) fn warn_of_data_off_the_disk(image: &Tree, mount_points: &[String]) -> anyhow::Result<()> {
    let absolute = |path: &str| Path::new("/").join(path);
    let is_on_disk = |volume: &str| mount_points.iter().any(|point| absolute(volume).starts_with(absolute(point)));
    for volume in container::volumes(image)?.iter().filter(|volume| !mount_points.is_empty() && !is_on_disk(volume)) {
        note!(
            "warning: the image declares VOLUME {volume}, but the disk is at {}. What the program writes to {volume} \
             stays in memory, and is lost when the guest ends: use --volume {volume}",
            mount_points.join(" and ")
        );
    }
    Ok(())
}

/// Like `warn_of_data_off_the_disk`, for a VM that an agent will boot. This computer need not have its root image.
pub fn warn_of_data_in_memory_for(spec: &VmSpec) -> anyhow::Result<()> {
    let (Some(guest @ Guest { root: Some(root), .. }), images @ 1..) = (&spec.guest, spec.disk_images()) else {
        return Ok(());
    };
    let program = guest.program();
    if program.is_container || program.kernel.is_some() {
        return Ok(());
    }
    let mount_points = program.mounts()?.mount_points(images);
    match lockstep_machine::image::open(Path::new(root)) {
        Ok((_, files)) => warn_of_data_off_the_disk(&files, &mount_points)?,
        Err(_) if program.volumes.is_empty() => note!(
            "the disk will be at {}. {root} cannot be read here: if its program keeps data elsewhere (VOLUME), name \
             that directory with --volume",
            mount_points.join(" and ")
        ),
        Err(_) => {}
    }
    Ok(())
}
