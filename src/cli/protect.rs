//! `lockstep protect`, `unprotect` and `forget`: let the cluster's agents manage a VM, or stop them from doing so.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};

use super::agent::label;
use super::cluster::{ClusterArgs, SIDE_PATIENCE};
use super::linux_args::{LinuxArgs, check_memory};
use super::managed::{Managed, Until, order};
use super::protection::{self, Quorum, ReleaseArgs};
use crate::agent::filter::{Fitting, Wanted};
use crate::agent::times::Times;
use crate::arbiter;
use crate::cluster::placement::Placement;
use crate::cluster::spec::{Card, Guest, Log, Spec};
use crate::cluster::view::{View, Vm};
use crate::cluster::write::Written;
use crate::console::control;
use crate::console::status::Role;
use crate::disk::spec::DiskSpec;
use crate::guest;
use crate::net::spec::NetSpec;
use crate::process::runtime;
use crate::replication::{Method, Settings};

/// Let the cluster's agents manage a VM: they start it, protect it, and restore its protection after every loss.
///
/// For a new VM: `lockstep protect db --root /images/redis.img --net ip=10.9.0.2/24,gw=10.9.0.1 -- redis-server`. Each
/// host must have the root image (`lockstep image make`) at this path.
///
/// For a VM that was started by hand (`lockstep primary`) and is listed by `lockstep vms`: `lockstep protect web`
/// starts a backup for it, and a new one whenever that is lost. (If the VM has a disk, use `--disk` to tell where a
/// backup finds it.)
///
/// For a VM that the agents manage already: changes the given options and keeps the others. Changes to the guest itself
/// take effect at its next boot.
///
/// With `--log-quorum`, storage nodes keep the VM's log. If all hosts of the VM are lost, another one restores it from
/// there, and it goes on where it was.
///
/// The agents boot a VM only once. If all its hosts are lost and it has no log, they do not boot it again (unless it
/// has `--restart`). First find out whether its disk is intact and whether none of the hosts still runs it. Then boot
/// it with `--boot-anew`.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("release_on", |what| what.requires("log_quorum")))]
pub struct ProtectArgs {
    /// Name of the VM
    #[arg(value_name = "VM")]
    vm: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The guest: the name of an application in the built-in image (`lockstep run --guest list`), or the path of an ELF
    /// image that each host has
    #[arg(long, value_name = "NAME|FILE")]
    guest: Option<String>,
    #[command(flatten)]
    linux: LinuxArgs,
    /// Memory of the guest, in MiB; by default 64, or 1024 for a Linux program
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(1..))]
    memory: Option<u64>,
    /// A disk for the guest, as in `lockstep primary --disk`. The path must be the same on each host
    #[arg(long, value_name = "SPEC")]
    disk: Option<String>,
    /// A network card for the guest: its settings, separated by commas (`mac=…`, `ip=10.9.0.2/24`, `ip=dhcp`,
    /// `gw=10.9.0.1`, `offload=off`)
    ///
    /// By default, each agent creates a TAP device for the card and connects it to its bridge. `tap=NAME`: use this TAP
    /// device instead, which each host must have.
    #[arg(long, value_name = "SETTINGS")]
    net: Option<String>,
    /// Time between two heartbeats of the pair, in milliseconds; by default 20
    #[arg(long, value_name = "MS")]
    heartbeat: Option<u64>,
    /// Silence after which a host is suspected to have failed, in milliseconds; by default 200
    #[arg(long, value_name = "MS")]
    timeout: Option<u64>,
    /// Number of backups: 1, or 0 for a VM that the agents only start
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=1))]
    backups: Option<u32>,
    /// How the backup gets the state of the guest: `replay`, or `checkpoint=MS` (see `lockstep primary --help`). Only
    /// for a VM that is to boot
    #[arg(long, value_name = "METHOD")]
    protect: Option<Method>,
    /// Let storage nodes (`lockstep store`, with the same arbiter) keep the VM's log, beside a backup or instead of
    /// one: W/N, such as 2/3, 3/5, or 4/6 over three sites. Only for a VM that is to boot
    ///
    /// An entry of the log is durable when W of N nodes have it.
    #[arg(long, value_name = "W/N")]
    log_quorum: Option<Quorum>,
    #[command(flatten)]
    release: ReleaseArgs,
    /// The host on which the VM starts
    #[arg(long, value_name = "HOST")]
    primary: Option<String>,
    /// The host of the first backup
    #[arg(long, value_name = "HOST")]
    backup: Option<String>,
    /// VMs that must not share a host with this one, neither as primary nor as backup
    #[arg(long, value_name = "VM,…", value_delimiter = ',')]
    avoid: Vec<String>,
    /// Use only hosts with this label (`lockstep agent --label`); may be given several times
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    require: Vec<(String, String)>,
    /// Boot the VM again automatically after it was lost, as soon as all hosts that may have it are back and report
    /// that they do not have it
    #[arg(long, value_name = "YES|NO", num_args = 0..=1, default_missing_value = "yes", value_parser = ["yes", "no"])]
    restart: Option<String>,
    /// Boot the guest again after it has ended or was lost. You must be sure that none of its hosts still runs it
    #[arg(long)]
    boot_anew: bool,
    /// Do not wait until the VM is protected
    #[arg(long)]
    no_wait: bool,
    /// With --root, a program of the image and its arguments; by default the image's entry point. With --guest,
    /// arguments for the guest
    #[arg(last = true, value_name = "PROGRAM|ARG")]
    arguments: Vec<String>,
}

