//! The command line: one file for each command, which parses, calls the crates and prints.
//!
//! `args` has the options that several commands take, `tables` what they print, and `launch` runs a VM in this process.
#![allow(clippy::disallowed_methods, reason = "this module connects lockstep with the host")]

#[cfg(feature = "cluster")]
mod agent;
mod allocator;
#[cfg(feature = "arbiter")]
mod arbiter;
mod args;
mod backup;
#[cfg(feature = "bench")]
mod bench;
#[cfg(feature = "cluster")]
mod completions;
#[cfg(feature = "cluster")]
mod compose;
mod console;
#[cfg(feature = "cluster")]
mod cp;
#[cfg(feature = "cluster")]
mod debug;
mod demo;
#[cfg(feature = "cluster")]
mod df;
#[cfg(feature = "cluster")]
mod doctor;
mod events;
mod exec;
#[cfg(feature = "cluster")]
mod forget;
mod forward;
pub mod help;
mod history;
#[cfg(feature = "cluster")]
mod hosts;
#[cfg(feature = "cluster")]
mod image;
#[cfg(feature = "cluster")]
mod inspect;
#[cfg(feature = "tls")]
mod keys;
mod launch;
#[cfg(feature = "cluster")]
mod lifecycle;
#[cfg(feature = "cluster")]
mod log;
#[cfg(feature = "cluster")]
mod logs;
#[cfg(feature = "cluster")]
mod man;
#[cfg(feature = "cluster")]
mod membership;
#[cfg(feature = "cluster")]
mod network;
mod pause;
#[cfg(feature = "cluster")]
mod place;
mod primary;
#[cfg(feature = "cluster")]
mod protect;
mod record;
#[cfg(feature = "cluster")]
mod register;
mod replay;
mod reset;
mod restore;
mod resume;
mod run;
mod save;
mod several;
mod snapshot;
#[cfg(feature = "cluster")]
mod snapshots;
#[cfg(feature = "cluster")]
mod stats;
mod status;
mod stop;
#[cfg(feature = "store")]
mod store;
mod switch;
mod tables;
#[cfg(feature = "top")]
mod top;
#[cfg(feature = "cluster")]
mod unprotect;
#[cfg(feature = "cluster")]
mod update;
#[cfg(feature = "cluster")]
mod versions;
#[cfg(feature = "cluster")]
mod vms;
mod volume;

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

pub use args::secrets::take_arguments;
use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches};
use lockstep_admin::lookup::NeedsArbiter;
use lockstep_hypervisor::output::print;
use lockstep_image::cache;
use lockstep_image::program::ProgramError;
use lockstep_machine::machine::interface::EndReason;
use lockstep_machine::machine::{Backend, root_image};
use lockstep_transport::Settings;

use self::args::backend::{self, Guests};
use self::args::docker_habits;

/// Exit status: the command failed, or the request is not possible.
pub const FAILED: u8 = 1;
/// Exit status: a replay or a standby has diverged from the log.
pub const DIVERGED: u8 = 3;

