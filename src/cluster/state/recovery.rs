//! Turns the records of a cluster into those of a new one, which has only one of its hosts.
//!
//! That host's records may be older than what the others did, and older than its own disk. So every number that fences
//! somebody is raised above both.

use std::collections::BTreeMap;
use std::fmt;

use lockstep_arbiter::Claim;
use lockstep_arbiter::register::to_text;
use lockstep_spec::VmSpec;
use lockstep_spec::document::Document;
use lockstep_store::catalogue::{Catalogue, VolumeRecord};
use lockstep_store::chain::config::{Config, Member, NodeId};
use lockstep_store::chain::lineage::Choice;
use lockstep_store::chain::storage::{BLOCK_BYTES, Contents, Version};

use super::{View, Vm};
use crate::records::paths::Paths;
use crate::records::placement::Placement;

/// A VM's generation grows by so much, to pass those that the lost hosts may have won unnoticed.
const GENERATION_LEAP: u64 = 1000;

/// The volumes on the disk of a storage node, by their numbers, each with its size in bytes.
pub type Disk = BTreeMap<u64, (Contents, u64)>;

/// What a recovery does with a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeOutcome {
    /// The volume continues from the host's copy.
    Served,
    /// The volume is not served, because the host's copy had left the chain, or was still being made.
    Incomplete,
    /// The volume is not served, because the host has none of it.
    Absent,
}

/// What a recovery does with a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VmOutcome {
    /// The VM boots anew.
    Boots,
    /// The VM had ended, and stays so.
    Ended,
    /// The VM stays down, because this volume is not served.
    Lacks(String),
    /// The VM stays down, because the agents do not know its guest.
    BootedByHand,
}

impl fmt::Display for VmOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VmOutcome::Boots => write!(f, "boots anew"),
            VmOutcome::Ended => write!(f, "stays stopped"),
            VmOutcome::Lacks(volume) => write!(f, "stays down: the recovery found no complete copy of volume {volume}"),
            VmOutcome::BootedByHand => write!(f, "stays down: it was booted by hand before the recovery"),
        }
    }
}

/// Leaves only `node` in the catalogue, and deletes all machine logs. The `accepted` volumes are served even if the
/// node's copy is incomplete. Without a `disk`, the result is what the catalogue alone predicts.
pub fn recover_volumes(
    catalogue: &mut Catalogue,
    node: Option<NodeId>,
    disk: Option<&Disk>,
    accepted: &[String],
) -> BTreeMap<String, VolumeOutcome> {
    catalogue.nodes.retain(|number, _| Some(*number) == node);
    for vm in catalogue.logs.keys().cloned().collect::<Vec<_>>() {
        catalogue.delete_log(&vm);
    }
    let recover = |(name, volume): (&String, &mut VolumeRecord)| {
        let found = node.map_or(VolumeOutcome::Absent, |node| copy_on(volume, node, disk));
        let is_accepted = found == VolumeOutcome::Incomplete && accepted.contains(name);
        let outcome = if is_accepted { VolumeOutcome::Served } else { found };
        match node.filter(|_| outcome == VolumeOutcome::Served) {
            Some(node) => serve(volume, node, disk.and_then(|disk| disk.get(&volume.number))),
            None => withhold(volume, node),
        }
        (name.clone(), outcome)
    };
    let outcomes: BTreeMap<String, VolumeOutcome> = catalogue.volumes.iter_mut().map(recover).collect();
    // The operator has given up what only the lost hosts have, so the arbiter's marks must not stop the volumes.
    for (name, _) in outcomes.iter().filter(|(_, outcome)| **outcome == VolumeOutcome::Served) {
        let choice = Choice { epoch: catalogue.volumes[name].chain.epoch, ..Choice::default() };
        catalogue.choose_chain(name, choice).expect("the volume is there");
    }
    outcomes
}

/// What a node has of a volume.
fn copy_on(volume: &VolumeRecord, node: NodeId, disk: Option<&Disk>) -> VolumeOutcome {
    let is_listed = volume.nodes.contains(&node);
    // A volume whose chain has not formed yet has no data.
    if is_listed && volume.chain.members.is_empty() {
        return VolumeOutcome::Served;
    }
    let complete = volume.chain.member(node).filter(|member| member.complete);
    match (disk.map(|disk| disk.get(&volume.number)), complete) {
        (None, Some(_)) => VolumeOutcome::Served,
        (None, None) if is_listed => VolumeOutcome::Incomplete,
        // A node that has entered the chain again since then may have been copying.
        (Some(Some((contents, _))), Some(member)) if contents.since <= member.since => VolumeOutcome::Served,
        (Some(Some((contents, _))), _) if contents.last > Version::ZERO => VolumeOutcome::Incomplete,
        (None | Some(_), _) => VolumeOutcome::Absent,
    }
}

