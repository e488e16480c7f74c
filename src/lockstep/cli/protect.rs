//! `lockstep protect`: lets the cluster's agents manage a VM, or changes its specification.

mod bootable;
mod change;
mod defaults;
mod image;
mod network;
mod ownership;

use std::process::ExitCode;

use anyhow::{Context, anyhow, bail, ensure};
use clap::builder::Resettable;
use lockstep_cluster::agent::filter::{Fitting, Wanted};
use lockstep_cluster::agent::times::Times;
use lockstep_cluster::figures::REPLICA_PATIENCE;
use lockstep_cluster::managed::{Managed, Until, order};
use lockstep_cluster::placement::Placement;
use lockstep_cluster::records::{Document, Host, MAX_BYTES};
use lockstep_cluster::spec::protection::Quorum;
use lockstep_cluster::spec::root_files::warn_of_data_in_memory_for;
use lockstep_cluster::spec::{Card, RestartPolicy, Spec};
use lockstep_cluster::view::{View, Vm};
use lockstep_cluster::volumes;
use lockstep_cluster::write::Written;
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::net::user::publish::Ports;
use lockstep_hypervisor::status::Role;
use lockstep_hypervisor::units;
use lockstep_machine::machine::cpu::Cpu;
use lockstep_replication::Method;

use self::change::Setting;
use super::agent::label;
use super::args::cluster::ClusterArgs;
use super::args::keep::KeepLimitArgs;
use super::args::linux::LinuxArgs;
use super::args::protection::{ReleaseArgs, method};
use super::args::pull::PullArgs;

/// Let the agents start a VM, protect it, and restore its protection after every loss.
///
/// For a new VM: `lockstep protect db -p 6379:6379 -v data:/data redis:7`. The image is pulled on this computer and sent
/// to the hosts. So is a root image (`--root`) that they do not have at the same path.
///
/// For a VM that was started by hand (`lockstep primary`) and is listed by `lockstep vms`: `lockstep protect web`
/// starts a backup for it, and a new one whenever that is lost. (If the VM has a disk, use `--disk` to tell where a
/// backup finds it.)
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
    #[command(flatten)]
    pub(super) cluster: ClusterArgs,
    /// The guest: the name of an application in the built-in image (`lockstep run --guest list`), or the path of an ELF
    /// image that each host has
    #[arg(long, value_name = "NAME|FILE")]
    guest: Option<String>,
    #[command(flatten)]
    linux: LinuxArgs,
    #[command(flatten)]
    image: PullArgs,
    #[arg(skip)]
    prepared: image::Prepared,
    /// Memory of the guest, in MiB; by default 64, or 1024 for a Linux program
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
    /// Number of backups: 1, or 0 for a VM that the agents only start
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=1))]
    backups: Option<u32>,
    /// How the backup gets the state of the guest: `replay`, or `checkpoint=MS` (see `lockstep primary --help`). Only
    /// for a VM that is to boot
    #[arg(long, value_name = "METHOD", value_parser = method)]
    protect: Option<Method>,
    /// Let storage nodes (`lockstep store`, with the same arbiter) keep the VM's log, beside a backup or instead of
    /// one: W/N, such as 2/3, 3/5, or 4/6 over three sites. Only for a VM that is to boot
    ///
    /// An entry of the log is durable when W of N nodes have it. In a cluster that `lockstep cluster init` has made,
    /// the default is 2/3 on three or four hosts, and 3/5 on more; `--unset log-quorum` does without.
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
    /// Whether `lockstep update` boots the VM right after this change.
    #[arg(skip)]
    pub(super) is_update: bool,
    /// Whether the options change the previous settings instead of the present ones.
    #[arg(skip)]
    pub(super) is_rollback: bool,
    #[command(flatten)]
    keep: KeepLimitArgs,
    /// Remove settings, before the other options take effect
    ///
    /// `program` (then the image's entry point runs), `entrypoint`, `env=NAME`, `env` (all variables), `workdir`,
    /// `user`, `hostname`, `stop-signal`, `health`, `volume=DIR`, `volume` (all), `strace`, `cpu`, `disk`, `net`,
    /// `publish`, `log-quorum`, `keep-last`, `primary`, `backup`, `avoid` or `require`.
    #[arg(long, value_name = "SETTING,…", value_delimiter = ',')]
    unset: Vec<Setting>,
    /// Boot the guest again after it has ended or was lost. You must be sure that none of its hosts still runs it
    #[arg(long)]
    pub(super) boot_anew: bool,
    /// Do not wait until the VM is protected
    #[arg(long)]
    pub(super) no_wait: bool,
    /// Arguments for the entry point of the IMAGE. With --root, a program of the image and its arguments; by default the image's entry point. With --guest,
    /// arguments for the guest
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

