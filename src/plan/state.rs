//! The inputs of a plan, as plain data: what the cluster and Docker have, and what the files ask for.
#![allow(missing_docs, reason = "a type's comment covers the fields that have none")]

use std::collections::{BTreeMap, BTreeSet};

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::state::{View, Vm};
use lockstep_compose::Project;
use lockstep_operations::networks::Network;
use lockstep_spec::VmSpec;
use lockstep_store::catalogue::Catalogue;

use crate::{Move, OnStorage, Parked, Recorded, Selection};

/// One observation of a project's surroundings. A planner changes its copy to what its steps will have made of it.
#[derive(Clone, Debug)]
pub struct Observed {
    pub arbiter: ArbiterUri,
    pub view: View,
    /// Whether this machine is in no cluster.
    pub is_lone: bool,
    pub catalogue: Catalogue,
    pub networks: Vec<Network>,
    /// For each pod whose kernel has answered, its services that run or are about to.
    pub active: BTreeMap<String, BTreeSet<String>>,
    /// For each VM whose kernel replaces its containers and has answered, their versions.
    pub versions: BTreeMap<String, lockstep_spec::supervised::Versions>,
    /// Those of these VMs that an earlier release has booted.
    pub old_kernels: BTreeSet<String>,
    /// The services that an earlier `up` has stopped for the change of another, and not started again.
    pub interrupted: BTreeSet<String>,
    /// How long each VM may take to end at a shutdown, in ms, unless that is the default.
    pub stop_timeouts: BTreeMap<String, u64>,
    pub has_schedule: bool,
    /// Whether the cluster has the project's files.
    pub has_files: bool,
    /// The project's last move.
    pub record: Option<Move>,
    /// The services that Docker is to run: by the files, or without those by the cluster's record.
    pub in_docker: BTreeSet<String>,
    /// The services that lockstep has left to Docker.
    pub recorded: Recorded,
    /// The containers of those services in Docker that the command is about.
    pub containers: Vec<Container>,
    /// Those among these services whose current data lockstep still has.
    pub leaving: BTreeSet<String>,
}

/// A container of a service that Docker runs.
#[derive(Clone, Debug)]
pub struct Container {
    pub service: String,
    pub name: String,
    pub is_running: bool,
    /// Whether Docker Compose would replace it. Only a dry run asks.
    pub is_outdated: bool,
}

impl Observed {
    /// Whether a start of this VM needs an order to boot. On a lone machine, no other host can have a VM without replicas.
    pub fn is_down(&self, vm: &Vm) -> bool {
        vm.has_ended() || (self.is_lone && vm.replicas.is_empty())
    }

    /// Whether a service of this VM runs, or comes back by itself.
    pub fn is_active(&self, vm: &str, service: &str) -> bool {
        let Some(state) = self.view.vms.get(vm).filter(|state| !self.is_down(state)) else { return false };
        let program = state.program();
        match self.active.get(vm) {
            // The service may only join the VM at its next boot.
            _ if program.containers.is_empty() => program.own_service().is_none_or(|own| own.name == service),
            Some(active) => active.contains(service),
            None => program.started.iter().any(|started| started == service) && !program.is_job(service),
        }
    }

    /// A command of lockstep for this cluster, as the user would type it.
    pub fn command(&self, command: &str, name: &str) -> String {
        lockstep_cluster::local_system::invocation::command(command, name, &self.arbiter)
    }

    pub fn containers_of(&self, service: &str) -> impl Iterator<Item = &Container> {
        self.containers.iter().filter(move |container| container.service == service)
    }
}

/// What an `up` wants, once the images are on this computer.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// The services that the command starts.
    pub selection: Selection,
    /// The VMs of the protected ones.
    pub vms: Vec<WantedVm>,
    /// For each service of those VMs, the names of its anonymous volumes.
    pub anonymous_volumes: BTreeMap<String, Vec<String>>,
    /// The volumes that get other names by `--data-from`. One without an old name only makes way.
    pub renames: Vec<(Option<String>, String)>,
    pub copies: Vec<DirectoryCopy>,
    pub edits: Edits,
    pub link: Option<Link>,
    pub schedule: Schedule,
    /// How the project's files differ from the cluster's. `None`: the command stores none.
    pub files: Option<Vec<String>>,
    /// If the command starts dependencies for a `run`: the services that only a later `up` updates.
    pub postponed: Option<BTreeSet<String>>,
}

