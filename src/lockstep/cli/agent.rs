//! `lockstep agent`: the daemon of a host in a cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use lockstep_agent::run;
use lockstep_agent::run::Settings;
use lockstep_cluster::files::Server;
use lockstep_cluster::files::space::{AgentSpace, CountOthers};
use lockstep_cluster::local_system::process::Process;
use lockstep_cluster::local_system::reporter::Reporter;
use lockstep_cluster::records::Host;
use lockstep_cluster::records::replica_entry::own_ip;
use lockstep_cluster::scheduling::filter::{BACKEND_LABEL, label_of_kvm};
use lockstep_hypervisor::process::runtime;
use lockstep_hypervisor::units;
use lockstep_machine::machine::{Backend, cpuid, vcpu};
use lockstep_os::priority::limit_realtime_share;
use lockstep_os::task;
use lockstep_spec::document::VERSION;
use lockstep_store::space::usage::bytes_below;
use lockstep_store::space::{self, Kind, Limits};
use nix::unistd::User;

use super::args::cluster::ClusterArgs;
use super::args::http::HttpArgs;

/// Run this host's agent. The agents of a cluster start VMs and keep them protected.
///
/// They start primaries and standbys where the cluster needs them. After the loss of a host they
/// start new standbys, so that every VM that was given to them is protected again.
///
/// Start one agent on each host:
///
///   a# lockstep agent --arbiter zk://10.0.0.21,10.0.0.22,10.0.0.23 --host a --bridge br0 --uplink eth1
///
/// Then run `lockstep protect VM …` on any host.
///
/// Ctrl-C or SIGTERM ends only the agent. Its VMs continue to run, and a restarted agent finds
/// them. (With systemd, set `KillMode=process`.)
///
/// For guests on a bridge or with a routed address, the agent needs the right
/// to create TAP devices (root, or CAP_NET_ADMIN).
#[derive(Clone, Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct AgentArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Name of this host in the cluster; by default the system's host name
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// This host's address, where other hosts reach the consoles and logging channels of its VMs; by default the
    /// address from which it reaches the arbiters
    #[arg(long, value_name = "IP")]
    address: Option<std::net::IpAddr>,
    /// Total memory that guests may use on this host, in MiB; by default most of the host's memory
    #[arg(long, value_name = "MIB", value_parser = units::mebibytes)]
    capacity: Option<u64>,
    /// Set a label on this host, for `lockstep protect --require`; may be given several times
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// The bridge for guests' network cards. The agent creates a TAP device for each card, and removes it when the
    /// guest leaves this host
    #[arg(long, value_name = "NAME")]
    bridge: Option<String>,
    /// A shell command that moves a routed address (`lockstep protect --net routed=IP`) to this host, through a cloud's
    /// API or a routing daemon
    ///
    /// It runs with LOCKSTEP_ROUTE=up when the VM goes live here, and with LOCKSTEP_ROUTE=down when it has left.
    /// LOCKSTEP_ADDRESS, LOCKSTEP_VM, LOCKSTEP_HOST and LOCKSTEP_GENERATION tell the rest. It must be idempotent: `up`
    /// is repeated until it succeeds, and then every minute.
    #[arg(long, value_name = "COMMAND")]
    route_command: Option<String>,
    /// The network interface that leads to the guests' clients. If its link is down here but not on a standby's host,
    /// the guest is moved there
    #[arg(long, value_name = "NAME")]
    uplink: Option<String>,
    /// Ports for the consoles and logging channels of VMs on this host; by default any free ports
    #[arg(long, value_name = "FIRST-LAST", value_parser = ports)]
    ports: Option<(u16, u16)>,
    /// The port at which other hosts and operators fetch images, logs and recordings from this agent; by default 7730,
    /// or any free port if that is in use
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Also run a storage node on this host (`lockstep store`, at port 7720), with its data in this directory
    ///
    /// The agent starts it again whenever it ends. It outlives the agent, as VMs do. Its site is the label `site` of
    /// this host, by default the host itself.
    #[cfg(feature = "store")]
    #[arg(long, value_name = "DIR")]
    store: Option<PathBuf>,
    /// Directory for the agent's records of its processes, and for their logs; by default /var/lib/lockstep/agent-NAME
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Run the VMs as this user of the host, who needs access to the directories of disk images, and with KVM to /dev/kvm. By
    /// default each VM takes a user ID of its own, but still reads files as root
    #[arg(long, value_name = "USER", value_parser = user)]
    run_as: Option<User>,
    /// Keep this much of the disk free for volumes, machine logs and the arbiter; by default 1G, or a quarter of a
    /// smaller file system
    ///
    /// History gives way when less is free. Recordings, output and images that no VM needs give way when less than
    /// half of it is. The storage node takes this option and --history-budget at its next start.
    #[arg(long, value_name = "SIZE", value_parser = units::bytes)]
    keep_free: Option<u64>,
    /// The most space for the history on this host's storage node; by default a quarter of the file system
    #[cfg(feature = "store")]
    #[arg(long, value_name = "SIZE", value_parser = units::bytes, requires = "store")]
    history_budget: Option<u64>,
    /// The most space for the recordings of all VMs; by default a tenth of the file system. The newest one stays
    #[arg(long, value_name = "SIZE", value_parser = units::bytes)]
    recording_budget: Option<u64>,
    /// The most space for the older output of all VMs (`lockstep logs`); by default 1G
    #[arg(long, value_name = "SIZE", value_parser = units::bytes)]
    output_budget: Option<u64>,
    /// The most space for root images that no VM or recording needs; by default 4G
    #[arg(long, value_name = "SIZE", value_parser = units::bytes)]
    image_budget: Option<u64>,
    #[command(flatten)]
    http: HttpArgs,
}