/// A virtual machine that survives the death of its host, by deterministic replay.
#[derive(Debug, clap::Parser)]
#[command(name = "lockstep", version = lockstep_transport::program_version(), about, max_term_width = 110)]
pub struct Cli {
    /// Read more options from this TOML file: `timeout = 100` stands for `--timeout 100`, and `rejoin = true` for
    /// `--rejoin`
    #[arg(long, value_name = "FILE", global = true)]
    config: Option<PathBuf>,
    /// This host's keys, which connections to other hosts need (`lockstep keys`); by default
    /// ~/.config/lockstep/keys.pem or /etc/lockstep/keys.pem
    #[arg(long, value_name = "FILE", global = true, env = lockstep_transport::KEYS_VARIABLE)]
    keys: Option<PathBuf>,
    /// Connect to other hosts without encryption and without keys: whoever reaches the network can read and change
    /// VMs, disks and logs. All hosts need the same choice
    #[arg(long, global = true, env = lockstep_transport::PLAINTEXT_VARIABLE)]
    insecure_plaintext: bool,
    /// Let this user of this host connect without keys, and so control VMs, like root and the process's own user; may
    /// be given several times
    #[arg(long, value_name = "USER", global = true, env = lockstep_transport::USERS_VARIABLE)]
    #[arg(value_delimiter = ',', value_parser = user_id)]
    trust_user: Vec<u32>,
    /// What runs guests on this host: `kvm`, or `process`, which needs no /dev/kvm. By default it is the one in
    /// LOCKSTEP_BACKEND, or else KVM if that is usable and passes the trial of replay
    #[arg(long, value_name = "NAME", global = true)]
    backend: Option<Backend>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
#[allow(clippy::large_enum_variant, reason = "there is one in a process")]
enum Command {
    Run(run::RunArgs),
    Record(record::RecordArgs),
    Replay(replay::ReplayArgs),
    #[cfg(feature = "cluster")]
    Debug(debug::DebugArgs),
    #[cfg(feature = "cluster")]
    Log(log::LogArgs),
    Primary(primary::PrimaryArgs),
    Backup(backup::BackupArgs),
    Restore(restore::RestoreArgs),
    History(history::HistoryArgs),
    #[cfg(feature = "arbiter")]
    Arbiter(arbiter::ArbiterArgs),
    #[cfg(feature = "store")]
    Store(store::StoreArgs),
    Volume(volume::VolumeArgs),
    #[cfg(feature = "cluster")]
    Network(network::NetworkArgs),
    #[cfg(feature = "cluster")]
    Cluster(membership::ClusterCommandArgs),
    #[cfg(feature = "cluster")]
    Agent(agent::AgentArgs),
    #[cfg(feature = "cluster")]
    Protect(protect::ProtectArgs),
    #[cfg(feature = "cluster")]
    Update(update::UpdateArgs),
    #[cfg(feature = "cluster")]
    Compose(compose::ComposeArgs),
    #[cfg(feature = "cluster")]
    Snapshots(snapshots::SnapshotsArgs),
    #[cfg(feature = "cluster")]
    Start(lifecycle::StartArgs),
    #[cfg(feature = "cluster")]
    Restart(lifecycle::RestartArgs),
    #[cfg(feature = "cluster")]
    Kill(lifecycle::KillArgs),
    #[cfg(feature = "cluster")]
    Rm(lifecycle::RmArgs),
    #[cfg(feature = "cluster")]
    Unprotect(unprotect::UnprotectArgs),
    #[cfg(feature = "cluster")]
    Forget(forget::ForgetArgs),
    #[cfg(feature = "cluster")]
    Place(place::PlaceArgs),
    Console(console::ConsoleArgs),
    Exec(exec::ExecArgs),
    #[cfg(feature = "cluster")]
    Cp(cp::CpArgs),
    Forward(forward::ForwardArgs),
    #[cfg(feature = "cluster")]
    Logs(logs::LogsArgs),
    Status(status::StatusArgs),
    #[cfg(feature = "cluster")]
    Inspect(inspect::InspectArgs),
    #[cfg(feature = "cluster")]
    Stats(stats::StatsArgs),
    Events(events::EventsArgs),
    #[cfg(feature = "cluster")]
    Hosts(hosts::HostsArgs),
    #[command(visible_alias = "ps")]
    #[cfg(feature = "cluster")]
    Vms(vms::VmsArgs),
    #[cfg(feature = "cluster")]
    Df(df::DfArgs),
    #[cfg(feature = "cluster")]
    Versions(versions::VersionsArgs),
    #[cfg(feature = "top")]
    Top(top::TopArgs),
    #[cfg(feature = "cluster")]
    Register(register::RegisterArgs),
    Stop(stop::StopArgs),
    Pause(pause::PauseArgs),
    Resume(resume::ResumeArgs),
    Reset(reset::ResetArgs),
    Switch(switch::SwitchArgs),
    Snapshot(snapshot::SnapshotArgs),
    Save(save::SaveArgs),
    #[cfg(feature = "cluster")]
    Image(image::ImageArgs),
    /// The same as `image pull`
    #[cfg(feature = "cluster")]
    Pull(image::PullArgs),
    /// The same as `image list`
    #[cfg(feature = "cluster")]
    Images(image::ListArgs),
    #[cfg(feature = "tls")]
    Keys(keys::KeysArgs),
    #[cfg(feature = "bench")]
    Bench(bench::BenchArgs),
    Demo(demo::DemoArgs),
    #[cfg(feature = "cluster")]
    Doctor(doctor::DoctorArgs),
    #[cfg(feature = "cluster")]
    Completions(completions::CompletionsArgs),
    #[cfg(feature = "cluster")]
    Man(man::ManArgs),
}

impl Command {
    fn guests(&self) -> anyhow::Result<Guests> {
        use Command::*;
        Ok(match self {
            Run(_) | Record(_) | Primary(_) | Backup(_) | Restore(_) | Demo(_) => Guests::Hosts,
            #[cfg(feature = "cluster")]
            Agent(args) => Guests::Manages(args.data_directory(&args.host_name()?)),
            Replay(_) => Guests::Runs,
            #[cfg(feature = "cluster")]
            Debug(_) => Guests::Runs,
            #[cfg(feature = "bench")]
            Bench(_) => Guests::Runs,
            #[cfg(feature = "cluster")]
            Doctor(_) => Guests::Checks,
            _ => Guests::Elsewhere,
        })
    }
}

fn user_id(name: &str) -> Result<u32, String> {
    let named = || nix::unistd::User::from_name(name).ok().flatten().map(|user| user.uid.as_raw());
    name.parse().ok().or_else(named).ok_or_else(|| "there is no such user".into())
}

/// Exit status: invalid arguments.
pub const USAGE: u8 = 2;

/// Parses the arguments, or reports in one line what is wrong with them. Help and version go to standard output.
pub fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Cli, ExitCode> {
    let program = Cli::command();
    let arguments = docker_habits::end_options_at_image(&program, arguments.into_iter().collect());
    let arguments = args::config::expand(&program, arguments).map_err(|error| {
        note!("{error:#}");
        ExitCode::from(USAGE)
    })?;
    let matches = args::own_cluster::with_default_arbiter(help::grouped(program)).try_get_matches_from(&arguments);
    matches.and_then(|matches| Cli::from_arg_matches(&matches)).map_err(|error| {
        if !error.use_stderr() {
            return match error.print() {
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                    note!("cannot write to standard output: {error}");
                    ExitCode::from(FAILED)
                }
                _ => ExitCode::SUCCESS,
            };
        }
        let program = Cli::command();
        let misplaced = backup::misplaced(&program, &arguments, &error);
        let misplaced = misplaced.or_else(|| docker_habits::refusal(&program, &arguments, &error));
        let misplaced = misplaced.or_else(|| docker_habits::other_command(&program, &arguments, &error));
        let message = misplaced.unwrap_or_else(|| in_one_line(&error.render().to_string()));
        let lacks_arbiter = error.kind() == ErrorKind::MissingRequiredArgument && message.contains("--arbiter");
        note!("{message}{}", if lacks_arbiter { format!(". {}", args::own_cluster::HINT) } else { String::new() });
        ExitCode::from(USAGE)
    })
}