impl ProtectArgs {
    /// The specification of a VM that was started by hand.
    async fn as_it_runs(&self, vm: &Vm) -> anyhow::Result<Spec> {
        ensure!(
            self.guest.is_none() && self.linux.root.is_none() && self.image.image.is_none(),
            "`{}` runs already, so its guest cannot be changed (omit IMAGE, --guest and --root)",
            self.vm
        );
        let side = vm.runner().or_else(|| vm.sides.first()).context("no host runs it")?;
        let status = request::status(&side.control, REPLICA_PATIENCE)
            .await
            .context("cannot ask the host that runs it for its settings")?;
        let memory_mib = status.memory_mib.or(side.memory_mib).context("its memory is not known yet")?;
        if status.disk.is_some() && self.disk.is_none() {
            bail!("`{}` has a disk: give the image's path on the backup's host with --disk", self.vm);
        }
        let net = status.net.map(|_| Card::default());
        ensure!(
            net.is_some() || self.publish.is_empty(),
            "`{}` runs without a network card, so it has no ports to publish",
            self.vm
        );
        Ok(Spec { memory_mib, net, ..Spec::default() })
    }
}

/// Checks whether there are suitable hosts, including those that the user has named, for a VM that does not run yet.
/// `may_wait`: its backup's host may come later.
fn check(view: &View, vm: &str, spec: &Spec, may_wait: bool) -> anyhow::Result<()> {
    // Failures with an earlier specification exclude no host.
    let mut view = view.clone();
    if let Some(vm) = view.vms.get_mut(vm) {
        vm.placement = None;
    }
    let times = Times::default();
    let fitting = Fitting { view: &view, times: &times };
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
        ensure!(may_wait, "`{vm}` would boot only with a backup (--backups), and no host can be one: {reasons}");
        note!("no host can be its backup yet, and its guest starts only with a backup: {reasons}");
    }
    Ok(())
}

/// Runs `lockstep protect`.
pub fn run(args: ProtectArgs) -> anyhow::Result<ExitCode> {
    if !lockstep_arbiter::is_name(&args.vm) || args.vm.contains('/') {
        bail!(
            "the VM's name must be 1 to {} bytes long, without `/`. It comes before the image",
            lockstep_arbiter::MAX_NAME
        );
    }
    let until = (!args.no_wait).then_some(Until::AsSpecified);
    order(&args.cluster.arbiter, &args.vm, until, async |managed| write(&args, managed).await)
}

