//! The label that keeps a VM from agents of 0.4, which compare no features.

use super::{Guest, Spec};

/// The label of agents whose gateway carries out `internal` and `dns`, with its value.
pub const GATEWAY_LABEL: (&str, &str) = ("lockstep-gateway", "0.5");

impl Spec {
    /// Keeps a VM with `internal` or `dns` from an agent of release 0.4 that comes back later. Its replicas would take
    /// the guest over, and ignore both. That agent may choose the hosts itself, and only a required label binds it.
    pub fn with_gateway_label(mut self) -> Spec {
        let needs_it =
            |guest: &Guest| guest.parsed_options().is_ok_and(|it| it.vm.is_internal || !it.vm.name_servers.is_empty());
        let (key, value) = GATEWAY_LABEL;
        if self.guest.iter().chain(&self.at_next_boot().guest).any(needs_it) {
            self.require.insert(key.into(), value.into());
        } else {
            self.require.remove(key);
        }
        self
    }
}