/// Joins the paragraphs of clap's message into one line, without the usage and the hint at `--help` at its end.
fn in_one_line(message: &str) -> String {
    let paragraphs = message.trim_start_matches("error: ").split("\n\n");
    let text: Vec<String> = paragraphs
        .take_while(|paragraph| !paragraph.starts_with("Usage:") && !paragraph.starts_with("For more information"))
        .map(|paragraph| paragraph.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect();
    let text = text.join("; ");
    // Without a subcommand, clap's message is the whole help.
    let text = if message.starts_with("error: ") { text } else { "a subcommand is needed".into() };
    format!("{text} (see `lockstep --help`, or `lockstep SUBCOMMAND --help`)")
}

/// The exit status for an error. For a program that cannot be started, it is the one that a shell would give.
pub fn exit_status(error: &anyhow::Error) -> u8 {
    if error.is::<NeedsArbiter>() {
        return USAGE;
    }
    error.downcast_ref::<ProgramError>().map_or(FAILED, ProgramError::status)
}

/// Runs the subcommand.
pub fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    use Command::{Backup, Primary, Record, Restore, Run};
    if matches!(cli.command, Run(_) | Record(_) | Primary(_) | Backup(_) | Restore(_)) {
        allocator::tune_for_hypervisor();
    }
    #[cfg(feature = "cluster")]
    if matches!(cli.command, Command::Compose(_) | Command::Protect(_) | Command::Update(_)) {
        lockstep_image::integrity::tune_for_command();
    }
    lockstep_transport::configure(Settings { keys: cli.keys, insecure_plaintext: cli.insecure_plaintext });
    lockstep_transport::trust_users(cli.trust_user);
    if let Some(images) = cache::directory() {
        root_image::keep_index(images.join(cache::INDEX));
    }
    lockstep_testbed::process::IS_THE_PROGRAM.store(true, std::sync::atomic::Ordering::Relaxed);
    backend::settle(cli.backend, cli.command.guests()?)?;
    // The stubs of the other back end get an image's file, and must see no other guest's.
    lockstep_image::delta::borrow_only_if(|| Backend::current() == Backend::Kvm);
    let end = match cli.command {
        Command::Run(args) => run::run(args),
        Command::Record(args) => record::record(args),
        Command::Replay(args) => replay::run(args),
        #[cfg(feature = "cluster")]
        Command::Debug(args) => debug::run(args),
        #[cfg(feature = "cluster")]
        Command::Log(args) => log::run(args).map(|()| ExitCode::SUCCESS),
        Command::Primary(args) => primary::run(args),
        Command::Backup(args) => backup::run(args),
        Command::Restore(args) => restore::run(args),
        Command::History(args) => history::run(args),
        #[cfg(feature = "arbiter")]
        Command::Arbiter(args) => arbiter::run(args),
        #[cfg(feature = "store")]
        Command::Store(args) => store::run(args),
        Command::Volume(args) => volume::run(args),
        #[cfg(feature = "cluster")]
        Command::Network(args) => network::run(args),
        #[cfg(feature = "cluster")]
        Command::Cluster(args) => membership::run(args),
        #[cfg(feature = "cluster")]
        Command::Agent(args) => agent::run(args),
        #[cfg(feature = "cluster")]
        Command::Protect(args) => protect::run(args),
        #[cfg(feature = "cluster")]
        Command::Compose(args) => compose::run(args),
        #[cfg(feature = "cluster")]
        Command::Snapshots(args) => snapshots::run(args),
        #[cfg(feature = "cluster")]
        Command::Start(args) => lifecycle::start(args),
        #[cfg(feature = "cluster")]
        Command::Restart(args) => lifecycle::restart(args),
        #[cfg(feature = "cluster")]
        Command::Kill(args) => lifecycle::kill(args),
        #[cfg(feature = "cluster")]
        Command::Rm(args) => lifecycle::rm(args),
        #[cfg(feature = "cluster")]
        Command::Unprotect(args) => unprotect::run(args),
        #[cfg(feature = "cluster")]
        Command::Forget(args) => forget::run(args),
        #[cfg(feature = "cluster")]
        Command::Place(args) => place::run(args),
        Command::Console(args) => console::run(args),
        Command::Exec(args) => exec::run(args),
        #[cfg(feature = "cluster")]
        Command::Cp(args) => cp::run(args),
        Command::Forward(args) => forward::run(args),
        Command::Status(args) => status::run(args),
        #[cfg(feature = "cluster")]
        Command::Inspect(args) => inspect::run(args),
        #[cfg(feature = "cluster")]
        Command::Stats(args) => stats::run(args),
        Command::Events(args) => events::run(args),
        #[cfg(feature = "cluster")]
        Command::Hosts(args) => hosts::run(args),
        #[cfg(feature = "cluster")]
        Command::Vms(args) => vms::run(args),
        #[cfg(feature = "cluster")]
        Command::Df(args) => df::run(args),
        #[cfg(feature = "cluster")]
        Command::Versions(args) => versions::run(args),
        #[cfg(feature = "top")]
        Command::Top(args) => top::run(args),
        #[cfg(feature = "cluster")]
        Command::Register(args) => register::run(args),
        #[cfg(feature = "cluster")]
        Command::Logs(args) => logs::run(args),
        #[cfg(feature = "cluster")]
        Command::Update(args) => update::run(args),
        Command::Stop(args) => stop::run(args),
        Command::Pause(args) => pause::run(args),
        Command::Resume(args) => resume::run(args),
        Command::Reset(args) => reset::run(args),
        Command::Switch(args) => switch::run(args),
        Command::Snapshot(args) => snapshot::run(args),
        Command::Save(args) => save::run(args),
        #[cfg(feature = "cluster")]
        Command::Image(args) => image::run(args),
        #[cfg(feature = "cluster")]
        Command::Pull(args) => image::pull(args).map(|()| ExitCode::SUCCESS),
        #[cfg(feature = "cluster")]
        Command::Images(args) => image::list(args).map(|()| ExitCode::SUCCESS),
        #[cfg(feature = "tls")]
        Command::Keys(args) => keys::run(args),
        #[cfg(feature = "bench")]
        Command::Bench(args) => bench::run(args),
        #[cfg(feature = "cluster")]
        Command::Doctor(args) => doctor::run(args),
        Command::Demo(args) => demo::run(args),
        #[cfg(feature = "cluster")]
        Command::Completions(args) => completions::run(args),
        #[cfg(feature = "cluster")]
        Command::Man(args) => man::run(args),
    };
    #[cfg(feature = "http")]
    lockstep_health::web::finish();
    end
}

/// The exit status for the guest's end.
fn guest_status(reason: &EndReason) -> ExitCode {
    ExitCode::from(lockstep_hypervisor::console::buffer::exit_code(reason))
}
