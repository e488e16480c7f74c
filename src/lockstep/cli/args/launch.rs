//! Options of all subcommands that boot a guest.

use std::io::IsTerminal;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use clap::error::ErrorKind;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::operations::networks;
use lockstep_cluster::operations::networks::local::Joined;
use lockstep_cluster::operations::volumes::{self, Local};
use lockstep_cluster::spec::boot::{DEFAULT_MIB, check_memory};
use lockstep_cluster::spec::kernel::{address_argument, needs_replay};
use lockstep_cluster::spec::program::Program;
use lockstep_hypervisor::disk::open::Owner;
use lockstep_hypervisor::disk::port::DiskPort;
use lockstep_hypervisor::disk::spec::{DiskSpec, Format, Remote};
use lockstep_hypervisor::net::port::Port;
use lockstep_hypervisor::net::spec::{self, Backend, NetSpec};
use lockstep_hypervisor::net::user;
use lockstep_hypervisor::units;
use lockstep_machine::machine::cpu::Cpu;
use lockstep_machine::machine::snapshot::{Boot, CpuidLeaf};
use lockstep_machine::machine::{Revision, boot, cpuid, memory, vcpu};
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_machine::stock;
use lockstep_replication::Settings;

use super::program::LinuxArgs;
use super::publish::PublishArgs;
use super::pull::PullArgs;
use crate::guest;

const DEFAULT_NAME: &str = "lockstep";

/// The times of a pair.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct TimeArgs {
    /// Time between two heartbeats, in milliseconds
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = 20)]
    heartbeat: u64,
    /// Silence after which the other host is suspected to have failed, in milliseconds
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = 200)]
    timeout: u64,
    /// How far the backup may be behind before the guest is slowed down, in milliseconds
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = 100)]
    lag_limit: u64,
}

impl TimeArgs {
    /// The protocol's parameters with these times.
    pub fn settings(&self) -> anyhow::Result<Settings> {
        let [heartbeat_ns, timeout_ns, lag_limit_ns] =
            [self.heartbeat, self.timeout, self.lag_limit].map(|ms| ms.saturating_mul(1_000_000));
        if !Settings::times_are_sane(heartbeat_ns, timeout_ns) {
            bail!("--timeout must be at least twice --heartbeat, and both above 0");
        }
        Ok(Settings { heartbeat_ns, timeout_ns, lag_limit_ns, ..Settings::default() })
    }
}

