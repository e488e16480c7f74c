//! The label that the records of VMs with `internal` or `dns` require.

use crate::{Guest, VmSpec};

/// The label of agents whose gateway carries out `internal` and `dns`, with its value.
pub const GATEWAY_LABEL: (&str, &str) = ("lockstep-gateway", "0.5");

impl VmSpec {
    /// Requires the label for a VM with `internal` or `dns`. Every supported agent has it, but release 0.8 writes this
    /// requirement too, and the records of both releases must be equal.
    pub fn with_gateway_label(mut self) -> VmSpec {
        let needs_it = |guest: &Guest| guest.options.vm.is_internal || !guest.options.vm.name_servers.is_empty();
        let (key, value) = GATEWAY_LABEL;
        if self.guest.iter().chain(&self.at_next_boot().guest).any(needs_it) {
            self.require.insert(key.into(), value.into());
        } else {
            self.require.remove(key);
        }
        self
    }
}
