//! The disk of a VM.

use std::path::PathBuf;
use std::str::FromStr;

use lockstep_hypervisor::disk::spec::{DiskSpec, DiskSpecError, Format};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::as_text;
use crate::mounts::NamedVolume;

/// A disk.
#[derive(Clone, Debug, PartialEq)]
pub struct Disk {
    spec: DiskSpec,
    /// Records are compared as text, so another spelling would boot a VM anew.
    spelling: String,
}

impl Disk {
    /// The disk of these volumes of storage nodes. `None`: there are none.
    pub fn replicated(volumes: &[NamedVolume]) -> Option<Self> {
        let mut images = volumes.iter().map(|volume| PathBuf::from(format!("chain://{}", volume.name)));
        Some(Disk::of_volumes(DiskSpec::of_volumes(images.next()?, images.collect())))
    }

    /// The disk of the VM `vm` with its hidden volume behind the `named` ones. Any other disk has no place for it.
    pub(crate) fn with_layers(named: Option<&Disk>, vm: &str) -> Option<Self> {
        let hidden = PathBuf::from(format!("chain://{}", lockstep_store::layers::volume_of(vm)));
        let Some(named) = named else { return Some(Disk::of_volumes(DiskSpec::of_volumes(hidden, Vec::new()))) };
        let mut disk = named.clone();
        if disk.spec.format == Some(Format::Volumes) && disk.spec.remote.is_some() {
            disk.spelling += &format!(",also={}", hidden.display());
            disk.spec.also.push(hidden);
        }
        Some(disk)
    }

    /// The disk that [`DiskSpec::of_volumes`] has made.
    pub fn of_volumes(spec: DiskSpec) -> Self {
        let images: Vec<_> = [&spec.file].into_iter().chain(&spec.also).map(|image| image.to_string_lossy()).collect();
        let cache = if spec.remote.is_some() { "" } else { ",cache=writeback" };
        Disk { spelling: format!("{}{cache},format=volumes", images.join(",also=")), spec }
    }

    /// The disk as the hypervisor takes it.
    pub fn spec(&self) -> &DiskSpec {
        &self.spec
    }

    /// The disk as `--disk` takes it.
    pub fn spelling(&self) -> &str {
        &self.spelling
    }
}

impl Eq for Disk {}

impl FromStr for Disk {
    type Err = DiskSpecError;

    fn from_str(text: &str) -> Result<Self, DiskSpecError> {
        Ok(Disk { spec: text.parse()?, spelling: text.into() })
    }
}

impl Serialize for Disk {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&self.spelling)
    }
}

impl<'a> Deserialize<'a> for Disk {
    fn deserialize<D: Deserializer<'a>>(from: D) -> Result<Self, D::Error> {
        as_text::one::deserialize(from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spelling_of_volumes_means_the_same_disk() {
        for [first, second] in [["chain://a", "chain://b"], ["/a.img", "/b.img"]] {
            let disk = Disk::of_volumes(DiskSpec::of_volumes(first.into(), vec![second.into()]));
            assert_eq!(disk.spelling().parse(), Ok(disk));
        }
    }
}
