//! The plan of `rollback`. The newer data are never written to, so the same command completes one that was interrupted.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail};
use lockstep_compose::Project;
use lockstep_operations::protect::saved::portable;
use lockstep_spec::{Guest, difference};

use super::admission::Standby;
use super::{InDocker, InRollback, Observed, Plan, Planner, Saved};
use crate::services_of;

/// The plan that brings a project back to a snapshot.
pub fn rollback(project: &Project, seen: &Observed, saved: &Saved) -> anyhow::Result<Plan> {
    let mut planner = Planner::new(project, seen);
    let present = planner.vms(&[])?;
    let before = present.iter().filter(|(vm, service)| seen.is_active(vm, service)).map(|(_, service)| service.clone());
    let (mut changes, mut removed, mut after) = (BTreeMap::new(), Vec::new(), BTreeMap::new());
    for vm in BTreeSet::from_iter(present.iter().map(|(vm, _)| vm)) {
        match saved.vms.get(vm) {
            Some((then, _)) => {
                _ = changes.insert(vm.clone(), difference::between(&portable(planner.spec_of(vm)?), &portable(then)))
            }
            None => removed.push(vm.clone()),
        }
        planner.seen.view.vms.remove(vm);
    }
    for (vm, (spec, has_run)) in &saved.vms {
        planner.note_created(vm, spec);
        let (services, program) = (services_of(project, planner.state_of(vm)?), spec.program());
        if let Some(service) =
            services.iter().find(|it| seen.in_docker.contains(*it) || seen.recorded.contains_key(*it))
        {
            bail!(
                "the snapshot has a VM of `{service}`, which runs in Docker now. First give it `engine: lockstep` again, and run `up`"
            );
        }
        // A VM that runs now may have been stopped only for the update.
        if *has_run || seen.view.vms.get(vm).is_some_and(|now| !now.stays_down()) {
            let images = Vec::from_iter(spec.guest.iter().flat_map(Guest::image_names));
            let image = |service: &String| images.iter().find(|(own, _)| own.as_ref().is_none_or(|own| own == service));
            let started = services.iter().filter(|it| program.containers.is_empty() || program.started.contains(it));
            after.extend(started.filter_map(|service| Some((service.clone(), image(service)?.1.clone()))));
            let placed = planner.place(vm, spec, Standby::MayComeLater);
            placed.with_context(|| format!("nothing was changed, because `{vm}` could not boot as it was"))?;
        }
    }
    planner.then(InRollback::Copy { snapshot: saved.description.clone(), volumes: saved.volumes.clone() });
    planner.record_interrupted(BTreeSet::clear);
    planner.then(InRollback::Replace { changes, removed, before: before.collect(), after, has_files: saved.has_files });
    planner.then(InRollback::Boot);
    planner.then(InRollback::AwaitHealth);
    planner.then(InDocker::AwaitStandIns);
    Ok(planner.finish())
}
