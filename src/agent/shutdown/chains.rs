//! Decides which chains the storage node of a host that shuts down must leave.
//!
//! This host's arbiter may be the last one of a majority, and no chain can change after it. So a VM that runs on needs
//! chains without this node first. But a copy that has left its chain is stale, and cannot start the volume if the other
//! hosts never return. So the node stays in every other chain, as it would in a power cut.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use lockstep_cluster::state::View;
use lockstep_store::catalogue::{Catalogue, CatalogueError, Known, NodeRecord, VolumeRecord};
use lockstep_store::chain::config::NodeId;
use lockstep_store::link;
use lockstep_store::wire::NodeState;
use tokio::time::timeout;

use crate::state_machine::Stage;

/// How long a storage node may take to tell its state.
const STATE_TIMEOUT: Duration = Duration::from_secs(2);

/// The storage node of this host.
pub(crate) struct OwnNode {
    pub address: String,
    /// Whether this host is a member of `lockstep cluster`. Then every node has an agent, and this one is ended by the
    /// host's daemon, after the arbiter.
    pub is_member: bool,
}

impl OwnNode {
    /// Asks the node to leave the chains that must go on without it. Returns whether it has left them.
    pub(super) async fn withdraw(&self, known: &Known, view: &View) -> Result<bool, CatalogueError> {
        known.renew().await?;
        let newest = known.newest();
        let catalogue = &newest.catalogue;
        let Some((&me, _)) = catalogue.nodes.iter().find(|(_, node)| node.address == self.address) else {
            return Ok(true);
        };
        let asked = catalogue.nodes.iter().filter(|(number, node)| **number == me || self.stays(view, node));
        let answers = join_all(asked.map(|(number, node)| state_of(*number, node))).await;
        let mut states: BTreeMap<NodeId, NodeState> = answers.into_iter().flatten().collect();
        let served = states.remove(&me).map(|own| own.volumes).unwrap_or_default();
        let (staying, volumes) = (states.into_keys().collect(), catalogue.volumes.values());
        let to_leave =
            volumes.filter(|volume| volume.nodes.contains(&me) && goes_on(view, catalogue, volume, &staying));
        let to_leave: Vec<u64> = to_leave.map(|volume| volume.number).collect();
        let has_left = known.change(move |new| {
            to_leave.iter().for_each(|volume| new.catalogue.withdraw(me, *volume));
            let mut volumes = new.catalogue.volumes.values().filter(|volume| to_leave.contains(&volume.number));
            // While the node serves a volume, it may join its chain again.
            Ok(volumes.all(|volume| !served.contains_key(&volume.number) && volume.chain.member(me).is_none()))
        });
        has_left.await
    }

    /// Whether the host of another node is not shutting down.
    fn stays(&self, view: &View, node: &NodeRecord) -> bool {
        let ip = node.address.rsplit_once(':').map_or("", |(ip, _)| ip.trim_matches(['[', ']']));
        let agent = view.agents().find(|agent| agent.addresses.iter().any(|address| address == ip));
        agent.map_or(!self.is_member, |agent| Stage::of(agent).is_none())
    }
}

async fn state_of(number: NodeId, node: &NodeRecord) -> Option<(NodeId, NodeState)> {
    Some((number, timeout(STATE_TIMEOUT, link::state_of(node)).await.ok()??))
}

