//! Runs a guest on this host without a standby, with its console on this terminal.

use std::io::{IsTerminal, stderr, stdin, stdout};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context;
use lockstep_hypervisor::console::buffer::ConsoleBuffer;
use lockstep_hypervisor::console::client::Client;
use lockstep_hypervisor::console::server;
use lockstep_hypervisor::console::stored::Storing;
use lockstep_hypervisor::disk::open::Owner;
use lockstep_hypervisor::disk::port::DiskPort;
use lockstep_hypervisor::execution::recorder::{Log, NoLog};
use lockstep_hypervisor::host::backends::HostBackends;
use lockstep_hypervisor::host::control::HostControl;
use lockstep_hypervisor::host::limits::Writes;
use lockstep_hypervisor::host::solo::{self, From, SoloEnd};
use lockstep_hypervisor::migration::snapshot;
use lockstep_hypervisor::process::{Signals, power_off_on_signal};
use lockstep_hypervisor::status::Role;
use lockstep_machine::any::AnyMachine;
use lockstep_machine::log::file::LogReader;
use lockstep_machine::machine::interface::EndReason;
use lockstep_machine::machine::{Tracking, root_image};
use lockstep_operations::networks::local;
use lockstep_operations::networks::local::Joined;
use lockstep_operations::volumes;
use lockstep_os::priority::set_realtime_priority;
use lockstep_os::task;
use lockstep_spec::boot::Unkept;
use lockstep_spec::card::Card;
use lockstep_spec::disk::Disk;
use lockstep_spec::launch::{BootedBy, Launch};
use lockstep_transport::Service;

use super::background;
use super::devices::{disk_of, open_disk, open_port_of};
use crate::boot::boot;
use crate::cli::args::keep::{self, Keeping};
use crate::cli::args::launch::{DEFAULT_NAME, LaunchArgs};
use crate::cli::args::limits::LimitArgs;
use crate::cli::args::listen::listen;
use crate::cli::args::solo::{DockerArgs, SoloArgs};

const HISTORY_BYTES: usize = 4 << 20;

/// A VM that this process runs alone.
pub(in crate::cli) struct Vm {
    pub name: String,
    pub launch: Launch,
    /// The file for its card's packets.
    pub pcap: Option<PathBuf>,
    /// What boots, for lists.
    image: Option<String>,
    /// Whether `--network` names networks. A card of `--net` that claims to be a member joins none.
    joins_networks: bool,
}

impl Vm {
    /// One that is in no network between VMs.
    pub fn new(name: &str, launch: Launch) -> Self {
        Vm { name: name.into(), launch, pcap: None, image: None, joins_networks: false }
    }

    /// The VM that these options ask for. `from`: the snapshot from which it goes on.
    pub fn of(args: &LaunchArgs, from: &Option<PathBuf>) -> anyhow::Result<Self> {
        let launch = if from.is_some() { args.launch_of_snapshot() } else { args.launch() }?;
        let (pcap, image) = (args.pcap.clone(), args.image_name());
        Ok(Vm { pcap, image, joins_networks: args.networks.is_member(), ..Vm::new(&args.name, launch) })
    }

    pub fn open_disk(&self) -> anyhow::Result<Option<Arc<DiskPort>>> {
        open_disk(disk_of(&self.launch), &self.launch.options.program.mounts()?.named, Owner::Alone(&self.name), None)
    }

    /// Joins its networks on this host. Call this in the process that runs the guest.
    fn join_networks(&mut self) -> anyhow::Result<Option<Joined>> {
        let membership = self.launch.card.as_ref().and_then(Card::membership);
        let Some(membership) = membership.filter(|_| self.joins_networks) else { return Ok(None) };
        // Several VMs may have the default name, but a member needs one of its own.
        let others = (2..).take_while(|_| self.name == DEFAULT_NAME).map(|number| format!("{DEFAULT_NAME}-{number}"));
        let names = [self.name.clone()].into_iter().chain(others);
        let joined = local::Local::open()?.join(names, membership.networks.clone())?;
        (self.name, self.launch.card) = (joined.vm().into(), Some(Card::member(joined.membership.clone())));
        Ok(Some(joined))
    }
}

