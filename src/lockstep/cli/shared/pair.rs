//! `lockstep primary` and `lockstep backup`: run the two replicas of a pair.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::builder::Resettable;
use lockstep_transport::{Listener, Service};

use super::events;
use super::http::HttpArgs;
use super::limits::{LimitArgs, Writes};
use super::listen::listen;
use super::machine_args::{MachineArgs, TimeArgs, open_disk, plug_in};
use super::name_in_use::{RUNS_PATIENCE, has_it, refuse_if_it_runs};
use super::protection::{self, Quorum, ReleaseArgs};
use crate::process::{Signals, stop_on_signal};
use lockstep_arbiter::{Opened, uri::ArbiterUri};
use lockstep_cluster::process::Process;
use lockstep_cluster::records::Side;
use lockstep_cluster::side::{Entry, Listed, reachable};
use lockstep_hypervisor::console::buffer::ConsoleBuffer;
use lockstep_hypervisor::console::server;
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::disk::open::Owner;
use lockstep_hypervisor::disk::port::DiskPort;
use lockstep_hypervisor::disk::spec::DiskSpec;
use lockstep_hypervisor::host::backends::HostBackends;
use lockstep_hypervisor::host::control::HostControl;
use lockstep_hypervisor::host::exit_report::{ExitReport, scratch_log};
use lockstep_hypervisor::host::pair::{self, HostConfig, Start};
use lockstep_hypervisor::host::{LogSettings, Outcome};
use lockstep_hypervisor::migration::source;
use lockstep_hypervisor::net::port::Port;
use lockstep_hypervisor::net::spec::NetSpec;
use lockstep_hypervisor::output::wait;
use lockstep_machine::machine::{cpuid, root_image, vcpu};
use lockstep_machine::os::priority::set_realtime_priority;
use lockstep_machine::os::task::{self, Runtime};
use lockstep_replication::{Identity, Method, Settings, StopReason};

/// Where a host serves the console, if its user does not say.
pub(super) const DEFAULT_CONTROL: &str = "127.0.0.1:7701";

/// Output that a host keeps for clients that reconnect, in bytes.
const HISTORY_BYTES: usize = 4 << 20;

/// Options of both hosts of a pair.
#[allow(
    rustdoc::broken_intra_doc_links,
    reason = "it is the text of `--help`, where brackets mean what may be left out"
)]
#[derive(Clone, Debug, clap::Args)]
pub struct PairArgs {
    /// The arbiter, which decides which host may run the VM alone; the same for both hosts: DIR, zk://HOST,… or
    /// etcd://HOST,…
    ///
    /// DIR or file:///DIR: an existing directory on storage that both hosts reach (NFS, for example). A register file
    /// in it serves as the arbiter.
    ///
    /// zk://[USER:PASSWORD@]HOST[:2181],HOST,HOST[/PATH]: an ensemble that speaks the ZooKeeper protocol, such as three
    /// `lockstep arbiter`. PATH is the node for lockstep's data, by default /lockstep. Name all the servers: lockstep
    /// stays connected to each of them, so that the loss of one together with a host causes no delay.
    ///
    /// etcd://[USER:PASSWORD@]HOST[:2379],HOST,HOST[/PREFIX]: the same for a cluster of etcd servers.
    ///
    /// Special characters in a URI must be percent-encoded (`%40` for an `@` in a password). It is safer to pass a
    /// password in the environment than on the command line.
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    pub arbiter: ArbiterUri,
    /// Address on which this host serves the guest's console and `lockstep status`
    #[arg(long, value_name = "ADDR", default_value = DEFAULT_CONTROL)]
    pub control: String,
    /// Console address of the other host, which is given to clients that connect to the wrong one
    #[arg(long, value_name = "ADDR")]
    pub peer_control: Option<String>,
    /// Name of this host in messages; by default the system's host name
    #[arg(long, value_name = "NAME")]
    pub host: Option<String>,
    /// Become the backup if the other host runs the machine: when this host starts, and after it has lost the machine
    /// to the other one
    #[arg(long)]
    pub rejoin: bool,
    /// Limit for the transfer of a running guest's state to a new backup, in MiB per second
    #[arg(long, value_name = "MIB")]
    pub transfer_rate: Option<u64>,
    /// Write a copy of the log to this file. (A backup that diverges writes one in any case, and prints its name)
    #[arg(long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// Size at which the log copy is given up, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 1024)]
    pub log_limit: u64,
    /// Time between two digests of the machine, in milliseconds. The backup compares them with its own execution
    #[arg(long, value_name = "MS", default_value_t = 1000)]
    pub digest_interval: u64,
    /// Write the reason to this file when this process ends, for programs: a JSON object with `ended` (whether the
    /// guest has ended), `crashed`, `text` and `output` (the guest's last lines)
    #[arg(long, value_name = "FILE")]
    pub outcome: Option<PathBuf>,
    /// Its web page.
    #[command(flatten)]
    pub http: HttpArgs,
    #[command(flatten)]
    #[allow(missing_docs, reason = "clap would take it for the help of the whole command")]
    pub limits: LimitArgs,
}