/// A directory whose volume is still to be made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryCopy {
    pub volume: String,
    /// The directory, as the user would write it.
    pub shown: String,
    pub bytes: u64,
}

/// What running services and their volumes lack of the host's files, although their settings stay.
#[derive(Clone, Debug, Default)]
pub struct Edits {
    pub directories: Vec<DirectoryEdits>,
    /// The services that `watch` has given other files than their images have. The user may have undone those edits.
    pub watched: Vec<String>,
    /// The same for services that do not run. Their files can be reached only after their starts.
    pub watched_at_rest: Vec<String>,
}

impl Edits {
    pub(crate) fn actions_after_starts(&self) -> impl Iterator<Item = OnStorage> {
        self.watched_at_rest.iter().cloned().map(OnStorage::Mirror)
    }

    pub(crate) fn actions(&self) -> impl Iterator<Item = OnStorage> {
        let merges = self.directories.iter().cloned().map(OnStorage::Merge);
        merges.chain(self.watched.iter().cloned().map(OnStorage::Mirror))
    }
}

/// The files that only the user has changed in a directory that has its volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryEdits {
    pub volume: String,
    /// Some of them, as the user would write them.
    pub files: String,
}

/// The settings that the files give a VM.
#[derive(Clone, Debug, Default)]
pub struct WantedVm {
    pub name: String,
    /// In the order of their starts.
    pub services: Vec<String>,
    pub spec: VmSpec,
    /// Whether the VM keeps its present settings, because a `run` only needs it as it is.
    pub is_spared: bool,
    /// Whether the VM runs on, although only a boot brings it all settings. That boot would lose data of release 0.4.
    pub defers_boot: bool,
    /// Whether the cluster's listing of its services is current.
    pub is_listed: bool,
}

impl WantedVm {
    pub fn is_pod(&self) -> bool {
        !self.spec.program().containers.is_empty()
    }
}

/// The networks that a host links to those of its Docker Engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Link {
    pub host: String,
    pub networks: BTreeSet<String>,
    /// Whether Docker has all of them already.
    pub exists_in_docker: bool,
}

/// What an `up` does about the schedule of snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Schedule {
    #[default]
    Keep,
    Store,
    Remove,
}

/// The moves of an `up`.
#[derive(Clone, Debug, Default)]
pub struct Moves<'a> {
    /// The services that only start in lockstep: Docker has nothing of them, or that is to be ignored.
    pub starting: BTreeSet<String>,
    pub departure: Option<Departure<'a>>,
    pub arrival: Option<Arrival>,
    /// Whether the command ends a move in, whose data may have moved already.
    pub completes_arrival: bool,
}

/// What Docker has of the services that move in.
#[derive(Clone, Debug, Default)]
pub struct Arrival {
    /// The name of the engine's host.
    pub engine: String,
    pub services: BTreeSet<String>,
    pub containers: Vec<Parked>,
    /// Each volume, with the place of its data in Docker and their size.
    pub volumes: BTreeMap<String, (String, u64)>,
    pub link: Link,
    /// The bytes of memory that each service uses in Docker.
    pub memory: BTreeMap<String, u64>,
    /// What the user types to take the move back.
    pub way_back: String,
}

/// Where the services go that move out.
#[derive(Clone, Debug)]
pub struct Departure<'a> {
    /// The name of the engine's host.
    pub engine: String,
    /// The part of the project that is to be Docker's.
    pub part: &'a Project,
    /// That part without the services of an unfinished move. `None`: nothing is copied.
    pub rest: Option<&'a Project>,
    /// The names of the images that Docker gets.
    pub images: Vec<String>,
    /// Each of its volumes that has data, with its place in Docker.
    pub volumes: BTreeMap<String, String>,
}

/// What a snapshot has, as far as a rollback returns to it.
#[derive(Clone, Debug, Default)]
pub struct Saved {
    /// Its name and its moment.
    pub description: String,
    /// Each VM's specification, with whether the VM ran.
    pub vms: BTreeMap<String, (VmSpec, bool)>,
    pub volumes: BTreeSet<String>,
    pub has_files: bool,
}