impl SoloArgs {
    /// Checks the VM, creates its volumes as files of this host, goes into the background if that is asked for, and
    /// begins to limit the process. Call this before it starts a thread.
    pub(in crate::cli) fn begin(&mut self, vm: &mut Vm) -> anyhow::Result<()> {
        vm.launch.refuse_for_stock("--keep-last", self.keep.is_given())?;
        vm.launch.check(BootedBy::ThisProcess)?;
        if vm.launch.disk.is_none() {
            vm.launch.disk = volumes::Local::provide(&vm.launch.options.program.mounts()?.named)?.map(Disk::of_volumes);
        }
        if self.docker.detach {
            self.detached = true;
            background::enter(!self.docker.rm, self.limits.user_id())?;
        }
        self.docker.joined = Arc::new(Mutex::new(vm.join_networks()?));
        self.keeping = self.keep.prepare(&vm.name, &self.limits)?;
        let recordings = self.keeping.as_ref().map(Keeping::directory);
        let any_segment = background::output_directory().map(|directory| directory.join("segment"));
        let files = Vec::from_iter(any_segment.as_deref());
        self.limits.begin(Writes { disk: disk_of(&vm.launch), recordings, files, ..Writes::default() })
    }
}

/// The end of a machine, and the result of its console on this terminal.
pub(in crate::cli) struct Ran<L> {
    pub(in crate::cli) end: SoloEnd<L>,
    pub(in crate::cli) console: anyhow::Result<()>,
}

/// Runs the machine of a snapshot with the name and the network of `vm`.
pub(in crate::cli) fn run_copy(snapshot: &Path, vm: &Vm, control: &str, limits: LimitArgs) -> anyhow::Result<ExitCode> {
    let (docker, overwrite, http, keep, keeping) = Default::default();
    let solo = SoloArgs { control: control.into(), detached: false, docker, overwrite, http, keep, limits, keeping };
    let (machine, state) = snapshot::restore(&mut LogReader::open(snapshot)?, Tracking::Off)?;
    let from = From { state, snapshots: None };
    let ran = with_console(machine.into(), &vm.name, from, |_: &mut From| Ok(NoLog), u64::MAX, None, vm, &solo)?;
    ran.console?;
    Ok(status(&ran.end.reason))
}

/// The setting that tells a Linux program's kernel which of this process's standard streams are terminals.
fn terminals(solo: &SoloArgs) -> String {
    // A detached program has a terminal as its input if `lockstep console` is to type into it.
    let DockerArgs { interactive, tty, .. } = solo.docker;
    let input = stdin().is_terminal() || solo.detached && interactive;
    let streams = [('0', input), ('1', tty || stdout().is_terminal()), ('2', tty || stderr().is_terminal())];
    let digits: String = streams.iter().filter_map(|&(digit, is_terminal)| is_terminal.then_some(digit)).collect();
    format!("terminals={digits} ")
}

/// Boots a machine, or restores it from a snapshot.
pub(in crate::cli) fn begin(
    vm: &Vm,
    from: &Option<PathBuf>,
    disk: &Option<Arc<DiskPort>>,
    tracking: Tracking,
    solo: &SoloArgs,
) -> anyhow::Result<(AnyMachine, From)> {
    let Some(file) = from else {
        let unkept = if solo.docker.rm { Unkept::Accept } else { Unkept::Warn };
        let mut boot = boot(&vm.name, &vm.launch, disk.as_deref(), unkept)?;
        if boot.root.is_some() && (!solo.detached || solo.docker.tty) {
            boot.command_line.insert_str(0, &terminals(solo));
        }
        if boot.root.is_some() && tracking == Tracking::Off {
            boot.command_line.insert_str(0, "unlogged=1 ");
        }
        return Ok((AnyMachine::new(&boot, tracking)?, From::default()));
    };
    vm.launch.check_address_of_copy()?;
    let in_file = || file.display().to_string();
    vm.launch.guest.root_image().map(root_image::open).transpose()?;
    let mut reader = LogReader::open(file)?;
    anyhow::ensure!(
        reader.from_snapshot(),
        "{} is not a snapshot, but a log that starts with the guest's boot",
        file.display()
    );
    let (machine, state) = snapshot::restore(&mut reader, tracking).with_context(in_file)?;
    match (machine.boot().net.is_some(), vm.launch.card.is_some()) {
        (true, false) => {
            anyhow::bail!("the guest in {} has a network card: name a network device with --net", in_file())
        }
        (false, true) => anyhow::bail!("the guest in {} has no network card (--net)", in_file()),
        _ => {}
    }
    match (machine.boot().disk, disk) {
        (Some(config), Some(disk)) => disk.configure(&config)?,
        (Some(_), None) if machine.boot().needs_disk() => {
            anyhow::bail!("the guest in {} has a disk: name its image with --disk", in_file())
        }
        (None, Some(_)) => anyhow::bail!("the guest in {} has no disk (--disk)", in_file()),
        (_, None) => {}
    }
    Ok((machine.into(), From { state, snapshots: None }))
}