impl AgentArgs {
    pub(super) fn host_name(&self) -> anyhow::Result<String> {
        let name = match &self.host {
            Some(name) => name.clone(),
            None => nix::unistd::gethostname()?.to_string_lossy().into_owned(),
        };
        ensure!(
            lockstep_arbiter::is_name(&name),
            "invalid host name `{name}`: it must have 1 to {} bytes and no control characters",
            lockstep_arbiter::MAX_NAME
        );
        Ok(name)
    }

    pub(super) fn data_directory(&self, host: &str) -> PathBuf {
        let default = || format!("/var/lib/lockstep/agent-{}", lockstep_arbiter::names::escape(host)).into();
        self.data.clone().unwrap_or_else(default)
    }

    fn limits(&self) -> Limits {
        let mut limits = Limits::default();
        (limits.reserve, limits.recordings) = (self.keep_free, self.recording_budget);
        (limits.output, limits.images) = (self.output_budget, self.image_budget);
        #[cfg(feature = "store")]
        {
            limits.history = self.history_budget;
        }
        limits
    }
}

/// Counts the files of the host's storage node, and of the arbiters whose directories are beside the agent's, as those
/// of a cluster and the default ones are.
fn count_others(settings: &Settings) -> CountOthers {
    let settings = settings.clone();
    Arc::new(move |tally| {
        #[cfg(feature = "store")]
        if let Some(store) = &settings.store {
            lockstep_store::machine_log::retention::count(store, tally)?;
        }
        let beside = std::fs::read_dir(settings.data.join("..")).into_iter().flatten().flatten();
        let mut arbiters = beside.filter(|entry| entry.file_name().to_string_lossy().starts_with("arbiter-"));
        arbiters.try_for_each(|entry| tally.add(&entry.path(), Kind::Arbiter, bytes_below(&entry.path()), 0))
    })
}

fn user(name: &str) -> Result<User, String> {
    User::from_name(name).map_err(|error| error.to_string())?.ok_or_else(|| "there is no such user".into())
}

/// Parses `KEY=VALUE`.
pub fn label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.into(), value.into())),
        _ => Err("write it as KEY=VALUE, for example rack=7".into()),
    }
}

fn ports(text: &str) -> Result<(u16, u16), String> {
    let range = text.split_once('-').and_then(|(first, last)| Some((first.parse().ok()?, last.parse().ok()?)));
    match range {
        Some((first, last)) if first > 0 && first < last => Ok((first, last)),
        _ => Err("write it as FIRST-LAST, for example 7700-7799".into()),
    }
}

