//! What the cluster stores about a snapshot, apart from its settings. It has no secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Utc};
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::local_system::process::Process;
use lockstep_cluster::records::table::Table;
use lockstep_cluster::state::{View, Vm};
use lockstep_image::roots::RootId;
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_store::catalogue::{Catalogue, VolumeRecord};
use lockstep_store::chain::snapshots::Snapshot as VolumeSnapshot;
use serde::{Deserialize, Serialize};

/// Snapshots by name.
pub(super) type Rows = BTreeMap<String, Snapshot>;

/// All snapshots of the cluster, by name.
pub fn table(sessions: &Arc<Sessions>) -> Table<String, Snapshot> {
    Table::open(sessions, "snapshots")
}

pub(super) fn now_ms() -> u64 {
    wall_clock_ns() / 1_000_000
}

/// What a snapshot is of.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Owner {
    /// A project of Compose.
    Project(String),
    /// A VM outside of one.
    Vm(String),
}

impl Owner {
    /// A VM's project, or else the VM itself.
    pub fn of(name: &str, vm: &Vm) -> Self {
        match vm.next_program().own_service() {
            Some(service) => Owner::Project(service.project.clone()),
            None => Owner::Vm(name.into()),
        }
    }

    /// The name of the project or the VM.
    pub fn name(&self) -> &str {
        let (Owner::Project(name) | Owner::Vm(name)) = self;
        name
    }

    /// The owner's VMs, without those of `compose run`. Fails if the record of one that may be among them cannot be
    /// read.
    pub fn vms<'a>(&self, view: &'a View) -> anyhow::Result<Vec<(&'a String, &'a Vm)>> {
        match self {
            Owner::Project(project) => view.check_project(project)?,
            Owner::Vm(vm) => view.check_spec(vm)?,
        }
        Ok(view.vms.iter().filter(|(name, vm)| Owner::of(name, vm) == *self).collect())
    }

    /// Whether the owner is known to have no VMs.
    pub fn is_down(&self, view: &View) -> bool {
        self.vms(view).is_ok_and(|vms| vms.is_empty())
    }

    /// The command that goes back to one of its snapshots, by default to that before the last update.
    pub(crate) fn rollback_command(&self, snapshot: Option<&str>) -> String {
        match (self, snapshot) {
            (Owner::Project(_), None) => format!("{COMPOSE} rollback"),
            (Owner::Project(_), Some(name)) => format!("{COMPOSE} rollback {name}"),
            (Owner::Vm(vm), None) => format!("lockstep update {vm} --rollback --with-data"),
            (Owner::Vm(vm), Some(name)) => format!("lockstep update {vm} --rollback --with-data --snapshot {name}"),
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Owner::Project(name) => write!(f, "the project `{name}`"),
            Owner::Vm(name) => write!(f, "the VM `{name}`"),
        }
    }
}

/// Why a snapshot was taken. That decides how long it stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A new image was about to boot. It expires.
    Update,
    /// The snapshot's schedule decides how long it stays.
    Scheduled,
    /// The snapshot has the newer data that a rollback has replaced, and stays.
    Rollback,
    /// The snapshot lasts while the backup's process copies it.
    Backup,
    /// A later release has taken it.
    #[serde(other)]
    Unknown,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Kind::Update => "update",
            Kind::Scheduled => "scheduled",
            Kind::Rollback => "rollback",
            Kind::Backup => "backup",
            Kind::Unknown => "unknown",
        })
    }
}

/// What an update has replaced. The greater ones are more likely to convert data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// Only a project's settings, or configuration files of the host.
    Configuration,
    /// Other files of the host, which may be programs.
    Code,
    /// A container's image, or something unknown: snapshots of release 0.7 have no cause.
    #[default]
    #[serde(other)]
    Image,
}

/// How far a snapshot has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The snapshot's parts are being made.
    Taking,
    /// All its parts exist.
    Complete,
    /// The snapshot has the settings of VMs that `compose down` has removed, and no data.
    SettingsOnly,
    /// The snapshot's parts are being deleted.
    Deleting,
}

/// The process that takes or reads a snapshot, which does not expire meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    /// The reader.
    pub process: Process,
    /// When the pin was set, in ms since 1970.
    pub since_ms: u64,
}

