//! The parts of a [`Status`](super::Status) that describe the guest and its protection.

use lockstep_image::roots::RootId;
use serde::{Deserialize, Serialize};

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
    /// The images that it has got since. `None`: it does not run on this host.
    pub attached: Option<AttachedImages>,
}

/// The images that a guest has besides that of its boot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AttachedImages {
    /// Those that are attached, or are about to be.
    pub images: Vec<RootId>,
    /// The guest has detached all others before it logged the entry with this number.
    pub since_entry: u64,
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
