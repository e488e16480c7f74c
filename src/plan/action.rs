//! The steps of which plans consist. Each can be repeated, and copes with a failover since the observation.
#![allow(missing_docs, reason = "a variant's name or comment covers its fields")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lockstep_hypervisor::net::user::publish::Ports;

use super::state::Link;
use crate::{DirectoryCopy, DirectoryEdits, Move, Phase, Replacement};

/// What one step does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Vm(String, OnVm),
    /// A VM, and one of its services.
    Service(String, String, OnService),
    Storage(OnStorage),
    Project(OnProject),
    Docker(InDocker),
    Move(InMove),
    Rollback(InRollback),
}

/// The `changes` are lines for the user, without secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OnVm {
    /// Gets the image of its next guest to the hosts.
    SendImage,
    /// Lets its next boot have new copies of the host's files, of which this one differs.
    RenewFiles { path: String },
    /// Takes ports from it that move to another VM.
    ReleasePorts(Vec<Ports>),
    /// Writes its record, and creates its missing volumes. It does not boot yet.
    Create { services: Vec<String>, volumes: Vec<String> },
    /// Writes its settings. Those that need a boot wait for the next one.
    Defer { changes: Vec<String> },
    /// Gives it its settings. `sole`: its service, unless it is to be a pod.
    Update { sole: Option<String>, changes: Vec<String>, volumes: Vec<String>, effect: Effect },
    /// Records that its guest has got the settings of its next boot in place. `replaces_any`: earlier steps did that.
    Commit { replaces_any: bool },
    /// It has its settings, and runs or is about to.
    Keep,
    /// Boots a pod without starting a service.
    Boot,
    /// Lists its services for proxies. `is_news`: the VM has had another listing so far.
    List { is_news: bool },
    /// Fails if no host has opened its ports.
    CheckPorts,
    /// Stops a pod, so that its next start boots it.
    Stop { grace: Duration },
    /// Stops it if need be, and deletes its records. Its volumes stay.
    Remove { services: Vec<String>, grace: Duration, why: Option<&'static str> },
}

/// What new settings do to a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It runs on.
    Live,
    /// It is down, and boots with them.
    Boot,
    /// It runs on, and loses some containers. Later steps replace others.
    InPlace(Replacement),
    /// These services stop, and it boots again.
    Reboot { stopped: Vec<String>, why: String },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OnService {
    /// Starts the service unless it runs, and boots its VM if need be.
    Start(Before),
    Restart {
        grace: Duration,
        why: Option<String>,
    },
    /// Gives the service the settings and files of its VM's next boot, while that runs on. `starts`: even if it is down.
    Replace {
        grace: Duration,
        before: Before,
        starts: bool,
    },
    /// Restarts the service if one of these, which only Docker decides about, has started anew.
    Follow {
        leaders: Vec<String>,
        grace: Duration,
        is_expected: bool,
    },
    /// Stops the service, and its VM with the last one. `with`: all services of the VM that the command stops.
    Stop {
        grace: Duration,
        with: Vec<String>,
        is_running: bool,
        is_announced: bool,
    },
}

