//! The options of `primary`, `backup` and `restore`.

use std::path::PathBuf;

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_hypervisor::units;

use super::http::HttpArgs;
use super::limits::LimitArgs;

/// Where a host serves the console, if its user does not say.
pub(in crate::cli) const DEFAULT_CONTROL: &str = "127.0.0.1:7701";

/// Options of both hosts of a pair.
#[allow(
    rustdoc::broken_intra_doc_links,
    reason = "it is the text of `--help`, where brackets mean what may be left out"
)]
#[derive(Clone, Debug, clap::Args)]
pub struct PairArgs {
    /// The arbiter, which decides which host may run the VM alone; the same for both hosts: DIR, zk://HOST,… or
    /// etcd://HOST,…
    ///
    /// DIR or file:///DIR: an existing directory on storage that both hosts reach (NFS, for example). A register file
    /// in it serves as the arbiter.
    ///
    /// zk://[USER:PASSWORD@]HOST[:2181],HOST,HOST[/PATH]: an ensemble that speaks the ZooKeeper protocol, such as three
    /// `lockstep arbiter`. PATH is the node for lockstep's data, by default /lockstep. Name all the servers: lockstep
    /// stays connected to each of them, so that the loss of one together with a host causes no delay.
    ///
    /// etcd://[USER:PASSWORD@]HOST[:2379],HOST,HOST[/PREFIX]: the same for a cluster of etcd servers.
    ///
    /// Special characters in a URI must be percent-encoded (`%40` for an `@` in a password). It is safer to pass a
    /// password in the environment than on the command line.
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    pub arbiter: ArbiterUri,
    /// Address on which this host serves the guest's console and `lockstep status`
    #[arg(long, value_name = "ADDR", default_value = DEFAULT_CONTROL)]
    pub control: String,
    /// Console address of the other host, which is given to clients that connect to the wrong one
    #[arg(long, value_name = "ADDR")]
    pub peer_control: Option<String>,
    /// Name of this host in messages; by default the system's host name
    #[arg(long, value_name = "NAME")]
    pub host: Option<String>,
    /// Become the standby if the other host runs the machine: when this host starts, and after it has lost the machine
    /// to the other one
    #[arg(long)]
    pub rejoin: bool,
    /// Accept another host whose processor is another model of the same vendor, or that has another kind of KVM or of
    /// core. Both hosts need this option
    ///
    /// Such hosts may compute different results in rare instructions. Then the standby diverges, and the VM is
    /// unprotected until a new standby has joined.
    #[arg(long)]
    pub allow_other_cpu: bool,
    /// Limit for the transfer of a running guest's state to a new standby, in MiB per second
    #[arg(long, value_name = "MIB", value_parser = units::mebibytes_per_second)]
    pub transfer_rate: Option<u64>,
    /// Write a copy of the log to this file. (A standby that diverges writes one in any case, and prints its name)
    #[arg(long, value_name = "FILE")]
    pub log: Option<PathBuf>,
    /// Size at which the log copy is given up, in MiB
    #[arg(long, value_name = "MIB", value_parser = units::mebibytes, default_value_t = 1024)]
    pub log_limit: u64,
    /// Time between two digests of the machine, in milliseconds. The standby compares them with its own execution
    #[arg(long, value_name = "MS", value_parser = units::milliseconds, default_value_t = 1000)]
    pub digest_interval: u64,
    /// Write the reason to this file when this process ends, for programs: a JSON object with `ended` (whether the
    /// guest has ended), `crashed`, `text` and `output` (the guest's last lines)
    #[arg(long, value_name = "FILE")]
    pub outcome: Option<PathBuf>,
    /// Its web page.
    #[command(flatten)]
    pub http: HttpArgs,
    #[command(flatten)]
    #[allow(missing_docs, reason = "clap would take it for the help of the whole command")]
    pub limits: LimitArgs,
}