/// Gives a volume a chain of this node alone.
fn serve(volume: &mut VolumeRecord, node: NodeId, stored: Option<&(Contents, u64)>) {
    volume.nodes = vec![node];
    let Some((contents, size)) = stored else { return };
    let epoch = volume.chain.epoch.max(contents.since).max(contents.last.epoch) + 1;
    let blocks = if *size > volume.size { size / BLOCK_BYTES } else { volume.chain.blocks };
    volume.chain = Config { epoch, members: vec![Member { node, since: epoch, complete: true }], blocks };
    volume.size = volume.size.max(*size);
    if let Some(owner) = &mut volume.owner {
        owner.number = owner.number.max(contents.clients.generation);
    }
}

/// Makes a volume wait for a lost disk, so that it starts neither from this node's copy nor empty.
fn withhold(volume: &mut VolumeRecord, node: Option<NodeId>) {
    let is_lost = |other: &NodeId| Some(*other) != node;
    let known = volume.chain.members.iter().map(|member| member.node).chain(volume.nodes.iter().copied());
    // No node has the number 0.
    let lost = known.into_iter().find(is_lost).unwrap_or(0);
    volume.nodes.retain(|other| !is_lost(other));
    volume.chain.epoch += 1;
    volume.chain.members = vec![Member { node: lost, since: volume.chain.epoch, complete: false }];
}

/// Lets the VMs boot anew on `host`. `write` gets the path and the contents of each record that changes.
pub fn recover_vms(
    view: &View,
    paths: &Paths,
    host: &str,
    volumes: &BTreeMap<String, VolumeOutcome>,
    mut write: impl FnMut(String, Vec<u8>),
) -> BTreeMap<String, VmOutcome> {
    let mut outcomes = BTreeMap::new();
    for (name, vm) in &view.vms {
        let generation = vm.generation().max(view.start_of(name)) + GENERATION_LEAP;
        let claim = Claim { generation, host: 0, host_name: host.into(), shared_with: None, control: None };
        write(paths.register(name), to_text(name, &claim).into_bytes());
        let outcome = outcome_of(vm, volumes);
        if let Some(spec) = &vm.spec {
            // One node cannot be a log's quorum, and the preferred hosts may be gone.
            let spec = VmSpec { primary: None, standby: None, ..spec.is.at_next_boot().without_log() };
            write(paths.spec(name), spec.to_bytes());
            let before = vm.placement.as_ref().map(|placement| placement.is.clone()).unwrap_or_default();
            let new = Placement { number: before.number + 1, ..Placement::default() };
            let placement = match &outcome {
                VmOutcome::Boots => Placement { boot: Some(generation), ..new },
                VmOutcome::Ended => Placement { ended: before.ended, ..new },
                VmOutcome::Lacks(_) | VmOutcome::BootedByHand => Placement { ended: Some(outcome.to_string()), ..new },
            };
            write(paths.placement(name), placement.to_bytes());
        }
        outcomes.insert(name.clone(), outcome);
    }
    outcomes
}

fn outcome_of(vm: &Vm, volumes: &BTreeMap<String, VolumeOutcome>) -> VmOutcome {
    let Some(spec) = vm.spec.as_ref().map(|spec| &spec.is) else { return VmOutcome::BootedByHand };
    let placement = vm.placement.as_ref().map(|placement| &placement.is);
    if placement.is_some_and(|placement| placement.ended.is_some() && !placement.is_to_restart(spec)) {
        return VmOutcome::Ended;
    }
    let next = spec.at_next_boot();
    let disk = next.disk_spec();
    let images = disk.iter().flat_map(|disk| [&disk.file].into_iter().chain(&disk.also));
    let mut used = images.filter_map(|image| image.to_str()?.strip_prefix("chain://"));
    match used.find(|name| volumes.get(*name) != Some(&VolumeOutcome::Served)) {
        _ if next.guest.is_none() => VmOutcome::BootedByHand,
        Some(volume) => VmOutcome::Lacks(volume.into()),
        None => VmOutcome::Boots,
    }
}

