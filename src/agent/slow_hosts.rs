//! Follows what the storage nodes find slow, for the [label](slow_hosts::label) of an agent's host.

use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::scheduling::slow_hosts;
use lockstep_os::task;
use lockstep_store::catalogue::Known;
use tokio::task::JoinHandle;

/// The least time between two polls at the catalogue.
const PAUSE: Duration = Duration::from_secs(1);

/// Follows the catalogue until this is dropped.
pub(super) struct SlowHosts(Known, JoinHandle<()>);

impl SlowHosts {
    pub(super) fn watch(sessions: Arc<Sessions>) -> Self {
        let known = Known::unread(lockstep_arbiter::catalogue::over(sessions));
        SlowHosts(known.clone(), task::spawn(known.follow(PAUSE)))
    }

    /// The addresses of the hosts that are slow for the one with the addresses `own`.
    pub(super) fn addresses(&self, own: &[String]) -> Vec<String> {
        slow_hosts::addresses(&self.0.newest().catalogue, own)
    }
}

impl Drop for SlowHosts {
    fn drop(&mut self) {
        self.1.abort();
    }
}
