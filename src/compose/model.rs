//! A project, as it is after all files were merged and checked.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::address::Address;
use crate::develop::Develop;
use crate::inputs::Inputs;
use crate::lan::Macvlan;
use crate::limits::{Sysctl, Ulimit};
use crate::needs::Needs;
use crate::schedule::ScheduleSettings;

/// An application: services, with the networks and volumes that they use.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Project {
    /// Its name: lower-case letters, digits, `_` and `-`.
    pub name: String,
    /// Whether the user has chosen that name. Otherwise it is that of its directory, which other projects may share.
    pub has_explicit_name: bool,
    /// The absolute path from which relative paths start.
    pub directory: PathBuf,
    /// The enabled services, without those that have `engine: docker`.
    pub services: BTreeMap<String, Service>,
    /// Those.
    pub in_docker: InDocker,
    /// The services whose profiles are all inactive.
    pub disabled: BTreeSet<String>,
    /// Those among them that have no replica instead. `up` removes their VMs.
    pub scaled_to_zero: BTreeSet<String>,
    /// The networks that enabled services use, by their keys in the file.
    pub networks: BTreeMap<String, Network>,
    /// The volumes that enabled services use, by their keys in the file.
    pub volumes: BTreeMap<String, Volume>,
    /// The services that share VMs.
    pub groups: Vec<Group>,
    /// Its scheduled snapshots.
    pub snapshots: Option<ScheduleSettings>,
    /// What was accepted, but is not carried out as written. Each is one line.
    pub warnings: Vec<String>,
    /// Those of them that ask for no action, each with a text that stays the same when its line moves.
    pub notices: BTreeMap<String, String>,
    /// What each enabled service asks of its host.
    pub needs: BTreeMap<String, Needs>,
    /// What it was read from.
    pub inputs: Arc<Inputs>,
}

/// The services of a project that Docker Compose runs. Its [`services`](Project::services) have only the others.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct InDocker {
    /// Those that are enabled, each with the real names of its networks.
    pub services: BTreeMap<String, BTreeSet<String>>,
    /// The project as it would be if lockstep ran them too, whatever it would refuse.
    pub(crate) whole: Option<Box<Project>>,
    /// They and what they use, by section and key, as the files have them.
    pub(crate) written: BTreeMap<(&'static str, String), serde_json::Value>,
}

impl InDocker {
    /// Whether Docker runs this service.
    pub fn has(&self, service: &str) -> bool {
        self.services.contains_key(service)
    }
}

/// Two or more services that share a VM.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    /// The one after which the VM is named, and then the others in the order of their starts.
    pub services: Vec<String>,
    /// What they share, for people.
    pub reasons: Vec<String>,
    /// Whether each of them asks for a shared VM, with `x-lockstep.vm`.
    pub is_declared: bool,
}

