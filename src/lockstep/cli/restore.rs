//! `lockstep restore`: starts a VM from its log on storage nodes, after the loss of all its hosts.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::Arg;
use lockstep_arbiter::catalogue;
use lockstep_arbiter::ensemble::despite_election;
use lockstep_hypervisor::disk::open::Owner;
use lockstep_hypervisor::execution::captures::When;
use lockstep_hypervisor::host::exit_report::ExitReport;
use lockstep_hypervisor::host::name_in_use::refuse_if_it_runs;
use lockstep_hypervisor::host::pair::Start;
use lockstep_hypervisor::host::pair_settings::PairSettings;
use lockstep_hypervisor::settings::Table;
use lockstep_machine::machine::{cpuid, root_image, vcpu};
use lockstep_replication::Settings;
use lockstep_spec::address::Address;
use lockstep_spec::card::Card;
use lockstep_spec::disk::Disk;
use lockstep_spec::launch::Launch;
use lockstep_spec::protection;
use lockstep_store::catalogue::Known;
use tempfile::NamedTempFile;

use super::args::handed::HandedArgs;
use super::args::keep::{KeepArgs, Keeping};
use super::args::launch::{TimeArgs, of_devices};
use super::args::pair::{DEFAULT_CONTROL, PairArgs};
use super::args::protection::{ReleaseArgs, SnapshotArgs};
use super::args::publish::PublishArgs;
use super::args::settings::SettingArgs;
use super::launch::devices::{disk_of, open_disk, open_port};
use super::launch::replica::{channel_runtime, run_replica, with_exit_report};
use super::launch::solo;
use super::replay::moment;
use super::volume::CatalogueArgs;

/// Start a VM from its log, after all its hosts were lost.
///
/// It goes on where it was, and contradicts nothing that any client was told.
///
/// Storage nodes must have the VM's log (`lockstep primary --log-quorum`). The VM needs the same links as before: give
/// the network device and the shared disk of this host.
///
/// With `--at`, this starts a copy of the VM as it was at an earlier moment (`lockstep history`), beside the VM itself,
/// to look at something or to take back a mistake. The copy has no network unless `--net` gives it one. This is not
/// possible if the VM has a disk.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_args(for_restore))]
pub struct RestoreArgs {
    /// Name of the VM
    #[arg(value_name = "VM")]
    name: String,
    #[command(flatten)]
    pair: PairArgs,
    #[command(flatten)]
    keep: KeepArgs,
    #[command(flatten)]
    snapshots: SnapshotArgs,
    #[command(flatten)]
    release: ReleaseArgs,
    #[command(flatten)]
    times: TimeArgs,
    #[command(flatten)]
    handed: HandedArgs,
    /// The link of the guest's network card: `user`, `tap=NAME` or `socket=PATH`. The addresses are those from before
    #[arg(long, value_name = "SPEC")]
    net: Option<Card>,
    /// The --address with which the guest was booted. Its `parent=` may differ on this host
    #[arg(long, value_name = "ADDRESS")]
    address: Option<Address>,
    #[command(flatten)]
    publish: PublishArgs,
    /// Also write the packets that the guest's network card sends and receives to this file, for Wireshark (pcap)
    #[arg(long, value_name = "FILE", requires = "net")]
    pcap: Option<PathBuf>,
    /// The guest's disk, which all its hosts share
    #[arg(long, value_name = "SPEC")]
    disk: Option<Disk>,
    /// The root image of the Linux program in the guest. Not needed if this host has used the image before
    #[arg(long, value_name = "IMAGE")]
    root: Option<PathBuf>,
    /// Address on which a standby connects
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7700")]
    channel: String,
    /// Address of another host's logging channel (or of several: ADDR,ADDR), for `--rejoin`
    #[arg(long, value_name = "ADDR", value_delimiter = ',', value_parser = super::args::hosts::address)]
    peer: Vec<String>,
    /// Start a copy of the VM as it was at this moment: the number of a log entry, or a time of its wall clock in UTC
    /// (`2026-12-24T18:00:00`). A time since its boot (`90s`) works only while the first snapshot is that of the boot
    #[arg(long, value_name = "MOMENT", value_parser = moment, requires = "copy")]
    at: Option<When>,
    /// Name of the copy
    #[arg(long = "as", value_name = "NAME", id = "copy", requires = "at", conflicts_with_all = ["rejoin", "replace", "keep_last"])]
    copy: Option<String>,
    /// Start the VM although the host that ran it last does not answer. If it still runs there, it stops when it
    /// reaches the storage nodes. With `--release-on backup`, clients may get answers from both until then
    #[arg(long)]
    replace: bool,
    /// Start the VM only if no host has run it since this generation, and exit otherwise. If the host that ran it last
    /// still does, it stops
    #[arg(long, value_name = "GENERATION", conflicts_with_all = ["rejoin", "replace", "at"])]
    only_after: Option<u64>,
    #[command(flatten)]
    settings: SettingArgs<PairSettings>,
}

/// Adapts the options of a pair: a copy runs alone, and their long help is about a boot.
fn for_restore(option: Arg) -> Arg {
    let is_of_pair = PairSettings::default().field(option.get_id().as_str()).is_some();
    if is_of_pair { option.conflicts_with("at").long_help(None) } else { option }
}