impl Pin {
    /// A pin that begins now.
    pub fn of_this_process() -> Self {
        Pin { process: Process::of(std::process::id()), since_ms: now_ms() }
    }
}

/// A volume in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedVolume {
    /// The volume's number, which a rename keeps.
    pub number: u64,
    /// The volume's size at that moment, in bytes.
    pub size: u64,
}

impl SavedVolume {
    pub(super) fn of(volume: &VolumeRecord) -> Self {
        SavedVolume { number: volume.number, size: volume.size }
    }

    /// The volume as it is now, under whatever name.
    pub fn record<'a>(&self, catalogue: &'a Catalogue) -> Option<&'a VolumeRecord> {
        catalogue.volumes.values().find(|volume| volume.number == self.number)
    }
}

/// A snapshot of a project or a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Unique in the cluster. Each of its volumes has a snapshot of this name.
    pub name: String,
    /// What it is of.
    pub owner: Owner,
    /// Why it was taken.
    pub kind: Kind,
    /// The snapshot's moment, in ms since 1970.
    pub time_ms: u64,
    /// By their names at that moment.
    pub volumes: BTreeMap<String, SavedVolume>,
    /// The root images of its VMs, which the agents keep.
    pub images: BTreeSet<RootId>,
    /// The VMs whose writes could not be held.
    pub unheld: BTreeSet<String>,
    /// How far the snapshot has come.
    pub state: State,
    /// Keeps the snapshot from expiring while it is read.
    pub pin: Option<Pin>,
    /// Whether the snapshot precedes its owner's last update, so that a rollback goes there by default.
    pub(crate) is_default: bool,
    /// Whether that update has neither succeeded nor been rolled back. With [`Kind::Rollback`]: whether the rollback is
    /// incomplete.
    pub(crate) is_pending: bool,
    /// The services or the VM that a pending update has yet to start.
    #[serde(default)]
    pub unfinished: BTreeSet<String>,
    /// The cause of the update that the snapshot precedes.
    #[serde(default)]
    pub cause: Cause,
    /// Whether the snapshot precedes only a later step of that update, or nothing so far.
    #[serde(default)]
    pub(crate) is_intermediate: bool,
}

impl Snapshot {
    /// One that this process begins to take.
    pub(super) fn new(
        owner: &Owner,
        kind: Kind,
        volumes: BTreeMap<String, SavedVolume>,
        images: BTreeSet<RootId>,
    ) -> anyhow::Result<Self> {
        let time = DateTime::<Utc>::from(SystemTime::now()).format("%Y%m%d-%H%M%S");
        Ok(Snapshot {
            name: format!("{kind}-{time}-{:06x}", getrandom::u32()? >> 8),
            owner: owner.clone(),
            kind,
            time_ms: now_ms(),
            volumes,
            images,
            unheld: BTreeSet::new(),
            state: State::Taking,
            pin: Some(Pin::of_this_process()),
            is_default: false,
            is_pending: false,
            unfinished: BTreeSet::new(),
            cause: Cause::Configuration,
            is_intermediate: true,
        })
    }

    /// The snapshot's moment.
    pub fn time(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.time_ms)
    }

    /// Orders the snapshots before updates by how likely they are to be needed.
    pub(crate) fn rank(&self) -> Option<Cause> {
        (!self.is_intermediate).then_some(self.cause)
    }

    /// What the user must know if it is not of exactly one moment.
    pub fn warning(&self) -> Option<String> {
        let vms = Vec::from_iter(self.unheld.iter().map(String::as_str)).join("`, `");
        let why = "that needs a primary that this cluster lists (lockstep vms)";
        (!vms.is_empty()).then(|| {
            format!("the volumes may not be of one moment, because the writes of `{vms}` were not held: {why}")
        })
    }

    /// The snapshot's part on one of its volumes.
    pub fn find(&self, catalogue: &Catalogue, volume: &str) -> Option<VolumeSnapshot> {
        self.volumes.get(volume)?.record(catalogue)?.snapshots.0.get(&self.name).copied()
    }

    pub(super) fn has_lost_all_volumes(&self, catalogue: &Catalogue) -> bool {
        !self.volumes.is_empty() && self.volumes.values().all(|volume| volume.record(catalogue).is_none())
    }
}