/// The guest and its machine.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct MachineArgs {
    /// The guest: the name of an application in the built-in image, or the path of an ELF image with a PVH entry point
    ///
    /// `lockstep run --guest list` shows all applications, such as shell, mix, compute and idle. Without --guest, the
    /// guest is the Linux program after `--`; without a program, the built-in shell.
    #[arg(long, value_name = "NAME|FILE")]
    pub guest: Option<String>,
    #[command(flatten)]
    #[allow(missing_docs, reason = "clap would take it for the help of the whole command")]
    pub linux: LinuxArgs,
    #[command(flatten)]
    #[allow(missing_docs, reason = "clap would take it for the help of the whole command")]
    pub image: PullArgs,
    /// Memory of the guest, in MiB; by default 64, or 1024 for a Linux program or --kernel
    #[arg(short, long, value_name = "MIB", value_parser = units::mebibytes)]
    pub memory: Option<u64>,
    /// The guest's instruction sets: x86-64, x86-64-v2 or x86-64-v3, each with any of +aes, +pclmul and +sha; by default
    /// all that this host has
    ///
    /// Every host that is to run or replay the guest needs them.
    #[arg(long, value_name = "LEVEL")]
    pub cpu: Option<Cpu>,
    /// Boot a guest that hosts of release 0.2 can run too. It has only x86-64, and is never preempted
    #[arg(long, conflicts_with_all = ["cpu", "kernel"])]
    pub previous_machine: bool,
    /// Name of the VM. Both hosts of a pair and the arbiter identify the VM by it
    #[arg(long, default_value = DEFAULT_NAME)]
    pub name: String,
    // Before `net`, whose value clap removes when it fills that field.
    #[command(flatten)]
    #[allow(missing_docs, reason = "clap would take it for the help of the whole command")]
    pub name_servers: NameServers,
    /// A network card for the guest: `user`, `tap=NAME` or `socket=PATH`, then optional settings, separated by commas
    ///
    /// `user`: the guest's connections become sockets of this host, and clients reach it through --publish. This needs
    /// no privileges.
    ///
    /// `tap=NAME`: connect it to this TAP device.
    ///
    /// `socket=PATH`: connect it to this stream socket, for example of `passt` or of QEMU's `-netdev stream`.
    ///
    /// `mac=52:54:00:…`: the Ethernet address of the card; by default derived from the VM's name.
    ///
    /// `ip=10.9.0.2/24`: the guest's address; by default the guest uses DHCP.
    ///
    /// `gw=10.9.0.1`: the guest's gateway.
    ///
    /// `dns=10.9.0.1`: a name server for a Linux program; may be repeated. By default those that DHCP names.
    ///
    /// `mtu=1450`: the longest IP packet, in bytes; by default that of the TAP device.
    ///
    /// `offload=off`: no checksum and segmentation offloads. A backup can then use a socket although its primary uses a
    /// TAP device.
    #[arg(long, value_name = "SPEC")]
    pub net: Option<NetSpec>,
    #[command(flatten)]
    #[allow(missing_docs, reason = "clap would take it for the help of the whole command")]
    pub publish: PublishArgs,
    /// Also write the packets that the guest's network card sends and receives on this host to this file, for Wireshark
    /// (pcap)
    #[arg(long, value_name = "FILE", requires = "net")]
    pub pcap: Option<PathBuf>,
    /// A disk for the guest: an image file, a block device, `chain://VOLUME` or `nbd://HOST/EXPORT`, then optional
    /// settings, separated by commas
    ///
    /// `chain://VOLUME`: a volume of storage nodes (see `lockstep volume`). It needs no settings.
    ///
    /// `nbd://HOST[:PORT]/EXPORT`: an export of an NBD server that both hosts reach. It needs `stamp=FILE`, for example
    /// `--disk nbd://10.0.0.9/vm1,stamp=/shared/vm1`.
    ///
    /// `also=FILE`: another image behind the first one; may be given several times. A Linux program has a file system
    /// on each image.
    ///
    /// `mode=shared`: one image that both hosts reach (the default). `mode=separate`: each host has its own image.
    ///
    /// `reads=backup`: the backup reads from the disk itself what the guest reads, instead of getting it through the
    /// log.
    ///
    /// `ro`: the guest cannot write to the disk.
    ///
    /// `cache=none`: when the guest is told that a write is done, the write is on the storage. Shared images on two
    /// hosts need this, and it is their default. `cache=writeback`: the write may still be in this host's memory.
    ///
    /// `format=raw` (the default) or `format=qcow2`. `format=volumes`: the disk that `-v NAME:DIR` makes.
    ///
    /// `stamp=FILE`: where the image's metadata (stamp) is, by which lockstep finds out whether the image is up to
    /// date; by default FILE.lockstep beside the image.
    ///
    /// `force`: use the image even if its metadata says that it is the wrong one.
    #[arg(long, value_name = "SPEC")]
    pub disk: Option<DiskSpec>,
    /// A Linux program of this host (or of the image, with --root) and its arguments. With --kernel or --guest, the
    /// kernel's command line; `hz=1000` sets the timer frequency of the built-in one
    #[arg(last = true, value_name = "PROGRAM|ARG")]
    pub arguments: Vec<String>,
}

/// The name servers in `--net`; if there are none, a Linux guest has those of DHCP or of its image.
#[derive(Clone, Debug, Default)]
pub struct NameServers(pub Vec<IpAddr>);

