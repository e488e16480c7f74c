//! Runs one replica of a pair, for `lockstep primary`, `backup` and `restore`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, bail};
use lockstep_agent::process_table::MANAGED_VARIABLE;
use lockstep_agent::replica_signals::ManagedReplica;
use lockstep_arbiter::Opened;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::local_system::process::Process;
use lockstep_cluster::records::Replica;
use lockstep_cluster::records::replica_entry::{Entry, Listed, reachable};
use lockstep_hypervisor::console::buffer::ConsoleBuffer;
use lockstep_hypervisor::console::server;
use lockstep_hypervisor::console::stored::{self, Storing};
use lockstep_hypervisor::disk::port::DiskPort;
use lockstep_hypervisor::disk::spec::DiskSpec;
use lockstep_hypervisor::host::backends::HostBackends;
use lockstep_hypervisor::host::control::HostControl;
use lockstep_hypervisor::host::exit_report::ExitReport;
use lockstep_hypervisor::host::limits::Writes;
use lockstep_hypervisor::host::pair::{self, HostConfig, Start};
use lockstep_hypervisor::host::{LogSettings, Outcome};
use lockstep_hypervisor::migration::source;
use lockstep_hypervisor::net::port::Port;
use lockstep_hypervisor::output::{messages, wait};
use lockstep_hypervisor::process::{Signals, stop_on_signal};
use lockstep_hypervisor::status::Role;
use lockstep_machine::machine::cpuid;
use lockstep_machine::machine::snapshot::RootImageId;
use lockstep_os::priority::set_realtime_priority;
use lockstep_os::task::{self, Runtime};
use lockstep_replication::phase::Phase;
use lockstep_replication::{Identity, Settings, StopReason};
use lockstep_spec::address::Address;
use lockstep_transport::features::{Feature, Features};
use lockstep_transport::{Listener, Service};

use crate::cli::args::http::HttpArgs;
use crate::cli::args::keep::{self, KeepArgs, Keeping};
use crate::cli::args::listen::listen;
use crate::cli::args::pair::PairArgs;
use crate::cli::events;

/// Output that a host keeps for clients that reconnect, in bytes.
const HISTORY_BYTES: usize = 4 << 20;
const NET_OPTION: &str = " --net SPEC";

/// What is published about a replica.
pub(in crate::cli) struct Listing {
    /// Its entry in the cluster's list, if there is a list.
    pub entry: Option<Entry>,
    /// The command that would start a standby for the VM when it runs here.
    advice: String,
    /// Its web page.
    http: HttpArgs,
}

impl Listing {
    /// A standby needs the guest's address on the LAN, which implies its link.
    pub(in crate::cli) fn has_address(&mut self, address: Option<&Address>) {
        if let Some(address) = address {
            self.advice = self.advice.replace(NET_OPTION, &format!(" --address {address}"));
        }
    }

    /// Tells agents which root image a standby of this replica needs.
    pub(in crate::cli) fn has_image(&mut self, image: Option<RootImageId>) {
        self.entry.iter_mut().for_each(|entry| entry.replica.image = image.map(lockstep_cluster::files::images::id_of));
    }
}

impl PairArgs {
    /// The name of this host.
    pub(in crate::cli) fn host(&self) -> anyhow::Result<String> {
        match &self.host {
            Some(name) => Ok(name.clone()),
            None => Ok(nix::unistd::gethostname()?.to_string_lossy().into_owned()),
        }
    }

    /// Opens the arbiter for the VM `vm`.
    pub(in crate::cli) fn open_arbiter(&self, vm: &str) -> anyhow::Result<Opened> {
        if !lockstep_arbiter::is_name(vm) || vm.contains('/') {
            bail!("the VM's name must be 1 to {} bytes long, without `/`", lockstep_arbiter::MAX_NAME);
        }
        lockstep_arbiter::open(&self.arbiter)
            .with_context(|| format!("{} cannot serve as arbiter (--arbiter)", self.arbiter))
    }

    /// Begins to limit the process, and returns what it keeps of the run of `vm`. Call this before it starts a thread.
    pub(in crate::cli) fn begin(
        &self,
        disk: Option<&DiskSpec>,
        keep: &KeepArgs,
        vm: &str,
    ) -> anyhow::Result<Option<Keeping>> {
        let keeping = keep.prepare(vm, &self.limits)?;
        let recordings = keeping.as_ref().map(Keeping::directory);
        let files = [&self.log, &self.outcome].into_iter().flatten().map(PathBuf::as_path).collect();
        self.limits.begin(Writes { disk, arbiter: Some(&self.arbiter), files, recordings })?;
        Ok(keeping)
    }