#[cfg(test)]
mod tests {
    use lockstep_spec::Guest;
    use lockstep_store::catalogue::Owner;

    use super::*;
    use crate::state::Versioned;
    use crate::state::raw_nodes::{Node, Tree};

    /// Recovers a volume of three nodes on node 1. Its disk has records of epoch 12, and entered the chain at `since`.
    fn recovered(chain: &str, since: Option<u64>, accepted: &[String]) -> (VolumeOutcome, VolumeRecord) {
        let owner = Some(Owner { number: 3, is_live: true, metadata: Default::default() });
        let (chain, (snapshots, log_snapshots)) = (Config::parse(9, chain).unwrap(), Default::default());
        let volume =
            VolumeRecord { number: 7, size: BLOCK_BYTES, nodes: vec![1, 2, 3], chain, owner, snapshots, log_snapshots };
        let mut catalogue = Catalogue::default();
        catalogue.volumes.insert("v".into(), volume);
        let mut contents = Contents { last: Version { epoch: 12, number: 1 }, ..Contents::default() };
        contents.clients.generation = 5;
        let disk = since.map(|since| (7, (Contents { since, ..contents }, 2 * BLOCK_BYTES))).into_iter().collect();
        let outcome = recover_volumes(&mut catalogue, Some(1), Some(&disk), accepted)["v"];
        (outcome, catalogue.volumes.remove("v").unwrap())
    }

    #[test]
    fn a_volume_continues_above_what_the_disk_has_seen() {
        let (outcome, volume) = recovered("2@1 1@4 3@5", Some(4), &[]);
        assert_eq!((outcome, volume.chain.to_string().as_str()), (VolumeOutcome::Served, "1@13"));
        assert_eq!((volume.nodes, volume.size, volume.owner.unwrap().number), (vec![1], 2 * BLOCK_BYTES, 5));
    }

    #[test]
    fn only_a_complete_or_an_accepted_copy_is_served() {
        for (chain, since, expected) in [
            ("2@1 3@5", Some(4), VolumeOutcome::Incomplete),
            ("2@1 1@4?", Some(4), VolumeOutcome::Incomplete),
            ("1@4 2@5", Some(11), VolumeOutcome::Incomplete),
            ("1@4 2@5", None, VolumeOutcome::Absent),
        ] {
            let (outcome, volume) = recovered(chain, since, &[]);
            assert_eq!((outcome, volume.chain.to_string().as_str()), (expected, "2@10?"), "{chain}");
            let is_served = recovered(chain, since, &["v".into()]).0 == VolumeOutcome::Served;
            assert_eq!(is_served, since.is_some(), "{chain}");
        }
    }

    #[test]
    fn a_vm_boots_unless_it_was_stopped_or_lacks_a_volume() {
        let vm = |disk: &str, ended: Option<&str>| {
            let spec = VmSpec { guest: Some(Guest::default()), disk: Some(disk.parse().unwrap()), ..VmSpec::default() };
            let placement = Placement { ended: ended.map(Into::into), primary: Some("b".into()), ..Default::default() };
            let (spec, placement) = (Versioned { is: spec, version: 0 }, Versioned { is: placement, version: 0 });
            Vm { spec: Some(spec), placement: Some(placement), ..Vm::default() }
        };
        let vms = [
            ("lacks".into(), vm("chain://whole,also=chain://part,format=volumes", None)),
            ("runs".into(), vm("chain://whole", None)),
            ("stopped".into(), vm("chain://whole", Some("stopped"))),
        ];
        let volumes = [("whole".into(), VolumeOutcome::Served), ("part".into(), VolumeOutcome::Incomplete)].into();
        let (view, paths, mut tree) = (View { vms: vms.into(), ..View::default() }, Paths::below(""), Tree::default());
        view.vms.keys().for_each(|name| tree.put((paths.vm(name), Some(Node::default()))));
        let write = |path, data| tree.put((path, Some(Node::new(data, 0))));
        let outcomes: Vec<_> = recover_vms(&view, &paths, "a", &volumes, write).into_values().collect();
        assert_eq!(outcomes, [VmOutcome::Lacks("part".into()), VmOutcome::Boots, VmOutcome::Ended]);
        for (name, vm) in View::of(&tree, &paths).vms {
            let placement = &vm.placement.as_ref().unwrap().is;
            assert_eq!(placement.boot == Some(vm.generation()), name == "runs");
            assert_eq!((placement.ended.is_none(), placement.hosts().count()), (name == "runs", 0));
        }
    }
}
