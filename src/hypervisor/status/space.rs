//! What is left of a guest's memory and of its volumes, and the notices before they run out.

use std::collections::BTreeMap;
use std::fmt;

use lockstep_abi::vitals::REMEDY;
use lockstep_machine::machine::vitals::Vitals;
use serde::{Deserialize, Serialize};

use super::{Role, Status};

/// A notice comes when less than one part in so many is left.
const LOW_DIVISOR: u64 = 10;
/// Files in memory cannot have the last bytes, so these count as used.
const MEMORY_MARGIN: u64 = 16 << 20;

/// The guest's memory, as its kernel sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestMemory {
    /// `MemTotal`.
    pub total_bytes: u64,
    /// `MemAvailable`.
    pub available_bytes: u64,
    /// What the files outside of volumes take.
    pub files_bytes: u64,
    /// The largest of them, in that order.
    pub largest_files: Vec<FileSize>,
}

/// A file in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileSize {
    /// Its printable path. In a shared VM, it follows its service and a colon.
    pub path: String,
    /// The memory that it takes.
    pub bytes: u64,
}

/// The inodes of a volume's file system, as `df -i` shows them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inodes {
    /// How many it has.
    pub total: u64,
    /// How many more files it can take.
    pub free: u64,
}

/// Those of a guest's named volumes, by name.
pub type VolumeInodes = BTreeMap<String, Inodes>;

impl GuestMemory {
    /// `None`: the kernel is still booting.
    pub(crate) fn of(vitals: &Vitals) -> Option<Self> {
        (vitals.total_bytes() > 0).then(|| GuestMemory {
            total_bytes: vitals.total_bytes(),
            available_bytes: vitals.available_bytes(),
            files_bytes: vitals.files_bytes(),
            largest_files: vitals.largest_files().into_iter().map(|(path, bytes)| FileSize { path, bytes }).collect(),
        })
    }
}

/// Something that is about to run out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "resource", rename_all = "lowercase")]
pub enum Shortage {
    /// The guest's memory.
    Memory(GuestMemory),
    /// The file system of a named volume.
    Volume {
        /// Its name.
        volume: String,
        /// What is left for files.
        available_bytes: u64,
    },
    /// The inodes of a named volume. Small files use them up before its space.
    Inodes {
        /// Its name.
        volume: String,
        /// How many more files it can take.
        free_inodes: u64,
    },
}

impl Shortage {
    /// Those of the guest that this host runs.
    pub fn all(status: &Status, memory: Option<&GuestMemory>, inodes: Option<&VolumeInodes>) -> Vec<Shortage> {
        let memory = memory.filter(|it| it.available_bytes < it.total_bytes / LOW_DIVISOR + MEMORY_MARGIN);
        // A backup has the figures of the time when it last ran the VM.
        let disk = status.disk.iter().filter(|_| status.role != Role::Backup);
        let volumes = disk.flat_map(|disk| &disk.volumes).filter_map(|volume| {
            let (used_bytes, available_bytes) = volume.used_bytes.zip(volume.available_bytes)?;
            let is_low = available_bytes < used_bytes.saturating_add(available_bytes) / LOW_DIVISOR;
            is_low.then(|| Shortage::Volume { volume: volume.name.clone(), available_bytes })
        });
        let inodes = inodes.into_iter().flatten().filter(|(_, it)| it.free < it.total / LOW_DIVISOR);
        let inodes = inodes.map(|(volume, it)| Shortage::Inodes { volume: volume.clone(), free_inodes: it.free });
        memory.cloned().map(Shortage::Memory).into_iter().chain(volumes).chain(inodes).collect()
    }
}

/// The notice, with its remedy.
impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Shortage::Volume { volume, available_bytes } => {
                let mib = available_bytes >> 20;
                write!(f, "its volume `{volume}` has only {mib} MiB left (lockstep volume resize {volume})")
            }
            Shortage::Inodes { volume, free_inodes } => {
                let remedy = format!("delete files, or add at least 128 MiB: lockstep volume resize {volume}");
                write!(f, "its volume `{volume}` has inodes for only {free_inodes} more files ({remedy})")
            }
            Shortage::Memory(GuestMemory { total_bytes, available_bytes, files_bytes, largest_files }) => {
                write!(f, "its memory has only {} of {} MiB left", available_bytes >> 20, total_bytes >> 20)?;
                if files_bytes >> 20 == 0 {
                    return f.write_str(": raise --memory");
                }
                write!(f, ", and files outside of volumes take {} MiB", files_bytes >> 20)?;
                for (index, FileSize { path, bytes }) in largest_files.iter().enumerate() {
                    write!(f, "{} {path} ({} MiB)", if index == 0 { ':' } else { ',' }, bytes >> 20)?;
                }
                write!(f, ". {REMEDY}")
            }
        }
    }
}
