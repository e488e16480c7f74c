//! Keeps released paths working. A module `in_NAME` has the names that the module `NAME` has lost.

use lockstep_transport::features::{Feature, Features};

/// The features of a node with this version, which announces none.
pub(crate) fn features(version: &str) -> Features {
    match version.split('.').nth(1) {
        Some("5") => Features::from_iter([Feature::SNAPSHOT_INCREMENTS, Feature::RESERVATIONS]),
        Some("4") => Features::from_iter([Feature::SNAPSHOT_INCREMENTS]),
        _ => Features::default(),
    }
}

pub(crate) mod in_catalogue {
    pub use lockstep_arbiter::{SharedValue as Register, SharedValueError as RegisterError};
}

pub(crate) mod in_history {
    pub use crate::machine_log::history::Generations as History;
}

pub(crate) mod in_link {
    pub use crate::link::NodeConnection as Link;
}
