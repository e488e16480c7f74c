//! Passes on the incidents that the guest tells of. That is an ordinary exit, so every replay meets them too.

use super::Machine;
use crate::machine::incident::Incident;
use crate::machine::interface::Outputs;

impl Machine {
    /// The guest has written `address` to the register.
    pub(super) fn incident_told(&mut self, address: u64, interface: &mut impl Outputs) {
        if let Some(incident) = Incident::read(address, &self.memory) {
            interface.incident(self.at, &incident);
            self.debugger_hears(incident);
        }
    }
}
