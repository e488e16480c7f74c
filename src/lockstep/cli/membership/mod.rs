//! `lockstep cluster`: makes a cluster, and changes its members.

mod notify;
mod recover;
mod status;

use std::net::IpAddr;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use lockstep_agent::membership;
use lockstep_agent::membership::join::Newcomer;
use lockstep_agent::membership::{join, remove};
use lockstep_health::notifications::notifier;
use lockstep_hypervisor::units;

use super::print;

/// Make a cluster of hosts, see whether its services are up, and add or remove hosts.
///
/// As root on three hosts that reach each other:
///
///   a# lockstep cluster init                 # prints the next line
///   b# lockstep cluster join 10.0.0.1 TOKEN
///   c# lockstep cluster join 10.0.0.1 TOKEN
///
/// From then on, all commands on these hosts use the cluster, without --arbiter or --keys. For the
/// same on your own computer: lockstep cluster login 10.0.0.1 TOKEN
#[derive(Clone, Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct ClusterCommandArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum ClusterCommand {
    /// Make this host the first one of a new cluster, and print the command that adds others
    ///
    /// It makes keys, and starts an arbiter, an agent and a storage node: by systemd if that runs, otherwise in the
    /// foreground. The agent reads more options from /etc/lockstep/agent.toml.
    Init(HostArgs),
    /// Add this host to a cluster, and start its processes as `init` does
    Join {
        #[command(flatten)]
        contact: Contact,
        #[command(flatten)]
        host: HostArgs,
        /// Only run an arbiter, so that a cluster of two hosts survives the loss of either. This needs no KVM
        #[arg(long)]
        witness: bool,
    },
    /// Give this user an operator's key, with which all commands use the cluster
    Login {
        #[command(flatten)]
        contact: Contact,
        /// Name of the key in the cluster; by default USER@HOST
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
    /// Print the command that adds a host, with a new token. Whoever has the token gets full access to the cluster
    Token {
        /// How long it can be used, by any number of hosts and operators
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = units::duration)]
        valid: Duration,
    },
    /// Start this host's processes again, after a reboot without systemd
    Start {
        /// Run them in the foreground, even if there is systemd
        #[arg(long)]
        foreground: bool,
        /// This host's disk was replaced: do not wait for its data, but get them from the other hosts
        #[arg(long)]
        new_disk: bool,
    },
    /// Say whether the services are up, what to do if not, and which losses the cluster would survive now
    Status {
        /// Print one JSON object, for programs
        #[arg(long)]
        json: bool,
        /// Exit with status 1 if something does not work, or has less redundancy than it is set up to have
        #[arg(long)]
        check: bool,
    },
    /// Send failovers, problems and their ends to a URL, beginning with a test
    ///
    /// The hosts send, so they must reach the URL. Nothing changes if the test fails, and settings that you do not name
    /// stay. Without arguments, it shows the settings, and what could not be delivered. A host with a `command` in
    /// /etc/lockstep/notify.toml runs that instead.
    Notify(notify::NotifyArgs),
    /// The process that sends notifications, which a host's daemon starts
    #[command(hide = true)]
    Notifier {
        /// Only send a test
        #[arg(long)]
        test: bool,
    },
    /// Move a host's VMs, data and arbiter to the others, and revoke its keys. The host may be dead
    ///
    /// It refuses if data would be lost. If it is interrupted, run it again. All tokens become invalid, because the
    /// host knew them.
    Remove {
        /// Name of a host, a witness or an operator's key
        #[arg(value_name = "HOST")]
        name: String,
        /// Keep a host whose removal was interrupted
        #[arg(long)]
        cancel: bool,
    },
    /// Tell the cluster the new addresses of hosts or witnesses. All data stay
    ///
    /// Run it once, on any member, when those machines have their new addresses and their daemons run. VMs that still
    /// run there fail over or are restored. Other operators' computers need the same command. If it is interrupted, run it
    /// again.
    Readdress {
        /// Each machine whose address has changed
        #[arg(value_name = "HOST=IP", required = true, value_parser = new_address)]
        changes: Vec<(String, IpAddr)>,
    },
    /// Finish an upgrade, after each machine has got the new program and has restarted its unit
    ///
    /// It replaces the storage nodes, standbys and primaries one by one, and no VM stops. It goes on only while the cluster
    /// is healthy. If it is interrupted, run it again.
    Upgrade {
        /// Also replace the processes that serve published ports, which resets the connections to those
        #[arg(long)]
        published_ports: bool,
    },
    /// Make this host a cluster of one, with its volumes and VMs, after most hosts are lost for good
    ///
    /// Its copy of the data may be stale, and the old hosts must stay off. The VMs boot anew, their machine logs are
    /// discarded, and all other keys are revoked. It refuses while a majority of the arbiters answers. If it is
    /// interrupted, run it again.
    Recover(recover::RecoverArgs),
}

