//! The options of the commands that boot a guest themselves. They fill a [`Launch`].

use std::path::{Path, PathBuf};

use anyhow::ensure;
use lockstep_hypervisor::units;
use lockstep_machine::machine::cpu::Cpu;
use lockstep_replication::Settings;
use lockstep_spec::address::Address;
use lockstep_spec::card::Card;
use lockstep_spec::disk::Disk;
use lockstep_spec::launch::{GuestKind, Launch, Network, Processor, Protection, Root};
use lockstep_spec::options::Options;
use lockstep_spec::program::Program;

use super::networks::NetworkChoiceArgs;
use super::program::ProgramArgs;
use super::publish::PublishArgs;
use super::pull::ContainerImageArgs;

/// The name of a VM, if its user does not say.
pub(in crate::cli) const DEFAULT_NAME: &str = "lockstep";

/// The times of a pair.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct TimeArgs {
    /// Time between two heartbeats, in milliseconds
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = Protection::default().heartbeat_ms)]
    heartbeat: u64,
    /// Silence after which the other host is suspected to have failed, in milliseconds
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = Protection::default().timeout_ms)]
    timeout: u64,
    /// How far the standby may be behind before the guest is slowed down, in milliseconds
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = Settings::default().lag_limit_ns / 1_000_000)]
    lag_limit: u64,
}

impl TimeArgs {
    /// The default protection with these times.
    pub(in crate::cli) fn protection(&self) -> Protection {
        Protection { heartbeat_ms: self.heartbeat, timeout_ms: self.timeout, ..Protection::default() }
    }

    /// The protocol's parameters for this protection.
    pub(in crate::cli) fn settings_for(&self, protection: Protection) -> anyhow::Result<Settings> {
        protection.check_times()?;
        Ok(Settings { lag_limit_ns: self.lag_limit.saturating_mul(1_000_000), ..protection.settings() })
    }
}

/// The guest and its machine.
#[derive(Clone, Debug, clap::Args)]
pub(in crate::cli) struct LaunchArgs {
    /// The guest: the name of an application in the built-in image, or the path of an ELF image with a PVH entry point
    ///
    /// `lockstep run --guest list` shows all applications, such as shell, mix, compute and idle. Without --guest, the
    /// guest is the Linux program after `--`; without a program, the built-in shell.
    #[arg(long, value_name = "NAME|FILE")]
    pub guest: Option<String>,
    #[command(flatten)]
    program: ProgramArgs,
    #[command(flatten)]
    image: ContainerImageArgs,
    #[command(flatten)]
    pub networks: NetworkChoiceArgs,
    /// Memory of the guest, in MiB; by default 64, or 1024 for a Linux program or --kernel
    #[arg(short, long, value_name = "MIB", value_parser = units::mebibytes)]
    memory: Option<u64>,
    /// The guest's instruction sets: x86-64, x86-64-v2 or x86-64-v3, each with any of +aes, +pclmul and +sha; by default
    /// all that this host has
    ///
    /// Every host that is to run or replay the guest needs them.
    #[arg(long, value_name = "LEVEL")]
    cpu: Option<Cpu>,
    /// Boot a guest that hosts of release 0.2 can run too. It has only x86-64, and is never preempted
    #[arg(long, conflicts_with_all = ["cpu", "kernel"])]
    previous_machine: bool,
    /// Name of the VM. Both hosts of a pair and the arbiter identify the VM by it
    #[arg(long, default_value = DEFAULT_NAME)]
    pub name: String,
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
    /// `offload=off`: no checksum and segmentation offloads. A standby can then use a socket although its primary uses a
    /// TAP device.
    #[arg(long, value_name = "SPEC", conflicts_with = "network")]
    net: Option<Card>,
    #[command(flatten)]
    publish: PublishArgs,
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
    /// `reads=backup`: the standby reads from the disk itself what the guest reads, instead of getting it through the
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
    disk: Option<Disk>,
    /// A Linux program of this host (or of the image, with --root) and its arguments. With --kernel or --guest, the
    /// kernel's command line; `hz=1000` sets the timer frequency of the built-in one
    #[arg(last = true, value_name = "PROGRAM|ARG")]
    arguments: Vec<String>,
}

impl LaunchArgs {
    /// What these options ask for. This pulls the IMAGE if need be.
    pub fn launch(&self) -> anyhow::Result<Launch> {
        let (mut options, root) = self.options_and_root()?;
        options.program.is_container |= self.image.image.is_some();
        let guest = guest(self.guest.as_deref(), root, &self.program.add, &options.program, &self.arguments)?;
        self.launch_of(guest, options)
    }

