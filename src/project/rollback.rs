//! Brings a project back to a snapshot. Its present files only say which volumes are its own.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_backup::files;
use lockstep_backup::rollback::Rollback;
use lockstep_backup::snapshots::Settings;
use lockstep_cluster::local_system::interruptible::until_signal;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::records::listings::Listing;
use lockstep_compose::Condition;
use lockstep_service::settings::dependencies;

use super::backup::is_of;
use super::{Stack, together};

impl Stack<'_> {
    /// A volume that the files no longer have may have been external, unless it is named after the project.
    fn is_external(&self, volume: &str) -> bool {
        self.project.volumes.values().any(|it| it.name == volume && it.is_external)
            || !(is_of(self.project, volume) || volume.starts_with(&format!("{}_", self.project.name)))
    }

    /// Goes back to this `snapshot`, or else to that before the last update. Of the external volumes, only the `named`
    /// ones do. The `skipped` volumes do not.
    pub async fn rollback(
        &self,
        snapshot: Option<&str>,
        named: &[String],
        skipped: &[String],
        grace: Option<Duration>,
        is_dry_run: bool,
    ) -> anyhow::Result<()> {
        let mut rollback = Rollback::to(self.connect().await?, &self.owner(), snapshot).await?;
        let recorded = self.recorded_in_docker().await?;
        let saved = rollback.settings.vms.values().flat_map(|vm| vm.services());
        if let Some(Listing { service, .. }) =
            saved.into_iter().find(|it| self.in_docker.contains(&it.service) || recorded.contains_key(&it.service))
        {
            bail!(
                "the snapshot has a VM of `{service}`, which runs in Docker now. First give it `engine: lockstep` again, and run `up`"
            );
        }
        self.left_out_by("the rollback").inspect(|text| note!("{text}"));
        let named = Vec::from_iter(named.iter().map(|key| self.project.volumes.get(key).map_or(key, |it| &it.name)));
        for name in &named {
            ensure!(rollback.volumes.contains(*name), "--volume: the snapshot has no volume {name:?}");
        }
        for key in skipped {
            rollback.skip(self.project.volumes.get(key).map_or(key, |it| &it.name).as_str())?;
        }
        let left = Vec::from_iter(rollback.volumes.extract_if(.., |it| self.is_external(it) && !named.contains(&it)));
        let listings =
            rollback.settings.vms.values_mut().flat_map(|vm| &mut vm.listing).flat_map(|row| &mut row.services);
        for listing in listings.filter(|listing| listing.depends_on.is_none()) {
            listing.depends_on = self.project.services.get(&listing.service).map(dependencies);
        }
        rollback.announce().await?;
        left.iter().for_each(|name| note!("the external volume `{name}` goes back only with --volume {name}"));
        if is_dry_run {
            return Ok(());
        }
        let was_current = files::is_current(&self.managed, self.project).await?;
        let result = Box::pin(rollback.run(grace, true)).await;
        if was_current {
            files::keep_current(&self.managed, self.project).await?;
        }
        result?;
        match (rollback.settings.files, self.project.is_stored()) {
            (None, _) => note!("the snapshot lacks the project's files, so the next `up` applies the newer ones again"),
            (Some(_), true) => {}
            (Some(_), false) => note!(
                "the cluster has the snapshot's files again ({COMPOSE} checkout NEW-FOLDER). This folder is unchanged, \
                 and `up` in it applies it again"
            ),
        }
        let healthy = until_signal(self.await_saved(&rollback.settings)).await;
        healthy.context("the data and the settings are back, but not all services work")
    }

    /// Waits until the services that ran at the snapshot's moment pass their health checks, and have their ports.
    async fn await_saved(&self, settings: &Settings) -> anyhow::Result<()> {
        self.managed.renewed().await?;
        together(settings.vms.iter().filter(|(_, vm)| !vm.is_stopped).map(async |(name, vm)| {
            let program = vm.spec.program();
            let starts = |service: &String| {
                let is_skipped = program.skipped_at_boot().any(|container| container.name == *service);
                program.containers.is_empty() || program.started.contains(service) && !is_skipped
            };
            for Listing { service, has_health_check, .. } in vm.services().iter().filter(|it| starts(&it.service)) {
                let condition = if *has_health_check { Condition::Healthy } else { Condition::Started };
                self.await_condition(name, service, condition).await?;
            }
            self.check_ports_are_open(name).await
        }))
        .await?;
        self.await_own_stand_ins().await
    }
}
