//! `down --to-docker`, and the move out of an `up`.

use lockstep_cluster::local_system::interruptible::until_signal;
use lockstep_compose::Project;
use lockstep_plan::{Departure, Down, Leaving, Mode, Observed, Preview, Scope, quoted};
use lockstep_service::images::Images;

use super::Permit;
use crate::Stack;
use crate::moving::{Moving, Outbound};
use crate::observe::{Intent, observe};

/// Finds out what Docker needs for the data of this `part` that are still to be copied.
pub(super) async fn survey(
    stack: &Stack<'_>,
    seen: &Observed,
    (moving, part): (&mut Moving, &Project),
    leaving: Leaving<'_>,
    images: Images,
) -> anyhow::Result<()> {
    let Some(rest) = lockstep_plan::rest_of_departure(part, seen.record.as_ref(), leaving) else { return Ok(()) };
    let (_, volumes) = lockstep_plan::scope_of_departure(&rest, seen, leaving)?;
    moving.outbound = Some(Box::pin(Outbound::survey(stack, moving.session()?, (rest, volumes), images)).await?);
    Ok(())
}

/// What the plan needs to know of a move out that was surveyed.
pub(super) fn of<'a>(moving: &'a Moving, part: &'a Project) -> anyhow::Result<Departure<'a>> {
    let outbound = moving.outbound.as_ref();
    Ok(Departure {
        engine: moving.session()?.info.name.clone(),
        part,
        rest: outbound.map(|outbound| &outbound.part),
        images: outbound.map(|outbound| outbound.images.clone()).unwrap_or_default(),
        volumes: outbound.map(|outbound| outbound.volumes.clone()).unwrap_or_default(),
    })
}

impl Stack<'_> {
    /// Gives Docker the images and the current data of all services, and removes their VMs.
    pub async fn move_to_docker(&self, options: &Down, images: Images, mode: Mode) -> anyhow::Result<Preview> {
        let work = async |permit: &Permit| {
            let (mut moving, part) = (Moving::out_of(self.project)?, self.leaving_part().await?);
            let stack = self.for_project(&part);
            let seen = observe(&stack, &Scope::default(), Intent::Stop).await?;
            survey(&stack, &seen, (&mut moving, &part), Leaving::All(options), images).await?;
            let plan = lockstep_plan::to_docker(&seen, &of(&moving, &part)?, options)?;
            permit.carry_out(&stack, &plan, |applier| applier.moving = Some(&moving)).await
        };
        Box::pin(self.locked("down --to-docker", mode, async |permit| until_signal(Box::pin(work(permit))).await)).await
    }

    /// The part of the project of which lockstep has the current data.
    async fn leaving_part(&self) -> anyhow::Result<Project> {
        let (project, in_docker) = (self.project, Vec::from_iter(self.project.in_docker.services.keys().cloned()));
        let mut services = self.leaving(&in_docker).await?;
        let staying = Vec::from_iter(in_docker.iter().filter(|name| !services.contains(*name)));
        if !staying.is_empty() {
            note!("Docker has these services already, and they stay as they are: {}", quoted(staying));
        }
        // Unless an engine has changed, the protected services are read as they were for their VMs.
        let source = if services.is_empty() { project } else { project.whole() };
        services.extend(project.services.keys().cloned());
        Ok(if in_docker.is_empty() { project.clone() } else { source.only(&services) })
    }
}
