//! The label by which an agent says which hosts are slow for its own, and what a pair does about that.

use std::net::SocketAddr;

use lockstep_store::catalogue::Catalogue;
use lockstep_store::chain::slowness::Culprit;

use crate::records::Host;

/// The label's value has their addresses, separated by `+`. They include the host's own one if it is the slow one.
const LABEL: &str = "slow-hosts";

/// The hosts that the storage nodes find slow for the one with the addresses `own`. A slow disk delays no replica.
pub fn addresses(catalogue: &Catalogue, own: &[String]) -> Vec<String> {
    let ip = |node| Some(catalogue.nodes.get(&node)?.address.parse::<SocketAddr>().ok()?.ip().to_string());
    let slow = |culprit| match culprit {
        Culprit::Node(node, symptom) => ip(node).filter(|_| symptom.delays_messages()),
        Culprit::Link([one, other], _) => {
            let [one, other] = [ip(one)?, ip(other)?];
            if own.contains(&one) { Some(other) } else { own.contains(&other).then_some(one) }
        }
    };
    catalogue.opinions.culprits().into_iter().filter_map(slow).collect()
}

/// The label by which an agent reports that the storage nodes at these addresses are slow.
pub fn label(addresses: &[String]) -> Option<(String, String)> {
    (!addresses.is_empty()).then(|| (LABEL.into(), addresses.join("+")))
}

/// Whether the agent of `host` says that `other` is slow, or its link to it.
pub(super) fn is_slow_for(host: &Host, other: &Host) -> bool {
    let is_other = |address: &str| other.addresses.iter().any(|own| own == address);
    host.labels.get(LABEL).is_some_and(|addresses| addresses.split('+').any(is_other))
}

/// What a pair does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remedy {
    /// The standby moves to another host, if one is better.
    OtherStandby,
    /// The VM moves to its standby. The slow host is then replaced as a standby.
    Switch,
}

/// The remedy for a pair on these hosts. Only the primary's label counts, since the two agents write at different times.
pub(super) fn remedy(primary: &Host, standby: &Host) -> Option<Remedy> {
    if is_slow_for(primary, standby) {
        return Some(Remedy::OtherStandby);
    }
    is_slow_for(primary, primary).then_some(Remedy::Switch)
}

#[cfg(test)]
mod tests {
    use lockstep_hypervisor::status::Role;
    use lockstep_replication::phase::Phase;
    use lockstep_spec::VmSpec;
    use lockstep_store::catalogue::NodeRecord;
    use lockstep_store::chain::slowness::{Opinion, Symptom};

    use super::*;
    use crate::records::Replica;
    use crate::records::placement::Placement;
    use crate::scheduling::scheduler::{Act, decide};
    use crate::scheduling::times::Times;
    use crate::state::{HostView, Versioned, View, Vm};

    /// What becomes of a VM on the hosts 1 and 2, of three, if the first node of each pair blames the second.
    fn outcome(blames: &[(u64, u64)], symptom: Symptom) -> String {
        let (mut catalogue, mut view) = (Catalogue::default(), View::default());
        for node in 1..=3 {
            let (address, log_node) = (format!("10.0.0.{node}:7720"), lockstep_store::machine_log::NodeId(node));
            let (nbd, site, process, archive) = Default::default();
            catalogue.nodes.insert(node, NodeRecord { address, nbd, process, log_node, site, archive });
            let slow = blames.iter().filter(|(by, _)| *by == node).map(|(_, other)| (*other, symptom)).collect();
            catalogue.opinions.set(node, Opinion { slow, sound: [1, 2].into() });
        }
        for node in 1..=3 {
            let (name, addresses) = (node.to_string(), vec![format!("10.0.0.{node}")]);
            let labels = label(&super::addresses(&catalogue, &addresses)).into_iter().collect();
            let record = Some(Host { name: name.clone(), addresses, labels, capacity_mib: 1 << 20, ..Host::default() });
            view.hosts.insert(name, HostView { record, ..HostView::default() });
        }
        let roles = [("1", "2", Role::Primary, Phase::Protected), ("2", "1", Role::Backup, Phase::Following)];
        let replicas = roles.map(|(host, peer, role, state)| Replica {
            host: host.into(),
            peer: Some(peer.into()),
            role,
            state,
            generation: 1,
            ..Replica::default()
        });
        let (primary, standby) = (Some("1".into()), Some("2".into()));
        let placement =
            Versioned { is: Placement { primary, standby, protected: true, ..Placement::default() }, version: 0 };
        let spec = Some(Versioned { is: VmSpec { standbys: 1, ..VmSpec::default() }, version: 0 });
        view.vms
            .insert("vm".into(), Vm { spec, placement: Some(placement), replicas: replicas.into(), ..Vm::default() });
        match &decide(&view, "1", &Times::default())[..] {
            [] => "stays".into(),
            [Act::Switch { .. }] => "switches".into(),
            [Act::Place(place)] => format!("standby {}", place.placement.standby.as_ref().unwrap()),
            acts => panic!("{acts:?}"),
        }
    }

    #[test]
    fn a_pair_leaves_a_slow_host_or_link_and_its_primary_moves_only_if_it_is_the_slow_one() {
        let late = |blames: &[_]| outcome(blames, Symptom::LateAnswers { ms: 500 });
        assert_eq!([late(&[(1, 2), (3, 2)]), late(&[(1, 2), (2, 1)])], ["standby 3"; 2]);
        assert_eq!(late(&[(2, 1), (3, 1)]), "switches");
        assert_eq!([late(&[(1, 3), (2, 3)]), late(&[(1, 2)]), late(&[(1, 2), (3, 2), (1, 3), (2, 3)])], ["stays"; 3]);
        assert_eq!(outcome(&[(1, 2), (3, 2)], Symptom::SlowDisk { ms: 500 }), "stays");
    }
}