/// A service. It has a VM of its own, unless it is in a [`Group`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Service {
    /// Its key in the file.
    pub name: String,
    /// The name of its VM, if the file gives one.
    pub container_name: Option<String>,
    /// Its image; `PROJECT-SERVICE` if the file has only `build`.
    pub image: String,
    /// How the image is built.
    pub build: Option<Build>,
    /// When the image is pulled or built.
    pub pull_policy: PullPolicy,
    /// Replaces the image's command, even if it is empty.
    pub command: Option<Vec<String>>,
    /// Replaces the image's entry point, even if it is empty.
    pub entrypoint: Option<Vec<String>>,
    /// Its variables, including those of `env_file`.
    pub environment: BTreeMap<String, String>,
    /// `USER[:GROUP]`.
    pub user: Option<String>,
    /// The program's working directory.
    pub working_dir: Option<String>,
    /// The guest's host name.
    pub hostname: Option<String>,
    /// Its published ports, with ranges expanded.
    pub ports: Vec<Port>,
    /// Its `expose`, as written. It only documents: the services of a network reach all ports of each other.
    pub expose: BTreeSet<String>,
    /// Its volumes: named and anonymous ones, and those for directories of the host.
    pub volumes: Vec<VolumeMount>,
    /// The services whose mounts it has too.
    pub volumes_from: Vec<VolumesFrom>,
    /// Its bind mounts, secrets and configs.
    pub files: Vec<FileMount>,
    /// Directories that start empty, in memory.
    pub tmpfs: Vec<String>,
    /// What replaces the settings of the image's health check.
    pub healthcheck: Option<Healthcheck>,
    /// The enabled services that start before it, of either engine.
    pub depends_on: BTreeMap<String, Dependency>,
    /// Its restart policy.
    pub restart: Restart,
    /// Whether its standard input stays open, as with `stdin_open` or `tty`. Otherwise it is `/dev/null`.
    pub keeps_input: bool,
    /// The signal that stops it, as written.
    pub stop_signal: Option<String>,
    /// How long it may take to stop.
    pub stop_grace_period: Option<Duration>,
    /// `mem_limit`, or `deploy.resources.limits.memory`.
    pub memory_bytes: Option<u64>,
    /// The size of its `/dev/shm`.
    pub shm_bytes: Option<u64>,
    /// `oom_score_adj`, unless it is 0.
    pub oom_score_adj: Option<i16>,
    /// Whether its root file system is read-only.
    pub read_only: bool,
    /// The limits of its processes.
    pub ulimits: Vec<Ulimit>,
    /// The settings of its kernel.
    pub sysctls: Vec<Sysctl>,
    /// The service of its `network_mode: service:NAME`.
    pub network_of: Option<String>,
    /// Its aliases in each of its networks, by keys of [`Project::networks`]. Empty with `network_mode: none`, and with
    /// [`network_of`](Self::network_of).
    pub networks: BTreeMap<String, Vec<String>>,
    /// Its name servers. Empty: those of its host.
    pub dns: Vec<IpAddr>,
    /// Its search domains, where `.` stands for none. Empty: those of its host.
    pub dns_search: Vec<String>,
    /// More entries for its `/etc/hosts`.
    pub extra_hosts: BTreeSet<(String, IpAddr)>,
    /// The names in its `extra_hosts` that stand for `host-gateway`.
    pub host_aliases: BTreeSet<String>,
    /// The address that it asks for. The others in its VM are not open there.
    pub address: Option<Address>,
    /// Whether more than its `ports` are open there.
    pub opens_all_ports: bool,
    /// `network_mode: host`. It is then also in the network `default`.
    pub(crate) is_in_host_mode: bool,
    /// The paths at which it mounts `docker.sock`.
    pub docker_sockets: Vec<String>,
    /// `x-lockstep.docker_socket`: whether they show all services of the cluster, or only those of its networks.
    pub socket_shows_all: Option<bool>,
    /// What `watch` does beyond its mounts.
    pub develop: Develop,
    /// Its `labels`.
    pub labels: BTreeMap<String, String>,
    /// Its `x-lockstep`, with the defaults of the project's.
    pub protection: Protection,
}

/// How an image is built.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Build {
    /// The absolute path of the context.
    pub context: PathBuf,
    /// The path of the Dockerfile, absolute or relative to the context.
    pub dockerfile: Option<String>,
    /// The stage to build.
    pub target: Option<String>,
    /// The build arguments.
    pub args: BTreeMap<String, String>,
}

/// When an image is pulled or built.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PullPolicy {
    /// If this host lacks it.
    #[default]
    Missing,
    /// It is pulled at every start.
    Always,
    /// This host must have it.
    Never,
    /// It is built at every start.
    Build,
}

/// A published port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// The host's address. `None`: all.
    pub host_ip: Option<IpAddr>,
    /// The host's port. `None`: any free one.
    pub published: Option<u16>,
    /// The guest's port.
    pub target: u16,
    /// UDP instead of TCP.
    pub is_udp: bool,
}

/// A volume in a service.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumeMount {
    /// A key of [`Project::volumes`].
    pub volume: String,
    /// An absolute path in the guest, without `.`, `..` or a `/` at its end.
    pub target: String,
    /// Whether the service may only read it.
    pub read_only: bool,
    /// The directory in the volume that is mounted, as a relative path. `None`: the whole volume.
    pub subpath: Option<String>,
}

/// An entry of `volumes_from`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VolumesFrom {
    /// The other service.
    pub service: String,
    /// Whether all its mounts are read-only here.
    pub read_only: bool,
}

/// A file or directory that is copied into a service's image.
#[derive(Clone, Debug, PartialEq)]
pub struct FileMount {
    /// Its contents.
    pub source: FileSource,
    /// Its path in the guest, in the form of [`VolumeMount::target`].
    pub target: String,
    /// Its owner.
    pub uid: Option<u32>,
    /// Its group.
    pub gid: Option<u32>,
    /// Its permissions.
    pub mode: Option<u32>,
    /// Whether the service may change its copy.
    pub is_writable: bool,
    /// If it is in `volumes`: the absolute path that the files name. Its source may be the cluster's copy of that.
    pub bound: Option<PathBuf>,
    /// The real name of the volume that keeps what the services of its VM write to the file.
    pub volume: Option<String>,
    pub(crate) declared: Declared,
}

