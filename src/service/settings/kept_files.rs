//! The volumes that keep a VM's mounted files.

use std::collections::BTreeSet;

use lockstep_compose::FileMount;
use lockstep_spec::mounts::{Mount, Share, WrittenMount};
use lockstep_spec::program::Program;

use super::{Settings, VOLUMES};

/// The value of [`Program::kept_files`] for a file that has a volume.
pub(super) fn share_of(file: &FileMount) -> Option<Share> {
    let (volume, directory) = (file.volume.clone()?, file.target.clone());
    Some(Share { volume, part: String::new(), directory, read_only: !file.is_writable })
}

/// The names of those of a program, or of all containers of a pod.
pub(super) fn volumes_of(program: &Program) -> BTreeSet<String> {
    let programs = program.containers.iter().map(|container| &container.program).chain([program]);
    programs.flat_map(|program| &program.kept_files).map(|kept| kept.volume.clone()).collect()
}

/// Mounts them in a VM. Programs find only the files, at their own places.
pub(super) fn add_volumes(program: &mut Program) -> anyhow::Result<()> {
    for name in volumes_of(program) {
        let mount = WrittenMount::named(&name, &format!("{VOLUMES}/{name}"), false, None);
        program.volumes.push(mount.map_err(anyhow::Error::msg)?);
    }
    Ok(())
}

impl Settings<'_> {
    /// The names of the volumes that keep its mounted files.
    pub fn file_volumes(&self) -> BTreeSet<String> {
        volumes_of(&self.launch.options.program)
    }

    /// Leaves its mounted files in the guest's memory.
    pub fn drop_file_volumes(&mut self) {
        let (names, program) = (self.file_volumes(), &mut self.launch.options.program);
        program.volumes.retain(|it| !matches!(it.mount(), Mount::Named(volume) if names.contains(&volume.name)));
        program.kept_files.clear();
        program.containers.iter_mut().for_each(|container| container.program.kept_files.clear());
    }
}
