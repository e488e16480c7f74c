//! Hosts, VMs and events as `--json` and the HTTP API show them.

use lockstep_cluster::records::Replica;
use lockstep_cluster::scheduling::advice::advice;
use lockstep_cluster::state::replica_status::{Figures, lag, status_of};
use lockstep_cluster::state::{HostView, View, Vm};
use lockstep_hypervisor::host::events::Event;
use lockstep_spec::VmSpec;
use lockstep_spec::program::Container;
use serde_json::{Value, json};

use super::summary::Summary;
use super::{Assessment, Observation, Subject, availability};

/// A host, for programs.
pub fn host_json(name: &str, host: &HostView) -> Value {
    json!({
        "name": name,
        "agent": host.record,
        "runs": host.runs,
        "protects": host.protects,
        "guests_mib": host.guests_mib,
        "cpu": host.cpu,
    })
}

/// A VM with its assessment, for programs.
pub fn assessed_vm_json(seen: &Observation, health: &Assessment, name: &str) -> Value {
    let (mut json, vm) = (vm_json(&seen.view, name, &seen.view.vms[name], &seen.figures), &health.vms[name]);
    Summary::of(seen, name).add_to(&mut json);
    json["state"] = json!(vm.state);
    json["address"] = json!(seen.addresses.get(name));
    json["verifies_outputs"] = json!(seen.pairs.get(name).map(|pair| pair.verifies_outputs));
    json["project"] = json!(super::services::project(&seen.view.vms[name]));
    json["stopped"] = json!(vm.is_stopped);
    json["paused"] = json!(vm.is_paused);
    json["shared"] = json!(!seen.view.vms[name].program().containers.is_empty());
    json["services"] = services_json(seen, health, name);
    json["if_lost"] = json!(vm.if_lost);
    json["findings"] = json!(health.about(Subject::Vm(name.into())).collect::<Vec<_>>());
    json
}

/// The services of a VM. A VM that no services share is its own.
fn services_json(seen: &Observation, health: &Assessment, name: &str) -> Value {
    let (program, shown) = (seen.view.vms[name].program(), seen.services.get(name));
    let states = availability::of_vm(seen, &health.findings, (&name.to_owned(), &health.vms[name]));
    let mut states = states.into_iter().map(|(_, state)| state);
    if program.containers.is_empty() {
        return json!([{ "name": program.own_service().map_or(name, |it| &it.name), "state": states.next() }]);
    }
    let service = |(container, state): (&Container, _)| {
        let status = shown.into_iter().flatten().find(|status| status.name == container.name);
        json!({ "name": container.name, "state": state, "image": container.image, "status": status })
    };
    program.containers.iter().zip(states).map(service).collect()
}

/// A VM's records and figures, for programs.
pub(crate) fn vm_json(view: &View, name: &str, vm: &Vm, figures: &Figures) -> Value {
    let replica = |replica: &Replica| {
        json!({
            "record": replica,
            "over": vm.is_over(replica),
            "status": status_of(figures, replica),
            "unreachable": figures.get(&replica.control).and_then(|answer| answer.as_ref().err()),
        })
    };
    let register = vm.last_winner().map(|claim| {
        json!({
            "generation": claim.generation,
            "process": format!("{:016x}", claim.host),
            "host": claim.host_name,
            "shared_with": claim.shared_with.map(|process| format!("{process:016x}")),
        })
    });
    let mut json = json!({
        "name": name,
        "condition": vm.condition(),
        "degraded": vm.degraded_volume().is_some(),
        "volume": vm.runner().and_then(|replica| replica.volume.as_ref()),
        "generation": vm.generation(),
        "runs_on": vm.runner().map(|replica| &replica.host),
        "backups": vm.standbys().map(|replica| &replica.host).collect::<Vec<_>>(),
        "lag_ns": lag(vm, figures),
        "machine_log": vm.runner().and_then(|replica| status_of(figures, replica)?.machine_log.as_ref()),
        "register": register,
        "placement": vm.placement.as_ref().map(|placement| &placement.is),
        "advice": advice(view, &Default::default(), name),
        "sides": vm.replicas.iter().map(replica).collect::<Vec<_>>(),
    });
    set_specs(&mut json, vm, VmSpec::without_secrets);
    json
}

/// Sets the specifications in the object of a VM, as they are `shown`.
pub fn set_specs(json: &mut Value, vm: &Vm, shown: fn(&VmSpec) -> Value) {
    let spec = vm.spec.as_ref().map(|spec| &spec.is);
    let running = spec.filter(|spec| spec.next_boot.is_some()).map(|spec| VmSpec { next_boot: None, ..spec.clone() });
    json["spec"] = json!(spec.map(VmSpec::at_next_boot).as_ref().map(shown));
    json["running_spec"] = json!(running.as_ref().map(shown));
    json["previous_spec"] = json!(spec.and_then(VmSpec::rolled_back).as_ref().map(shown));
}

/// An event for programs.
pub fn event_json(event: &Event) -> Value {
    let mut line = json!(event);
    line["text"] = event.to_string().into();
    line
}
