//! `lockstep primary`: runs a guest, and sends its log to a standby.

use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::builder::{ArgPredicate, Resettable};
use lockstep_arbiter::ensemble::despite_election;
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::disk::open::Owner;
use lockstep_hypervisor::host::exit_report::ExitReport;
use lockstep_hypervisor::host::name_in_use::{RUNS_PATIENCE, has_it, refuse_if_it_runs};
use lockstep_hypervisor::host::pair::Start;
use lockstep_machine::machine::{Revision, cpuid};
use lockstep_operations::volumes;
use lockstep_replication::{Method, ReleaseOn, Settings};
use lockstep_spec::boot::Unkept;
use lockstep_spec::disk::Disk;
use lockstep_spec::launch::{BootedBy, Launch, Protection};
use lockstep_spec::protection::{MachineLog, Quorum};

use super::args::handed::HandedArgs;
use super::args::keep::KeepArgs;
use super::args::launch::{LaunchArgs, TimeArgs};
use super::args::pair::PairArgs;
use super::args::protection::{ReleaseArgs, SnapshotArgs, method};
use super::launch::devices::{disk_of, open_disk, open_port_of};
use super::launch::replica::{channel_runtime, run_replica, with_exit_report};
use crate::boot::{boot, processor};

/// Run a guest as the primary of a pair: waits for a standby, then boots the guest. Later, a new standby can join at any
/// time.
///
/// The guest's output leaves this host only after the standby has received everything that led to it. When the standby is
/// lost, the primary wins the VM's register at the arbiter and continues alone.
#[derive(Clone, Debug, clap::Args)]
// Two VMs with the same name would prevent each other's failover. So the name has no default here.
#[command(mut_arg("name", |name| name.required(true).default_value(Resettable::Reset)))]
pub struct PrimaryArgs {
    #[command(flatten)]
    machine: LaunchArgs,
    #[command(flatten)]
    handed: HandedArgs,
    #[command(flatten)]
    pair: PairArgs,
    #[command(flatten)]
    keep: KeepArgs,
    #[command(flatten)]
    snapshots: SnapshotArgs,
    /// Address on which standbys connect for the logging channel
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7700")]
    channel: String,
    /// Address of the other host's logging channel (or of several hosts: ADDR,ADDR), for `--rejoin`
    #[arg(long, value_name = "ADDR", value_delimiter = ',', value_parser = super::args::hosts::address)]
    peer: Vec<String>,
    #[command(flatten)]
    times: TimeArgs,
    /// Boot the guest at once, without waiting for a standby
    #[arg(long)]
    start_alone: bool,
    /// Take standbys with any processor and back end. They need the instruction sets of --cpu
    ///
    /// With a standby that differs from this host, the pair works as with --verify-outputs, unless both hosts have
    /// --allow-other-cpu.
    #[arg(long, conflicts_with_all = ["kernel", "previous_machine"])]
    any_cpu: bool,
    /// How the standby gets the state of the guest: `replay`, `checkpoint=MS` with the time between two checkpoints, or
    /// `checkpoint=on-demand`, which --kernel implies
    ///
    /// `replay`: it executes the same guest from a log of its events. The guest's outputs wait for well below a
    /// millisecond, and few bytes are sent.
    ///
    /// `checkpoint`: it gets what the guest has changed in its memory, by default every 50 ms, and needs little processor
    /// time. The outputs wait for the next checkpoint. With `on-demand`, that is taken as soon as an output waits.
    #[arg(long, value_name = "METHOD", value_parser = method, default_value_t)]
    #[arg(default_value_if("kernel", ArgPredicate::IsPresent, &*Protection::STOCK_METHOD.to_string().leak()))]
    protect: Method,
    /// Let storage nodes (`lockstep store`) keep the VM's log, beside a standby or instead of one: W/N, such as 2/3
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

/// Runs the primary.
pub fn run(args: PrimaryArgs) -> anyhow::Result<ExitCode> {
    with_exit_report(args.pair.outcome.clone(), primary(args))
}

impl PrimaryArgs {
    /// What the options ask for.
    pub(super) fn launch(&self) -> anyhow::Result<Launch> {
        if self.machine.networks.is_member() {
            bail!("--network NAME is for `lockstep protect` and `lockstep run`: only agents know where each VM runs");
        }
        let log = self.log_quorum.map(|quorum| MachineLog { quorum, release_on: self.release.release_on() });
        if self.any_cpu && log.is_some_and(|log| log.release_on == ReleaseOn::Quorum) {
            bail!("--any-cpu excludes --release-on quorum, which ignores the standby");
        }
        if let Some(what) = self.release.given().filter(|what| log.is_none() && *what != ReleaseOn::Backup) {
            note!("warning: --release-on {what} has no effect without --log-quorum: outputs wait only for the standby");
        }
        let protection = Protection { method: self.protect, log, ..self.times.protection() };
        Ok(Launch { protection: Some(protection), ..self.machine.launch()? })
    }
}

fn primary(args: PrimaryArgs) -> anyhow::Result<(ExitReport, ExitCode)> {
    let (name, mut launch) = (&args.machine.name, args.handed.launch_or(|| args.launch())?);
    // An agent names the disk too, and so creates no volume.
    let named = launch.options.program.mounts()?.named;
    let new_disk = Disk::replicated(&named).filter(|_| launch.disk.is_none());
    launch.disk = launch.disk.or(new_disk.clone());
    launch.check(BootedBy::ThisProcess)?;
    launch.refuse_for_stock("--log", args.pair.log.is_some())?;
    launch.refuse_for_stock("--keep-last", args.keep.is_given())?;
    let keeping = args.pair.begin(disk_of(&launch), &args.keep, name)?;
    if let Some(disk) = new_disk {
        lockstep_hypervisor::process::runtime()?.block_on(volumes::provide_replicated(&args.pair.arbiter, &named))?;
        note!("a standby needs --disk {}", disk.spelling());
    }
    let protection = launch.protection.unwrap_or_default();
    let mut settings = Settings { start_alone: args.start_alone, ..args.times.settings_for(protection)? };
    let disk = open_disk(disk_of(&launch), &named, Owner::Pair(name), Some(&args.pair.arbiter))?;
    let mut boot = boot(name, &launch, disk.as_deref(), Unkept::Warn)?;
    if !args.any_cpu && !launch.options.pair.verifies_outputs {
        // The standby may be of release 0.5.
        boot.cpuid = processor(&launch, Revision::V5)?;
    }
    if args.pair.rejoin && args.peer.is_empty() {
        bail!("--rejoin needs --peer, the address of the other host's logging channel");
    }
    channel_runtime()?.block_on(async {
        let cpu = cpuid::CpuKind::of(&boot.cpuid);
        let plugged = (open_port_of(name, &launch, args.machine.pcap.as_deref())?, disk);
        let opened = args.pair.open_arbiter(name)?;
        let register =
            despite_election(|| opened.0.read(name)).context("cannot ask the arbiter for the VM's generation")?;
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
        if register.is_none() {
            settings.starts_after =
                despite_election(|| opened.0.start_of(name)).context("cannot ask the arbiter for removed VMs")?;
        }
        let register = register.filter(|claim| !claim.is_placeholder());
        // A host that comes back as a standby boots nothing.
        let boots = !(args.pair.rejoin && register.is_some());
        let new_log = match protection.log.filter(|_| boots) {
            Some(MachineLog { quorum, .. }) => {
                // With --only-after, it is certain that the VM is to boot anew.
                let replace = args.replace || args.only_after.is_some();
                Some(quorum.new_log(name, &args.pair.arbiter, replace).await?)
            }
            None => None,
        };
        let ends = (args.channel.as_str(), args.peer.clone());
        let (mut config, control, mut listing) =
            args.pair.host_config(name, opened, &cpu, settings, plugged, ends).await?;
        config.new_log = new_log;
        if let Some(entry) = &mut listing.entry {
            entry.replica.memory_mib = Some(boot.memory_bytes >> 20);
        }
        listing.has_address(launch.options.vm.address.as_ref());
        listing.has_image(boot.root.filter(|_| boots));
        let (channel, console) = (config.listener.local_addr()?, control.local_addr()?);
        if let Some(disk) = config.backends.disk.as_ref().filter(|_| register.is_none() || !args.pair.rejoin) {
            disk.check_generation(register.as_ref().map(|claim| claim.generation))?;
        }
        let start = match register {
            Some(claim) if args.pair.rejoin => {
                note!(
                    "`{name}` was last run by {} (generation {}): waiting for {} as a standby; console {console} (to \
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
        config.control.set_settings(args.handed.settings(launch.options.pair.clone()));
        args.snapshots.apply(&config.control);
        run_replica(config, control, start, listing, keeping).await
    })
}
