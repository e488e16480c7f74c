//! Files of the host that a service may write to. Each gets a volume, which keeps the service's changes.
//!
//! Most such files are settings that nobody writes, so one ties no services together. Only one kernel can mount a
//! volume: the services of one VM share the file, and another VM has a volume of its own for it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::xxh3_64;

use crate::field::Field;
use crate::mounts::is_of_system;
use crate::{FileSource, Project, Service, directories, mounts};

const PREFIX: &str = "file-";

/// A file of the host in a service, and the volume that keeps it.
#[derive(Clone, Copy, Debug)]
pub struct KeptFile<'a> {
    /// The service.
    pub service: &'a str,
    /// The absolute path that the project's files name.
    pub path: &'a Path,
    /// Where this computer has the file.
    pub source: &'a Path,
    /// The file's path in the guest.
    pub target: &'a str,
    /// The real name of the volume.
    pub volume: &'a str,
}

impl Service {
    /// The files that it may write to, and that volumes keep.
    pub fn kept_files(&self) -> impl Iterator<Item = KeptFile<'_>> {
        self.files.iter().filter(|file| file.is_writable).filter_map(|file| {
            let (path, volume) = (file.bound.as_ref()?, file.volume.as_ref()?);
            let FileSource::Path(source) = &file.source else { return None };
            Some(KeptFile { service: &self.name, path, source, target: &file.target, volume })
        })
    }
}

impl Project {
    /// The kept files of all its services.
    pub fn kept_files(&self) -> impl Iterator<Item = KeptFile<'_>> {
        self.services.values().flat_map(Service::kept_files)
    }

    /// The real name of the volume that keeps a file of the host. The names of all other volumes for this file begin
    /// with it.
    pub fn file_volume(&self, path: &Path) -> String {
        format!("{}_{PREFIX}{}", self.name, directories::spelling(&self.directory, path))
    }

    /// The name of the volume that keeps a file for this service, if another VM has the file too.
    pub fn private_file_volume(&self, path: &Path, service: &str) -> String {
        format!("{}-{:08x}", self.file_volume(path), xxh3_64(service.as_bytes()) as u32)
    }

    /// The project and the key in the name of a file's volume.
    pub fn split_file_volume(name: &str) -> Option<(&str, &str)> {
        directories::split(name, PREFIX)
    }
}

/// Gives the mounts their volumes. The project must have its groups.
pub(crate) fn read(project: &mut Project, fields: &BTreeMap<&str, Field<'_>>) {
    let vm_of = |name: &String| {
        project.groups.iter().find(|group| group.services.contains(name)).map_or(name, |it| &it.services[0]).clone()
    };
    let vms = BTreeMap::from_iter(project.services.keys().map(|name| (name.clone(), vm_of(name))));
    // By file and VM. A service without a profile comes first, so that no profile renames a volume.
    let mut writers = BTreeMap::<PathBuf, BTreeMap<&String, BTreeSet<(bool, &String)>>>::new();
    for (name, vm) in &vms {
        let has_profile = fields[name.as_str()].list("profiles").next().is_some();
        for file in project.services[name].files.iter().filter(|file| file.is_writable) {
            if let Some(path) = file.bound.as_ref().filter(|path| !is_of_system(path, &file.target)) {
                writers.entry(path.clone()).or_default().entry(vm).or_default().insert((has_profile, name));
            }
        }
    }
    let mut volumes = BTreeMap::new();
    for (path, by_vm) in &writers {
        let firsts = Vec::from_iter(by_vm.iter().filter_map(|(vm, services)| Some((*vm, *services.first()?))));
        let permanent = firsts.iter().filter(|(_, (has_profile, _))| !has_profile).count();
        for &(vm, (has_profile, first)) in &firsts {
            let is_main = firsts.len() == 1 || (permanent == 1 && !has_profile);
            let name = if is_main { project.file_volume(path) } else { project.private_file_volume(path, first) };
            volumes.insert((path, vm), name);
        }
    }
    for (name, service) in &mut project.services {
        let entries = mounts::entries(&fields[name.as_str()]);
        for file in &mut service.files {
            let Some(path) = file.bound.as_ref().filter(|path| !is_of_system(path, &file.target)).cloned() else {
                continue;
            };
            file.volume = volumes.get(&(&path, &vms[name])).cloned();
            let mut elsewhere = writers.get(&path).into_iter().flatten().filter(|(vm, _)| ***vm != vms[name]);
            if let (Some((_, other)), Some((entry, _))) =
                (elsewhere.find_map(|(_, services)| services.first()), entries.get(&file.target))
            {
                entry.notice(format!(
                    "`{name}` will not see what `{other}` writes to {}. If that matters, give both the same \
                     `x-lockstep.vm`; if nothing writes to it, mark it `:ro`",
                    path.display()
                ));
            }
        }
    }
}
