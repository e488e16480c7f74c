//! The settings of a Linux program. The command line fills them, `update` compares them, and a host [boots](super::boot)
//! from them.
//!
//! A new setting needs a field and a row in `Program::settings`, an option in `src/lockstep/cli/args/program.rs`, and
//! its use in `boot.rs`. Records, the way to a replica, `update` and `--unset` follow from the row. What concerns
//! a whole VM or its pair belongs in `VmSettings` or `PairSettings`.

use std::convert::Infallible;
use std::fmt;
use std::str::FromStr;
use std::sync::LazyLock;

pub use lockstep_compose::{Sysctl, Ulimit};
use lockstep_hypervisor::settings::{Setting, Table};
use lockstep_machine::machine::system_calls::CallNames;

use super::health_check::HealthCheck;
use super::mounts::{self, Directory, FileAccess, Mounts, Share, WrittenMount};

/// How a Linux program is started. What is not set comes from its image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Program {
    /// The program's environment. Of two variables with one name, the later one counts.
    pub env: Vec<Variable>,
    /// The program's volumes, and files of the host.
    pub volumes: Vec<WrittenMount>,
    /// Directories that start empty, in memory.
    pub tmpfs: Vec<Directory>,
    /// Other owners and modes for files of the host.
    pub file_access: Vec<FileAccess>,
    /// The program's working directory.
    pub workdir: Option<String>,
    /// `USER[:GROUP]`, by name or number.
    pub user: Option<String>,
    /// Whether the program starts as in Docker: as the image's user, with the arguments after the entry point.
    pub is_container: bool,
    /// Whether the root image has the host's files of [`volumes`](Self::volumes) already.
    pub host_files_in_root: bool,
    /// The program that replaces the image's entry point and command. Empty: the first argument is the program.
    pub entrypoint: Option<String>,
    /// The signal that asks it to end, by name or number.
    pub stop_signal: Option<String>,
    /// The guest's host name.
    pub hostname: Option<String>,
    /// Whether the program sees the clients of its published TCP ports by their own addresses.
    pub sees_clients: bool,
    /// The program's health check.
    pub health: HealthCheck,
    /// The system calls that are printed.
    pub strace: Option<CallNames>,
    /// The Compose service that it is.
    pub service: Option<ServiceId>,
    /// The limits of its processes.
    pub ulimits: Vec<Ulimit>,
    /// Settings of its kernel.
    pub sysctls: Vec<Sysctl>,
    /// The size of its `/dev/shm`, in bytes.
    pub shm_bytes: Option<u64>,
    /// Whether its root file system is read-only.
    pub is_read_only: bool,
    /// The places of those files of the host whose copies it may change.
    pub writable_files: Vec<String>,
    /// The files of the host whose changes a volume of its VM keeps, each with its place as the directory.
    pub kept_files: Vec<Share>,
    /// Whether its standard input is `/dev/null`.
    pub has_no_input: bool,
    /// More entries for its `/etc/hosts`, each as `NAME=ADDRESS`.
    pub extra_hosts: Vec<String>,
    /// The program's search domains, where `.` is none. Empty: those of the host.
    pub search_domains: Vec<String>,
    /// Whether all its sockets are open at its VM's own address.
    pub opens_all_ports: bool,
    /// The names in its `/etc/hosts` for whichever host runs it.
    pub host_aliases: Vec<String>,
    /// The paths at which it has the read-only Docker API.
    pub docker_sockets: Vec<String>,
    /// The identity of a service's container, whose files last as long as it stays the same. With it, the guest's kernel
    /// restarts and replaces the container without a boot.
    pub instance: Option<String>,
    /// A digest of that container's image.
    pub image_digest: Option<String>,
    /// A digest of the host's files that it has, without their times.
    pub files_digest: Option<String>,
    /// Its [restart policy](Container::restart), if it is the only one in its VM.
    pub sole_restart: Option<String>,
    /// If there are any, it is a pod, and they run in its place.
    pub containers: Vec<Container>,
    /// The names of those that start when it boots.
    pub started: Vec<String>,
    /// The path of a [stock kernel](super::kernel). The program is then a whole system, which has none of the settings
    /// above, and its arguments are the kernel's command line.
    pub kernel: Option<String>,
    /// The path of that kernel's initrd.
    pub initrd: Option<String>,
    /// The number of its processors.
    pub cpus: Option<u8>,
}

