//! `lockstep protect`: lets the cluster's agents manage a VM, or changes its specification.

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use clap::builder::Resettable;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_backup::safeguard::orders;
use lockstep_hypervisor::net::user::publish::Ports;
use lockstep_hypervisor::process::runtime;
use lockstep_hypervisor::units;
use lockstep_image::reference::Reference;
use lockstep_image::store::Pulled;
use lockstep_machine::machine::cpu::Cpu;
use lockstep_operations::orders::{Managed, Until};
use lockstep_operations::protect::{Change, Mode, Request};
use lockstep_replication::Method;
use lockstep_spec::card::Card;
use lockstep_spec::launch::{Amendment, GuestKind, Network, Root, Unset};
use lockstep_spec::protection::LogChoice;
use lockstep_spec::{RestartPolicy, VmSpec};

use super::agent::label;
use super::args::keep::KeepLimitArgs;
use super::args::networks::NetworkChoiceArgs;
use super::args::program::ProgramArgs;
use super::args::protection::{ReleaseArgs, method};
use super::args::pull::{self, ContainerImageArgs, Policy};

/// Let the agents start a VM, protect it, and restore its protection after every loss.
///
/// For a new VM: `lockstep protect db -p 6379:6379 -v data:/data redis:7`. The image is pulled on this computer and sent
/// to the hosts. So is a root image (`--root`) that they do not have at the same path.
///
/// For a whole Linux system: `lockstep protect gateway --kernel vmlinuz --initrd initrd.img --disk chain://gateway --
/// root=/dev/vda`. Both files are sent to the hosts. It gets checkpoints, no log, and `--restart on-failure`.
///
/// For a VM that was started by hand (`lockstep primary`) and is listed by `lockstep vms`: `lockstep protect web`
/// starts a standby for it, and a new one whenever that is lost. (If the VM has a disk, use `--disk` to tell where a
/// standby finds it.)
///
/// For a VM that the agents manage already: changes the given options and keeps the others. `--env` changes one
/// variable, and `--unset` removes a setting. Changes to the guest, its devices and its times take effect at its next
/// boot.
///
/// With `--log-quorum`, storage nodes keep the VM's log. If all hosts of the VM are lost, another one restores it from
/// there, and it goes on where it was.
///
/// Without `--restart`, the agents boot a VM only once. If all its hosts are lost and it has no log, first find out
/// whether its disk is intact and whether none of the hosts still runs it. Then boot it with `--boot-anew`.
///
/// The command fails if the guest cannot boot, or ends within its first second.
#[derive(Clone, Debug, clap::Args)]
// The VM may have its root image already.
#[command(mut_arg("user", |user| user.requires(Resettable::Reset)))]
pub struct ProtectArgs {
    /// Name of the VM
    #[arg(value_name = "VM")]
    pub(super) vm: String,
    /// The ensemble that is the arbiter of the cluster's VMs: `zk://[USER:PASSWORD@]HOST[:2181],HOST,HOST[/PATH]`
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true, required = true)]
    pub(super) arbiter: Option<ArbiterUri>,
    /// The guest: the name of an application in the built-in image (`lockstep run --guest list`), or the path of an ELF
    /// image that each host has
    #[arg(long, value_name = "NAME|FILE")]
    guest: Option<String>,
    #[command(flatten)]
    program: ProgramArgs,
    #[command(flatten)]
    image: ContainerImageArgs,
    #[command(flatten)]
    networks: NetworkChoiceArgs,
    /// Memory of the guest, in MiB; by default 64, or 1024 for a Linux program or --kernel
    #[arg(short, long, value_name = "MIB", value_parser = units::within(units::mebibytes, 1.., "MiB"))]
    memory: Option<u64>,
    /// The guest's instruction sets, as in `lockstep run --cpu`; by default what all its possible hosts share
    #[arg(long, value_name = "LEVEL")]
    cpu: Option<Cpu>,
    /// Let the pair have processors of different models, as in `lockstep primary --allow-other-cpu`. It holds for
    /// replicas that start from now on
    #[arg(long, value_name = "YES|NO", num_args = 0..=1, default_missing_value = "yes", value_parser = ["yes", "no"])]
    allow_other_cpu: Option<String>,
    /// A disk for the guest, as in `lockstep primary --disk`. The path must be the same on each host
    #[arg(long, value_name = "SPEC")]
    disk: Option<String>,
    /// A network card for the guest: its settings, separated by commas (`mac=…`, `ip=10.9.0.2/24`, `ip=dhcp`,
    /// `gw=10.9.0.1`, `offload=off`)
    ///
    /// By default, each agent creates a TAP device for the card and connects it to its bridge. `tap=NAME`: use this TAP
    /// device instead, which each host must have. `user`: no device, as in `lockstep run`. `routed=IP`: the guest has this
    /// address, and the host that runs it is its router (`lockstep agent --route-command`).
    #[arg(long, value_name = "SETTINGS")]
    net: Option<String>,
    /// Open a port on every host of the cluster that leads to one of the guest: `[IP:]PORT:GUEST_PORT[/udp]`; may be
    /// given several times
    ///
    /// Without --net, this implies `--net user`. The given ports replace the earlier ones at once. A connection
    /// survives unless the host at which it entered dies (see `lockstep forward`).
    #[arg(long, short = 'p', value_name = "PORTS")]
    publish: Vec<Ports>,
    /// Time between two heartbeats of the pair, in milliseconds; by default 20
    #[arg(long, value_name = "MS", value_parser = units::milliseconds)]
    heartbeat: Option<u64>,
    /// Silence after which a host is suspected to have failed, in milliseconds; by default 200, or 1000 in a cluster
    /// that `lockstep cluster init` has made
    #[arg(long, value_name = "MS", value_parser = units::milliseconds)]
    timeout: Option<u64>,
    /// Number of standbys: 1, or 0 for a VM that the agents only start
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=1))]
    backups: Option<u32>,
    /// How the standby gets the state of the guest: `replay`, `checkpoint=MS` or `checkpoint=on-demand` (see
    /// `lockstep primary --help`). Only for a VM that is to boot
    #[arg(long, value_name = "METHOD", value_parser = method)]
    protect: Option<Method>,
    /// Let storage nodes (`lockstep store`, with the same arbiter) keep the VM's log, beside a standby or instead of
    /// one: W/N, such as 2/3, 3/5, or 4/6 over three sites. Only for a VM that is to boot
    ///
    /// An entry of the log is durable when W of N nodes have it. In a cluster that `lockstep cluster init` has made,
    /// the default is 2/3 on three or four hosts, and 3/5 on more.
    ///
    /// With `none`, the VM is faster and writes less. It survives the loss of a host all the same. After the loss of
    /// all its hosts, --restart boots it anew from its volumes, as a server boots after a power failure.
    #[arg(long, value_name = "W/N")]
    log_quorum: Option<LogChoice>,
    #[command(flatten)]
    release: ReleaseArgs,
    /// The host on which the VM starts
    #[arg(long, value_name = "HOST")]
    primary: Option<String>,
    /// The host of the first standby
    #[arg(long, value_name = "HOST")]
    backup: Option<String>,
    /// VMs that must not share a host with this one, neither as primary nor as standby
    #[arg(long, value_name = "VM,…", value_delimiter = ',')]
    avoid: Vec<String>,
    /// Use only hosts with this label (`lockstep agent --label`); may be given several times
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    require: Vec<(String, String)>,
    /// When to boot the VM again: no, on-failure[:N] (or yes), always, or unless-stopped
    ///
    /// `on-failure`: after its guest has crashed, at most N times, or was lost. A crash is any end with a status other
    /// than 0 that no `lockstep stop` has asked for. `always` and `unless-stopped`: after status 0 too. With each
    /// policy, a VM stays down after `lockstep stop`.
    ///
    /// The pause before the next boot is 1 s, and doubles with each end in a row up to 64 s. A lost VM boots when all
    /// hosts that may have it are back and report that they do not have it.
    ///
    /// [possible values: no, yes, on-failure, on-failure:N, always, unless-stopped]
    #[allow(rustdoc::broken_intra_doc_links, reason = "in `--help`, brackets mean what may be left out")]
    #[arg(long, value_name = "POLICY", num_args = 0..=1, default_missing_value = "yes", value_parser = restart)]
    restart: Option<(bool, Option<RestartPolicy>)>,
    #[command(flatten)]
    keep: KeepLimitArgs,
    #[cfg(feature = "cluster")]
    #[command(flatten)]
    schedule: super::args::schedule::ScheduleArgs,
    /// Remove settings, before the other options take effect
    ///
    /// `program` (then the image's entry point runs), `entrypoint`, `env=NAME`, `env` (all variables), `workdir`,
    /// `user`, `hostname`, `stop-signal`, `health`, `volume=DIR`, `volume` (all), `tmpfs`, `strace`, `initrd`,
    /// `cpus`, `cpu`, `disk`, `net`, `publish`, `client-addresses`, `log-quorum`, `keep-last`, `primary`, `backup`,
    /// `ulimit`, `sysctl`, `shm-size`, `read-only`, `address`, `snapshots`, `avoid` or `require`.
    #[arg(long, value_name = "SETTING,…", value_delimiter = ',')]
    unset: Vec<Unset>,
    /// Boot the guest again after it has ended or was lost. You must be sure that none of its hosts still runs it
    #[arg(long)]
    pub(super) boot_anew: bool,
    /// Do not wait until the VM is protected
    #[arg(long)]
    pub(super) no_wait: bool,
    /// Arguments for the entry point of the IMAGE. With --root, a program of the image and its arguments; by default the image's entry point. With --kernel or --guest,
    /// the kernel's command line
    #[arg(last = true, value_name = "PROGRAM|ARG")]
    arguments: Vec<String>,
}