/// Runs the host of a VM that is restored.
pub fn run(args: RestoreArgs) -> anyhow::Result<ExitCode> {
    let of_options =
        || of_devices(args.root.clone(), args.disk.clone(), args.net.clone(), args.address.clone(), &args.publish);
    let launch = args.handed.launch_or(of_options)?;
    let keeping = args.pair.begin(disk_of(&launch), &args.keep, &args.name)?;
    if let (Some(at), Some(name)) = (args.at, &args.copy) {
        return run_copy(&args, launch, at, name);
    }
    with_exit_report(args.pair.outcome.clone(), restore(args, launch, keeping))
}

/// Runs a copy of the VM on this host.
fn run_copy(args: &RestoreArgs, launch: Launch, at: When, name: &str) -> anyhow::Result<ExitCode> {
    launch.guest.root_image().map(root_image::open).transpose()?;
    let snapshot = NamedTempFile::new()?;
    super::history::make(&CatalogueArgs { arbiter: args.pair.arbiter.clone() }, &args.name, at, snapshot.path())?;
    let control = if args.pair.control == DEFAULT_CONTROL { "127.0.0.1:0" } else { &args.pair.control };
    solo::run_copy(snapshot.path(), &solo::Vm::new(name, launch), control, args.pair.limits.clone())
}

/// The end of a restore that no agent should try again.
fn for_good(text: String) -> (ExitReport, ExitCode) {
    (ExitReport { ended: true, text, ..ExitReport::default() }, ExitCode::from(super::FAILED))
}

fn restore(args: RestoreArgs, launch: Launch, keeping: Option<Keeping>) -> anyhow::Result<(ExitReport, ExitCode)> {
    let root = launch.guest.root_image().map(root_image::open).transpose()?;
    let cpu = cpuid::CpuKind::of(&cpuid::template(&vcpu::host_cpuid()?));
    let name = &args.name;
    // By hand, the quorum is not named: the storage nodes know it.
    let pair = launch.protection.unwrap_or(args.times.protection());
    let machine_log = Some(pair.log.map_or(args.release.release_on(), |log| log.release_on));
    protection::check(pair.method, machine_log, disk_of(&launch))?;
    let disk = open_disk(disk_of(&launch), &[], Owner::Pair(name), Some(&args.pair.arbiter))?;
    channel_runtime()?.block_on(async {
        let plugged = (open_port(&launch, args.pcap.as_deref())?, disk);
        let opened = args.pair.open_arbiter(name)?;
        let register =
            despite_election(|| opened.0.read(name)).context("cannot ask the arbiter for the VM's generation")?;
        let Some(claim) = register else { bail!("{} has no VM `{name}`", args.pair.arbiter) };
        // `forget` keeps the log of an earlier VM.
        if claim.is_placeholder() {
            bail!("not restoring `{name}`: it has never run");
        }
        match args.only_after {
            Some(wanted) if wanted != claim.generation => bail!(
                "not restoring `{name}`: {} has run it since (generation {}, expected {wanted})",
                claim.host_name,
                claim.generation
            ),
            None if !args.replace => refuse_if_it_runs(name, &args.pair.host()?, &claim).await?,
            Some(_) | None => {}
        }
        // Without a log, the next generation would only take the VM away from a host that may still run it.
        let known = Known::read(catalogue::open(&args.pair.arbiter)?).await?;
        match known.newest().catalogue.logs.get(name) {
            Some(log) if log.has_ended => {
                note!(
                    "`{name}` has ended, or has booted again without this log: boot it with `lockstep primary`, or under \
                     agents with `lockstep protect {name} --boot-anew`. `lockstep restore {name} --at … --as …` starts a \
                     copy of it as it was before"
                );
                return Ok(for_good("the guest has ended, and its hosts were lost before they told how".into()));
            }
            Some(_) => {}
            // The agents would try host after host for ever.
            None if args.only_after.is_some() => {
                let text = "its hosts were lost before its log began, or the log was deleted".into();
                note!("`{name}` cannot be restored: {text}");
                return Ok(for_good(text));
            }
            None => bail!("the storage nodes have no log of a VM `{name}` (lockstep primary --log-quorum)"),
        }
        if let Some(writer) = plugged.1.as_ref().and_then(|disk| disk.begin_restore()) {
            let text = format!("{writer} has used its disk since it was lost");
            note!("`{name}` cannot be restored: {text}. Its old memory would corrupt the disk, so boot it anew");
            return Ok(for_good(text));
        }
        // An agent has named the image already.
        if root.is_none() && args.only_after.is_none() {
            lockstep_cluster::files::images::open_for(&args.pair.arbiter, name).await?;
        }
        let settings = Settings {
            only_after: Some(claim.generation),
            machine_log,
            ..args.times.settings_for(pair)?
        };
        let ends = (args.channel.as_str(), args.peer.clone());
        let (config, control, mut listing) = args.pair.host_config(name, opened, &cpu, settings, plugged, ends).await?;
        listing.has_address(launch.options.vm.address.as_ref());
        listing.has_image(root);
        note!(
            "restoring `{name}` from its log, as it was on {} (generation {}); logging channel {}, console {}",
            claim.host_name,
            claim.generation,
            config.listener.local_addr()?,
            control.local_addr()?
        );
        config.control.set_settings(args.handed.settings(args.settings.0.clone()));
        args.snapshots.apply(&config.control);
        run_replica(config, control, Start::MachineLog, listing, keeping).await
    })
}
