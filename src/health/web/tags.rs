//! Entity tags. A user decides on what the page showed, and may confirm that minutes later. So each VM and service has a
//! tag, which an action carries in `If-Match`.

use lockstep_cluster::state::Vm;
use lockstep_hypervisor::status::Role;
use lockstep_hypervisor::status::services::ServiceStatus;
use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64;

/// Changes with each boot, end, failover and switch of a VM, and with its standby. With a `service` of a shared VM, it
/// also changes when that starts or ends, but not while its policy restarts it: a crash loop must be stoppable.
pub(super) fn tag(vm: &Vm, service: Option<&ServiceStatus>) -> String {
    let id = vm.spec.as_ref().map(|spec| spec.is.id);
    let hosts = vm.runner().map(|runner| (&runner.host, runner.peer.as_ref().filter(|_| runner.role == Role::Primary)));
    let is_active = service.is_some_and(|status| status.is_running || status.is_restarting);
    format!("\"{:016x}\"", xxh3_64(json!([id, vm.generation(), hosts, is_active]).to_string().as_bytes()))
}

/// Adds `etag` to the object of a VM, and to those of the services that share it, which its kernel has `shown`.
pub(super) fn add_tags(json: &mut Value, vm: &Vm, shown: &[ServiceStatus]) {
    json["etag"] = json!(tag(vm, None));
    for (index, container) in vm.program().containers.iter().enumerate() {
        json["services"][index]["etag"] = json!(tag(vm, shown.iter().find(|status| status.name == container.name)));
    }
}
