//! The options of `lockstep compose`, which are Docker's.

use std::path::PathBuf;
use std::time::Duration;

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::local_system::invocation::Invocation;
use lockstep_hypervisor::units;
use lockstep_plan::DataChoice;
use lockstep_spec::boot::signal_number;

use super::plan::PlanArgs;
use crate::cli::args::own_cluster::default_arbiter;
use crate::cli::args::pull::Policy;
use crate::cli::cp::CopyArgs;
use crate::cli::exec::CommandArgs;
use crate::cli::logs::ShowArgs;

/// Run the services of a Compose file, each as a protected VM.
///
/// It reads compose.yaml or docker-compose.yml and its override file, from this directory or one above it. The VM of a
/// service is named PROJECT-SERVICE, and all other commands work on it too.
///
/// `up` stores the project's files in the cluster. Where no Compose file is found, `-p NAME` uses those.
///
/// A service with `x-lockstep: {engine: docker}` is run by Docker Compose instead, and all these commands cover it too.
///
/// On a machine that is in no cluster, the services run without protection. That needs no root.
#[derive(Clone, Debug, clap::Args)]
pub struct ComposeArgs {
    /// Read this Compose file; if it is given several times, later files change earlier ones
    #[arg(long, short, value_name = "FILE")]
    pub(super) file: Vec<PathBuf>,
    /// Name of the project; by default the `name` in its files, or that of its directory
    #[arg(long, short, value_name = "NAME")]
    pub(super) project_name: Option<String>,
    /// The directory from which relative paths start; by default that of the first file
    #[arg(long, value_name = "DIR")]
    pub(super) project_directory: Option<PathBuf>,
    /// Read the files' variables from this file instead of .env; may be given several times
    #[arg(long, value_name = "FILE")]
    pub(super) env_file: Vec<PathBuf>,
    /// Enable the services with this profile; may be given several times
    #[arg(long, value_name = "PROFILE")]
    pub(super) profile: Vec<String>,
    /// The ensemble that is the arbiter of the cluster's VMs
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    pub(super) arbiter: Option<ArbiterUri>,
    /// Use the unprotected services of this machine, even if it is in a cluster
    #[arg(long)]
    pub(super) local: bool,
    /// As in Docker, the same as --dry-run after the command
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(subcommand)]
    pub(super) command: Command,
}

impl ComposeArgs {
    /// These options, for the commands in messages.
    pub(super) fn invocation(&self) -> Invocation {
        let paths = [
            ("-f", &self.file[..]),
            ("--project-directory", self.project_directory.as_slice()),
            ("--env-file", &self.env_file),
        ];
        let paths = paths
            .into_iter()
            .flat_map(|(option, all)| all.iter().map(move |it| [option.into(), it.display().to_string()]));
        let names = [("-p", self.project_name.as_slice()), ("--profile", &self.profile)];
        let names = names.into_iter().flat_map(|(option, all)| all.iter().map(move |it| [option.into(), it.clone()]));
        let usual = std::env::var("LOCKSTEP_ARBITER").ok().and_then(|uri| uri.parse().ok()).or_else(default_arbiter);
        let [arbiter, usual] = [&self.arbiter, &usual].map(|uri| uri.as_ref().map(ToString::to_string));
        Invocation {
            options: paths.chain(names).flatten().collect(),
            bypasses_cluster: self.local && usual.is_some(),
            arbiter: arbiter.filter(|arbiter| !self.local && Some(arbiter) != usual.as_ref()),
        }
    }
}

