//! A year in minutes: what a guest's kernel and the hosts' processes use must depend on what exists, not on what has
//! happened, and must grow no faster than the data. `scripts/campaign ageing` runs the long tests.

mod batches;
mod clocks;
mod endurance;
mod growth;
mod heap;
mod hosted;
mod scale;
mod usage;
mod year;

use crate::catalogue::{Service, services};
use crate::files::Files;

/// The files of all services that have `work`. They are a small part of their groups' files.
fn files() -> Files {
    let working: Vec<Service> = services().into_iter().filter(|service| !service.work.is_empty()).collect();
    Files::install_as("ageing", &working).and_then(|files| files.with_image(&[])).unwrap()
}
