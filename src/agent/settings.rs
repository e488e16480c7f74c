//! The settings of an agent, and its errors.

use std::path::PathBuf;

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::records::Host;
use lockstep_cluster::state::ClusterError;

use super::process_table::ProcessTableError;

/// The settings of an agent.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The initial record of its host.
    pub host: Host,
    /// The host's own address, for consoles and logging channels.
    pub address: String,
    /// Range of ports for them; `None`: any free ports.
    pub ports: Option<(u16, u16)>,
    /// The bridge for guests' network cards.
    pub bridge: Option<String>,
    /// The network interface that leads to the guests' clients.
    pub uplink: Option<String>,
    /// The directory for the data about its processes.
    pub data: PathBuf,
    /// The directory of the host's storage node, if the agent runs one.
    pub store: Option<PathBuf>,
    /// The user of its VMs; `None`: each process takes one of its own.
    pub run_as: Option<nix::unistd::User>,
    /// The ensemble.
    pub arbiter: ArbiterUri,
}

impl Settings {
    /// A port of this host, with its address.
    pub(super) fn at(&self, port: u16) -> String {
        let ip = &self.address;
        if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") }
    }
}

/// Why an agent cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The process table failed.
    #[error(transparent)]
    ProcessTable(#[from] ProcessTableError),
    /// The ensemble failed.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// Another agent of this host runs.
    #[error(
        "an agent of host `{host}` runs already (process {pid}): run one agent per host, and give every host its own \
             name (--host)"
    )]
    Another {
        /// The host's name.
        host: String,
        /// The process ID of its agent.
        pid: u32,
    },
}
