//! What nodes up to release 0.5 can do.

use lockstep_transport::features::{Feature, Features};

/// The features of a node with this version, which announces none.
pub(super) fn features(version: &str) -> Features {
    match version.split('.').nth(1) {
        Some("5") => Features::from_iter([Feature::SNAPSHOT_INCREMENTS, Feature::RESERVATIONS]),
        Some("4") => Features::from_iter([Feature::SNAPSHOT_INCREMENTS]),
        _ => Features::default(),
    }
}