/// Run a guest as the primary of a pair: waits for a backup, then boots the guest. Later, a new backup can join at any
/// time.
///
/// The guest's output leaves this host only after the backup has received everything that led to it. When the backup is
/// lost, the primary wins the VM's register at the arbiter and continues alone.
#[derive(Clone, Debug, clap::Args)]
// Two VMs with the same name would prevent each other's failover. So the name has no default here.
#[command(mut_arg("name", |name| name.required(true).default_value(Resettable::Reset)))]
pub struct PrimaryArgs {
    #[command(flatten)]
    machine: MachineArgs,
    #[command(flatten)]
    pair: PairArgs,
    /// Address on which backups connect for the logging channel
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7700")]
    channel: String,
    /// Address of the other host's logging channel (or of several hosts: ADDR,ADDR), for `--rejoin`
    #[arg(long, value_name = "ADDR", value_delimiter = ',', value_parser = super::remote::address)]
    peer: Vec<String>,
    #[command(flatten)]
    times: TimeArgs,
    /// Boot the guest at once, without waiting for a backup
    #[arg(long)]
    start_alone: bool,
    /// How the backup gets the state of the guest: `replay`, or `checkpoint=MS` with the time between two checkpoints
    ///
    /// `replay`: it executes the same guest from a log of its events. The guest's outputs wait for well below a
    /// millisecond, and few bytes are sent.
    ///
    /// `checkpoint`: it gets the memory that the guest has changed, by default every 50 ms, and needs almost no
    /// processor time. The outputs wait for the next checkpoint.
    #[arg(long, value_name = "METHOD", default_value_t)]
    protect: Method,
    /// Let storage nodes (`lockstep store`) keep the VM's log, beside a backup or instead of one: W/N, such as 2/3
    ///
    /// An entry of the log is durable when W of N nodes have it. If all hosts of the VM are lost, `lockstep restore`
    /// starts it again as it was. The arbiter knows the nodes.
    #[arg(long, value_name = "W/N")]
    log_quorum: Option<Quorum>,
    #[command(flatten)]
    release: ReleaseArgs,
    /// Take the name from a VM that runs under it, or may run. That VM continues to run, but can never fail over again
    #[arg(long, conflicts_with_all = ["rejoin", "only_after"])]
    replace: bool,
    /// Boot the guest only if no host has run the VM since this generation (0: only if it has never run), and exit
    /// otherwise. The arbiter decides this at the moment when the guest would start
    #[arg(long, value_name = "GENERATION", conflicts_with = "rejoin")]
    only_after: Option<u64>,
}