#[derive(Clone, Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Create and start the services, and update those that have changed
    ///
    /// A service whose new version does not start goes back to its old one, as with `lockstep update`. Without
    /// --detach, the command prints the services' output, and Ctrl-C stops them.
    Up(UpArgs),
    /// Stop and remove the services and their networks. Volumes stay
    Down {
        /// Also delete the services' volumes, except for external ones and those for directories of the host
        #[arg(long, short)]
        volumes: bool,
        /// Also remove the VMs of services that the files no longer have
        #[arg(long)]
        remove_orphans: bool,
        /// Give Docker the images and the current data, so that `docker compose up -d` goes on with them. Docker's older
        /// data are copied aside first
        #[arg(long, conflicts_with_all = ["volumes", "services"])]
        to_docker: bool,
        #[command(flatten)]
        plan: PlanArgs,
        #[command(flatten)]
        stopped: Stopped,
    },
    /// End an unfinished move from or to a Docker Engine that is lost
    ///
    /// It deletes only the incomplete copies that the move has made. Other services and their volumes stay as they are.
    AbandonMove(PlanArgs),
    /// List the services that run, with their protection and their health
    Ps {
        /// Also list those that have ended or never run
        #[arg(long, short)]
        all: bool,
        /// Print only the names of their VMs
        #[arg(long, short, conflicts_with_all = ["format", "only_services"])]
        quiet: bool,
        /// Print only the names of the services
        #[arg(long = "services", conflicts_with = "format")]
        only_services: bool,
        /// `json` prints one object for each service
        #[arg(long, value_name = "FORMAT", value_parser = ["table", "json"])]
        format: Option<String>,
        #[command(flatten)]
        named: Named,
    },
    /// Print the services' output
    Logs {
        #[command(flatten)]
        show: ShowArgs,
        /// Do not begin each line with its service
        #[arg(long)]
        no_log_prefix: bool,
        /// As in Docker; there are never colours
        #[arg(long)]
        no_color: bool,
        #[command(flatten)]
        named: Named,
    },
    /// Run a command in a service. It gets standard input, and a terminal if this command has one
    Exec {
        /// Return when the command has started. It gets no input, and its output is dropped
        #[arg(long, short)]
        detach: bool,
        /// Do not give the command a terminal
        #[arg(long, short = 'T', alias = "no-TTY", conflicts_with = "tty")]
        no_tty: bool,
        #[command(flatten)]
        options: CommandArgs,
        /// The service. Then the command and its arguments
        #[arg(value_names = ["SERVICE", "COMMAND"], required = true, num_args = 2.., trailing_var_arg = true)]
        words: Vec<std::ffi::OsString>,
    },
    /// Run one command in a new container of a service, after its dependencies have started
    ///
    /// It gets standard input, and a terminal if this command has one. The exit status is the command's. If a VM that
    /// runs has the service's volumes, the container is in that VM.
    Run(RunArgs),
    /// Copy files between this host and a service, as `lockstep cp` does, with SERVICE:PATH
    ///
    /// A service that is stopped has the files of its volumes and of its image.
    Cp(CopyArgs),
    /// Carry edits of mounted files and folders into the running services, and carry out `develop.watch`
    Watch(super::watch::WatchArgs),
    /// Kill the services' programs, or send them another signal
    Kill {
        /// The signal, by name or number
        #[arg(long, short, value_name = "SIGNAL", default_value = "KILL", value_parser = signal_number)]
        signal: i32,
        #[command(flatten)]
        named: Named,
    },
    /// Remove the VMs of services that do not run
    Rm {
        /// Do not ask for a confirmation
        #[arg(long, short)]
        force: bool,
        /// Stop the services first
        #[arg(long, short)]
        stop: bool,
        /// Also delete their anonymous volumes
        #[arg(long, short)]
        volumes: bool,
        #[command(flatten)]
        named: Named,
    },
    /// Print the address at which a port of a service is published
    Port {
        /// The port's protocol
        #[arg(long, value_name = "PROTOCOL", default_value = "tcp", value_parser = ["tcp", "udp"])]
        protocol: String,
        /// The service
        service: String,
        /// The port in the service
        port: u16,
    },
    /// List the projects that have services which run
    Ls {
        /// Also list those whose services have ended or never run
        #[arg(long, short)]
        all: bool,
        /// Print only their names
        #[arg(long, short, conflicts_with = "format")]
        quiet: bool,
        /// `json` prints one array
        #[arg(long, value_name = "FORMAT", value_parser = ["table", "json"])]
        format: Option<String>,
    },
    /// Stop services, and boot them again with the settings that they have, and new copies of the host's files
    Restart {
        /// Do not restart the services that ask for it in `depends_on`
        #[arg(long)]
        no_deps: bool,
        #[command(flatten)]
        plan: PlanArgs,
        #[command(flatten)]
        stopped: Stopped,
    },
    /// Stop services, and keep their VMs
    Stop {
        #[command(flatten)]
        plan: PlanArgs,
        #[command(flatten)]
        stopped: Stopped,
    },
    /// Start services that were stopped, with the settings that they have
    Start {
        #[command(flatten)]
        plan: PlanArgs,
        #[command(flatten)]
        named: Named,
    },
    /// Pull the images of the services that are not built
    Pull {
        /// Go on after an image that cannot be pulled, and succeed
        #[arg(long)]
        ignore_pull_failures: bool,
        /// Print no progress
        #[arg(long, short)]
        quiet: bool,
        #[command(flatten)]
        named: Named,
    },
    /// Build the services' images with Docker, Podman or Buildah
    Build {
        /// Pull the base images, even those that exist
        #[arg(long)]
        pull: bool,
        /// Repeat every step, without the builder's cache
        #[arg(long)]
        no_cache: bool,
        #[command(flatten)]
        named: Named,
    },
    /// List the images that the services' VMs have
    Images {
        /// Print only their digests
        #[arg(long, short, conflicts_with = "format")]
        quiet: bool,
        /// `json` prints one array
        #[arg(long, value_name = "FORMAT", value_parser = ["table", "json"])]
        format: Option<String>,
        #[command(flatten)]
        named: Named,
    },
    /// List the processes of the services that run
    Top(Named),
    /// Watch the processor time, memory, network and disk that each service uses
    Stats(super::stats::StatsArgs),
    /// Print what happens to the services: their starts, ends and health, and their failovers
    Events(super::events::EventsArgs),
    /// Print the version of lockstep
    Version {
        /// Print only the number
        #[arg(long)]
        short: bool,
        /// `json` prints one object
        #[arg(long, short, value_name = "FORMAT", value_parser = ["pretty", "json"])]
        format: Option<String>,
    },
    /// Check the files, and print the project as it is understood
    Config {
        /// By default yaml
        #[arg(long, value_name = "FORMAT", value_parser = ["yaml", "json"], group = "printed")]
        format: Option<String>,
        /// Print nothing
        #[arg(long, short, group = "printed")]
        quiet: bool,
        /// Print only the names of the services
        #[arg(long, group = "printed")]
        services: bool,
        /// Print only the names of the volumes
        #[arg(long, group = "printed")]
        volumes: bool,
        /// Print only the writable directories of the host, each after the name of its volume
        #[arg(long, group = "printed")]
        directories: bool,
        /// Print only the names of the images
        #[arg(long, group = "printed")]
        images: bool,
    },
    /// Say for each service whether it can be protected, and what to change
    ///
    /// It needs no cluster, pulls nothing and changes nothing. It looks at the mounted paths, and at Docker's containers
    /// if an engine runs. The exit status is 1 if a service cannot run as it is written.
    Check {
        /// `json` prints one object for each service
        #[arg(long, value_name = "FORMAT", value_parser = ["text", "json"])]
        format: Option<String>,
    },
    /// Write the files that the cluster has of a project into a new folder
    ///
    /// These are the Compose files, files of variables, secrets, configs and read-only mounts of the last `up`, rollback
    /// or restore. Data directories and build contexts are not among them.
    Checkout {
        /// The directory to create
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Save all volumes of the project, and its files, in a new directory, also while its services run
    ///
    /// That includes the volumes for directories of the host and for the images' VOLUMEs, with any profile. All are
    /// of one moment, as after a power failure of all services.
    Backup {
        /// The directory to create
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Create the project's volumes from a backup: all of them, or none if one is damaged
    Restore {
        /// Also replace volumes that exist, after `down`. They are kept under other names
        #[arg(long)]
        replace: bool,
        /// The directory that `backup` has created
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Go back to the files, images, settings and data that the project had before its last update
    ///
    /// `up` takes a snapshot before it boots a new image or new settings. This command says which moment it returns to,
    /// restarts all services, and waits until they are healthy. The newer data are kept under other names. The cluster's
    /// files go back, and a folder is not changed.
    Rollback {
        /// Also take this external volume back; may be given several times
        #[arg(long, value_name = "NAME")]
        volume: Vec<String>,
        /// Leave this volume as it is; may be given several times
        #[arg(long, value_name = "NAME")]
        skip_volume: Vec<String>,
        #[command(flatten)]
        plan: PlanArgs,
        /// Seconds until a program that does not end by itself is stopped; by default its `stop_grace_period`, or 10
        #[arg(long, short, value_name = "SECONDS", value_parser = units::duration)]
        timeout: Option<Duration>,
        /// Go to this snapshot instead
        snapshot: Option<String>,
    },
    /// Keep the agent of a machine without a cluster running until Ctrl-C, and print its --arbiter
    Agent,
    /// Run the agent of a machine that is in no cluster. The other commands start it
    #[command(hide = true)]
    Serve,
    /// Read or write Docker's data for a move. The commands that move a project start it
    #[command(hide = true)]
    Courier { order: String },
}

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Named {
    /// The services; by default all
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

#[derive(Clone, Debug, clap::Args)]
pub(super) struct Stopped {
    /// Seconds until a program that does not end by itself is stopped; by default its `stop_grace_period`, or 10
    #[arg(long, short, value_name = "SECONDS", value_parser = units::duration)]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub named: Named,
}

#[derive(Clone, Debug, clap::Args)]
pub(super) struct RunArgs {
    /// As in Docker; the container is always removed
    #[arg(long)]
    pub rm: bool,
    /// Leave the service's dependencies alone
    #[arg(long)]
    pub no_deps: bool,
    /// Do not give the command a terminal
    #[arg(long, short = 'T', alias = "no-TTY", conflicts_with = "tty")]
    pub no_tty: bool,
    /// Run these words in place of the service's entry point and command
    #[arg(long, value_name = "WORDS")]
    pub entrypoint: Option<String>,
    /// Publish the service's ports
    #[arg(long, short = 'P')]
    pub service_ports: bool,
    /// Publish a port, written as in `ports`; may be given several times
    #[arg(long, short, value_name = "PORTS", conflicts_with = "service_ports")]
    pub publish: Vec<String>,
    /// Name of the container's VM
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Refused, with what to type instead
    #[arg(long, short, hide = true)]
    pub detach: bool,
    /// Refused, with what to type instead
    #[arg(long, short, value_name = "MOUNT", hide = true)]
    pub volume: Vec<String>,
    /// Give the container the service's names in its networks
    #[arg(long)]
    pub use_aliases: bool,
    /// Build images, even those that exist
    #[arg(long)]
    pub build: bool,
    /// When to pull images; by default as each service's `pull_policy` says
    #[arg(long, value_name = "WHEN")]
    pub pull: Option<Policy>,
    #[command(flatten)]
    pub options: CommandArgs,
    /// The service. Then a command and its arguments, in place of the service's own
    #[arg(value_names = ["SERVICE", "COMMAND"], required = true, num_args = 1.., trailing_var_arg = true)]
    pub words: Vec<String>,
}

#[derive(Clone, Debug, clap::Args)]
pub(super) struct UpArgs {
    /// Return when the services run
    #[arg(long, short)]
    pub detach: bool,
    /// The same, and wait until those with a health check are healthy
    #[arg(long)]
    pub wait: bool,
    /// Fail if they are not healthy this long after they have started, or wait this long for a dependency
    #[arg(long, value_name = "SECONDS", value_parser = units::duration, requires = "wait")]
    pub wait_timeout: Option<Duration>,
    /// Stop the services when one of them exits, and exit with its status
    #[arg(long)]
    pub abort_on_container_exit: bool,
    /// The same, with the status of this service
    #[arg(long, value_name = "SERVICE")]
    pub exit_code_from: Option<String>,
    /// Build images, even those that exist
    #[arg(long)]
    pub build: bool,
    /// Build no image, even if it is missing
    #[arg(long, conflicts_with = "build")]
    pub no_build: bool,
    /// When to pull images; by default as each service's `pull_policy` says
    #[arg(long, value_name = "WHEN")]
    pub pull: Option<Policy>,
    /// Boot the named services, or all, again although nothing has changed
    #[arg(long)]
    pub force_recreate: bool,
    /// The same, and delete their anonymous volumes, with those for their images' VOLUMEs
    #[arg(long, short = 'V', conflicts_with_all = ["no_recreate", "no_start"])]
    pub renew_anon_volumes: bool,
    /// Do not change services that exist
    #[arg(long, conflicts_with = "force_recreate")]
    pub no_recreate: bool,
    /// Leave the dependencies of the named services alone
    #[arg(long)]
    pub no_deps: bool,
    /// Only create the services. Changes to running ones wait for their next boot
    #[arg(long, conflicts_with_all = ["wait", "force_recreate"])]
    pub no_start: bool,
    /// Remove the VMs of services that the files no longer have
    #[arg(long)]
    pub remove_orphans: bool,
    /// Move the project here from Docker, with the images and the data that it has there, and link its networks. Its
    /// containers are stopped, except for those with `engine: docker`, and Docker's data stay as they are. The command waits until the services are healthy and protected
    #[arg(long, conflicts_with_all = ["services", "build", "pull", "no_start", "no_deps", "no_recreate", "force_recreate", "renew_anon_volumes"])]
    pub from_docker: bool,
    /// Decide where a directory's data come from, if `up` cannot tell: from a volume, or with `host` from the directory
    /// itself. With --from-docker, SERVICE:PATH=VOLUME names a volume of Docker, or `empty`. No volume is deleted. May
    /// be given several times
    #[arg(long, value_name = "DIR=VOLUME")]
    pub data_from: Vec<DataChoice>,
    /// Start a new project without the data and images that Docker has of it, even if Docker still runs it
    #[arg(long, conflicts_with = "from_docker")]
    pub fresh: bool,
    /// Take no snapshot before a new image boots. LOCKSTEP_NO_SNAPSHOT=1 does the same
    #[arg(long)]
    pub no_snapshot: bool,
    /// Apply this folder although it is behind the files that the cluster has of the project
    #[arg(long)]
    pub replace_files: bool,
    #[command(flatten)]
    pub plan: PlanArgs,
    #[command(flatten)]
    pub stopped: Stopped,
}

impl Command {
    /// Its options for a dry run, if it has a plan.
    pub fn plan_args(&mut self) -> Option<&mut PlanArgs> {
        match self {
            Command::Up(UpArgs { plan, .. })
            | Command::Down { plan, .. }
            | Command::AbandonMove(plan)
            | Command::Rollback { plan, .. }
            | Command::Restart { plan, .. }
            | Command::Stop { plan, .. }
            | Command::Start { plan, .. } => Some(plan),
            _ => None,
        }
    }

    /// Whether it works although paths that the services mount are gone.
    pub fn tolerates_absence(&self) -> bool {
        use Command::*;
        let is_for_vms = matches!(
            self,
            Down { to_docker: false, .. }
                | AbandonMove(_)
                | Ps { .. }
                | Logs { .. }
                | Exec { .. }
                | Cp(_)
                | Kill { .. }
                | Rm { .. }
                | Port { .. }
        );
        is_for_vms
            || matches!(self, Restart { .. } | Stop { .. } | Start { .. } | Pull { .. } | Build { .. })
            || matches!(self, Backup { .. } | Restore { .. } | Rollback { .. } | Images { .. } | Top(_))
            || matches!(self, Stats(_) | Events(_))
    }

    /// The services that the command names.
    pub fn services(&self) -> Vec<String> {
        match self {
            Command::Up(UpArgs { stopped, .. })
            | Command::Down { stopped, .. }
            | Command::Restart { stopped, .. }
            | Command::Stop { stopped, .. } => stopped.named.services.clone(),
            Command::Ps { named, .. }
            | Command::Logs { named, .. }
            | Command::Pull { named, .. }
            | Command::Kill { named, .. }
            | Command::Rm { named, .. }
            | Command::Start { named, .. }
            | Command::Images { named, .. }
            | Command::Top(named)
            | Command::Build { named, .. } => named.services.clone(),
            Command::Watch(args) => args.named.services.clone(),
            Command::Stats(args) => args.named.services.clone(),
            Command::Events(args) => args.named.services.clone(),
            Command::Exec { words, .. } => vec![words[0].to_string_lossy().into_owned()],
            Command::Run(RunArgs { words, .. }) => vec![words[0].clone()],
            Command::Cp(copy) => copy.in_guest().into_iter().map(|(service, _)| service).collect(),
            Command::Port { service, .. } => vec![service.clone()],
            Command::Config { .. }
            | Command::AbandonMove(_)
            | Command::Check { .. }
            | Command::Checkout { .. }
            | Command::Backup { .. }
            | Command::Restore { .. }
            | Command::Rollback { .. }
            | Command::Ls { .. }
            | Command::Version { .. }
            | Command::Agent
            | Command::Courier { .. }
            | Command::Serve => Vec::new(),
        }
    }
}
