//! What can be observed around a project: this computer's mounts and exports, and Docker's containers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

pub use lockstep_compose::engines::real;
use lockstep_compose::{Project, shares};
use lockstep_docker::client::{Container, Engine, Unavailable, Volume};

#[derive(Default)]
pub(super) struct Surroundings {
    /// For each mount point, its source if that is on another machine.
    mounts: BTreeMap<PathBuf, Option<String>>,
    /// The directories that this computer shares, each with the protocol.
    pub exports: Vec<(PathBuf, &'static str)>,
    pub containers: Vec<Container>,
    /// Whether the two fields below are known.
    pub has_asked_docker: bool,
    /// The volumes of Docker whose data are on another machine.
    pub network_volumes: BTreeSet<String>,
    /// The bytes that each service uses in Docker.
    pub memory: BTreeMap<String, u64>,
}

/// Whether the data of one of Docker's volumes are on another machine, or with a plugin.
pub fn is_network_volume(volume: &Volume) -> bool {
    let option = |key: &str| volume.options.get(key).cloned();
    let is_mounted = |path: PathBuf| Surroundings::of_this_computer().network_mount(&real(&path)).is_some();
    volume.driver != "local" || shares::is_share(option) || shares::directory(option).is_some_and(is_mounted)
}

fn fields(line: &str) -> Vec<String> {
    line.split('#').next().unwrap_or_default().split_whitespace().map(|it| it.replace("\\040", " ")).collect()
}

impl Surroundings {
    pub(crate) fn of_this_computer() -> Self {
        let [fstab, mounts, exports, samba] =
            ["/etc/fstab", "/proc/self/mounts", "/etc/exports", "/etc/samba/smb.conf"]
                .map(|file| String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned());
        // A share that is not mounted at the moment counts too.
        Surroundings::of(&format!("{fstab}\n{mounts}"), &exports, &samba)
    }

    /// `mounts` is in the format of `/etc/fstab`.
    pub fn of(mounts: &str, exports: &str, samba: &str) -> Self {
        let mount = |line| match &fields(line)[..] {
            // It only stands in for the entry in `/etc/fstab`.
            [_, _, kind, ..] if kind == "autofs" => None,
            [source, point, kind, ..] => Some((point.into(), shares::is_network_type(kind).then(|| source.clone()))),
            _ => None,
        };
        let by_nfs = exports.lines().filter_map(|line| Some((fields(line).first()?.trim_matches('"').into(), "NFS")));
        let settings = samba.lines().filter_map(|line| line.split_once('='));
        let by_samba = settings.filter(|(key, _)| key.trim() == "path").map(|(_, path)| (path.trim().into(), "Samba"));
        let exports = by_nfs.chain(by_samba).filter(|(path, _): &(PathBuf, _)| path.is_absolute()).collect();
        Surroundings { mounts: mounts.lines().filter_map(mount).collect(), exports, ..Surroundings::default() }
    }

    /// The mount point and the source of a network mount that has this real path, or is inside it.
    pub(crate) fn network_mount(&self, path: &Path) -> Option<(&Path, &str)> {
        let own = path.ancestors().find_map(|above| self.mounts.get_key_value(above));
        let inner = self.mounts.iter().filter(|(point, _)| point.starts_with(path));
        own.into_iter().chain(inner).find_map(|(point, source)| Some((point.as_path(), source.as_deref()?)))
    }

    /// The running containers that stay in Docker when the project moves.
    pub fn others<'a>(&'a self, project: &'a Project) -> impl Iterator<Item = &'a Container> {
        let moves = |it: &Container| it.service_in(&project.name).is_some_and(|it| project.services.contains_key(it));
        self.containers.iter().filter(move |container| container.state.running && !moves(container))
    }

    /// Adds what Docker knows. It is no error if there is none.
    pub fn ask_docker(&mut self, project: &Project) -> anyhow::Result<()> {
        let engine = match Engine::find() {
            Err(Unavailable::NotInstalled | Unavailable::Absent(_)) => return Ok(()),
            engine => engine?,
        };
        (self.containers, self.has_asked_docker) = (engine.containers()?, true);
        self.network_volumes = engine.volumes()?.into_iter().filter(is_network_volume).map(|it| it.name).collect();
        for container in self.containers.iter().filter(|container| container.state.running) {
            if let Some(service) = container.service_in(&project.name).filter(|it| project.services.contains_key(*it)) {
                self.memory.extend(engine.memory_use(container)?.map(|bytes| (service.to_owned(), bytes)));
            }
        }
        Ok(())
    }
}
