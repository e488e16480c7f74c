//! What an agent tells the others of its host. Its record stores that in labels, which all releases read.

use std::collections::BTreeMap;

use lockstep_cluster::files::images::DAMAGED_LABEL;
use lockstep_cluster::records::Host;
use lockstep_cluster::scheduling::lan::LanLink;
use lockstep_cluster::scheduling::sick_disk::Sickness;
use lockstep_cluster::scheduling::{processors, slow_hosts};
use lockstep_cluster::state::View;
use lockstep_image::roots::RootId;

use crate::ingress::TRIED_LABEL;

const STAGE_LABEL: &str = "shutting-down";
const ENDS_MAJORITY_LABEL: &str = "ends-majority";

/// What works on a host, and what does not.
#[derive(Default)]
pub struct Health {
    /// What is wrong with the disk of the agent's directory.
    pub disk: Option<Sickness>,
    /// The addresses of the hosts that are slow for it.
    pub slow_hosts: Vec<String>,
    /// The host's link to each address on a LAN that a VM wants, by that address's label.
    pub lan: BTreeMap<String, LanLink>,
    /// A root image that awaits its repair.
    pub damaged_image: Option<RootId>,
    /// The fingerprint of the published ports that it has tried to open.
    pub tried_ports: Option<String>,
    /// Whether KVM has failed the trial of replay, so that new VMs use `process`.
    pub falls_back: bool,
}

impl Health {
    pub(super) fn store(&self, host: &mut Host) {
        host.labels.extend(self.lan.iter().map(|(label, link)| (label.clone(), link.encode())));
        host.labels.extend(self.damaged_image.map(|id| (DAMAGED_LABEL.into(), id.to_string())));
        host.labels.extend(self.tried_ports.clone().map(|fingerprint| (TRIED_LABEL.into(), fingerprint)));
        host.labels.extend(self.disk.map(Sickness::label));
        host.labels.extend(slow_hosts::label(&self.slow_hosts));
        if self.falls_back {
            processors::label_as_process(host);
        }
    }
}

/// How far the shutdown of a host has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The host's VMs move or end.
    Vms,
    /// The host's storage node leaves the chains that must go on without it.
    Storage,
}

impl Stage {
    fn as_str(self) -> &'static str {
        match self {
            Stage::Vms => "vms",
            Stage::Storage => "storage",
        }
    }

    /// `None`: the host does not shut down.
    pub fn of(host: &Host) -> Option<Stage> {
        let label = host.labels.get(STAGE_LABEL)?;
        [Stage::Vms, Stage::Storage].into_iter().find(|stage| stage.as_str() == label)
    }

    /// Writes the state into the host's record.
    pub fn store(self, host: &mut Host) {
        host.labels.insert(STAGE_LABEL.into(), self.as_str().into());
        // So no agent of any release chooses this host.
        host.capacity_mib = 0;
    }
}

/// A host that shuts down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Leaving {
    pub stage: Stage,
    /// Whether the host takes the arbiters' majority with it.
    pub ends_majority: bool,
}

impl Leaving {
    fn of(host: &Host) -> Option<Self> {
        Some(Leaving { stage: Stage::of(host)?, ends_majority: host.labels.contains_key(ENDS_MAJORITY_LABEL) })
    }

    /// All hosts that shut down.
    pub fn all(view: &View) -> impl Iterator<Item = Leaving> {
        view.agents().filter_map(Leaving::of)
    }

    pub fn store(self, host: &mut Host) {
        self.stage.store(host);
        host.labels.extend(self.ends_majority.then(|| (ENDS_MAJORITY_LABEL.into(), "yes".into())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_labels_of_release_0_7_are_read_and_written_unchanged() {
        for (stage, ends_majority, labels) in [
            (Stage::Vms, false, &[("shutting-down", "vms")][..]),
            (Stage::Storage, true, &[("ends-majority", "yes"), ("shutting-down", "storage")]),
        ] {
            let (leaving, mut host) = (Leaving { stage, ends_majority }, Host { capacity_mib: 1, ..Host::default() });
            leaving.store(&mut host);
            assert_eq!(Vec::from_iter(host.labels.iter().map(|(key, value)| (&**key, &**value))), labels);
            assert_eq!((Leaving::of(&host), host.capacity_mib), (Some(leaving), 0));
        }
    }
}
