//! How the VM of a launch is protected.

use anyhow::ensure;
use lockstep_replication::{Method, Settings};
use serde::{Deserialize, Serialize};

use crate::VmSpec;
use crate::protection::MachineLog;

/// The settings of a pair that cannot change while its guest lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protection {
    /// Time between two heartbeats, in ms.
    pub heartbeat_ms: u64,
    /// Silence after which a host is suspected, in ms.
    pub timeout_ms: u64,
    /// How the standby gets the state of the guest.
    pub method: Method,
    /// The log on storage nodes.
    pub log: Option<MachineLog>,
}

impl Default for Protection {
    fn default() -> Self {
        let VmSpec { heartbeat_ms, timeout_ms, method, .. } = VmSpec::default();
        Protection { heartbeat_ms, timeout_ms, method, log: None }
    }
}

impl Protection {
    /// The method for a stock kernel, which cannot be replayed, unless the user names another.
    pub const STOCK_METHOD: Method = Method::ON_DEMAND;

    /// Fails if a host would be suspected between two heartbeats.
    pub fn check_times(&self) -> anyhow::Result<()> {
        let Settings { heartbeat_ns, timeout_ns, .. } = self.settings();
        ensure!(
            Settings::times_are_sane(heartbeat_ns, timeout_ns),
            "--timeout must be at least twice --heartbeat, and both above 0"
        );
        Ok(())
    }

    /// The protocol's parameters.
    pub fn settings(&self) -> Settings {
        let [heartbeat_ns, timeout_ns] = [self.heartbeat_ms, self.timeout_ms].map(|ms| ms.saturating_mul(1_000_000));
        let machine_log = self.log.map(|log| log.release_on);
        Settings { heartbeat_ns, timeout_ns, method: self.method, machine_log, ..Settings::default() }
    }
}
