//! Parses the `--disk FILE|chain://VOLUME|nbd://HOST/EXPORT[,mode=shared|separate]…` option.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_store::nbd::remote::{Address, AddressError};
use serde::{Deserialize, Serialize};

use super::faults::{FaultSpec, FaultSpecError};

/// Which hosts use the image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Both hosts reach the same image. Only the live host uses it.
    #[default]
    Shared,
    /// Each host has its own image. The backup makes the same changes in the order of the log.
    Separate,
}

/// Where written data is when the guest gets the completion, before a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cache {
    /// On the storage (O_DIRECT), so that another host can read it.
    None,
    /// Possibly only in this host's page cache. Other processes on this host see it, other hosts do not.
    Writeback,
}

/// The format of the image file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Plain sectors, one after the other.
    Raw,
    /// QEMU's copy-on-write format, version 2 or 3.
    Qcow2,
    /// Each image is a named volume, which may grow while the guest runs: see [`lockstep_abi::volumes`].
    Volumes,
}

/// An image that is reached by the network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remote {
    /// The volume of storage nodes that has this name.
    Chain(String),
    /// An export of an NBD server.
    Nbd(Address),
}

/// A disk as given on the command line.
#[derive(Clone, Debug, PartialEq)]
pub struct DiskSpec {
    /// The image, or the address of a remote one as it was given.
    pub file: PathBuf,
    /// `None`: the image is a file or a block device.
    pub remote: Option<Remote>,
    /// The arbiter that knows the storage nodes. It does not come from this option.
    pub arbiter: Option<ArbiterUri>,
    /// More images that follow the first one on the same disk.
    pub also: Vec<PathBuf>,
    /// Which hosts use the image.
    pub mode: Mode,
    /// Whether the backup reads from its image, instead of taking the guest's reads from the log.
    pub backup_reads: bool,
    /// Whether the image is read-only.
    pub read_only: bool,
    /// Where written data is before a flush.
    pub cache: Cache,
    /// The format. `None`: raw. Then an image that looks like another format is an error.
    pub format: Option<Format>,
    /// The path of the image metadata (stamp), if it is not beside the image.
    pub stamp: Option<PathBuf>,
    /// The operator confirms that this image is the right one, regardless of its stamp.
    pub force: bool,
    /// Faults to inject.
    pub faults: Option<FaultSpec>,
}

impl DiskSpec {
    /// The disk of these named volumes. All of them are files, or all `chain://VOLUME`.
    pub fn of_volumes(first: PathBuf, also: Vec<PathBuf>) -> Self {
        let remote = chain_volume(&first).map(|name| Remote::Chain(name.into()));
        DiskSpec {
            file: first,
            cache: if remote.is_some() { Cache::None } else { Cache::Writeback },
            remote,
            arbiter: None,
            also,
            mode: Mode::Shared,
            backup_reads: false,
            read_only: false,
            format: Some(Format::Volumes),
            stamp: None,
            force: false,
            faults: None,
        }
    }

    /// The name of the VM's hidden volume, if that is its last part.
    pub fn layers(&self) -> Option<&str> {
        let last = chain_volume(self.also.last().unwrap_or(&self.file));
        last.filter(|name| self.format == Some(Format::Volumes) && lockstep_store::layers::is_hidden(name))
    }

    /// The path of the image's metadata file.
    pub(super) fn metadata_path(&self) -> PathBuf {
        self.stamp.clone().unwrap_or_else(|| self.file.with_added_extension("lockstep"))
    }

    /// The metadata file, if this host replaces it and creates others beside it.
    pub(crate) fn written_metadata(&self) -> Option<PathBuf> {
        (!self.read_only && !matches!(self.remote, Some(Remote::Chain(_)))).then(|| self.metadata_path())
    }
}

/// The name in `chain://VOLUME`.
pub(super) fn chain_volume(image: &Path) -> Option<&str> {
    image.to_str()?.strip_prefix("chain://")
}