/// Whether a VM can write to this volume when only the `staying` nodes are left.
fn goes_on(view: &View, catalogue: &Catalogue, volume: &VolumeRecord, staying: &BTreeSet<NodeId>) -> bool {
    let Some(owner) = volume.owner.as_ref().filter(|owner| owner.is_live) else { return false };
    let name = owner.metadata["vm"].as_str().unwrap_or_default();
    let has_copy = volume.chain.members.iter().any(|member| member.complete && staying.contains(&member.node));
    let host_stays = |host: &str| view.agents().any(|agent| agent.name == host && Stage::of(agent).is_none());
    // A VM that was started by hand may run anywhere.
    let managed = view.vms.get(name).filter(|vm| vm.spec.is_some());
    let has_host = managed.is_none_or(|vm| vm.replicas.iter().any(|replica| host_stays(&replica.host)));
    let keeps = |member| staying.iter().any(|node| catalogue.nodes[node].log_node.shares_disk(member)).then_some(0);
    // The catalogue may still have the log of an earlier boot.
    let has_log = managed.and_then(|vm| vm.spec.as_ref()).is_none_or(|spec| spec.is.log.is_some());
    let log = catalogue.logs.get(name).filter(|log| has_log && !log.has_ended);
    let has_quorum = log.is_none_or(|log| log.configuration.durable(keeps).is_some());
    has_copy && has_host && has_quorum
}

#[cfg(test)]
mod tests {
    use lockstep_cluster::records::{Host, Replica};
    use lockstep_cluster::state::{HostView, Versioned, Vm};
    use lockstep_spec::VmSpec;
    use lockstep_spec::protection::MachineLog;
    use lockstep_store::catalogue::Owner;
    use lockstep_store::chain::config::Config;
    use lockstep_store::machine_log::configuration::{Configuration, Member, Replicas};

    use super::*;

    /// Whether the volume of a VM on host 3 goes on with these hosts.
    fn goes_on_with(staying: &[NodeId], chain: &str, has_log: bool) -> bool {
        let (mut view, mut catalogue, mut members) = (View::default(), Catalogue::default(), Vec::new());
        for number in 1..=3 {
            let (name, ip) = (number.to_string(), format!("fd00::{number}"));
            let (address, log_node) = (format!("[{ip}]:7720"), lockstep_store::machine_log::NodeId(number));
            let (nbd, site, process, archive) = Default::default();
            catalogue.nodes.insert(number, NodeRecord { address, nbd, process, log_node, site, archive });
            members.push(Member { node: log_node, site: name.clone() });
            let mut agent = Host { name: name.clone(), addresses: vec![ip], ..Host::default() };
            if !staying.contains(&number) {
                Stage::Storage.store(&mut agent);
            }
            view.hosts.insert(name, HostView { record: Some(agent), ..HostView::default() });
        }
        let replicas = vec![Replica { host: "3".into(), ..Replica::default() }];
        let log = has_log
            .then(|| MachineLog { quorum: "2/3".parse().unwrap(), release_on: lockstep_replication::ReleaseOn::Both });
        let spec = Some(Versioned { is: VmSpec { log, ..VmSpec::default() }, version: 0 });
        view.vms.insert("db".into(), Vm { replicas, spec, ..Vm::default() });
        let replicas = Replicas::new(members, 2).unwrap();
        catalogue.begin_log("db", Configuration { epoch: 1, generation: 1, replicas, next: None });
        catalogue.create("data", 1 << 20, &[1, 2, 3]).unwrap();
        let volume = catalogue.volume_mut("data").unwrap();
        volume.chain = Config::parse(3, chain).unwrap();
        volume.owner = Some(Owner { number: 1, is_live: true, metadata: serde_json::json!({ "vm": "db" }) });
        let own = OwnNode { address: String::new(), is_member: true };
        let staying = (1..=3).filter(|node| own.stays(&view, &catalogue.nodes[node])).collect();
        goes_on(&view, &catalogue, &catalogue.volumes["data"], &staying)
    }

    #[test]
    fn a_copy_is_given_up_only_for_a_vm_that_can_write_without_it() {
        assert!(goes_on_with(&[2, 3], "1@1 2@2 3@3", true));
        assert!(goes_on_with(&[3], "2@2 3@3", false));
        assert!(goes_on_with(&[3], "3@2 2@3?", false), "a node that still copies would stall the writes too");
        assert!(!goes_on_with(&[3], "2@2 3@3", true), "the log has no quorum");
        assert!(!goes_on_with(&[3], "2@2 3@3?", false), "no whole copy stays");
        assert!(!goes_on_with(&[2], "2@2 3@3", false), "the VM's host does not stay");
    }
}
