//! What a host reports beside its [`Status`](super::Status), which is a released type and takes no new fields. Both are
//! in one JSON object.

use serde::{Deserialize, Serialize};

use super::address::AddressFault;
use super::kernel::Kernel;
use super::services::ServiceStatus;
use super::space::{GuestMemory, VolumeInodes};

/// See the module. Hosts of earlier releases give none of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Details {
    /// What runs the guest on this host: `kvm` or `process`.
    pub backend: Option<String>,
    /// The guest's kernel. `None`: this host has no machine yet.
    pub kernel: Option<Kernel>,
    /// Why the guest runs in safe mode. `None`: it does not.
    pub safe_mode: Option<SafeModeCause>,
    /// How this host stores the guest's output. `None`: it is not meant to.
    pub storing: Option<StoringStatus>,
    /// The snapshots of the machine log. `None`: this host makes none.
    pub snapshots: Option<SnapshotStatus>,
    /// Whether the guest has ended here without all of its writes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_lost_writes: bool,
    /// The services that share the VM, if this host runs it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<ServiceStatus>,
    /// The guest's `--address` or its lease, if this host runs it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<std::net::Ipv4Addr>,
    /// What is wrong with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address_fault: Option<AddressFault>,
    /// The guest's memory, if this host runs it and its kernel says.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guest_memory: Option<GuestMemory>,
    /// The inodes of its named volumes, likewise.
    #[serde(skip_serializing_if = "VolumeInodes::is_empty")]
    pub volume_inodes: VolumeInodes,
    /// How the guest gets along with other processors.
    #[serde(flatten)]
    pub pair: PairStatus,
    /// What lists show of the guest.
    pub description: Description,
}

/// How a guest gets along with other processors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PairStatus {
    /// Its `--cpu`.
    pub instruction_sets: Option<String>,
    /// Whether its backup may have any processor.
    pub any_cpu: bool,
    /// Whether it has a backup that reproduces each output before that leaves.
    pub verifies_outputs: bool,
}

/// What lists show of a guest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Description {
    /// What `run` or `record` has booted.
    pub image: Option<String>,
    /// The ports that this process has opened for it, as `--publish` takes them.
    pub ports: Vec<String>,
    /// When the guest of a pair has booted, in nanoseconds since 1970 UTC.
    pub boot_time_ns: Option<u64>,
}

/// What keeps a host from shortening its machine log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotStatus {
    /// Why the last snapshot has failed, if several in a row have.
    pub failure: Option<String>,
    /// Whether the guest is slowed as far as possible, because the nodes have no room for the next one.
    pub lacks_room: bool,
}

/// Why a guest runs in safe mode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SafeModeCause {
    /// Whether a backup has diverged. Otherwise the guest's kernel has found code that cannot be replayed.
    pub has_diverged: bool,
    /// The program that the guest's kernel blames, and why.
    pub suspect: Option<String>,
}

/// How a host stores its guest's output in files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoringStatus {
    /// When the guest booted, as the files' names have it.
    pub boot: u64,
    /// Whether the writes fail or hang, so that only the console has the newest output.
    pub is_stuck: bool,
}
