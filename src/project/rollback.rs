//! The snapshot that a project goes back to. Its present files only say which volumes are its own.

use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_backup::files;
use lockstep_backup::rollback::{self, INCOMPLETE};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::records::listings::Listing;
use lockstep_compose::{Condition, Project};
use lockstep_plan::{Rollback, Saved, is_of, together};
use lockstep_service::settings::dependencies;
use tokio::sync::Mutex;

use crate::Stack;

/// A volume that the files no longer have may have been external, unless it is named after the project.
fn is_external(project: &Project, volume: &str) -> bool {
    project.volumes.values().any(|it| it.name == volume && it.is_external)
        || !(is_of(project, volume) || volume.starts_with(&format!("{}_", project.name)))
}

/// What the steps of a project's rollback work on.
pub(crate) struct Rewind {
    rollback: Mutex<rollback::Rollback>,
    grace: Option<Duration>,
}

impl Rewind {
    /// Finds the snapshot, and chooses its volumes.
    pub async fn survey(stack: &Stack<'_>, options: &Rollback) -> anyhow::Result<Self> {
        let (project, name) = (stack.project, options.snapshot.as_deref());
        let mut rollback = rollback::Rollback::to(stack.connect().await?, &stack.owner(), name).await?;
        stack.left_out_by("the rollback").inspect(|text| note!("{text}"));
        let named = Vec::from_iter(options.named.iter().map(|key| project.volumes.get(key).map_or(key, |it| &it.name)));
        for name in &named {
            ensure!(rollback.volumes.contains(*name), "--volume: the snapshot has no volume {name:?}");
        }
        for key in &options.skipped {
            rollback.skip(project.volumes.get(key).map_or(key, |it| &it.name))?;
        }
        for name in rollback.volumes.extract_if(.., |it| is_external(project, it) && !named.contains(&it)) {
            note!("the external volume `{name}` goes back only with --volume {name}");
        }
        let listings =
            rollback.settings.vms.values_mut().flat_map(|vm| &mut vm.listing).flat_map(|row| &mut row.services);
        for listing in listings.filter(|listing| listing.depends_on.is_none()) {
            listing.depends_on = project.services.get(&listing.service).map(dependencies);
        }
        Ok(Rewind { rollback: rollback.into(), grace: options.grace })
    }

    pub async fn saved(&self) -> Saved {
        let rollback = self.rollback.lock().await;
        Saved {
            description: rollback.describe(),
            vms: rollback
                .settings
                .vms
                .iter()
                .map(|(name, vm)| (name.clone(), (vm.spec.clone(), !vm.is_stopped)))
                .collect(),
            volumes: rollback.volumes.clone(),
            has_files: rollback.settings.files.is_some(),
        }
    }

    /// Fails if the snapshot's volumes or images are gone. Otherwise it says what changes, if that `is_announced`.
    pub async fn check(&self, is_announced: bool) -> anyhow::Result<()> {
        let rollback = self.rollback.lock().await;
        rollback.check().await?;
        if is_announced { rollback.announce() } else { Ok(()) }
    }

    pub async fn copy(&self) -> anyhow::Result<()> {
        self.rollback.lock().await.stage().await.context(INCOMPLETE)
    }

    pub async fn replace(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let (mut rollback, was_current) =
            (self.rollback.lock().await, files::is_current(&stack.managed, stack.project).await?);
        let replaced = rollback.replace(self.grace).await;
        if was_current {
            files::keep_current(&stack.managed, stack.project).await?;
        }
        rollback.clean_up().await;
        replaced.context(INCOMPLETE)
    }

    pub async fn clean_up(&self) {
        self.rollback.lock().await.clean_up().await;
    }

    pub async fn boot(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let settings = &self.rollback.lock().await.settings;
        rollback::start(&stack.managed, settings).await?;
        match (settings.files, stack.project.is_stored()) {
            (None, _) => note!("the snapshot lacks the project's files, so the next `up` applies the newer ones again"),
            (Some(_), true) => {}
            (Some(_), false) => note!(
                "the cluster has the snapshot's files again ({COMPOSE} checkout NEW-FOLDER). This folder is unchanged, \
                 and `up` in it applies it again"
            ),
        }
        Ok(())
    }

    /// Waits until the services that ran at the snapshot's moment pass their health checks, and have their ports.
    pub async fn await_health(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let settings = &self.rollback.lock().await.settings;
        stack.managed.renewed().await?;
        let healthy = together(settings.vms.iter().filter(|(_, vm)| !vm.is_stopped).map(async |(name, vm)| {
            let program = vm.spec.program();
            let starts = |service: &String| {
                let is_skipped = program.skipped_at_boot().any(|container| container.name == *service);
                program.containers.is_empty() || program.started.contains(service) && !is_skipped
            };
            for Listing { service, has_health_check, .. } in vm.services().iter().filter(|it| starts(&it.service)) {
                let condition = if *has_health_check { Condition::Healthy } else { Condition::Started };
                stack.await_condition(name, service, condition).await?;
            }
            stack.check_ports_are_open(name).await
        }));
        healthy.await.context("the data and the settings are back, but not all services work")
    }
}