/// The contents of a [`FileMount`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileSource {
    /// The absolute path of a file or directory of this host.
    Path(PathBuf),
    /// The contents themselves, which may be secret.
    Text(String),
}

/// How a [`FileMount`] was declared. The canonical form repeats this, so that it does not show a secret.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Declared {
    Bind,
    /// As `key` in the top-level `section`, which is `secrets` or `configs`; perhaps as the value of `variable`.
    Named {
        section: &'static str,
        key: String,
        variable: Option<String>,
    },
}

/// A health check. What is `None` comes from the image.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Healthcheck {
    /// The command.
    pub test: Option<Test>,
    /// The time between two checks.
    pub interval: Option<Duration>,
    /// A check that takes longer has failed.
    pub timeout: Option<Duration>,
    /// Failures do not count for this long after the start.
    pub start_period: Option<Duration>,
    /// The time between two checks in that period.
    pub start_interval: Option<Duration>,
    /// After so many failures in a row, the service is unhealthy.
    pub retries: Option<u64>,
    /// Whether the image's check is left out. No other field is set then.
    pub is_disabled: bool,
}

/// The command of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Test {
    /// A program and its arguments.
    Exec(Vec<String>),
    /// A command for the guest's shell.
    Shell(String),
}

/// What a service needs of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dependency {
    /// What it waits for.
    pub condition: Condition,
    /// Whether it does not start if the condition fails.
    pub is_required: bool,
    /// Whether it restarts when a command restarts or updates the other.
    pub restarts: bool,
}

/// The state of a dependency that a service waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// It runs.
    Started,
    /// Its health check has passed.
    Healthy,
    /// It has exited with status 0.
    CompletedSuccessfully,
}

/// Whether a service starts again after it has exited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Restart {
    /// Never.
    #[default]
    No,
    /// Always.
    Always,
    /// Unless a command has stopped it.
    UnlessStopped,
    /// After a failure, at most so many times.
    OnFailure(Option<u32>),
}

/// The settings of `x-lockstep`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Protection {
    /// The number of backups: 0 or 1.
    pub backups: Option<u32>,
    /// The value of `--log-quorum`, as written.
    pub log_quorum: Option<String>,
    /// The value of `--timeout`.
    pub timeout: Option<Duration>,
    /// The value of `--cpu`, as written.
    pub cpu: Option<String>,
    /// Whether it has `--verify-outputs`.
    pub verify_outputs: Option<bool>,
    /// Other enabled services whose hosts it avoids.
    pub avoid: Vec<String>,
    /// Labels that its hosts must have.
    pub require: BTreeMap<String, String>,
    /// The name of its VM, without the project's. All services with this name share that VM.
    pub vm: Option<String>,
}

/// A network between services.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Network {
    /// Its real name: `PROJECT_KEY`, unless it has a `name` or is external.
    pub name: String,
    /// Whether it must exist already, and outlives the project.
    pub is_external: bool,
    /// Whether it leads only to its members. A service needs another network to reach the outside.
    pub is_internal: bool,
    pub(crate) macvlan: Option<Macvlan>,
}

/// A named volume.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Volume {
    /// Its real name: `PROJECT_KEY`, unless it has a `name` or is external.
    pub name: String,
    /// Whether it must exist already, and outlives the project.
    pub is_external: bool,
    /// Whether a service mounts it without a name. Its key is then the service's name and a hash of the target.
    pub is_anonymous: bool,
    /// Its least size.
    pub size_bytes: Option<u64>,
    /// The absolute path of a directory of this host, with whose contents a new volume starts.
    pub initial_contents: Option<PathBuf>,
    /// The absolute path of the writable directory of this host that it stands for, which need not exist. The volume
    /// starts as a copy of it, and outlives the project.
    pub host_directory: Option<PathBuf>,
}

impl Project {
    /// Whether it was read from the cluster's copies. Its directories and build contexts are then not on this computer.
    pub fn is_stored(&self) -> bool {
        self.inputs.source.stored.is_some()
    }

    /// Whether a service has networks, and all of them are internal.
    pub fn is_internal(&self, service: &Service) -> bool {
        let is_internal = |key| self.networks.get(key).is_some_and(|network| network.is_internal);
        !service.networks.is_empty() && !service.is_in_host_mode && service.networks.keys().all(is_internal)
    }
}