/// Run as the backup of a pair: replays the primary's execution, and takes over when the primary fails.
///
/// If the primary runs with `--protect checkpoint`, this host keeps the guest's last checkpoint instead.
///
/// If the guest is running already, its state is transferred first. After a take-over this host is the primary, and
/// waits for a backup of its own.
#[derive(Clone, Debug, clap::Args)]
pub struct BackupArgs {
    #[command(flatten)]
    pair: PairArgs,
    /// Name of the VM, the same as on the primary
    #[arg(long)]
    name: String,
    /// The link of the guest's network card, used when this host runs the guest: `tap=NAME` or `socket=PATH`. The
    /// addresses are those of the primary
    #[arg(long, value_name = "SPEC")]
    net: Option<NetSpec>,
    /// Also write the packets that the guest's network card sends and receives on this host to this file, for Wireshark
    /// (pcap)
    #[arg(long, value_name = "FILE", requires = "net")]
    pcap: Option<PathBuf>,
    /// The guest's disk on this host: the same image as on the primary, or with `mode=separate` this host's own image,
    /// of the same size, which becomes a copy
    ///
    /// `mode=` and `reads=` must be the same as on the primary. `cache=`, `format=` and `stamp=` may differ (see
    /// `lockstep primary --help`).
    #[arg(long, value_name = "SPEC")]
    disk: Option<DiskSpec>,
    /// The root image of the Linux program in the guest, the same as on the primary. Not needed if this host has used
    /// the image before
    #[arg(long, value_name = "IMAGE")]
    root: Option<PathBuf>,
    /// Address of the primary's logging channel. With several (ADDR,ADDR), the host that runs the machine is used
    #[arg(
        long,
        value_name = "ADDR",
        default_value = "127.0.0.1:7700",
        value_delimiter = ',',
        value_parser = super::remote::address
    )]
    primary: Vec<String>,
    /// Address on which the next backup connects, after this host has taken over
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0")]
    channel: String,
}

/// What is published about a replica.
pub(super) struct Listing {
    /// Its entry in the cluster's list, if there is a list.
    entry: Option<Entry>,
    /// The command that would start a backup for the VM when it runs here.
    advice: String,
    /// Its web page.
    http: HttpArgs,
}

impl PairArgs {
    /// The name of this host.
    pub(super) fn host(&self) -> anyhow::Result<String> {
        match &self.host {
            Some(name) => Ok(name.clone()),
            None => Ok(nix::unistd::gethostname()?.to_string_lossy().into_owned()),
        }
    }

    /// Opens the arbiter for the VM `vm`.
    pub(super) fn open_arbiter(&self, vm: &str) -> anyhow::Result<Opened> {
        if !lockstep_arbiter::is_name(vm) || vm.contains('/') {
            bail!("the VM's name must be 1 to {} bytes long, without `/`", lockstep_arbiter::MAX_NAME);
        }
        lockstep_arbiter::open(&self.arbiter)
            .with_context(|| format!("{} cannot serve as arbiter (--arbiter)", self.arbiter))
    }

    /// Begins to limit the process. Call this before it starts a thread.
    pub(super) fn begin(&self, disk: Option<&DiskSpec>) -> anyhow::Result<()> {
        let files = [&self.log, &self.outcome].into_iter().flatten().map(PathBuf::as_path).collect();
        self.limits.begin(Writes { disk, arbiter: Some(&self.arbiter), files })
    }

