//! `--arbiter` of the commands for a whole cluster.

use std::sync::Arc;

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::state::ClusterError;

/// The cluster to use.
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterArgs {
    /// The ensemble that is the arbiter of the cluster's VMs: `zk://[USER:PASSWORD@]HOST[:2181],HOST,HOST[/PATH]`
    #[arg(long, value_name = "URI", env = "LOCKSTEP_ARBITER", hide_env_values = true)]
    pub arbiter: ArbiterUri,
}

impl ClusterArgs {
    /// Starts to open sessions to the ensemble.
    pub fn open(&self) -> Result<Arc<Sessions>, ClusterError> {
        lockstep_cluster::state::reader::open(&self.arbiter)
    }
}