/// Parses `--restart`: the fields `restart` and `restart_policy` of a specification.
fn restart(text: &str) -> Result<(bool, Option<RestartPolicy>), String> {
    match (text, text.strip_prefix("on-failure:").map(str::parse)) {
        ("no", _) => Ok((false, None)),
        // As in Docker, 0 is no limit.
        ("yes" | "on-failure", _) | (_, Some(Ok(0))) => Ok((true, None)),
        (_, Some(Ok(most))) => Ok((true, Some(RestartPolicy::AtMost(most)))),
        ("always" | "unless-stopped", _) => Ok((true, Some(RestartPolicy::Always))),
        _ => Err("use no, on-failure, on-failure:N, always or unless-stopped".into()),
    }
}

/// Runs `lockstep protect`.
pub fn run(args: ProtectArgs) -> anyhow::Result<ExitCode> {
    if !lockstep_arbiter::is_name(&args.vm) || args.vm.contains('/') {
        bail!(
            "the VM's name must be 1 to {} bytes long, without `/`. It comes before the image",
            lockstep_arbiter::MAX_NAME
        );
    }
    if args.networks.is_given() && args.net.as_ref().is_some_and(|net| !net.starts_with("routed=")) {
        note!("the argument '--network' cannot be used with '--net', unless that is routed=IP: use --address");
        return Ok(ExitCode::from(super::USAGE));
    }
    let until = (!args.no_wait).then_some(Until::AsSpecified);
    let amending = args.amending()?;
    let request = amending.request(if args.boot_anew { Mode::BootAnew } else { Mode::Change })?;
    args.with_schedule(|| {
        runtime()?.block_on(async { orders::protect(&Managed::open(args.arbiter()?).await?, request, until).await })
    })
}

