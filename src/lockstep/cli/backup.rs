//! `lockstep backup`: replays the guest of a primary, and takes over when the primary fails.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};
use lockstep_hypervisor::disk::open::Owner;
use lockstep_hypervisor::host::exit_report::{ExitReport, scratch_log};
use lockstep_hypervisor::host::pair::Start;
use lockstep_machine::machine::{cpuid, root_image, vcpu};
use lockstep_replication::Settings;
use lockstep_spec::address::Address;
use lockstep_spec::card::Card;
use lockstep_spec::disk::Disk;

use super::args::handed::HandedArgs;
use super::args::keep::KeepArgs;
use super::args::launch::of_devices;
use super::args::pair::PairArgs;
use super::args::protection::SnapshotArgs;
use super::args::publish::PublishArgs;
use super::launch::devices::{disk_of, open_disk, open_port};
use super::launch::replica::{channel_runtime, run_replica, with_exit_report};

/// Run as the standby of a pair: replays the primary, and takes over when it fails.
///
/// If the primary runs with `--protect checkpoint`, this host keeps the guest's last checkpoint instead.
///
/// If the guest is running already, its state is transferred first. After a take-over this host is the primary, and
/// waits for a standby of its own.
#[derive(Clone, Debug, clap::Args)]
pub struct BackupArgs {
    #[command(flatten)]
    pair: PairArgs,
    #[command(flatten)]
    keep: KeepArgs,
    #[command(flatten)]
    snapshots: SnapshotArgs,
    #[command(flatten)]
    handed: HandedArgs,
    /// Name of the VM, the same as on the primary
    #[arg(long)]
    name: String,
    /// The link of the guest's network card, used when this host runs the guest: `user`, `tap=NAME` or `socket=PATH`. The
    /// addresses are those of the primary
    #[arg(long, value_name = "SPEC")]
    net: Option<Card>,
    /// The --address with which the guest was booted. Its `parent=` may differ on this host
    #[arg(long, value_name = "ADDRESS")]
    address: Option<Address>,
    #[command(flatten)]
    publish: PublishArgs,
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
    disk: Option<Disk>,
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
        value_parser = super::args::hosts::address
    )]
    primary: Vec<String>,
    /// Address on which the next standby connects, after this host has taken over
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0")]
    channel: String,
}

/// Says where an option belongs, if `error` is about one of `lockstep primary` that `lockstep backup` was given.
pub(super) fn misplaced(program: &Command, arguments: &[OsString], error: &clap::Error) -> Option<String> {
    let command = arguments.iter().skip(1).find_map(|word| program.find_subcommand(word))?;
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidArg) else { return None };
    if command.get_name() != "backup" || error.kind() != ErrorKind::UnknownArgument {
        return None;
    }
    if arguments.iter().skip_while(|word| *word != "--").nth(1).is_some_and(|first| first == word.as_str()) {
        return Some("the program belongs to `lockstep primary`: a standby gets the guest from its primary".into());
    }
    let is_named = |option: &&Arg| {
        option.get_long().is_some_and(|long| *word == format!("--{long}"))
            || option.get_short().is_some_and(|short| *word == format!("-{short}"))
    };
    let option = program.find_subcommand("primary")?.get_arguments().find(is_named)?;
    let why = match option.get_id().as_str() {
        "peer" => "a standby names the other host with --primary",
        "start_alone" | "replace" | "only_after" => "only that command boots a guest",
        _ => "a standby gets this setting from its primary",
    };
    Some(format!("{word} belongs to `lockstep primary`: {why}"))
}

/// Runs the standby.
pub fn run(args: BackupArgs) -> anyhow::Result<ExitCode> {
    with_exit_report(args.pair.outcome.clone(), backup(args))
}

fn backup(args: BackupArgs) -> anyhow::Result<(ExitReport, ExitCode)> {
    let of_options =
        || of_devices(args.root.clone(), args.disk.clone(), args.net.clone(), args.address.clone(), &args.publish);
    let launch = args.handed.launch_or(of_options)?;
    let keeping = args.pair.begin(disk_of(&launch), &args.keep, &args.name)?;
    let root = launch.guest.root_image().map(root_image::open).transpose()?;
    let cpu = cpuid::CpuKind::of(&cpuid::template(&vcpu::host_cpuid()?));
    channel_runtime()?.block_on(async {
        let disk = open_disk(disk_of(&launch), &[], Owner::Pair(&args.name), Some(&args.pair.arbiter))?;
        let plugged = (open_port(&launch, args.pcap.as_deref())?, disk);
        let ends = (args.channel.as_str(), args.primary.clone());
        let opened = args.pair.open_arbiter(&args.name)?;
        let (mut config, control, mut listing) =
            args.pair.host_config(&args.name, opened, &cpu, Settings::default(), plugged, ends).await?;
        listing.has_address(launch.options.vm.address.as_ref());
        listing.has_image(root);
        // A divergence can be examined only with the log that shows it. Without --log, the log is written to a
        // temporary file, which is kept only after a divergence.
        if config.log_settings.file.is_none() {
            let scratch = scratch_log(&std::env::temp_dir(), &args.name, std::process::id());
            (config.log_settings.file, config.log_settings.scratch) = (Some(scratch), true);
        }
        note!(
            "standby of `{}`; primary {}, logging channel {}, console {}",
            args.name,
            args.primary.join(" or "),
            config.listener.local_addr()?,
            control.local_addr()?
        );
        config.control.set_settings(args.handed.settings(Default::default()));
        args.snapshots.apply(&config.control);
        run_replica(config, control, Start::Backup, listing, keeping).await
    })
}