impl clap::FromArgMatches for NameServers {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        let text = matches.get_raw("net").and_then(|mut values| values.next()?.to_str()).unwrap_or_default();
        spec::name_servers(text).map(NameServers).map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, error))
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for NameServers {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

impl MachineArgs {
    /// Reads the files of `--env-file`, and replaces an IMAGE by its root image, which it pulls if need be. Call this
    /// first.
    pub fn resolve(&mut self) -> anyhow::Result<()> {
        self.linux.start.read_env_files(&mut self.linux.env)?;
        self.program()?.check_kind()?;
        if let Some((_, root)) = self.image.get()? {
            (self.linux.root, self.linux.start.container) = (Some(root), true);
            if self.image.is_offline() {
                ensure!(self.publish.publish.is_empty(), "--publish needs a network: omit `--network none`");
            } else {
                self.net.get_or_insert_with(NetSpec::user);
            }
        }
        if self.image.networks.is_bridge() {
            self.net.get_or_insert_with(NetSpec::user);
        }
        self.linux.start.name_after(&self.name);
        Ok(())
    }

    fn program(&self) -> anyhow::Result<Program> {
        Ok(self.image.extras.added_to(self.linux.program()?))
    }

    /// Refuses an option that needs replay, if it `is_given` for a stock kernel.
    pub(in crate::cli) fn refuse_for_kernel(&self, option: &str, is_given: bool) -> anyhow::Result<()> {
        if is_given && self.image.extras.kernel.is_some() { Err(needs_replay(option)) } else { Ok(()) }
    }

    /// Joins the networks of `--network` on this host. Call this in the process that runs the guest.
    pub(in crate::cli) fn join_local_networks(&mut self) -> anyhow::Result<Option<Joined>> {
        let networks = self.image.networks.networks()?;
        if networks.is_empty() {
            return Ok(None);
        }
        // Several VMs may have the default name, but a member needs one of its own.
        let others = (2..).take_while(|_| self.name == DEFAULT_NAME).map(|number| format!("{DEFAULT_NAME}-{number}"));
        let joined = networks::local::Local::open()?.join([self.name.clone()].into_iter().chain(others), networks)?;
        (self.name, self.net) = (joined.vm().into(), Some(NetSpec::member(&joined.membership)));
        Ok(Some(joined))
    }

    /// The chosen guest, or the default one.
    fn guest(&self) -> &str {
        self.guest.as_deref().unwrap_or("shell")
    }

    /// Makes the named volumes of `-v` the guest's disk: files on this host, which are created as needed.
    pub(crate) fn use_local_volumes(&mut self) -> anyhow::Result<()> {
        if self.check_volumes()? {
            self.disk = Local::provide(&self.linux.mounts()?.named)?;
        }
        Ok(())
    }

    /// The same with volumes of storage nodes. Returns whether they may have to be created.
    pub(crate) fn use_replicated_volumes(&mut self) -> anyhow::Result<bool> {
        let lacks_disk = self.check_volumes()?;
        if lacks_disk {
            self.disk = volumes::replicated_disk(&self.linux.mounts()?.named).map(|disk| disk.parse()).transpose()?;
        }
        Ok(lacks_disk)
    }

    /// Whether there are named volumes and no disk for them. An agent names both, and so creates no volume.
    fn check_volumes(&self) -> anyhow::Result<bool> {
        let named = self.linux.mounts()?.named.len();
        let Some(disk) = &self.disk else { return Ok(named > 0) };
        let slots = if disk.format == Some(Format::Volumes) { 1 + disk.also.len() } else { 0 };
        ensure!(slots > 0 || named == 0, "--disk and --volume NAME:DIR exclude each other: the volumes are the disk");
        ensure!(slots == named, "the disk has {slots} volumes (format=volumes): give --volume NAME:DIR for each");
        Ok(false)
    }

    /// The boot data for these options, on this host's CPU. `disk`: the guest's disk.
    pub fn boot(&self, disk: &Option<Arc<DiskPort>>) -> anyhow::Result<Boot> {
        if self.image.extras.kernel.is_some() {
            return self.boot_kernel(disk);
        }
        // A file may have the name of a guest that is gone.
        if guest::find(self.guest()).is_some() || !Path::new(self.guest()).is_file() {
            guest::check_not_removed(self.guest(), &self.arguments)?;
        }
        let net = self.network();
        self.publish.check(net.as_ref())?;
        let mut addresses = net.as_ref().map(NetSpec::arguments).unwrap_or_default();
        addresses.extend(self.name_servers.0.iter().map(|server| format!(" dns={server}")));
        let arguments = self.arguments.join(" ") + &addresses;
        let linux = self.linux.boot_with(
            &self.image.extras,
            self.guest.as_deref(),
            &self.arguments,
            disk.as_ref().map_or(&[], |disk| disk.parts()),
        )?;
        let root = linux.as_ref().map(|linux| linux.root);
        if self.name_servers.0.is_empty() && net.as_ref().is_some_and(|net| net.backend == Backend::User) {
            addresses.extend(user::NAME_SERVERS.map(|server| format!(" dns={server}")));
        }
        if net.as_ref().is_some_and(NetSpec::is_member) {
            ensure!(root.is_some(), "--network is for a Linux program");
            addresses += &user::search_domains();
        }
        let memory_mib = self.memory.unwrap_or(if root.is_some() { 1024 } else { 64 });
        if root.is_some() {
            check_memory(memory_mib)?;
        }
        let (image, command_line) = match (&linux, guest::find(self.guest())) {
            (Some(linux), app) => {
                let kernel = if app.is_some() { guest::LINUX.to_vec() } else { self.read_image()? };
                // Other kernels, and the previous machine, may have no streams, and take Ctrl-D as the end of the input.
                let has_streams = app.is_some() && !self.previous_machine;
                let eof = if has_streams && !std::io::stdin().is_terminal() { " eof=1" } else { "" };
                if !has_streams && linux.command_line.split(' ').any(|word| word.starts_with("health_times=")) {
                    note!("warning: another kernel or the previous machine does not report the health check");
                }
                let exec = if has_streams { " exec=1" } else { "" };
                (kernel, format!("hz=100{addresses}{eof}{exec} {}", linux.command_line))
            }
            (None, Some(app)) => (guest::IMAGE.to_vec(), format!("{} {arguments}", app.name).trim_end().to_string()),
            (None, None) => (self.read_image()?, arguments),
        };
        if command_line.len() > boot::MAX_COMMAND_LINE {
            bail!("the guest's arguments are {} bytes long (at most {})", command_line.len(), boot::MAX_COMMAND_LINE);
        }
        if let Some(app) = guest::find(self.guest()).filter(|_| root.is_none()) {
            app.check(&self.arguments)?;
        }
        let boot = Boot {
            name: self.name.clone(),
            memory_bytes: memory_mib.saturating_mul(1 << 20),
            command_line,
            boot_time_ns: wall_clock_ns(),
            net: net.map(|net| net.card(&self.name)),
            disk: disk.as_ref().map(|disk| disk.config()),
            root,
            cpuid: self.processor()?,
            image,
        };
        let memory = memory::map(boot.memory_bytes)?;
        // Loading is tried here, because the error message can name the image's file here.
        boot::load(&boot, &memory).with_context(|| format!("cannot boot {}", self.guest()))?;
        Ok(boot)
    }

    /// The same for `--kernel`.
    fn boot_kernel(&self, disk: &Option<Arc<DiskPort>>) -> anyhow::Result<Boot> {
        let (program, net, memory_mib) = (self.program()?, self.network(), self.memory.unwrap_or(DEFAULT_MIB));
        self.publish.check(net.as_ref())?;
        let address = net.as_ref().map(|net| address_argument(net, &self.name_servers.0)).transpose()?.flatten();
        let kernel = program.read_kernel(self.linux.root.as_deref(), &self.arguments, address.as_deref())?;
        let image = program.kernel_image(&kernel, memory_mib)?;
        stock::check_host()?;
        Ok(Boot {
            name: self.name.clone(),
            memory_bytes: memory_mib << 20,
            command_line: net.as_ref().map(NetSpec::arguments).unwrap_or_default(),
            boot_time_ns: wall_clock_ns(),
            net: net.map(|net| net.card(&self.name)),
            disk: disk.as_ref().map(|disk| disk.config()),
            root: None,
            cpuid: self.processor()?,
            image,
        })
    }

    /// The CPUID of the processor that these options ask for.
    fn processor(&self) -> anyhow::Result<Vec<CpuidLeaf>> {
        let host = vcpu::host_cpuid()?;
        if self.previous_machine {
            return Ok(cpuid::template_for(&host, Cpu::BASELINE, Revision::V4));
        }
        let offered = cpuid::offered(&host);
        let cpu = self.cpu.unwrap_or(offered);
        ensure!(offered.covers(cpu), "--cpu {cpu}: this host has only {offered}");
        Ok(match self.image.extras.kernel {
            Some(_) => stock::template(&host, cpu),
            None => cpuid::template_for(&host, cpu, Revision::CURRENT),
        })
    }

    /// The network card, if there is one.
    pub fn network(&self) -> Option<NetSpec> {
        self.publish.network(&self.net)
    }

    /// Opens the link of the network card, and the published ports.
    pub fn port(&self) -> anyhow::Result<Option<Arc<Port>>> {
        let port = self.publish.plug_in(&self.net, &self.pcap)?;
        if let (Some(net), Some(port)) = (self.network(), &port) {
            port.set_mac(net.card(&self.name).mac);
        }
        Ok(port)
    }

    fn read_image(&self) -> anyhow::Result<Vec<u8>> {
        let path = PathBuf::from(self.guest());
        if !path.exists() && !self.guest().contains(['/', '.']) {
            let names: Vec<_> = guest::APPS.iter().map(|app| app.name).collect();
            bail!(
                "there is no guest application `{}`: use one of {}, or the path of an ELF image",
                self.guest(),
                names.join(", ")
            );
        }
        lockstep_hypervisor::files::read(&path, boot_limit()).context("no guest image (--guest)")
    }
}

/// Opens a disk's image. `arbiter` knows the storage nodes, if it is one of their volumes. `None`: the arbiter in
/// LOCKSTEP_ARBITER does.
pub fn open_disk(
    disk: &Option<DiskSpec>,
    owner: Owner,
    arbiter: Option<&ArbiterUri>,
) -> anyhow::Result<Option<Arc<DiskPort>>> {
    let Some(mut disk) = disk.clone() else { return Ok(None) };
    disk.arbiter = volume_arbiter(&disk, arbiter)?;
    DiskPort::open_for(&disk, owner).map(Some).context("no disk for the guest (--disk)")
}

/// The arbiter that knows the storage nodes of a disk, if it is a volume: that of its pair, or `LOCKSTEP_ARBITER`.
pub fn volume_arbiter(disk: &DiskSpec, of_pair: Option<&ArbiterUri>) -> anyhow::Result<Option<ArbiterUri>> {
    match (&disk.remote, of_pair, std::env::var("LOCKSTEP_ARBITER")) {
        (Some(Remote::Chain(_)), Some(arbiter), _) => Ok(Some(arbiter.clone())),
        (Some(Remote::Chain(_)), None, Ok(uri)) => Ok(Some(uri.parse().context("LOCKSTEP_ARBITER")?)),
        (Some(Remote::Chain(_)), None, Err(_)) => Ok(super::own_cluster::default_arbiter()),
        (Some(Remote::Nbd(_)) | None, ..) => Ok(None),
    }
}

/// Opens the link of a network card, and starts the capture `pcap` if it is requested.
pub fn plug_in(net: &Option<NetSpec>, pcap: &Option<PathBuf>) -> anyhow::Result<Option<Arc<Port>>> {
    let Some(net) = net else { return Ok(None) };
    let port = Port::open(&net.backend).context("cannot connect the network card (--net)")?;
    if let Some(file) = pcap {
        port.capture(file).context("cannot capture packets (--pcap)")?;
    }
    Ok(Some(port))
}

/// The largest image that fits into the first frame of a log.
fn boot_limit() -> u64 {
    lockstep_machine::log::frame::FrameKind::Boot.max_payload() as u64 - (64 << 10)
}
