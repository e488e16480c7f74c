//! The settings of a pair. The replica that boots or restores a guest gets them, and each backup adopts its primary's.

use serde::{Deserialize, Serialize};

crate::settings! {
    /// Replicas send them to each other by the names of the fields, so those stay. A new one goes last.
    #[derive(Serialize, Deserialize)]
    #[serde(default)]
    pub struct PairSettings {
        /// In a pair: let an output leave only when the standby has reproduced it, as between unequal hosts
        ///
        /// This is slower, but no divergence can lose the VM or contradict an output. It implies --any-cpu.
        verifies_outputs: bool => hidden "verify-outputs",
    }
}
