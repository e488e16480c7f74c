//! Which directory of the host a volume keeps. The files no longer tell that once a mount is edited, so the volume does,
//! and mounts that would hide its data are refused.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::{FileSource, Project, Service};
use lockstep_service::names::shown;
use lockstep_store::catalogue::Known;
use lockstep_store::chain::storage::BLOCK_BYTES;
use lockstep_store::client::ChainVolume;
use lockstep_store::volume::Volume as _;
use lockstep_tree::MADE_AT;
use lockstep_tree::contents::{Contents, FINGERPRINT_AT};
use lockstep_tree::read_only::Device;
use tokio::sync::OnceCell;

use super::Stack;

/// ext4 leaves so many bytes before its superblock to a boot loader.
const RECORD_BYTES: usize = 1024;
/// How long a volume may take to tell what it was copied from.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// A directory of the host, and its volume.
pub(super) struct Directory<'a> {
    pub path: &'a Path,
    pub volume: &'a str,
    /// As the user would write it.
    pub shown: String,
    /// The directories in it that have volumes of their own.
    pub inner: Vec<PathBuf>,
    /// Whether the directory only gives a named volume its first files (`from:`).
    pub is_seed: bool,
    /// The size that the files give the volume.
    pub size: Option<u64>,
    fingerprint: OnceCell<Option<[u8; 8]>>,
}

impl<'a> Directory<'a> {
    fn of(project: &'a Project, key: &str) -> Option<Self> {
        let volume = &project.volumes[key];
        let path = volume.host_directory.as_deref().or(volume.initial_contents.as_deref())?;
        let (shown, is_seed) = (shown(project, path), volume.host_directory.is_none());
        let all = project.volumes.values().filter(|_| !is_seed).filter_map(|other| other.host_directory.as_deref());
        let inner = all.filter(|other| *other != path).filter_map(|other| Some(other.strip_prefix(path).ok()?.into()));
        Some(Directory {
            path,
            volume: &volume.name,
            shown,
            inner: inner.collect(),
            is_seed,
            size: volume.size_bytes,
            fingerprint: OnceCell::new(),
        })
    }

    /// The directories that these services mount.
    pub fn of_services<'s>(project: &'a Project, services: impl IntoIterator<Item = &'s Service>) -> Vec<Self> {
        let keys = BTreeSet::from_iter(services.into_iter().flat_map(|it| &it.volumes).map(|mount| &mount.volume));
        keys.into_iter().filter_map(|key| Directory::of(project, key)).collect()
    }

    pub async fn contents(&self) -> anyhow::Result<Contents> {
        let (path, inner) = (self.path.to_owned(), self.inner.clone());
        on_a_thread(move || Ok(Contents::of(&path, &inner)?)).await
    }

    /// The directory's fingerprint, if it has data. Otherwise unrelated directories may have the same.
    pub async fn distinct_fingerprint(&self) -> Option<[u8; 8]> {
        let read = async || self.contents().await.ok().filter(|it| it.bytes > 0).map(|it| it.fingerprint);
        *self.fingerprint.get_or_init(read).await
    }
}

/// The copy with which a volume has begun.
pub(super) struct FirstCopy {
    pub fingerprint: [u8; 8],
    /// The copy was made before this time, in nanoseconds since 1970.
    pub before_ns: u64,
}

/// Whether no guest has given a volume its file system yet.
pub(super) async fn is_blank(known: &Known, volume: &str) -> anyhow::Result<bool> {
    let head = tempfile::tempfile()?;
    head.write_all_at(&first_block(known, volume).await?, 0)?;
    Ok(lockstep_ext4::is_blank(&mut Device::of_file(head)?)?)
}

pub(super) async fn first_copy(known: &Known, volume: &str) -> anyhow::Result<FirstCopy> {
    let head = first_block(known, volume).await?;
    let made_s = u32::from_le_bytes(head[MADE_AT..][..4].try_into()?);
    Ok(FirstCopy {
        fingerprint: head[FINGERPRINT_AT..][..8].try_into()?,
        before_ns: (u64::from(made_s) + 1) * 1_000_000_000,
    })
}

/// What a volume was copied from.
pub(super) struct Origin {
    pub path: PathBuf,
    /// The directories in it that were left out for volumes of their own, as relative paths.
    pub inner: Vec<PathBuf>,
}

impl Origin {
    /// The first bytes of the volume: as many of the paths as fit, each followed by a zero.
    pub fn to_bytes(&self, project: &Project) -> Vec<u8> {
        let own = self.path.strip_prefix(&project.directory).unwrap_or(&self.path);
        let mut bytes = Vec::new();
        for path in [own].into_iter().chain(self.inner.iter().map(PathBuf::as_path)) {
            if bytes.len() + path.as_os_str().len() >= RECORD_BYTES {
                break;
            }
            bytes.extend(path.as_os_str().as_bytes());
            bytes.push(0);
        }
        bytes
    }