impl ProtectArgs {
    /// Only `update` can do without the option: it finds the VM's arbiter.
    pub(super) fn arbiter(&self) -> anyhow::Result<&ArbiterUri> {
        self.arbiter.as_ref().ok_or_else(|| anyhow::anyhow!("no arbiter given"))
    }

    /// Runs the `rest` of the command, and changes the VM's schedule of snapshots.
    pub(super) fn with_schedule(&self, rest: impl FnOnce() -> anyhow::Result<ExitCode>) -> anyhow::Result<ExitCode> {
        #[cfg(feature = "cluster")]
        let rest = || self.schedule.around(self.arbiter()?, &self.vm, &self.unset, rest);
        rest()
    }

    /// What these options change.
    pub(super) fn amending(&self) -> anyhow::Result<Amending<'_>> {
        let options = self.program.options()?;
        let network = Network {
            card: self.net.as_deref().map(Card::for_agents).transpose().context("--net")?,
            choice: self.networks.choice()?,
            ports: self.publish.clone(),
            is_for_container: self.image.image.is_some(),
        };
        let avoid = self.avoid.iter().filter(|vm| !vm.is_empty()).cloned();
        let amendment = Amendment {
            unset: self.unset.clone(),
            guest: self.guest(options.program.kernel.is_some())?,
            options,
            arguments: self.arguments.clone(),
            cpu: self.cpu,
            memory_mib: self.memory,
            disk: self.disk.as_deref().map(str::parse).transpose().context("--disk")?,
            network,
            heartbeat_ms: self.heartbeat,
            timeout_ms: self.timeout,
            method: self.protect,
            log: self.log_quorum,
            release_on: self.release.given(),
            keep: self.keep.change(),
            standbys: self.backups,
            restart: self.restart,
            allow_other_cpu: self.allow_other_cpu.as_ref().map(|allow| allow == "yes"),
            primary: self.primary.clone(),
            standby: self.backup.clone(),
            avoid: (!self.avoid.is_empty()).then(|| avoid.collect()),
            require: self.require.iter().cloned().collect(),
        };
        Ok(Amending { args: self, amendment: amendment.for_any_host()? })
    }

    /// The guest that IMAGE, `--root`, `--add`, `--kernel` or `--guest` names.
    fn guest(&self, is_stock: bool) -> anyhow::Result<Option<GuestKind>> {
        let ProgramArgs { root, add, .. } = &self.program;
        ensure!(root.is_none() || !is_stock, "--root and --kernel exclude each other");
        ensure!(root.is_none() || self.guest.is_none(), "--root and --guest exclude each other");
        let root = root.clone().map(Root::File).or(self.image.name()?.map(|name| Root::Container(name.to_string())));
        if let Some(root) = root.or_else(|| (!add.is_empty()).then(|| Root::ThisHost(add.clone()))) {
            return Ok(Some(GuestKind::Linux { root, kernel: None }));
        }
        let Some(name) = &self.guest else { return Ok(is_stock.then_some(GuestKind::Stock { root: None })) };
        lockstep_guests::check_not_removed(name, &self.arguments)?;
        if lockstep_guests::find(name).is_some() {
            return Ok(Some(GuestKind::Application(name.clone())));
        }
        ensure!(
            name.contains('/'),
            "there is no guest application `{name}`: see `lockstep run --guest list`, or give the path of an ELF image"
        );
        Ok(Some(GuestKind::Elf(name.into())))
    }
}

/// An amendment, with what only this crate has: the built-in guests, and the registries.
pub(super) struct Amending<'a> {
    args: &'a ProtectArgs,
    amendment: Amendment,
}

impl Amending<'_> {
    /// What it asks of the cluster.
    pub fn request(&self, mode: Mode) -> anyhow::Result<Request<'_>> {
        Request::amending(&self.args.vm, mode, self, &self.amendment)
    }
}

impl Change for Amending<'_> {
    fn apply(&self, spec: &mut VmSpec) -> anyhow::Result<()> {
        let launch = self.amendment.apply(&self.args.vm, spec)?;
        #[cfg(feature = "cluster")]
        if self.args.schedule.is_given() {
            lockstep_backup::schedules::check_disk(&self.args.vm, spec)?;
        }
        if (self.amendment.guest.is_some() || !self.amendment.arguments.is_empty())
            && let GuestKind::Application(name) = &launch.guest
            && let Some(app) = lockstep_guests::find(name)
        {
            app.check(&launch.arguments)?;
        }
        Ok(())
    }

    fn pull(&self, name: &Reference) -> anyhow::Result<(Pulled, PathBuf)> {
        self.args.image.get()?.map_or_else(|| pull::get(name, Policy::Missing), Ok)
    }
}
