//! Delays all changes of a shared image while the guest runs.

use std::sync::Arc;

use super::DiskPort;
use crate::control::hold::HeldWrites;
use crate::disk::engine::Shared;

struct Held(Arc<Shared>);

impl DiskPort {
    /// No change begins until the result is dropped.
    pub(crate) fn hold_writes(&self) -> Box<dyn HeldWrites> {
        self.shared.state().queue.write_holds += 1;
        Box::new(Held(self.shared.clone()))
    }
}

impl HeldWrites for Held {
    fn is_quiescent(&self) -> bool {
        self.0.state().queue.is_quiescent()
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.0.state().queue.write_holds -= 1;
        self.0.something_is_ready();
    }
}
