//! `lockstep keys`: makes the keys with which hosts prove to each other who they are.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use lockstep_transport::Role;
use lockstep_transport::site::{Site, install};

use super::print;

/// Make the keys with which hosts prove to each other who they are.
///
/// Connections to other hosts are encrypted, and both sides need a certificate of the same site:
///
///   you$ lockstep keys init
///   you$ lockstep keys issue --install host-a host-b
#[derive(Clone, Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct KeysArgs {
    #[command(subcommand)]
    command: KeysCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum KeysCommand {
    Init(InitArgs),
    Issue(IssueArgs),
}

/// Make the authority of a new site. Whoever has its private key can add hosts.
#[derive(Clone, Debug, clap::Args)]
struct InitArgs {
    /// A new directory for the authority, and for the keys that it issues
    #[arg(value_name = "DIR", default_value = "lockstep-keys")]
    directory: PathBuf,
}

/// Make keys for hosts, or for people: one file for each name. It belongs to /etc/lockstep/keys.pem on that host, or to
/// ~/.config/lockstep/keys.pem of that person. To renew keys, issue them again.
#[derive(Clone, Debug, clap::Args)]
struct IssueArgs {
    /// Names of hosts or people
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
    /// What their owner is for others: host (runs VMs), storage (`lockstep store`), arbiter (`lockstep arbiter`),
    /// operator (uses the commands); several: host,storage
    #[arg(long, value_name = "ROLE", value_delimiter = ',', default_value = "host", value_parser = role)]
    role: Vec<Role>,
    /// How long they are valid
    #[arg(long, value_name = "TIME", default_value = "2years", value_parser = humantime::parse_duration)]
    valid: Duration,
    /// Also copy each file to its place on the host of that name, with `ssh root@NAME`
    #[arg(long)]
    install: bool,
    /// The directory of the authority
    #[arg(long, value_name = "DIR", default_value = "lockstep-keys")]
    directory: PathBuf,
}

fn role(text: &str) -> Result<Role, String> {
    let found = Role::ALL.into_iter().find(|role| role.name() == text);
    found.ok_or_else(|| "a role is host, storage, arbiter or operator".into())
}

/// Runs `lockstep keys`.
pub fn run(args: KeysArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        KeysCommand::Init(args) => init(&args.directory)?,
        KeysCommand::Issue(args) => issue(&args)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn init(directory: &Path) -> anyhow::Result<()> {
    Site::create(directory, SystemTime::now())?;
    print(&format!("{} has the authority of a new site. Keep it secret, and keep a copy.\n", directory.display()))?;
    Ok(())
}

fn issue(args: &IssueArgs) -> anyhow::Result<()> {
    let (site, now) = (Site::open(&args.directory)?, SystemTime::now());
    let end = now.checked_add(args.valid).filter(|_| args.valid.as_secs() < 100 * 365 * 24 * 3600);
    let end = end.context("--valid is at most 100 years")?;
    for name in &args.names {
        let (keys, path) = site.issue(name, &args.role, now..end)?;
        if args.install {
            install(name, &keys)?;
        }
        let roles: Vec<&str> = args.role.iter().map(|role| role.name()).collect();
        let end = humantime::format_rfc3339_seconds(end).to_string();
        let until = end.split('T').next().unwrap_or_default();
        print(&format!("{}: {name}, {}, until {until}\n", path.display(), roles.join(" and ")))?;
    }
    Ok(())
}