/// How a host appears in the cluster.
#[derive(Clone, Debug, clap::Args)]
struct HostArgs {
    /// Name of this host in the cluster; by default the system's host name
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The address at which the other hosts reach this one; by default the one from which it reaches them
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
}

/// The way into a cluster.
#[derive(Clone, Debug, clap::Args)]
struct Contact {
    /// Name or address of any host of the cluster
    #[arg(value_name = "HOST")]
    host: String,
    /// A token, from `lockstep cluster init` or `lockstep cluster token`
    #[arg(value_name = "TOKEN")]
    token: String,
}

fn new_address(text: &str) -> Result<(String, IpAddr), &'static str> {
    let parse = |(name, address): (&str, &str)| Some((name.into(), address.trim_matches(['[', ']']).parse().ok()?));
    text.rsplit_once('=').and_then(parse).ok_or("write it as HOST=IP, for example host-a=192.168.1.10")
}

impl From<HostArgs> for Newcomer {
    fn from(args: HostArgs) -> Self {
        let mut newcomer = Newcomer::default();
        (newcomer.name, newcomer.address) = (args.name, args.address);
        newcomer
    }
}

impl Contact {
    fn borrowed(&self) -> join::Contact<'_> {
        join::Contact { host: &self.host, token: &self.token }
    }
}

/// Runs `lockstep cluster`.
pub fn run(args: ClusterCommandArgs) -> anyhow::Result<ExitCode> {
    ensure!(
        !lockstep_transport::settings().insecure_plaintext,
        "`lockstep cluster` knows its members by their keys: use it without --insecure-plaintext"
    );
    match args.command {
        ClusterCommand::Init(host) => join::init(&host.into())?,
        ClusterCommand::Join { contact, host, witness } => join::join(contact.borrowed(), &host.into(), witness)?,
        ClusterCommand::Login { contact, name } => {
            let name = join::login(contact.borrowed(), name)?;
            print(&format!("logged in as {name}: commands on this computer use the cluster now\n"))?;
        }
        ClusterCommand::Token { valid } => {
            let (command, valid) = (join::token(valid)?, humantime::format_duration(valid));
            note!("valid for {valid}; on an operator's computer, write `login` for `join`");
            print(&command)?;
        }
        ClusterCommand::Start { foreground, new_disk } => {
            if new_disk {
                membership::accept_new_disk()?;
            }
            membership::start(foreground)?;
        }
        ClusterCommand::Readdress { changes } => membership::readdress::run(&changes)?,
        ClusterCommand::Upgrade { published_ports } => lockstep_admin::upgrade::run(published_ports)?,
        ClusterCommand::Status { json, check } => return status::run(json, check),
        ClusterCommand::Notify(args) => return notify::run(args),
        ClusterCommand::Notifier { test: true } => notifier::test()?,
        ClusterCommand::Notifier { test: false } => notifier::run()?,
        ClusterCommand::Remove { name, cancel } => remove::run(&name, cancel)?,
        ClusterCommand::Recover(args) => recover::run(&args)?,
    }
    Ok(ExitCode::SUCCESS)
}