/// Writes the changed specification.
pub(super) async fn write(args: &ProtectArgs, managed: &Managed) -> anyhow::Result<Written> {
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
    let mut running = match before {
        Some(before) => Some(before.is.clone()),
        None if runs => Some(args.as_it_runs(vm).await?),
        None => None,
    };
    let mut wanted = running.as_ref().map_or_else(|| args.defaults(&view), Spec::at_next_boot);
    if running.is_none() {
        wanted.id = Some(getrandom::u32()?);
    }
    if args.is_rollback {
        wanted = wanted.rolled_back().with_context(|| format!("`{name}` has no previous settings to go back to"))?;
    }
    let earlier = wanted.guest.clone();
    args.change(&mut wanted)?;
    network::check_others(&view, name, &wanted)?;
    let changes_at_boot = running.as_ref().is_some_and(|now| now.until_boot_of(&wanted).next_boot.is_some());
    let has_new_disk = running.as_ref().is_none_or(|running| running.at_next_boot().disk != wanted.disk);
    if has_new_disk || args.boot_anew || (args.is_update && changes_at_boot) {
        args.check_volumes(&view, &wanted).await?;
    }
    if args.choose_image(&view, earlier, &mut wanted).await? == image::Took::Long {
        return Ok(Written::Overtaken);
    }
    warn_of_data_in_memory_for(&wanted)?;
    // Agents without a port are of releases that know no such policy, and would ignore it.
    let mut agents = view.hosts.values().filter_map(|host| host.record.as_ref());
    if let Some((_, Some(_))) = args.restart
        && let Some(old) = agents.find(|agent| agent.control.is_none())
    {
        bail!("the agent of {} is too old for --restart {}: upgrade it first", old.name, wanted.restart_name());
    }
    let placement = vm.placement.as_ref();
    let is_to_boot = vm.runner().is_none()
        && placement
            .map_or(!runs && held == 0, |placement| placement.is.boot == Some(held) && placement.is.ended.is_none());
    let mut booted = None;
    if args.boot_anew && !(is_to_boot && (runs || is_starting(&view, name, vm))) {
        ensure!(!runs, "`{name}` runs: there is nothing to boot (lockstep vms)");
        ensure!(wanted.guest.is_some(), "`{name}` has no guest: use --root or --guest");
        let number = placement.map_or(0, |placement| placement.is.number) + 1;
        (running, booted) = (None, Some(Placement { number, boot: Some(held), ..Placement::default() }));
    } else if running.is_none() {
        if let Some(claim) = &vm.register {
            bail!(
                "{} ran `{name}` before (generation {held}), and no host seems to run it now: if this is true, boot \
                     it with --boot-anew and --root or --guest",
                claim.host_name
            );
        }
        ensure!(wanted.guest.is_some(), "there is no VM `{name}` yet: name its image, or use --root or --guest");
    }
    if running.is_none() || (is_to_boot && !runs) {
        check(&view, name, &wanted, true)?;
    } else if args.is_update {
        // The program must not be stopped for a boot that cannot be. The hosts that its first boot preferred may be gone.
        let stops = running.as_ref().filter(|now| runs && now.until_boot_of(&wanted).next_boot.is_some());
        let anywhere = Spec { primary: args.primary.clone(), backup: args.backup.clone(), ..wanted.clone() };
        check(&view, name, &anywhere, stops.is_none())?;
        if let Some(running) = stops {
            let checked = bootable::check(&view, running, &wanted).await;
            // As text, so that the exit status is that of a failed update and not `run`'s for a missing program.
            checked
                .map_err(|why| anyhow!("`{name}` runs on unchanged, because the new version cannot boot: {why:#}"))?;
        }
    }
    if args.is_rollback {
        bootable::check_unreplaced(&view, &wanted).await?;
    }
    let spec = match running {
        None => before.map_or_else(|| wanted.clone(), |before| before.is.until_boot_of(&wanted).booted()),
        Some(mut running) => {
            // Its owner would believe that the VM survives the loss of all its hosts.
            ensure!(
                is_to_boot || args.is_update || wanted.log == running.at_next_boot().log,
                "`{name}` gets or loses a log only when it boots: use --log-quorum together with --boot-anew, when it \
                     does not run"
            );
            if wanted.guest.is_none() {
                // It was booted by hand, and these options tell its backups where its devices are.
                (running.disk, running.net) = (wanted.disk.clone(), wanted.net.clone());
            }
            if runs && wanted.keep != running.keep {
                note!("what `{name}` keeps of its run changes only for replicas that start from now on");
            }
            running.until_boot_of(&wanted)
        }
    };
    ensure!(spec.to_bytes().len() <= MAX_BYTES, "the specification of `{name}` is longer than {MAX_BYTES} bytes");
    // Only a volume that is named now is created: an empty one must not take the place of one that was deleted.
    volumes::provide_replicated(&args.cluster.arbiter, &args.linux.mounts()?.named).await?;
    let booted = booted.as_ref().map(|booted| (booted, placement.map(|placement| placement.version)));
    Ok(managed.writer.specify(name, (&spec, before.map(|before| before.version)), booted).await?)
}

/// Whether an agent may be starting the VM's first primary, which is not listed yet. It would boot the old guest, so
/// only the agents can put a new specification into effect.
fn is_starting(view: &View, name: &str, vm: &Vm) -> bool {
    let Some(placement) = vm.placement.as_ref().map(|placement| &placement.is) else { return false };
    let agent = placement.primary.as_ref().and_then(|primary| view.hosts.get(primary)?.record.as_ref());
    let has_failed = |agent: &Host| agent.failed.get(name).is_some_and(|failure| failure.number == placement.number);
    !placement.asked && agent.is_some_and(|agent| !has_failed(agent))
}

#[doc(hidden)]
pub use {
    super::forget::{ForgetArgs, run as forget},
    super::unprotect::{UnprotectArgs, run as unprotect},
    run as protect,
};