    /// Prepares everything but the machine: the parameters of the drivers, and the console's listener. Then the process
    /// gives up the rights that it needed for this.
    pub(super) async fn site(
        &self,
        vm: &str,
        (arbiter, sessions): Opened,
        cpu: &cpuid::CpuKind,
        settings: Settings,
        plugged: (Option<Arc<Port>>, Option<Arc<DiskPort>>),
        (channel, peers): (&str, Vec<String>),
    ) -> anyhow::Result<(HostConfig, Listener, Listing)> {
        let host = self.host()?;
        let number = getrandom::u64()?;
        let control = listen(&self.control, "--control", Service::Control).await?;
        let listener = listen(channel, "--channel", Service::Channel).await?;
        let console = Arc::new(ConsoleBuffer::new(vm, &host, HISTORY_BYTES));
        console.set_peer(self.peer_control.clone());
        let host_control = HostControl::new(console.clone(), vm, &host);
        let others: Vec<String> =
            self.arbiter.servers().into_iter().chain(peers.clone()).chain(self.peer_control.clone()).collect();
        let addresses = [control.local_addr()?, listener.local_addr()?].map(|address| reachable(address, &others));
        let me = Identity::new(vm, number, &host, &cpu.to_string())?.at(addresses[0].clone());
        let advice = format!("lockstep backup --name {vm} --arbiter {} --primary {}", self.arbiter, addresses[1]);
        let entry = sessions.map(|sessions| {
            let [control, channel] = addresses;
            let process = Process::this(number);
            let (vm, cpu) = (vm.into(), cpu.to_string());
            let program = lockstep_transport::program_version().into();
            Entry { side: Side { vm, host, process, control, channel, cpu, program, ..Side::default() }, sessions }
        });
        let log_settings = LogSettings {
            digest_every_ns: self.digest_interval.saturating_mul(1_000_000),
            file: self.log.clone(),
            scratch: false,
            limit_bytes: self.log_limit.saturating_mul(1 << 20),
        };
        let bytes_per_s = self.transfer_rate.map(|mib| mib.saturating_mul(1 << 20));
        let transfer = source::Settings { bytes_per_s, ..source::Settings::default() };
        let (network, disk) = plugged;
        self.limits.confine(network.as_ref().is_some_and(|port| port.has_offloads()))?;
        let backends = HostBackends { console, network, disk };
        let rejoin = self.rejoin;
        let site = HostConfig {
            me,
            settings,
            log_settings,
            transfer,
            backends,
            control: host_control,
            arbiter,
            listener,
            peers,
            arbiter_uri: self.arbiter.clone(),
            new_log: None,
            rejoin,
        };
        Ok((site, control, Listing { entry, advice, http: self.http.clone() }))
    }
}

/// Serves the console while `machine` runs, and until the clients have received the released output.
///
/// The machine's driver is a task of its own. Otherwise each wake-up would cost two more system calls, because the
/// runtime blocks on this future.
async fn serve<T: Send + 'static>(
    control: Listener,
    console: Arc<ConsoleBuffer>,
    host_control: Arc<HostControl>,
    machine: impl Future<Output = T> + Send + 'static,
) -> anyhow::Result<T> {
    let signals = Signals::catch()?;
    let (over, stop) = tokio::sync::oneshot::channel::<()>();
    let serve = task::spawn(server::serve(control, console, host_control.clone(), async {
        let _ = stop.await;
    }));
    let waits = task::spawn(wait::print_waits(host_control.waits_for()));
    let interrupts = task::spawn(stop_on_signal(signals, host_control));
    let result = task::spawn(machine).await.context("the driver of the pair panicked");
    waits.abort();
    interrupts.abort();
    drop(over);
    let _ = serve.await;
    result
}

/// The exit status after the machine has ended.
fn exit_status(outcome: &Outcome) -> ExitCode {
    match outcome {
        Outcome::Ended(reason) => super::guest_status(reason),
        Outcome::Stopped(StopReason::Operator | StopReason::Ended) => ExitCode::SUCCESS,
        Outcome::Stopped(StopReason::Diverged { .. }) => ExitCode::from(super::DIVERGED),
        Outcome::Stopped(
            StopReason::Lost { .. } | StopReason::Fenced { .. } | StopReason::Refused(_) | StopReason::Mismatch(_),
        ) => ExitCode::from(super::FAILED),
    }
}

