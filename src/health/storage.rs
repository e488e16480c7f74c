//! Finds out which volumes and machine logs work, and which machines they need.

use std::collections::BTreeSet;

use lockstep_operations::volumes::histories::Dispute;
use lockstep_store::catalogue::{LogRecord, VolumeRecord};
use lockstep_store::chain::config::{Member, NodeId};
use lockstep_store::chain::node::Standing;
use lockstep_store::wire::DiskHealth;

use super::finding::{Finding, Problem, Subject};
use super::machines::Machines;
use super::observation::Observation;
use super::survival::{Dependencies, Dependency, Harm, Quorum};

/// Adds the dependencies and the findings of all volumes and logs.
pub(super) fn examine(
    seen: &Observation,
    machines: &Machines,
    dependencies: &mut Dependencies,
    findings: &mut Vec<Finding>,
) {
    for (name, volume) in &seen.catalogue.volumes {
        let subject = Subject::Volume(name.clone());
        let disputes = seen.copies.disputes(name, volume, |node| machines.of_node(node).cloned());
        let is_explained = disputes.iter().any(Dispute::stops_volume);
        findings
            .extend(disputes.into_iter().map(|it| Finding { subject: subject.clone(), problem: Problem::OldDisk(it) }));
        if let Some((problem, harm)) = volume_outage(seen, machines, name, volume) {
            findings.extend((!is_explained).then_some(Finding { subject, problem }));
            let awaited = volume.awaited_nodes(&seen.nodes).into_iter().filter_map(|node| machines.of_node(node));
            findings.extend(awaited.map(|machine| Finding {
                subject: Subject::Machine(machine.clone()),
                problem: Problem::CopyAwaited { volume: name.clone() },
            }));
            dependencies.stopped.push(harm);
            continue;
        }
        let holders = holders(seen, machines, volume);
        let (copies, wanted) = (holders.len(), volume.nodes.len());
        let quorum = Quorum { machines: holders, needed: 1, is_redundant: wanted > 1 };
        dependencies.others.push(Dependency { harm: Harm::NoCopy(name.clone()), quorum, restorers: Vec::new() });
        if copies < wanted {
            let subject = user_of(volume).map_or_else(|| Subject::Volume(name.clone()), |vm| Subject::Vm(vm.into()));
            findings.push(Finding { subject, problem: Problem::FewCopies { volume: name.clone(), copies, wanted } });
        }
    }
    for (vm, log) in seen.catalogue.logs.iter().filter(|(_, log)| !log.has_ended) {
        examine_log(seen, machines, (vm, log), dependencies, findings);
    }
}

/// The VM that has a volume.
pub(super) fn user_of(volume: &VolumeRecord) -> Option<&str> {
    volume.owner.as_ref().filter(|owner| owner.is_live)?.metadata["vm"].as_str().filter(|vm| !vm.is_empty())
}

fn complete(volume: &VolumeRecord) -> impl Iterator<Item = &Member> {
    volume.chain.members.iter().filter(|member| member.complete)
}

/// Whether a member's node does its part. The catalogue still lists a node that has died or restarted, until the chain
/// is changed.
fn serves(seen: &Observation, volume: &VolumeRecord, member: &Member) -> bool {
    let part = seen.nodes.get(&member.node).and_then(|node| node.volumes.get(&volume.number));
    part.is_some_and(|part| matches!(part.status.standing, Standing::Complete { .. }))
}

/// The machines with a copy that can be counted on.
fn holders(seen: &Observation, machines: &Machines, volume: &VolumeRecord) -> Vec<String> {
    let serving = complete(volume).filter(|member| serves(seen, volume, member));
    serving.filter_map(|member| machines.of_node(member.node)).filter(|name| machines.is_sound(name)).cloned().collect()
}

/// Why a volume takes no writes now.
fn volume_outage(
    seen: &Observation,
    machines: &Machines,
    name: &str,
    volume: &VolumeRecord,
) -> Option<(Problem, Harm)> {
    let name = name.to_owned();
    if complete(volume).next().is_none() && !volume.chain.members.is_empty() {
        return Some((Problem::NoCopy { volume: name.clone() }, Harm::NoCopy(name)));
    }
    if volume.chain.members.is_empty() || complete(volume).any(|member| !serves(seen, volume, member)) {
        let mut awaited = volume.awaited_nodes(&seen.nodes);
        if awaited.is_empty() {
            // The chain will go on without them, but has not yet.
            let members = volume.chain.members.iter().map(|member| member.node);
            awaited.extend(members.filter(|node| !seen.nodes.contains_key(node)));
        }
        let mut missing: Vec<String> = awaited.into_iter().filter_map(|node| machines.of_node(node)).cloned().collect();
        missing.sort();
        return Some((Problem::ChainWaits { volume: name.clone(), missing }, Harm::VolumeWaits(name)));
    }
    seen.is_full(volume).then_some((Problem::NoRoom, Harm::VolumeFull(name)))
}

fn examine_log(
    seen: &Observation,
    machines: &Machines,
    (vm, log): (&String, &LogRecord),
    dependencies: &mut Dependencies,
    findings: &mut Vec<Finding>,
) {
    // The network may separate the VM's host from a node that this computer reaches.
    let runner = seen.view.vms.get(vm).and_then(|vm| seen.figures.get(&vm.runner()?.control)?.as_ref().ok());
    let written = runner.and_then(|status| status.machine_log.as_ref()).map_or(&[][..], |log| &log.nodes);
    let takes_entries = |node: &NodeId| {
        // Logs have room of their own, and their writer knows whether that is used up.
        let is_written = written.iter().any(|it| it.node == Some(*node));
        seen.nodes.contains_key(node)
            && seen.sick_nodes.get(node).is_none_or(|disk| *disk == DiskHealth::Full && is_written)
            && written.iter().all(|it| it.node != Some(*node) || (it.is_reachable && !it.is_full))
    };
    let (harm, mut catching_up) = (Harm::NoQuorum(vm.clone()), BTreeSet::new());
    // While its nodes are changing, a log needs quorums of the old and of the new ones.
    for set in [&log.configuration.replicas].into_iter().chain(&log.configuration.next) {
        let mut working = Vec::new();
        for (node, has_copy) in seen.new_copies.keepers(&seen.catalogue, log, set) {
            if !has_copy || seen.lagging.get(vm).is_some_and(|nodes| nodes.contains(&node)) {
                catching_up.insert(node);
            } else if takes_entries(&node) {
                working.push(node);
            }
        }
        let needed = set.write_quorum();
        if working.len() < needed && !dependencies.stopped.contains(&harm) {
            let problem = Problem::NoQuorum { working: working.len(), needed };
            findings.push(Finding { subject: Subject::Vm(vm.clone()), problem });
            dependencies.stopped.push(harm.clone());
        }
        let sound = working.iter().filter_map(|node| machines.of_node(*node)).filter(|name| machines.is_sound(name));
        let quorum = Quorum { machines: sound.cloned().collect(), needed, is_redundant: set.members().len() > needed };
        dependencies.others.push(Dependency { harm: harm.clone(), quorum, restorers: Vec::new() });
    }
    findings.extend(catching_up.into_iter().map(|node| Finding {
        subject: Subject::Vm(vm.clone()),
        problem: Problem::LogCatchesUp { node, machine: machines.of_node(node).cloned() },
    }));
}
