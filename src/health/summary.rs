//! What `docker ps` would say of a VM: its image, its ports, and its uptime or its end.

use std::collections::BTreeSet;

use lockstep_cluster::state::replica_status::status_of;
use lockstep_hypervisor::status::GuestState;
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_spec::Guest;
use serde_json::{Value, json};

use super::observation::Observation;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The VM's container image, root image or built-in guest. A shared VM has the images of its services.
    pub image: Option<String>,
    /// The VM's published ports, as `--publish` takes them.
    pub ports: Vec<String>,
    /// The time since its guest has booted, if that was seen to run. A failover does not reset it.
    pub uptime_ms: Option<u64>,
    /// How its guest has ended.
    pub ended: Option<String>,
}

impl Summary {
    /// The summary of an observed VM.
    pub fn of(seen: &Observation, name: &str) -> Self {
        let (vm, told) = (&seen.view.vms[name], seen.descriptions.get(name).cloned().unwrap_or_default());
        let spec = vm.spec.as_ref().map(|spec| &spec.is);
        let image = spec.and_then(|spec| spec.guest.as_ref()).map(image_of);
        let status = vm.runner().and_then(|runner| status_of(&seen.figures, runner));
        let running = status.filter(|status| !matches!(status.guest, GuestState::Starting | GuestState::Ended(_)));
        let uptime_ms = running.and_then(|status| match status.arbiter {
            Some(_) => Some(wall_clock_ns().saturating_sub(told.boot_time_ns?) / 1_000_000),
            None => Some(status.uptime_ms),
        });
        Summary {
            image: image.or(told.image),
            ports: spec.into_iter().flat_map(|spec| &spec.publish).map(ToString::to_string).chain(told.ports).collect(),
            uptime_ms,
            ended: vm.placement.as_ref().and_then(|placement| placement.is.ended.clone()),
        }
    }

    /// Adds its fields to the object of its VM.
    pub fn add_to(&self, vm: &mut Value) {
        vm["image"] = json!(self.image);
        vm["ports"] = json!(self.ports);
        vm["uptime_ms"] = json!(self.uptime_ms);
        vm["ended"] = json!(self.ended);
    }
}

fn image_of(guest: &Guest) -> String {
    let images = BTreeSet::from_iter(guest.image_names().into_iter().map(|(_, image)| image));
    Vec::from_iter(images).join(",")
}