/// An invalid `--disk` option.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum DiskSpecError {
    /// The file is missing.
    #[error(
        "a disk needs an image: FILE|chain://VOLUME|nbd://HOST/EXPORT[,mode=shared|separate][,reads=log|backup][,ro]"
    )]
    NoFile,
    /// An unknown setting.
    #[error("`{0}` is not a disk setting (also=, mode=, reads=, ro, cache=, format=, stamp=, force)")]
    Unknown(String),
    /// A setting with an invalid value.
    #[error("{name} must be {choices}, not `{value}`")]
    Value {
        /// The setting.
        name: &'static str,
        /// The valid values.
        choices: &'static str,
        /// The given value.
        value: String,
    },
    /// A setting that is given twice.
    #[error("{0} is set twice")]
    Twice(String),
    /// A shared qcow2 image: the host that writes it has its metadata in memory.
    #[error(
        "a qcow2 image cannot be shared between hosts: use mode=separate, or a raw image (qemu-img convert -O raw)"
    )]
    SharedQcow2,
    /// Several images with qcow2: the guest's data is not at fixed positions in the file.
    #[error("also= only works with raw images")]
    JoinedQcow2,
    /// A qcow2 image cannot be used with O_DIRECT here.
    #[error("cache=none only works with raw images")]
    UncachedQcow2,
    /// An invalid address of an export.
    #[error(transparent)]
    Nbd(#[from] AddressError),
    /// A remote image with settings of a file.
    #[error(
        "a remote disk is one raw image that both hosts reach: no also=, mode=separate, cache=writeback or format=qcow2"
    )]
    RemoteFile,
    /// A volume with a stamp of its own.
    #[error("the arbiter has the stamp of a volume: no stamp=")]
    ChainStamp,
    /// An export without a stamp.
    #[error("an NBD export needs stamp=FILE, on storage that both hosts reach, unless it is read-only (`ro`)")]
    NbdStamp,
    /// Named volumes with a setting that their sizes would not be in the log with, or of several kinds.
    #[error("format=volumes takes only files or only chain://VOLUME, and no mode=separate, reads=backup or ro")]
    Volumes,
    /// Invalid faults.
    #[error(transparent)]
    Faults(#[from] FaultSpecError),
}

fn choose<T: Copy>(
    name: &'static str,
    choices: &'static str,
    of: &[(&str, T)],
    value: &str,
) -> Result<T, DiskSpecError> {
    let chosen = of.iter().find(|(word, _)| *word == value);
    chosen.map(|(_, chosen)| *chosen).ok_or_else(|| DiskSpecError::Value { name, choices, value: value.into() })
}