/// Writes the reason for the end to `file`, if there is one.
pub(super) fn with_exit_report(
    file: Option<PathBuf>,
    end: anyhow::Result<(ExitReport, ExitCode)>,
) -> anyhow::Result<ExitCode> {
    let report = match &end {
        Ok((report, _)) => report.clone(),
        Err(error) => ExitReport::failure(format!("{error:#}")),
    };
    if let Some(file) = file
        && let Err(error) = report.write(&file)
    {
        // This error does not change the result.
        note!("cannot write {} (--outcome): {error}", file.display());
    }
    end.map(|(_, status)| status)
}

/// Runs the primary.
pub fn run_primary(args: PrimaryArgs) -> anyhow::Result<ExitCode> {
    with_exit_report(args.pair.outcome.clone(), primary(args))
}

fn primary(args: PrimaryArgs) -> anyhow::Result<(ExitReport, ExitCode)> {
    args.pair.begin(args.machine.disk.as_ref())?;
    let mut settings = Settings {
        start_alone: args.start_alone,
        method: args.protect,
        machine_log: args.log_quorum.map(|_| args.release.release_on()),
        ..args.times.settings()?
    };
    let disk = open_disk(&args.machine.disk, Owner::Pair(&args.machine.name), Some(&args.pair.arbiter))?;
    let boot = args.machine.boot(&disk)?;
    protection::check(args.protect, settings.machine_log, args.machine.disk.as_ref())?;
    if args.pair.rejoin && args.peer.is_empty() {
        bail!("--rejoin needs --peer, the address of the other host's logging channel");
    }
    channel_runtime()?.block_on(async {
        let cpu = cpuid::CpuKind::of(&boot.cpuid);
        let name = &args.machine.name;
        let plugged = (args.machine.port()?, disk);
        let opened = args.pair.open_arbiter(name)?;
        let register = opened.0.read(name).context("cannot ask the arbiter for the VM's generation")?;
        let held = register.as_ref().map_or(0, |claim| claim.generation);
        match (&register, args.only_after) {
            (Some(claim), None) if !args.replace && !args.pair.rejoin => {
                refuse_if_it_runs(name, &args.pair.host()?, claim).await?;
            }
            (Some(claim), Some(wanted)) if wanted != held => bail!(
                "not booting `{name}`: {} has run it since (generation {held}, expected {wanted})",
                claim.host_name
            ),
            (None, Some(wanted)) if wanted != held => {
                bail!("not booting `{name}`: its register is lost (it held generation {wanted}, and holds none now)")
            }
            // If there is no register, the VM has never run, or the arbiter's storage is not mounted.
            (None, _) => {
                if let Some(peer) = &args.pair.peer_control
                    && let Ok(status) = request::status(peer, RUNS_PATIENCE).await
                    && has_it(&status, name)
                {
                    bail!(
                        "`{name}` runs on {} ({peer}), but {} has no register of it: is its storage mounted here?",
                        status.host,
                        args.pair.arbiter
                    );
                }
            }
            _ => {}
        }
        // The guest starts only if the register has not changed since it was read, because another host may start the
        // VM at the same moment.
        settings.only_after = (!args.replace).then_some(held);
        // A host that comes back as a backup boots nothing.
        let boots = !(args.pair.rejoin && register.is_some());
        let new_log = match args.log_quorum.filter(|_| boots) {
            Some(quorum) => {
                // With --only-after, it is certain that the VM is to boot anew.
                let replace = args.replace || args.only_after.is_some();
                Some(quorum.new_log(name, &args.pair.arbiter, replace).await?)
            }
            None => None,
        };
        let ends = (args.channel.as_str(), args.peer.clone());
        let (mut site, control, mut listing) = args.pair.site(name, opened, &cpu, settings, plugged, ends).await?;
        site.new_log = new_log;
        if let Some(entry) = &mut listing.entry {
            entry.side.memory_mib = Some(boot.memory_bytes >> 20);
        }
        let (channel, console) = (site.listener.local_addr()?, control.local_addr()?);
        if let Some(disk) = site.backends.disk.as_ref().filter(|_| register.is_none() || !args.pair.rejoin) {
            disk.check_generation(register.as_ref().map(|claim| claim.generation))?;
        }
        let start = match register {
            Some(claim) if args.pair.rejoin => {
                note!(
                    "`{name}` was last run by {} (generation {}): waiting for {} as a backup; console {console} (to \
                     boot the guest anew, start without --rejoin)",
                    claim.host_name,
                    claim.generation,
                    args.peer.join(" or ")
                );
                Start::Backup
            }
            _ => {
                note!("primary of `{name}`; logging channel {channel}, console {console}");
                Start::Primary(Box::new(boot))
            }
        };
        run_side(site, control, start, listing).await
    })
}