/// One of the programs of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Container {
    /// The name of its service, and of its directory in the root image.
    pub name: String,
    /// The name of its image, for people.
    pub image: Option<String>,
    /// The program and its arguments, or those of the image's entry point.
    pub arguments: Vec<String>,
    /// `always`, or how often it starts again after a failure.
    pub restart: Option<String>,
    /// The containers that it waits for at a boot, each as `CONDITION:NAME`.
    pub after: Vec<String>,
    /// The volumes of the pod that it has.
    pub shares: Vec<Share>,
    /// Beyond this, its processes are the first to be killed when the pod's memory runs out.
    pub memory_limit_mib: Option<u64>,
    /// The OOM score adjustment of the container's processes.
    pub oom_score_adj: Option<i16>,
    /// Without volumes that have a name, and without variables: the pod has those.
    pub program: Program,
}

impl Table for Program {
    fn settings(&mut self) -> Vec<Setting<'_>> {
        let Program {
            env,
            volumes,
            tmpfs,
            file_access,
            workdir,
            user,
            is_container,
            host_files_in_root,
            entrypoint,
            stop_signal,
            hostname,
            sees_clients,
            health:
                HealthCheck { command, words, interval, timeout, start_period, start_interval, retries, is_disabled },
            strace,
            service,
            kernel,
            initrd,
            cpus,
            ulimits,
            sysctls,
            shm_bytes,
            is_read_only,
            writable_files,
            kept_files,
            has_no_input,
            extra_hosts,
            search_domains,
            opens_all_ports,
            host_aliases,
            docker_sockets,
            instance,
            image_digest,
            files_digest,
            sole_restart,
            containers,
            started,
        } = self;
        vec![
            Setting::hidden("env", env),
            Setting::shown("volume", volumes),
            Setting::shown("tmpfs", tmpfs),
            Setting::shown_dependent("file-access", file_access),
            Setting::shown("workdir", workdir),
            Setting::shown("user", user),
            Setting::dependent("container", is_container),
            Setting::dependent("host-files-in-root", host_files_in_root),
            Setting::hidden("entrypoint", entrypoint),
            Setting::shown("stop-signal", stop_signal),
            Setting::shown("hostname", hostname),
            Setting::hidden("client-addresses", sees_clients),
            Setting::dependent("health-cmd", command),
            Setting::dependent("health-word", words),
            Setting::shown_dependent("health-interval", interval),
            Setting::shown_dependent("health-timeout", timeout),
            Setting::shown_dependent("health-start-period", start_period),
            Setting::shown_dependent("health-start-interval", start_interval),
            Setting::shown_dependent("health-retries", retries),
            Setting::dependent("no-healthcheck", is_disabled),
            Setting::shown("strace", strace),
            Setting::shown_dependent("compose-service", service),
            Setting::shown_dependent("kernel", kernel),
            Setting::shown("initrd", initrd),
            Setting::shown("cpus", cpus),
            Setting::shown("ulimit", ulimits),
            Setting::shown("sysctl", sysctls),
            Setting::shown("shm-size", shm_bytes),
            Setting::hidden("read-only", is_read_only),
            Setting::shown_dependent("writable-file", writable_files),
            Setting::shown_dependent("kept-file", kept_files),
            Setting::dependent("no-stdin", has_no_input),
            Setting::shown_dependent("extra-host", extra_hosts),
            Setting::shown_dependent("search-domain", search_domains),
            Setting::dependent("pod", containers),
            Setting::shown_dependent("pod-started", started),
            Setting::dependent("all-ports", opens_all_ports),
            Setting::shown_dependent("host-gateway", host_aliases),
            Setting::shown_dependent("docker-socket", docker_sockets),
            Setting::dependent("instance", instance),
            Setting::dependent("image-digest", image_digest),
            Setting::dependent("files-digest", files_digest),
            Setting::shown_dependent("sole-restart", sole_restart),
        ]
    }
}