    /// Prepares everything but the machine: the parameters of the drivers, and the console's listener. Then the process
    /// gives up the rights that it needed for this.
    pub(in crate::cli) async fn host_config(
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
        let me = Identity::new(vm, number, &host, &cpu.to_string())?.knowing_early_writes().at(addresses[0].clone());
        let me = me.allowing_other_cpu(self.allow_other_cpu);
        let mut advice = format!("lockstep backup --name {vm} --arbiter {} --primary {}", self.arbiter, addresses[1]);
        // The other host may have other names for them.
        advice.extend(plugged.0.as_ref().map(|_| NET_OPTION));
        advice.extend(plugged.1.as_ref().map(|_| " --disk SPEC"));
        if let (Some(port), Some(sessions)) = (&plugged.0, &sessions) {
            port.set_directory(lockstep_operations::networks::directory(vm, sessions.clone()));
            #[cfg(feature = "cluster")]
            port.set_docker_api(lockstep_docker::api::server(vm, sessions.clone()));
        }
        let entry = sessions.map(|sessions| {
            let [control, channel] = addresses;
            // Agents compare it with the number in the register.
            let process = Process::this(me.host());
            let (vm, cpu) = (vm.into(), cpu.to_string());
            let program = lockstep_transport::program_version().into();
            let features = Features::from(Feature::OF_REPLICAS).to_string();
            Entry {
                replica: Replica { vm, host, process, control, channel, cpu, program, features, ..Replica::default() },
                sessions,
            }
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
        self.limits.confine(network.as_ref().is_some_and(|port| port.has_tap()))?;
        messages::write_in_background();
        let backends = HostBackends { console, network, disk };
        let rejoin = self.rejoin;
        let config = HostConfig {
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
        Ok((config, control, Listing { entry, advice, http: self.http.clone() }))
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
    sessions: Option<Arc<Sessions>>,
    machine: impl Future<Output = T> + Send + 'static,
) -> anyhow::Result<T> {
    let signals = Signals::catch()?;
    let managed =
        ManagedReplica { control: host_control.clone(), console: control.local_addr()?.to_string(), sessions };
    let (over, stop) = tokio::sync::oneshot::channel::<()>();
    let serve = task::spawn(server::serve(control, console, host_control.clone(), async {
        let _ = stop.await;
    }));
    let waits = task::spawn(wait::print_waits(host_control.waits_for()));
    let interrupts = match std::env::var_os(MANAGED_VARIABLE) {
        Some(_) => task::spawn(managed.follow(signals)),
        None => task::spawn(stop_on_signal(signals, host_control)),
    };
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
        Outcome::Ended(reason) => crate::cli::guest_status(reason),
        Outcome::Stopped(StopReason::Operator | StopReason::Ended) => ExitCode::SUCCESS,
        Outcome::Stopped(StopReason::Diverged { .. }) => ExitCode::from(crate::cli::DIVERGED),
        Outcome::Stopped(
            StopReason::Lost { .. } | StopReason::Fenced { .. } | StopReason::Refused(_) | StopReason::Mismatch(_),
        ) => ExitCode::from(crate::cli::FAILED),
    }
}

/// Writes the reason for the end to `file`, if there is one.
pub(in crate::cli) fn with_exit_report(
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

/// Runs one host of a pair until the end.
pub(in crate::cli) async fn run_replica(
    config: HostConfig,
    control: Listener,
    start: Start,
    Listing { entry, advice, http }: Listing,
    keeping: Option<Keeping>,
) -> anyhow::Result<(ExitReport, ExitCode)> {
    let (console, host_control) = (config.backends.console.clone(), config.control.clone());
    keeping.inspect(|keeping| keeping.start(&host_control));
    // The protocol reports only later. Until then, the host must not seem to run the VM.
    host_control.update(|status| {
        (status.role, status.state) = match start {
            Start::Primary(_) => (Role::Waiting, Phase::Waiting),
            Start::Backup => (Role::Backup, Phase::Connecting),
            Start::MachineLog => (Role::Backup, Phase::Loading),
        }
    });
    let (over, stop) = tokio::sync::oneshot::channel();
    let vm = config.me.vm().to_owned();
    let history = config.arbiter.events(&vm)?;
    http.serve_machine(control.local_addr()?.to_string(), Some((vm.clone(), history.clone()))).await?;
    let printing = task::spawn(events::print_events(host_control.events(), vm, advice, history, stop));
    let sessions = entry.as_ref().map(|entry| entry.sessions.clone());
    let listed = entry.map(|entry| Listed::start(entry, &host_control));
    let directory = std::env::var_os(stored::DIRECTORY_VARIABLE);
    let storing = directory.map(|directory| Storing::start(console.clone(), directory.into())).transpose()?;
    let end = serve(control, console, host_control.clone(), sessions, pair::run(config, start)).await;
    if let Some(storing) = storing {
        let has_ended = matches!(&end, Ok(Ok(end)) if end.report.ended);
        tokio::task::spawn_blocking(move || storing.finish(has_ended)).await?;
    }
    keep::finish(&host_control).await;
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

/// The runtime of the thread that serves the logging channel, the console and the timers.
pub(in crate::cli) fn channel_runtime() -> anyhow::Result<Runtime> {
    if !set_realtime_priority() {
        tracing::debug!("no real-time priority for the channel thread (CAP_SYS_NICE)");
    }
    lockstep_hypervisor::process::runtime()
}