impl FromStr for DiskSpec {
    type Err = DiskSpecError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut settings = text.split(',');
        let file: PathBuf = settings.next().filter(|file| !file.is_empty()).ok_or(DiskSpecError::NoFile)?.into();
        let remote = match file.to_str().and_then(|file| file.split_once("://")) {
            Some(("chain", volume)) => Some(Remote::Chain(volume.into())),
            Some(("nbd", _)) => Some(Remote::Nbd(text.split(',').next().unwrap_or_default().parse()?)),
            Some(_) | None => None,
        };
        let (mut mode, mut reads, mut cache, mut format, mut stamp, mut faults) = (None, None, None, None, None, None);
        let (mut read_only, mut force) = (false, false);
        let (mut also, mut seen) = (Vec::new(), Vec::new());
        for setting in settings {
            let (name, value) = setting.split_once('=').map_or((setting, None), |(name, value)| (name, Some(value)));
            if let ("also", Some(image)) = (name, value.filter(|image| !image.is_empty())) {
                let image = PathBuf::from(image);
                if image == file || also.contains(&image) {
                    return Err(DiskSpecError::Twice(image.display().to_string()));
                }
                also.push(image);
                continue;
            }
            if seen.contains(&name) {
                return Err(DiskSpecError::Twice(name.into()));
            }
            seen.push(name);
            match (name, value) {
                ("mode", Some(value)) => {
                    let modes = [("shared", Mode::Shared), ("separate", Mode::Separate)];
                    mode = Some(choose("mode", "shared or separate", &modes, value)?);
                }
                ("reads", Some(value)) => {
                    reads = Some(choose("reads", "log or backup", &[("log", false), ("backup", true)], value)?);
                }
                ("cache", Some(value)) => {
                    let caches = [("none", Cache::None), ("writeback", Cache::Writeback)];
                    cache = Some(choose("cache", "none or writeback", &caches, value)?);
                }
                ("format", Some(value)) => {
                    let formats = [("raw", Format::Raw), ("qcow2", Format::Qcow2), ("volumes", Format::Volumes)];
                    format = Some(choose("format", "raw, qcow2 or volumes", &formats, value)?);
                }
                ("stamp", Some(value)) if !value.is_empty() => stamp = Some(value.into()),
                ("faults", Some(value)) => faults = Some(value.parse()?),
                ("ro", None) => read_only = true,
                ("force", None) => force = true,
                _ => return Err(DiskSpecError::Unknown(setting.into())),
            }
        }
        let mode = mode.unwrap_or_default();
        if format == Some(Format::Qcow2) {
            if !also.is_empty() {
                return Err(DiskSpecError::JoinedQcow2);
            }
            if cache == Some(Cache::None) {
                return Err(DiskSpecError::UncachedQcow2);
            }
            if mode == Mode::Shared && !read_only {
                return Err(DiskSpecError::SharedQcow2);
            }
        }
        let has_volumes = format == Some(Format::Volumes);
        let is_mixed = also.iter().any(|image| chain_volume(image).is_some() != remote.is_some());
        let is_nbd = matches!(remote, Some(Remote::Nbd(_)));
        if has_volumes && (is_mixed || is_nbd || mode == Mode::Separate || reads == Some(true) || read_only) {
            return Err(DiskSpecError::Volumes);
        }
        let is_file = mode == Mode::Separate || cache == Some(Cache::Writeback) || format == Some(Format::Qcow2);
        match &remote {
            Some(_) if is_file || !also.is_empty() && !has_volumes => return Err(DiskSpecError::RemoteFile),
            Some(Remote::Chain(_)) if stamp.is_some() => return Err(DiskSpecError::ChainStamp),
            Some(Remote::Nbd(_)) if stamp.is_none() && !read_only => return Err(DiskSpecError::NbdStamp),
            Some(Remote::Chain(_) | Remote::Nbd(_)) | None => {}
        }
        // With a shared image, the other host must find written data on the storage. With an image of its own, a host
        // may cache it until a flush.
        let plain = mode == Mode::Separate || read_only || format == Some(Format::Qcow2);
        let cache = cache.unwrap_or(if plain { Cache::Writeback } else { Cache::None });
        let backup_reads = reads.unwrap_or(false);
        let arbiter = None;
        Ok(DiskSpec { file, remote, arbiter, also, mode, backup_reads, read_only, cache, format, stamp, force, faults })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_alone_is_shared_written_through_and_read_by_way_of_the_log() {
        let spec: DiskSpec = "a.img".parse().unwrap();
        assert_eq!((spec.mode, spec.cache, spec.backup_reads), (Mode::Shared, Cache::None, false));
        assert!(!spec.read_only && !spec.force && spec.faults.is_none() && spec.format.is_none());
    }

    #[test]
    fn every_setting_is_understood() {
        let text = "d/a.img,mode=separate,reads=backup,ro,cache=writeback,format=raw,stamp=/var/a,force,faults=seed:1";
        let spec: DiskSpec = text.parse().unwrap();
        assert_eq!((spec.mode, spec.cache, spec.format), (Mode::Separate, Cache::Writeback, Some(Format::Raw)));
        assert!(spec.backup_reads && spec.read_only && spec.force && spec.faults.is_some());
        assert_eq!(spec.stamp, Some("/var/a".into()));
        assert_eq!("a,mode=separate".parse::<DiskSpec>().unwrap().cache, Cache::Writeback);
    }