/// Remove the backup of a VM. The VM continues to run without protection.
///
/// `lockstep protect VM --backups 1` starts a backup again. To stop a VM, use `lockstep stop VM`. To stop only its
/// management by the agents, use `lockstep forget VM`.
#[derive(Clone, Debug, clap::Args)]
pub struct UnprotectArgs {
    /// Name of the VM
    #[arg(value_name = "VM")]
    vm: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Do not wait until the backup is gone
    #[arg(long)]
    no_wait: bool,
}

/// Remove a VM from the cluster's records, so that the agents no longer manage it.
///
/// A VM that runs continues to run, with its backup, and is listed until it ends. For a VM that does not run, nothing
/// is kept, not even its generation. So be sure that none of its hosts comes back with it.
#[derive(Clone, Debug, clap::Args)]
pub struct ForgetArgs {
    /// Name of the VM
    #[arg(value_name = "VM")]
    vm: String,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Parses the `--net` option.
fn card(text: &str) -> anyhow::Result<Card> {
    let (taps, settings): (Vec<&str>, Vec<&str>) = text.split(',').partition(|setting| setting.starts_with("tap="));
    let tap = taps.first().map(|tap| tap["tap=".len()..].to_owned());
    let settings = settings.join(",");
    // Checks the settings in the same way as the host that will use them.
    let device = if taps.is_empty() { "tap=x".into() } else { taps.join(",") };
    let whole = if settings.is_empty() { device } else { format!("{device},{settings}") };
    whole.parse::<NetSpec>().context("--net")?;
    Ok(Card { tap, settings })
}

fn on_each_host(what: &str, path: &str) -> anyhow::Result<()> {
    ensure!(Path::new(path).is_absolute(), "{what}: `{path}` must be an absolute path, which each host has");
    Ok(())
}

impl ProtectArgs {
    /// Applies the given options to `spec`.
    fn change(&self, spec: &mut Spec) -> anyhow::Result<()> {
        let options = self.linux.options();
        ensure!(
            self.linux.add.is_empty(),
            "--add is for a program of this host: make a root image that each host gets (lockstep image make), and \
                 name it with --root"
        );
        ensure!(
            self.linux.root.is_some() || options.is_empty(),
            "{} is for a Linux program: give its root image as well (--root)",
            options[0]
        );
        if let Some(root) = &self.linux.root {
            ensure!(self.guest.is_none(), "--root and --guest exclude each other");
            let root = root.display().to_string();
            on_each_host("--root", &root)?;
            let arguments = self.arguments.clone();
            spec.guest = Some(Guest { name: String::new(), root: Some(root), options, arguments });
        } else if let Some(name) = &self.guest {
            guest::check_not_removed(name, &self.arguments)?;
            if guest::find(name).is_none() {
                ensure!(
                    name.contains('/'),
                    "there is no guest application `{name}`: see `lockstep run --guest list`, or give the path of an \
                         ELF image"
                );
                on_each_host("--guest", name)?;
            }
            spec.guest = Some(Guest { name: name.clone(), arguments: self.arguments.clone(), ..Guest::default() });
        } else if !self.arguments.is_empty() {
            let Some(guest) = &mut spec.guest else {
                bail!("a program needs its root image (--root), and arguments need a guest (--guest)")
            };
            guest.arguments.clone_from(&self.arguments);
        }
        if (self.guest.is_some() || !self.arguments.is_empty())
            && let Some(guest) = &spec.guest
            && let Some(app) = guest::find(&guest.name)
        {
            app.check(&guest.arguments)?;
        }
        if let Some(disk) = &self.disk {
            let parsed: DiskSpec = disk.parse().context("--disk")?;
            for file in [&parsed.file].into_iter().filter(|_| parsed.remote.is_none()).chain(&parsed.also) {
                on_each_host("--disk", &file.display().to_string())?;
            }
            spec.disk = Some(disk.clone());
        }
        if let Some(net) = &self.net {
            spec.net = Some(card(net)?);
        }
        let usual = if self.linux.root.is_some() { 1024 } else { spec.memory_mib };
        spec.memory_mib = self.memory.unwrap_or(usual);
        if spec.guest.as_ref().is_some_and(|guest| guest.root.is_some()) {
            check_memory(spec.memory_mib)?;
        }
        spec.heartbeat_ms = self.heartbeat.unwrap_or(spec.heartbeat_ms);
        spec.timeout_ms = self.timeout.unwrap_or(spec.timeout_ms);
        if !Settings::times_are_sane(spec.heartbeat_ms, spec.timeout_ms) {
            bail!("--timeout must be at least twice --heartbeat, and both above 0");
        }
        spec.backups = self.backups.unwrap_or(spec.backups);
        spec.method = self.protect.unwrap_or(spec.method);
        if let Some(quorum) = self.log_quorum {
            spec.log = Some(Log { quorum: quorum.to_string(), release_on: self.release.release_on() });
        }
        let disk = spec.disk.as_ref().map(|disk| disk.parse::<DiskSpec>()).transpose().context("--disk")?;
        protection::check(spec.method, spec.log.as_ref().map(|log| log.release_on), disk.as_ref())?;
        for (part, option) in [(&mut spec.primary, &self.primary), (&mut spec.backup, &self.backup)] {
            if option.is_some() {
                part.clone_from(option);
            }
        }
        if spec.primary.is_some() && spec.primary == spec.backup {
            bail!("the primary and its backup cannot be on the same host");
        }
        if !self.avoid.is_empty() {
            spec.avoid = self.avoid.iter().filter(|vm| !vm.is_empty()).cloned().collect::<BTreeSet<_>>();
            ensure!(!spec.avoid.contains(&self.vm), "a VM cannot avoid itself");
        }
        if !self.require.is_empty() {
            spec.require = self.require.iter().cloned().collect();
        }
        if let Some(restart) = &self.restart {
            spec.restart = restart == "yes";
        }
        Ok(())
    }