    /// The same for a guest that goes on from a snapshot.
    pub fn launch_of_snapshot(&self) -> anyhow::Result<Launch> {
        let (options, root) = self.options_and_root()?;
        // Its volumes, its address and its root image must be named again, as they were at its boot.
        let mut fixed = options.clone();
        let Options { program, vm, .. } = &mut fixed;
        (program.volumes, vm.address, program.is_container, program.host_files_in_root) = Default::default();
        let option = self.program.other_option().or(self.networks.is_member().then_some("network"));
        if let Some(option) = option.or(fixed.first_option()) {
            note!("warning: --{option} has no effect with --from: the snapshot has the program as it runs");
        }
        self.launch_of(GuestKind::Booted { root }, options)
    }

    /// What boots, as the user has named it.
    pub fn image_name(&self) -> Option<String> {
        let root = self.program.root.as_ref().map(|root| root.display().to_string());
        let program = self.arguments.first().filter(|word| !word.contains('='));
        self.image.image.clone().or(root).or(self.guest.clone()).or(program.cloned())
    }

    fn options_and_root(&self) -> anyhow::Result<(Options, Option<PathBuf>)> {
        let options = self.program.options()?;
        Ok((options, self.image.get()?.map(|(_, root)| root).or(self.program.root.clone())))
    }

    fn launch_of(&self, guest: GuestKind, options: Options) -> anyhow::Result<Launch> {
        let mut launch = Launch { options, arguments: self.arguments.clone(), ..Launch::new(guest) };
        launch.processor = processor(self.cpu, self.previous_machine);
        launch.memory_mib = self.memory.unwrap_or(launch.memory_mib);
        launch.disk.clone_from(&self.disk);
        let (card, ports) = (self.net.clone(), self.publish.publish.clone());
        let (choice, is_for_container) = (self.networks.choice()?, self.image.image.is_some());
        launch.connect(&self.name, Network { card, choice, ports, is_for_container })?;
        launch.name_after(&self.name);
        Ok(launch)
    }
}

/// The guest that `--guest`, `--root`, `--add`, `--kernel` and the words after `--` name. If the first of these words is
/// a setting (`hz=1000`), they are for the built-in shell; any other is a program of this host.
pub(in crate::cli) fn guest(
    name: Option<&str>,
    root: Option<PathBuf>,
    add: &[PathBuf],
    program: &Program,
    words: &[String],
) -> anyhow::Result<GuestKind> {
    let is_file =
        |name: &&str| lockstep_guests::find(name).is_none() && (name.contains(['/', '.']) || Path::new(name).is_file());
    Ok(match (root, name) {
        (root, _) if program.kernel.is_some() => GuestKind::Stock { root },
        (Some(root), _) => {
            let kernel = name.filter(|name| lockstep_guests::find(name).is_none()).map(PathBuf::from);
            GuestKind::Linux { root: Root::File(root), kernel }
        }
        (None, None) if words.first().is_some_and(|word| !word.contains('=')) => {
            GuestKind::Linux { root: Root::ThisHost(add.into()), kernel: None }
        }
        (None, _) => {
            ensure!(add.is_empty(), "--add is for Linux programs: name an image, or a program after `--`");
            let application = || GuestKind::Application(name.unwrap_or("shell").into());
            name.filter(is_file).map_or_else(application, |path| GuestKind::Elf(path.into()))
        }
    })
}

/// The processor that `--cpu` and `--previous-machine` name.
pub(in crate::cli) fn processor(cpu: Option<Cpu>, is_previous: bool) -> Processor {
    if is_previous { Processor::Previous } else { cpu.map_or(Processor::Offered, Processor::Given) }
}

/// The launch of a guest that this process does not boot, with these devices of this host.
pub(in crate::cli) fn of_devices(
    root: Option<PathBuf>,
    disk: Option<Disk>,
    card: Option<Card>,
    address: Option<Address>,
    publish: &PublishArgs,
) -> anyhow::Result<Launch> {
    let mut launch = Launch { disk, ..Launch::new(GuestKind::Booted { root }) };
    launch.options.vm.address = address;
    launch.connect("", Network { card, ports: publish.publish.clone(), ..Network::default() })?;
    Ok(launch)
}