pub(in crate::cli) fn status(reason: &Option<EndReason>) -> ExitCode {
    reason.as_ref().map_or(ExitCode::from(crate::cli::FAILED), crate::cli::guest_status)
}

#[allow(clippy::too_many_arguments, reason = "each is a part of one run")]
pub(in crate::cli) fn with_console<L: Log + Send + 'static>(
    machine: AnyMachine,
    name: &str,
    mut from: From,
    log: impl FnOnce(&mut From) -> anyhow::Result<L>,
    digest_every_ns: u64,
    disk: Option<Arc<DiskPort>>,
    vm: &Vm,
    choice: &SoloArgs,
) -> anyhow::Result<Ran<L>> {
    let disk = match (disk, machine.boot().disk) {
        (None, Some(config)) => Some(DiskPort::for_copy(name, &config)?),
        (disk, _) => disk,
    };
    set_realtime_priority();
    let runtime = lockstep_hypervisor::process::runtime()?;
    let end = runtime.block_on(async {
        let signals = Signals::catch()?;
        let listener = listen(&choice.control, "--control", Service::Control).await?;
        let address = listener.local_addr()?.to_string();
        let _announced = lockstep_hypervisor::control::local_vms::announce(name, listener.local_addr()?);
        choice.http.serve_machine(address.clone(), None).await?;
        if let Some(pcap) = &vm.pcap {
            choice.overwrite.check(pcap)?;
        }
        let network = open_port_of(&vm.name, &vm.launch, vm.pcap.as_deref())?;
        let joined = choice.docker.joined.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let (Some(port), Some(joined)) = (&network, joined) {
            port.set_directory(joined.announce(&address).context("cannot join the network")?);
        }
        if let (Some(port), Some(card)) = (&network, machine.boot().net) {
            // With a snapshot, the card is that of the snapshot.
            anyhow::ensure!(
                !card.offloads || port.has_offloads(),
                "the guest's network card has offloads: use a TAP device"
            );
            port.set_mac(card.mac);
        }
        // Creating the log destroys an older one with the same name. So this comes after everything else that can fail.
        let log = log(&mut from)?;
        choice.limits.confine(network.as_ref().is_some_and(|port| port.has_tap()))?;
        if choice.detached {
            note!("`{name}` runs detached; console {address}");
            background::started(name, &address, vm.image.clone());
        }
        let console = Arc::new(ConsoleBuffer::new(name, "this host", HISTORY_BYTES));
        let control = HostControl::new(console.clone(), name, "this host");
        control.update(|status| status.memory_mib = Some(machine.boot().memory_bytes >> 20));
        control.set_image(vm.image.clone());
        let storing = background::output_directory().map(|to| Storing::start(console.clone(), to)).transpose()?;
        choice.keeping.iter().for_each(|keeping| keeping.start(&control));
        let (over, stop) = tokio::sync::oneshot::channel::<()>();
        let serve = task::spawn(server::serve(listener, console.clone(), control.clone(), async {
            let _ = stop.await;
        }));
        let interrupts = task::spawn(power_off_on_signal(signals, control.clone()));
        let client = (!choice.detached).then(|| Client::local(console.clone())).transpose()?.map(|client| {
            let control = control.clone();
            task::spawn(async move {
                let result = crate::cli::console::show_local(client, address).await;
                // An unprotected machine stops when the user leaves its console.
                control.request_stop();
                result
            })
        });
        let backends = HostBackends { console: console.clone(), network, disk };
        let end = solo::run(machine, log, digest_every_ns, backends, control.clone(), from).await;
        if end.is_err() {
            console.not_live(Role::Retired);
        }
        storing.into_iter().for_each(|storing| storing.finish(true));
        interrupts.abort();
        drop(over);
        let _ = serve.await;
        let console = match client {
            // The reader of the last output may be slow, or never come.
            Some(mut client) => {
                let mut signals = Signals::catch()?;
                tokio::select! {
                    shown = &mut client => shown.context("the console's task")?,
                    _ = signals.next() => {
                        client.abort();
                        // This restores the terminal's settings.
                        client.await.unwrap_or(Ok(()))
                    }
                }
            }
            None => Ok(()),
        };
        keep::finish(&control).await;
        Ok(Ran { end: end?, console })
    });
    // A read from the terminal may still be waiting in the background.
    runtime.0.shutdown_background();
    end
}
