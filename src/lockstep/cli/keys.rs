//! `lockstep keys`: makes the keys with which hosts prove to each other who they are.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use lockstep_hypervisor::files;
use lockstep_transport::Role;
use lockstep_transport::authority::Authority;
use tempfile::NamedTempFile;

use super::print;

/// The largest accepted size of a file with keys.
const MAX_BYTES: u64 = 1 << 20;

/// Installs its input as the host's keys. The old ones stay until the new ones are complete.
const INSTALL: &str = "umask 077 && mkdir -p /etc/lockstep && cat >/etc/lockstep/keys.new && \
                       mv /etc/lockstep/keys.new /etc/lockstep/keys.pem";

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
    let authority = Authority::new()?;
    std::fs::create_dir(directory)
        .with_context(|| format!("cannot make the directory {} for a new site", directory.display()))?;
    write(&directory.join("authority.crt"), &authority.certificate(SystemTime::now())?)?;
    write(&directory.join("authority.key"), &authority.key())?;
    print(&format!("{} has the authority of a new site. Keep it secret, and keep a copy.\n", directory.display()))?;
    Ok(())
}

fn issue(args: &IssueArgs) -> anyhow::Result<()> {
    let read = |name: &str| -> anyhow::Result<String> {
        let path = args.directory.join(name);
        let bytes = files::read(&path, MAX_BYTES).context("`lockstep keys init` makes the authority of a site");
        String::from_utf8(bytes?).with_context(|| format!("{} is no text", path.display()))
    };
    let trusted = read("authority.crt")?;
    let authority = Authority::from_key(&read("authority.key")?)?;
    let now = SystemTime::now();
    let end = now.checked_add(args.valid).filter(|_| args.valid.as_secs() < 100 * 365 * 24 * 3600);
    let end = end.context("--valid is at most 100 years")?;
    for name in &args.names {
        let keys = authority.issue(name, &args.role, now..end, &trusted)?;
        let path = args.directory.join(format!("{name}.pem"));
        write(&path, &keys)?;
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

/// Writes a file that only its owner can read.
fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let write = || -> anyhow::Result<()> {
        let mut file = NamedTempFile::new_in(path.parent().context("it has no directory")?)?;
        file.write_all(text.as_bytes())?;
        file.persist(path)?;
        Ok(())
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

fn install(name: &str, keys: &str) -> anyhow::Result<()> {
    let mut ssh = Command::new("ssh");
    let mut ssh =
        ssh.args([&format!("root@{name}"), INSTALL]).stdin(Stdio::piped()).spawn().context("cannot run ssh")?;
    // If ssh has ended already, its status says why.
    let _ = ssh.stdin.take().map(|mut input| input.write_all(keys.as_bytes()));
    ensure!(ssh.wait()?.success(), "ssh could not install the keys on {name}");
    Ok(())
}