impl Program {
    /// The one without any settings.
    pub fn none() -> &'static Program {
        static NONE: LazyLock<Program> = LazyLock::new(Program::default);
        &NONE
    }

    /// The Compose service whose own VM this is.
    pub fn own_service(&self) -> Option<&ServiceId> {
        self.service.as_ref().filter(|service| !service.is_one_off)
    }

    /// The program's volumes, by kind. Fails if they contradict each other.
    pub fn mounts(&self) -> anyhow::Result<Mounts> {
        let mounts = Mounts::sorted(self.volumes.iter().map(|volume| volume.mount().clone()))?;
        mounts.check_tmpfs(&self.tmpfs).map(|()| mounts)
    }

    /// The directories at which a file system covers the root image. `images`: how many its disk has.
    pub fn covered(&self, images: usize) -> anyhow::Result<Vec<String>> {
        let tmpfs = self.tmpfs.iter().map(ToString::to_string);
        Ok(self.mounts()?.mount_points(images).into_iter().chain(tmpfs).collect())
    }

    /// The value that it gives a variable.
    pub fn variable(&self, name: &str) -> Option<&str> {
        self.env.iter().rfind(|variable| variable.name == name)?.value.as_deref()
    }

    /// Takes over what `given` sets, and keeps the rest. Variables and volumes are replaced one by one.
    pub(super) fn amend(&mut self, mut given: Program) {
        for variable in std::mem::take(&mut given.env) {
            match self.env.iter_mut().rfind(|known| known.name == variable.name) {
                Some(known) => *known = variable,
                None => self.env.push(variable),
            }
        }
        mounts::merge(&mut self.volumes, &std::mem::take(&mut given.volumes));
        self.tmpfs.retain(|directory| !given.tmpfs.contains(directory));
        self.ulimits.retain(|own| given.ulimits.iter().all(|new| new.name() != own.name()));
        self.sysctls.retain(|own| given.sysctls.iter().all(|new| new.name() != own.name()));
        self.health.make_way_for(&given.health);
        self.merge(given);
        self.tmpfs.sort();
    }
}

/// A service of a Compose project: `PROJECT/SERVICE`, or `PROJECT:SERVICE` if it is one-off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceId {
    /// The project's name.
    pub project: String,
    /// The service's name.
    pub name: String,
    /// Whether the VM is that of one `compose run` or `compose cp`, and so not the service's own.
    pub is_one_off: bool,
}

impl FromStr for ServiceId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (project, name) = text.split_once(['/', ':']).ok_or("write PROJECT/SERVICE")?;
        Ok(ServiceId { project: project.into(), name: name.into(), is_one_off: text[project.len()..].starts_with(':') })
    }
}

impl fmt::Display for ServiceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.project, if self.is_one_off { ':' } else { '/' }, self.name)
    }
}

/// `NAME=VALUE`, or `NAME` alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Variable {
    /// The variable's name.
    pub name: String,
    /// `None`: it is that in the environment of the process that boots the guest.
    pub value: Option<String>,
}

impl From<&str> for Variable {
    fn from(text: &str) -> Self {
        let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value.into())));
        Variable { name: name.into(), value }
    }
}

impl FromStr for Variable {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(text.into())
    }
}

impl fmt::Display for Variable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        self.value.iter().try_for_each(|value| write!(f, "={value}"))
    }
}
