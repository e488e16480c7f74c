//! `lockstep cluster`: makes a cluster, and changes its members.
//!
//! The [roster](lockstep_transport::roster) says who belongs to the cluster, and who runs an arbiter. A daemon on each
//! host keeps the host's processes in line with it.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `local` | this computer's files, keys and ports |
//! | `record` | the roster and the tokens, at the arbiters |
//! | `port` | a daemon's port, for newcomers and for members that missed a change |
//! | `seats` | decides who runs an arbiter |
//! | `copies` | adds storage nodes to volumes, and takes them out |
//! | `report` | what a daemon observes of its disk and its children |
//! | `survey` | what a removal has to move, and where |
//! | `daemon`, `service` | the daemon, and how it is started |
//! | `enrol`, `status`, `remove`, `recover` | the commands |

mod copies;
mod daemon;
mod enrol;
mod local;
mod port;
mod record;
mod recover;
mod remove;
mod report;
mod seats;
mod service;
mod status;
mod survey;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use lockstep_transport::enrolment::Token;

use self::enrol::{Contact, HostArgs};
pub(super) use self::report::ask_daemons;
use super::shared::units;

/// Make a cluster of hosts, see what it would survive, and add or remove hosts.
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
    },
    /// List the members, and say which losses the cluster would survive now
    Status {
        /// Print one JSON object, for programs
        #[arg(long)]
        json: bool,
        /// Exit with status 1 if something does not work, or has less redundancy than it is set up to have
        #[arg(long)]
        check: bool,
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
    /// Make this host a cluster of one, with its volumes and VMs, after most hosts are lost for good
    ///
    /// Its copy of the data may be stale, and the old hosts must stay off. The VMs boot anew, their machine logs are
    /// discarded, and all other keys are revoked. It refuses while a majority of the arbiters answers. If it is
    /// interrupted, run it again.
    Recover(recover::RecoverArgs),
}

/// Runs `lockstep cluster`.
pub fn run(args: ClusterCommandArgs) -> anyhow::Result<ExitCode> {
    ensure!(
        !lockstep_transport::settings().insecure_plaintext,
        "`lockstep cluster` knows its members by their keys: use it without --insecure-plaintext"
    );
    match args.command {
        ClusterCommand::Init(host) => enrol::init(&host)?,
        ClusterCommand::Join { contact, host, witness } => enrol::join(&contact, &host, witness)?,
        ClusterCommand::Login { contact, name } => enrol::login(&contact, name)?,
        ClusterCommand::Token { valid } => enrol::token(valid)?,
        ClusterCommand::Start { foreground } => service::start(foreground)?,
        ClusterCommand::Status { json, check } => return status::run(json, check),
        ClusterCommand::Remove { name, cancel } => remove::run(&name, cancel)?,
        ClusterCommand::Recover(args) => recover::run(&args)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// The command that adds a host to the cluster of the host at `address`.
fn join_command(address: std::net::IpAddr, token: &Token) -> String {
    format!("lockstep cluster join {address} {}\n", token.secret())
}