    /// `None`: the volume has no record that fits its name.
    pub async fn read(project: &Project, known: &Known, volume: &str) -> anyhow::Result<Option<Self>> {
        let head = first_block(known, volume).await.with_context(|| format!("cannot tell what `{volume}` keeps"))?;
        let mut paths = head[..RECORD_BYTES].split(|byte| *byte == 0).map(OsStr::from_bytes);
        let path = project.directory.join(paths.next().unwrap_or_default());
        let inner = paths.take_while(|path| !path.is_empty()).map(PathBuf::from).collect();
        Ok((project.directory_volume(&path) == volume).then_some(Origin { path, inner }))
    }
}

async fn first_block(known: &Known, volume: &str) -> anyhow::Result<Vec<u8>> {
    let number = known.newest().catalogue.volume(volume)?.number;
    let read = async { ChainVolume::open(known.clone(), number, None).await?.read(0, BLOCK_BYTES as u32).await };
    Ok(tokio::time::timeout(READ_TIMEOUT, read).await.context("the volume does not answer")??[..].to_vec())
}

/// The directories of the host that are copied into a service's image.
pub(super) fn copied_directories(service: &Service) -> impl Iterator<Item = &PathBuf> {
    service.files.iter().filter_map(|file| match &file.source {
        FileSource::Path(path) => path.is_dir().then_some(path),
        FileSource::Text(_) => None,
    })
}

/// The volume of a directory above `path` in which the service would look for it.
fn outer_volume<'a>(project: &'a Project, service: &Service, path: &Path) -> Option<&'a String> {
    let targets = service.volumes.iter().map(|it| &it.target).chain(service.files.iter().map(|it| &it.target));
    let targets = targets.chain(&service.tmpfs);
    service.volumes.iter().find_map(|mount| {
        let volume = &project.volumes[&mount.volume];
        let inside = path.strip_prefix(volume.host_directory.as_ref()?).ok()?;
        let part = Path::new(mount.subpath.as_deref().unwrap_or_default());
        if part.starts_with(inside) {
            return Some(&volume.name);
        }
        let place = Path::new(&mount.target).join(inside.strip_prefix(part).ok()?);
        let is_covered = targets.clone().any(|other| other.len() > mount.target.len() && place.starts_with(other));
        (!is_covered).then_some(&volume.name)
    })
}

impl Stack<'_> {
    /// The refusal of mounts that hide the data of `path`. The `outer` volume has only an empty directory for it.
    fn hidden(&self, path: &Path, volume: &str, outer: Option<&String>) -> anyhow::Error {
        let volumes = outer.map_or_else(|| "that volume".into(), |outer| format!("that volume and `{outer}`"));
        anyhow!(
            "the data of {} are in the volume `{volume}`, and these mounts would hide them. Go back to the earlier \
             mounts and profiles. To change them, first copy all files of {volumes} to the host (lockstep compose cp), \
             run `{COMPOSE} down`, and only then delete {volumes}: {}",
            shown(self.project, path),
            self.command("volume delete", volume)
        )
    }

    /// Refuses a new volume for a directory whose data are in the volume of one above it.
    pub(super) async fn check_new_directory(&self, known: &Known, path: &Path) -> anyhow::Result<()> {
        let mut outer = path.ancestors().skip(1).map(|above| self.project.directory_volume(above));
        let Some(volume) = outer.find(|name| known.newest().catalogue.volumes.contains_key(name)) else {
            return Ok(());
        };
        let origin = Origin::read(self.project, known, &volume).await?;
        let is_left_out = origin.is_some_and(|it| it.inner.iter().any(|inner| path.starts_with(it.path.join(inner))));
        if is_left_out { Ok(()) } else { Err(self.hidden(path, &volume, None)) }
    }

    /// Refuses mounts that show a directory without the volume that it has got earlier.
    pub(super) async fn check_unmounted_directories(&self, known: &Known, services: &[&Service]) -> anyhow::Result<()> {
        let (project, all) = (self.project, Vec::from_iter(known.newest().catalogue.volumes.keys().cloned()));
        let is_unmounted = |name: &&String| {
            Project::split_directory_volume(name).is_some_and(|(owner, _)| owner == project.name)
                && project.volumes.values().all(|volume| volume.name != **name)
        };
        for volume in all.iter().filter(is_unmounted) {
            // A broken volume that nothing needs must not keep the services down.
            let origin = Origin::read(project, known, volume).await.inspect_err(|error| note!("warning: {error:#}"));
            let Ok(Some(Origin { path, .. })) = origin else { continue };
            for service in services {
                let outer = outer_volume(project, service, &path);
                if outer.is_some() || copied_directories(service).any(|copied| *copied == path) {
                    return Err(self.hidden(&path, volume, outer.filter(|outer| all.contains(outer))));
                }
                // A tool that has once written above or below it is no reason to refuse.
                for copied in copied_directories(service).filter(|it| it.starts_with(&path) || path.starts_with(it)) {
                    let (name, copied) = (&service.name, shown(project, copied));
                    note!("warning: `{name}` gets {copied} from the host, without the data in the volume `{volume}`");
                }
            }
        }
        Ok(())
    }
}