/// The state of a service that is about to be started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Before {
    Running,
    Down,
    /// An earlier step has stopped it with its VM.
    Interrupted,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OnStorage {
    /// Records whose directories the volumes keep, and gives these volumes other names.
    Claim {
        renames: Vec<(Option<String>, String)>,
    },
    Copy(DirectoryCopy),
    /// Gives a volume the edits of its directory. The guest refuses those of files that the services have changed.
    Merge(DirectoryEdits),
    /// Gives the mounted files of a running service the host's versions.
    Mirror(String),
    /// Lets these volumes grow by themselves.
    LiftLimits(Vec<String>),
    /// Waits until the volumes of the new VMs have their copies.
    AwaitCopies,
    Delete(String),
    /// Gives volumes other names, so that nothing takes their data for current.
    SetAside(Vec<String>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OnProject {
    CreateNetwork(String),
    RemoveNetwork(String),
    /// Waits for those dependencies of a service that are `among` these.
    AwaitDependencies {
        service: String,
        among: Vec<String>,
    },
    /// Waits until the services of an `up` run, and are healthy.
    AwaitReady,
    /// From here on, a snapshot precedes a new image. `is_expected`: a VM is to get one.
    Guard {
        guard: Guard,
        is_expected: bool,
    },
    /// The services have started. `is_whole`: the command was for all.
    EndUpdate {
        is_whole: bool,
    },
    /// Keeps the settings of the removed VMs for the next snapshot. With `deleted`, all VMs and these volumes go.
    EndRemoval {
        deleted: Option<BTreeSet<String>>,
    },
    RecordInterrupted(BTreeSet<String>),
    /// `None`: the VM gets the default.
    RecordStopTimeouts(BTreeMap<String, Option<u64>>),
    /// Gives the cluster the project's files, with these changes, and the images of its services.
    StoreFiles(Vec<String>),
    ForgetFiles,
    StoreSchedule,
    RemoveSchedule,
    /// Remembers which notices of an `up` were printed.
    StoreNotices,
    /// Notes that this lone machine has the project, or no longer has.
    RecordLone(bool),
    /// The project has no VM any more: lets Docker have its names, and deletes this computer's files for it.
    Forget,
}

/// What a snapshot is taken for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Guard {
    /// An `up` that `starts` these services and VMs. The other fields are those of a `Safeguard`.
    Update {
        is_enabled: bool,
        changes_several: bool,
        postponed: Option<BTreeSet<String>>,
        starts: BTreeSet<String>,
    },
    /// These VMs boot with the changes that wait in their records. Each service comes after its VM.
    Boots {
        vms: BTreeSet<String>,
        services: BTreeSet<(String, String)>,
    },
    Removal,
}

/// For the services that Docker runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InDocker {
    /// Notes that this computer's engine has these services.
    Record(Vec<String>),
    /// Notes that Docker does not have the current data of these services.
    Forget(Vec<String>),
    /// Creates the containers that are missing, and Docker's networks.
    Create {
        services: Vec<String>,
        new: Vec<String>,
    },
    /// `new`: the networks that are not linked yet.
    Link {
        link: Link,
        new: Vec<String>,
        holds_names: bool,
    },
    /// Lets Docker Compose bring services up to date. `started`: the protected ones that the plan has started anew.
    Up {
        services: Vec<(String, Expected)>,
        started: BTreeSet<String>,
    },
    Start(Vec<(String, Before)>),
    Restart {
        services: Vec<String>,
        grace: Option<Duration>,
    },
    Stop {
        services: Vec<(String, Before)>,
        grace: Option<Duration>,
    },
    /// Removes stopped containers. `deletes_volumes` means their anonymous ones.
    Remove {
        services: Vec<String>,
        deletes_volumes: bool,
    },
    /// Also removes those of `run`, and deletes Docker's named `volumes`. `present`: the services that have containers.
    Clear {
        services: Vec<String>,
        present: Vec<String>,
        volumes: Option<BTreeSet<String>>,
        grace: Option<Duration>,
    },
    RemoveOrphans {
        services: Vec<String>,
        grace: Option<Duration>,
    },
    /// Removes the project's networks that no container needs.
    RemoveNetworks,
    /// Waits until the VMs can find the containers of these services.
    AwaitAnnounced(Vec<String>),
    /// Waits until the stand-ins of the project's services, also of removed ones, are up to date.
    AwaitStandIns,
    /// Gives the stand-ins the names of the services' containers.
    ClaimNames,
}