    #[test]
    fn images_behind_the_first() {
        let spec: DiskSpec = "a,also=b,ro,also=/c".parse().unwrap();
        assert_eq!(spec.also, [PathBuf::from("b"), PathBuf::from("/c")]);
    }

    #[test]
    fn an_export_of_a_server_needs_a_place_for_its_stamp() {
        let spec: DiskSpec = "nbd://a/b,stamp=/shared/b".parse().unwrap();
        assert_eq!((spec.remote, spec.cache), (Some(Remote::Nbd("nbd://a:10809/b".parse().unwrap())), Cache::None));
        assert!("nbd://a/b,ro".parse::<DiskSpec>().is_ok());
        let error = |text: &str| text.parse::<DiskSpec>().unwrap_err();
        assert_eq!(error("nbd://a/b"), DiskSpecError::NbdStamp);
        assert_eq!(error("nbd://a/b,stamp=/b,mode=separate"), DiskSpecError::RemoteFile);
        assert_eq!(error("nbd://a/b,stamp=/b,also=c"), DiskSpecError::RemoteFile);
        assert_eq!(error("nbd://a/b,stamp=/b,cache=writeback"), DiskSpecError::RemoteFile);
        assert!(matches!(error("nbd://:1/b"), DiskSpecError::Nbd(_)));
    }

    #[test]
    fn a_volume_of_storage_nodes_needs_nothing_else() {
        let spec: DiskSpec = "chain://a".parse().unwrap();
        assert_eq!((spec.remote, spec.mode), (Some(Remote::Chain("a".into())), Mode::Shared));
        let error = |text: &str| text.parse::<DiskSpec>().unwrap_err();
        assert_eq!(error("chain://a,stamp=/b"), DiskSpecError::ChainStamp);
        assert_eq!(error("chain://a,mode=separate"), DiskSpecError::RemoteFile);
        let both = DiskSpec::of_volumes("chain://a".into(), vec!["chain://b".into()]);
        assert_eq!("chain://a,also=chain://b,format=volumes".parse(), Ok(both));
        for setting in ["also=b", "reads=backup", "ro"] {
            assert_eq!(error(&format!("chain://a,format=volumes,{setting}")), DiskSpecError::Volumes);
        }
    }

    #[test]
    fn what_cannot_be_is_named() {
        use DiskSpecError::{JoinedQcow2, NoFile, SharedQcow2, Twice, UncachedQcow2, Unknown, Value};
        let error = |text: &str| text.parse::<DiskSpec>().unwrap_err();
        assert_eq!(error(""), NoFile);
        assert_eq!(error(",ro"), NoFile);
        assert_eq!(error("a,rw"), Unknown("rw".into()));
        assert_eq!(error("a,ro=1"), Unknown("ro=1".into()));
        assert_eq!(error("a,mode"), Unknown("mode".into()));
        assert_eq!(error("a,ro,ro"), Twice("ro".into()));
        assert!(matches!(error("a,mode=both"), Value { name: "mode", .. }));
        assert!(matches!(error("a,reads=primary"), Value { name: "reads", .. }));
        assert!(matches!(error("a,format=vmdk"), Value { name: "format", .. }));
        assert!(matches!(error("a,faults=x"), DiskSpecError::Faults(_)));
        assert_eq!(error("a,also="), Unknown("also=".into()));
        assert_eq!(error("a,also"), Unknown("also".into()));
        assert_eq!(error("a,also=a"), Twice("a".into()));
        assert_eq!(error("a,also=b,also=b"), Twice("b".into()));
        assert_eq!(error("a,also=b,mode=separate,format=qcow2"), JoinedQcow2);
        assert_eq!(error("a,format=qcow2"), SharedQcow2);
        assert_eq!(error("a,mode=separate,format=qcow2,cache=none"), UncachedQcow2);
    }
}