/// Runs one host of a pair until the end.
pub(super) async fn run_side(
    site: HostConfig,
    control: Listener,
    start: Start,
    Listing { entry, advice, http }: Listing,
) -> anyhow::Result<(ExitReport, ExitCode)> {
    let (console, host_control) = (site.backends.console.clone(), site.control.clone());
    let (over, stop) = tokio::sync::oneshot::channel();
    let vm = site.me.vm().to_owned();
    let history = site.arbiter.events(&vm)?;
    http.serve_machine(control.local_addr()?.to_string(), Some((vm.clone(), history.clone()))).await?;
    let printing = task::spawn(events::print_events(host_control.events(), vm, advice, history, stop));
    let listed = entry.map(|entry| Listed::start(entry, &host_control));
    let end = serve(control, console, host_control, pair::run(site, start)).await;
    drop::<tokio::sync::oneshot::Sender<()>>(over);
    let _ = printing.await;
    if let Some(listed) = listed {
        listed.end().await;
    }
    let end = end??;
    note!("{}", end.report.summary());
    if let (Some(_), Some(log)) = (&end.divergence, &end.log) {
        note!("the log was kept: lockstep replay {}", log.display());
    }
    Ok((end.report, exit_status(&end.outcome)))
}

/// Runs the backup.
pub fn run_backup(args: BackupArgs) -> anyhow::Result<ExitCode> {
    with_exit_report(args.pair.outcome.clone(), backup(args))
}

fn backup(args: BackupArgs) -> anyhow::Result<(ExitReport, ExitCode)> {
    args.pair.begin(args.disk.as_ref())?;
    args.root.as_deref().map(root_image::open).transpose()?;
    let cpu = cpuid::CpuKind::of(&cpuid::template(&vcpu::host_cpuid()?));
    channel_runtime()?.block_on(async {
        let disk = open_disk(&args.disk, Owner::Pair(&args.name), Some(&args.pair.arbiter))?;
        let plugged = (plug_in(&args.net, &args.pcap)?, disk);
        let ends = (args.channel.as_str(), args.primary.clone());
        let opened = args.pair.open_arbiter(&args.name)?;
        let (mut site, control, listing) =
            args.pair.site(&args.name, opened, &cpu, Settings::default(), plugged, ends).await?;
        // A divergence can be examined only with the log that shows it. Without --log, the log is written to a
        // temporary file, which is kept only after a divergence.
        if site.log_settings.file.is_none() {
            let scratch = scratch_log(&std::env::temp_dir(), &args.name, std::process::id());
            (site.log_settings.file, site.log_settings.scratch) = (Some(scratch), true);
        }
        note!(
            "backup of `{}`; primary {}, logging channel {}, console {}",
            args.name,
            args.primary.join(" or "),
            site.listener.local_addr()?,
            control.local_addr()?
        );
        run_side(site, control, Start::Backup, listing).await
    })
}

/// The runtime of the thread that serves the logging channel, the console and the timers.
pub(super) fn channel_runtime() -> anyhow::Result<Runtime> {
    if !set_realtime_priority() {
        tracing::debug!("no real-time priority for the channel thread (CAP_SYS_NICE)");
    }
    crate::process::runtime()
}
