//! What the user asks of the commands that change a project.

use std::path::{Component, Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

/// Whether a command carries its plan out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// It takes the project's lock, and applies the plan.
    Apply,
    /// It changes neither the cluster nor Docker.
    DryRun,
}

/// The options of `up`.
#[derive(Clone, Debug, Default)]
pub struct Up {
    /// The services. Empty: all.
    pub services: Vec<String>,
    /// Whether their dependencies are left alone.
    pub skips_dependencies: bool,
    /// Whether running services boot again although nothing has changed, or not even if something has.
    pub recreates: Option<bool>,
    /// Whether services are only created.
    pub skips_start: bool,
    /// Whether the VMs of services that the files no longer have are removed.
    pub removes_orphans: bool,
    /// How long a program may take to end, in place of `stop_grace_period`.
    pub grace: Option<Duration>,
    /// Whether the anonymous volumes of the named services are deleted, so that they start from their images again.
    pub renews_anonymous_volumes: bool,
    /// Whether the command waits until the services are healthy.
    pub waits: bool,
    /// How long it does so, and how long a service waits for each of its dependencies.
    pub timeout: Option<Duration>,
    /// Where the data of directories come from, if that is in doubt.
    pub data_from: Vec<DataChoice>,
    /// What becomes of the data that Docker has.
    pub from_docker: FromDocker,
    /// Whether the cluster gets the folder's files although they are behind its own.
    pub replaces_files: bool,
    /// Whether new images boot without a snapshot of the project.
    pub skips_snapshot: bool,
    /// Whether the caller judges the services' exit statuses.
    pub expects_exits: bool,
}

impl Up {
    /// Whether the command means this service, and not only as a dependency.
    pub fn is_named(&self, service: &String) -> bool {
        self.services.is_empty() || self.services.contains(service)
    }

    /// Whether the command asks for a new start of this service, although nothing may have changed.
    pub fn is_recreated(&self, service: &String) -> bool {
        self.is_named(service) && self.recreates == Some(true)
    }

    /// Whether services that exist get the settings of the files.
    pub fn changes_existing(&self) -> bool {
        self.recreates != Some(false)
    }

    /// Whether Docker's containers that exist stay as they are.
    pub fn keeps_containers(&self) -> bool {
        !self.changes_existing() || self.from_docker == FromDocker::All
    }
}

/// Where the data of a directory come from: a value of `--data-from`.
#[derive(Clone, Debug)]
pub struct DataChoice {
    /// As the user has written it.
    pub directory: PathBuf,
    /// `None`: [`DataChoice::HOST`].
    pub volume: Option<String>,
}

impl FromStr for DataChoice {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.rsplit_once('=').filter(|(directory, source)| !directory.is_empty() && !source.is_empty());
        let (directory, source) = parts.ok_or("write it as DIR=VOLUME or DIR=host, for example ./data=host")?;
        Ok(DataChoice { directory: directory.into(), volume: (source != Self::HOST).then(|| source.into()) })
    }
}

impl DataChoice {
    /// Stands for the files that the directory has on this computer.
    pub const HOST: &str = "host";

    /// The choice's directory as the project has it: absolute, and without `..`.
    pub fn path(&self, project: &Path) -> PathBuf {
        let mut path = PathBuf::new();
        for part in project.join(&self.directory).components() {
            if part == Component::ParentDir { _ = path.pop() } else { path.push(part) }
        }
        path
    }
}

/// What an `up` does about data that Docker has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FromDocker {
    /// `up` moves the data of services whose engine has changed, and refuses to start without others.
    #[default]
    Changed,
    /// `--from-docker`.
    All,
    /// `--fresh`.
    Nothing,
}

/// The options of `down`.
#[derive(Clone, Debug, Default)]
pub struct Down {
    /// The services. Empty: all.
    pub services: Vec<String>,
    /// Whether their volumes are deleted, except for external ones and those for directories of the host.
    pub deletes_volumes: bool,
    /// Whether the VMs of services that the files no longer have are removed.
    pub removes_orphans: bool,
    /// How long a program may take to end, in place of `stop_grace_period`.
    pub grace: Option<Duration>,
}

/// The options of `rollback`.
#[derive(Clone, Debug, Default)]
pub struct Rollback {
    /// `None`: the one before the last update.
    pub snapshot: Option<String>,
    /// The external volumes that go back too.
    pub named: Vec<String>,
    /// The volumes that stay as they are.
    pub skipped: Vec<String>,
    /// How long a program may take to end, in place of `stop_grace_period`.
    pub grace: Option<Duration>,
}

/// A command for services that exist. It needs no images, and no names mean all services.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the fields are those of `Down`, or the commands' options")]
pub enum Order {
    /// Starts services as far as they have been created.
    Start { services: Vec<String>, with_dependencies: bool },
    /// Stops services, and starts them again. With `with_dependents`, so do those that ask for it in `depends_on`.
    Restart { services: Vec<String>, with_dependents: bool, grace: Option<Duration> },
    /// Stops services.
    Stop { services: Vec<String>, grace: Option<Duration> },
    /// Removes the VMs and containers of exactly these services. `deletes_volumes` means their anonymous ones.
    Remove { services: Vec<String>, deletes_volumes: bool },
    /// Removes services, and the networks that they leave empty.
    Down(Down),
}

impl Order {
    /// The command's name.
    pub fn name(&self) -> &'static str {
        match self {
            Order::Start { .. } => "start",
            Order::Restart { .. } => "restart",
            Order::Stop { .. } => "stop",
            Order::Remove { .. } => "rm",
            Order::Down(_) => "down",
        }
    }
}