/// What Docker Compose will probably do with a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expected {
    Nothing,
    Start,
    Restart(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InMove {
    /// Writes the record of the project's move.
    Record(Move),
    /// Takes this move out of the record, because Docker has its services again.
    Remove(Move),
    /// Writes the first record of a move in, and says how to take it back.
    Begin { record: Move, way_back: String },
    /// Advances the record of the move in.
    Enter(Phase),
    /// Links the networks of the services that move in. These are not linked yet.
    Link(Vec<String>),
    /// Copies Docker's data into volumes with staged names, while its containers run.
    Draft(BTreeMap<String, (String, u64)>),
    /// Stops Docker's containers of these services, and keeps them from starting.
    StopContainers(BTreeSet<String>),
    /// Copies what has changed since the draft, and keeps Docker Compose from starting those containers.
    Complete,
    /// Gives the copies their names. These volumes of lockstep make way.
    Commit { replaced: Vec<String> },
    /// Ends a move in, once its services have started.
    Settle,
    /// Lets the containers of a move in run as they did before it.
    Resume { record: Move, grace: Option<Duration> },
    /// Deletes the volumes that a move in has made.
    DiscardCopies(Vec<String>),
    /// Gives Docker these images, and places for the data.
    Prepare(Vec<String>),
    /// Copies Docker's older data aside. `record` is written meanwhile.
    CopyAside { record: Move, advice: String },
    /// Copies volumes to their places in Docker. Fails if one of the `vms`, which are stopped, starts meanwhile.
    CopyOut { volumes: BTreeMap<String, String>, vms: BTreeSet<String> },
    /// Lets Docker start the containers of a move out again.
    Release(Move),
    /// The project's volumes are deleted: forgets its move, and lets Docker start its containers if this computer has them.
    Forget,
    /// Tells how to restore the containers of a move whose engine is lost.
    Abandon(Move),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InRollback {
    /// Copies these volumes of the snapshot under staged names, while the services run.
    Copy {
        snapshot: String,
        volumes: BTreeSet<String>,
    },
    /// Stops all VMs, and puts the copies and the snapshot's records in place. The newer data get other names.
    Replace {
        /// For each VM that stays, how its settings change.
        changes: BTreeMap<String, Vec<String>>,
        removed: Vec<String>,
        /// The services that run now, and those that will, each with its image.
        before: BTreeSet<String>,
        after: BTreeMap<String, String>,
        has_files: bool,
    },
    /// Boots the VMs that ran at the snapshot's moment, in the order that their services had then.
    Boot,
    AwaitHealth,
}

impl Action {
    /// Whether the step stops a service, or deletes, renames or overwrites something that the user has.
    pub fn is_destructive(&self) -> bool {
        match self {
            Action::Vm(_, OnVm::Update { effect, .. }) => matches!(effect, Effect::Reboot { .. } | Effect::InPlace(_)),
            Action::Vm(_, action) => matches!(action, OnVm::ReleasePorts(_) | OnVm::Stop { .. } | OnVm::Remove { .. }),
            Action::Service(.., action) => !matches!(action, OnService::Start(_)),
            Action::Storage(OnStorage::Claim { renames }) => !renames.is_empty(),
            Action::Storage(action) => matches!(action, OnStorage::Delete(_) | OnStorage::SetAside(_)),
            Action::Project(action) => {
                matches!(action, OnProject::RemoveNetwork(_) | OnProject::RemoveSchedule | OnProject::ForgetFiles)
            }
            Action::Docker(action) => matches!(
                action,
                InDocker::Up { .. }
                    | InDocker::Restart { .. }
                    | InDocker::Stop { .. }
                    | InDocker::Remove { .. }
                    | InDocker::Clear { .. }
                    | InDocker::RemoveOrphans { .. }
            ),
            Action::Rollback(action) => matches!(action, InRollback::Replace { .. }),
            Action::Move(action) => matches!(
                action,
                InMove::StopContainers(_) | InMove::Commit { .. } | InMove::DiscardCopies(_) | InMove::CopyOut { .. }
            ),
        }
    }
}

macro_rules! into_action {
    ($($kind:ident => $variant:ident),*) => {$(
        impl From<$kind> for Action {
            fn from(action: $kind) -> Self {
                Action::$variant(action)
            }
        }
    )*};
}

into_action!(OnStorage => Storage, OnProject => Project, InDocker => Docker, InMove => Move, InRollback => Rollback);
