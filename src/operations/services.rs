//! Records which services of a shared VM start when it boots.

use std::sync::Arc;
use std::time::Duration;

use lockstep_cluster::state::Vm;
use lockstep_cluster::state::writer::Written;
use lockstep_hypervisor::status::services::ServiceStatus;
use lockstep_spec::VmSpec;

use super::orders::Managed;

/// A VM that does not answer must still be stopped.
const TIMEOUT_BEFORE_STOP: Duration = Duration::from_secs(3);

/// Changes which containers start at a boot, for all guests of the record alike.
pub fn marked(mut spec: VmSpec, change: impl Fn(&mut Vec<String>)) -> VmSpec {
    let mut changed = None;
    for guest in spec.guests_mut().filter(|guest| !guest.program().containers.is_empty()) {
        let program = &mut Arc::make_mut(&mut guest.options).program;
        change(&mut program.started);
        program.started.sort();
        program.started.dedup();
        program.started.clone_from(changed.get_or_insert_with(|| program.started.clone()));
    }
    spec
}

/// Writes such a change. It means nothing to a guest that runs, so it waits for no boot.
pub async fn mark(managed: &Managed, vm: &str, change: impl Fn(&mut Vec<String>)) -> anyhow::Result<()> {
    let write = async |managed: &Managed| {
        let old = managed.specified(vm)?.0;
        let spec = marked(old.is.clone(), &change);
        if spec == old.is {
            return Ok(Written::Done);
        }
        Ok(managed.writer.specify(vm, (&spec, Some(old.version)), None).await?)
    };
    managed.renewed().await?;
    managed.write(write).await?;
    managed.renewed().await
}

/// The states of the services that a boot skips. Empty if the VM is down or does not say.
pub(super) async fn ask(vm: &Vm, timeout: Duration) -> Vec<ServiceStatus> {
    let skipped = Vec::from_iter(vm.program().skipped_at_boot().map(|container| container.name.clone()));
    let Some(runner) = vm.runner().filter(|_| !skipped.is_empty()) else { return Vec::new() };
    let all = runner.port().status(timeout).await.map(|status| status.services);
    all.unwrap_or_default().into_iter().filter(|service| skipped.contains(&service.name)).collect()
}

/// Before a VM stops: takes the services that have done their job, or `only` this one, off those to start again.
pub async fn unmark_finished(managed: &Managed, vm: &str, only: Option<&str>) -> anyhow::Result<()> {
    let state = managed.view()?.vms.get(vm).cloned().unwrap_or_default();
    let mut finished = ask(&state, TIMEOUT_BEFORE_STOP).await;
    finished.retain(|it| it.end.is_some() && !it.has_crashed && only.is_none_or(|only| only == it.name));
    if finished.is_empty() {
        return Ok(());
    }
    mark(managed, vm, |started| started.retain(|name| finished.iter().all(|it| it.name != *name))).await
}