/// Most of this host's memory, in MiB: the default of `--capacity`.
fn most_of_the_memory() -> anyhow::Result<u64> {
    let total_mib = lockstep_cluster::local_system::memory::usable_mib().context("use --capacity")?;
    Ok(total_mib - (total_mib / 8).max(512).min(total_mib / 2))
}

/// Runs `lockstep agent`.
pub fn run(args: AgentArgs) -> anyhow::Result<ExitCode> {
    space::configure(args.limits());
    let name = args.host_name()?;
    for (option, interface) in [("--bridge", &args.bridge), ("--uplink", &args.uplink)] {
        if let Some(interface) = interface
            && nix::net::if_::if_nametoindex(interface.as_str()).is_err()
        {
            bail!("there is no network interface `{interface}` ({option})");
        }
    }
    ensure!(
        args.route_command.is_none()
            || std::fs::read("/proc/sys/net/ipv4/ip_forward").is_ok_and(|value| value != b"0\n"),
        "--route-command needs a host that forwards packets: sysctl net.ipv4.ip_forward=1"
    );
    let processor = vcpu::host_cpuid()?;
    let cpu = cpuid::CpuKind::of(&cpuid::template(&processor)).to_string();
    let address = args.address.or_else(|| own_ip(&args.cluster.arbiter.servers()));
    let address = address.context(
        "this host has no route to its arbiters: give the address where others reach it with \
             --address",
    )?;
    let capacity_mib = args.capacity.map_or_else(most_of_the_memory, Ok)?;
    let data = args.data_directory(&name);
    let backend = (BACKEND_LABEL.into(), Backend::current().name().into());
    let labels: BTreeMap<String, String> = args.label.into_iter().chain(label_of_kvm()).chain([backend]).collect();
    let host = Host {
        version: VERSION,
        process: Process::this(getrandom::u64()?),
        addresses: vec![address.to_string()],
        capacity_mib,
        cpu,
        instruction_sets: cpuid::offered(&processor).to_string(),
        labels,
        program: lockstep_transport::program_version().into(),
        bridge: args.bridge.is_some(),
        name: name.clone(),
        ..Host::default()
    };
    // Its replicas use this host's storage node.
    lockstep_transport::trust_users(args.run_as.iter().map(|user| user.uid.as_raw()));
    lockstep_hypervisor::output::messages::write_in_background();
    let sessions = args.cluster.open()?;
    note!("agent of {name} at {address}; {capacity_mib} MiB for guests; data in {}", data.display());
    let mut settings = Settings {
        host,
        address: address.to_string(),
        ports: args.ports,
        bridge: args.bridge,
        uplink: args.uplink,
        data,
        #[cfg(feature = "store")]
        store: args.store.map(std::path::absolute).transpose().context("--store")?,
        #[cfg(not(feature = "store"))]
        store: None,
        run_as: args.run_as,
        arbiter: args.cluster.arbiter.clone(),
    };
    limit_realtime_share().context("cannot start a thread")?;
    let left = runtime()?.block_on(async {
        let stopped = lockstep_hypervisor::process::signalled();
        let files = Server::bind(address, args.port, &settings.data).await;
        let files = files.with_context(|| format!("cannot listen on {address} (--address, --port)"))?;
        settings.host.control = Some(files.address()?.to_string());
        let space = AgentSpace::new(&settings.data).counting(count_others(&settings));
        let counted = space.clone();
        let reporter = Reporter::start(&settings.data, settings.store.as_deref()).context("cannot start a thread")?;
        task::spawn(files.with_usage(move || counted.usage()).with_reporter(reporter).serve());
        args.http.ordering_at(&settings.arbiter).serve_agent(name.clone(), sessions.clone()).await?;
        anyhow::Ok(
            run::run_with_space(settings, args.route_command, space, sessions, async { _ = stopped.await }).await?,
        )
    })?;
    match left.as_slice() {
        [] => note!("the agent of {name} ends; nothing runs here"),
        vms => note!("the agent of {name} ends; these VMs keep running here: {}", vms.join(", ")),
    }
    Ok(ExitCode::SUCCESS)
}