    /// The specification of a VM that was started by hand.
    async fn as_it_runs(&self, vm: &Vm) -> anyhow::Result<Spec> {
        ensure!(
            self.guest.is_none() && self.linux.root.is_none(),
            "`{}` runs already, so its guest cannot be changed (omit --guest and --root)",
            self.vm
        );
        let side = vm.runner().or_else(|| vm.sides.first()).context("no host runs it")?;
        let status = control::status(&side.control, SIDE_PATIENCE)
            .await
            .context("cannot ask the host that runs it for its settings")?;
        let memory_mib = status.memory_mib.or(side.memory_mib).context("its memory is not known yet")?;
        if status.disk.is_some() && self.disk.is_none() {
            bail!("`{}` has a disk: give the image's path on the backup's host with --disk", self.vm);
        }
        let net = status.net.map(|_| Card::default());
        Ok(Spec { memory_mib, net, ..Spec::default() })
    }
}

/// Checks whether there are suitable hosts, including those that the user has named, for a VM that does not run yet.
fn check(view: &View, vm: &str, spec: &Spec) -> anyhow::Result<()> {
    let times = Times::default();
    let fitting = Fitting { view, times: &times };
    let wanted = |other| Wanted { vm, spec, other };
    for (named, other) in [(&spec.primary, None), (&spec.backup, spec.primary.as_deref())] {
        if let Some(host) = named {
            fitting.fits(&wanted(other), host).with_context(|| format!("host {host} cannot run `{vm}`"))?;
        }
    }
    let primary = fitting.choose(&wanted(spec.backup.as_deref()), spec.primary.as_deref());
    let primary = primary.map_err(|reasons| anyhow::anyhow!("no host can run `{vm}`: {reasons}"))?;
    if spec.backups > 0
        && let Err(reasons) = fitting.choose(&wanted(Some(&primary)), spec.backup.as_deref())
    {
        note!("no host can be its backup yet, and its guest starts only with a backup: {reasons}");
    }
    Ok(())
}

/// Runs `lockstep protect`.
pub fn protect(args: ProtectArgs) -> anyhow::Result<ExitCode> {
    if !arbiter::is_name(&args.vm) || args.vm.contains('/') {
        bail!("the VM's name must be 1 to {} bytes long, without `/`", arbiter::MAX_NAME);
    }
    let until = (!args.no_wait).then_some(Until::AsSpecified);
    order(&args.cluster, &args.vm, until, async |managed| write(&args, managed).await)
}

async fn write(args: &ProtectArgs, managed: &Managed) -> anyhow::Result<Written> {
    let (view, name) = (managed.view()?, &args.vm);
    ensure!(
        view.hosts.values().any(|host| host.record.is_some()),
        "no agent runs in this cluster: start one on each host (lockstep agent)"
    );
    let nothing = Vm::default();
    let vm = view.vms.get(name).unwrap_or(&nothing);
    let held = vm.register.as_ref().map_or(0, |claim| claim.generation);
    let runs = vm.runner().is_some() || vm.sides.iter().any(|side| side.role == Role::Waiting);
    let before = vm.spec.as_ref();
    let mut spec = match before {
        Some(before) => before.is.clone(),
        None if runs => args.as_it_runs(vm).await?,
        None => Spec::default(),
    };
    args.change(&mut spec)?;
    super::linux_args::warn_of_data_in_memory_for(&spec)?;
    // What the running guest's outputs wait for decides whether another host may restore it.
    ensure!(
        spec.log == before.and_then(|before| before.is.log.clone()) || args.boot_anew || (before.is_none() && !runs),
        "`{name}` gets a log only when it boots: use --log-quorum together with --boot-anew, when it does not run"
    );
    let placement = vm.placement.as_ref();
    let booted = if args.boot_anew {
        ensure!(!runs, "`{name}` runs: there is nothing to boot (lockstep vms)");
        ensure!(spec.guest.is_some(), "`{name}` has no guest: use --root or --guest");
        let number = placement.map_or(0, |placement| placement.is.number) + 1;
        let anew = Placement { number, boot: Some(held), ..Placement::default() };
        Some((anew, placement.map(|placement| placement.version)))
    } else {
        match (before, vm.register.as_ref()) {
            (None, Some(claim)) if !runs => bail!(
                "{} ran `{name}` before (generation {held}), and no host seems to run it now: if this is true, boot \
                     it with --boot-anew and --root or --guest",
                claim.host_name
            ),
            (None, None) if !runs => {
                ensure!(spec.guest.is_some(), "there is no VM `{name}` yet: name its guest with --root or --guest")
            }
            _ => {}
        }
        None
    };
    if (before.is_none() && !runs) || args.boot_anew {
        check(&view, name, &spec)?;
    }
    let booted = booted.as_ref().map(|(placement, version)| (placement, *version));
    Ok(managed.writer.specify(name, (&spec, before.map(|before| before.version)), booted).await?)
}

/// Runs `lockstep unprotect`.
pub fn unprotect(args: UnprotectArgs) -> anyhow::Result<ExitCode> {
    let until = (!args.no_wait).then_some(Until::AsSpecified);
    order(&args.cluster, &args.vm, until, async |managed| {
        let (spec, _) = managed.specified(&args.vm)?;
        let alone = Spec { backups: 0, ..spec.is };
        Ok(managed.writer.specify(&args.vm, (&alone, Some(spec.version)), None).await?)
    })
}

/// Runs `lockstep forget`.
pub fn forget(args: ForgetArgs) -> anyhow::Result<ExitCode> {
    runtime()?.block_on(async {
        let managed = Managed::open(&args.cluster).await?;
        let mut runs = false;
        managed
            .write(async |managed| {
                let view = managed.view()?;
                let vm = managed.vm(&view, &args.vm)?;
                runs = !vm.sides.is_empty();
                ensure!(vm.spec.is_some() || !runs, "`{}` runs and is not managed by an agent: stop it first", args.vm);
                Ok(managed.writer.forget(&args.vm, vm).await?)
            })
            .await?;
        let rest = if runs { "; its processes keep running, without management" } else { "" };
        super::print(&format!("{}: forgotten{rest}\n", args.vm))?;
        Ok(ExitCode::SUCCESS)
    })
}
