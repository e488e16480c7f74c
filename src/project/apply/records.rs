//! The steps for a project's volumes, networks, snapshots and records.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use lockstep_backup::safeguard::Safeguard;
use lockstep_backup::{files, schedules};
use lockstep_cluster::records::table::stop_timeouts;
use lockstep_docker::links::orders;
use lockstep_hypervisor::output::print;
use lockstep_operations::{lone, networks, volumes};
use lockstep_plan::{Guard, OnProject, OnStorage};
use lockstep_service::settings;

use super::{Applier, await_ready};
use crate::inventory::{Inventory, delete_volumes};
use crate::{growth, observe};

impl Applier<'_> {
    pub(super) async fn on_storage(&self, action: &OnStorage) -> anyhow::Result<()> {
        let stack = self.stack;
        match action {
            OnStorage::Claim { .. } => {
                self.up()?.directories.claim(stack).await?;
                self.up()?.file_volumes.carry_out(stack).await
            }
            OnStorage::Copy(copy) => self.up()?.directories.copy(stack, &copy.volume).await,
            OnStorage::Merge(edits) => {
                // A rollback must undo the edits that came with the update.
                if let Some(safeguard) = stack.safeguard.get().filter(|_| self.expects_snapshot.get()) {
                    Box::pin(safeguard.take_early()).await;
                }
                Box::pin(stack.carry_edits(&edits.volume, self.lock)).await
            }
            OnStorage::Mirror(service) => Box::pin(stack.mirror_once(service)).await,
            OnStorage::LiftLimits(names) => growth::lift_limits(&stack.managed, names.clone()).await,
            OnStorage::AwaitCopies => volumes::wait_for_copies(stack.arbiter(), self.new_volumes.take()).await,
            OnStorage::Delete(name) => delete_volumes(stack, [name]).await,
            OnStorage::SetAside(names) => {
                Inventory::take(stack).await?.replace(names.iter().map(|name| (None, name.clone())).collect()).await
            }
        }
    }

    pub(super) async fn on_project(&self, action: &OnProject) -> anyhow::Result<()> {
        let (stack, project, sessions) = (self.stack, self.stack.project, &self.stack.managed.writer.sessions);
        match action {
            OnProject::CreateNetwork(name) => {
                if networks::create(&stack.managed, name).await? {
                    print(&format!("network {name}: created\n"))?;
                }
            }
            OnProject::RemoveNetwork(name) => {
                if networks::remove(&stack.managed, name).await? {
                    print(&format!("network {name}: removed\n"))?;
                }
            }
            OnProject::AwaitDependencies { service, among } => {
                stack.await_dependencies(&project.whole().services[service], among).await?;
            }
            OnProject::AwaitReady => await_ready(stack, &self.up()?.targets).await?,
            OnProject::Guard { guard, is_expected } => {
                self.expects_snapshot.set(*is_expected);
                self.guard(guard).await;
            }
            OnProject::EndUpdate { is_whole } => {
                if let Some(safeguard) = self.safeguard.take().as_ref().or(stack.safeguard.get()) {
                    safeguard.succeed(*is_whole).await;
                }
            }
            OnProject::EndRemoval { deleted } => {
                if let Some(safeguard) = self.safeguard.take() {
                    safeguard.after_removal(deleted.as_ref()).await;
                }
            }
            OnProject::RecordInterrupted(services) => {
                let record = |all: &mut BTreeMap<String, BTreeSet<String>>| {
                    all.insert(project.name.clone(), services.clone());
                    all.retain(|_, services| !services.is_empty());
                };
                observe::interrupted(stack).change(record).await?;
            }
            OnProject::RecordStopTimeouts(timeouts) => {
                let record = |all: &mut BTreeMap<String, u64>| {
                    all.retain(|vm, _| !timeouts.contains_key(vm));
                    all.extend(timeouts.iter().filter_map(|(vm, timeout)| Some((vm.clone(), (*timeout)?))));
                };
                stop_timeouts(sessions).change(record).await?;
            }
            OnProject::StoreFiles(_) => {
                self.up()?.files.as_ref().context("there are no files")?.store(&stack.managed).await?
            }
            OnProject::ForgetFiles => files::forget(sessions, &project.name).await?,
            OnProject::StoreSchedule => {
                self.up()?.schedule.as_ref().context("there is no schedule")?.store(sessions).await?
            }
            OnProject::RemoveSchedule => schedules::remove(sessions, &stack.owner()).await?,
            // Only a success gets here, because a notice may explain a failure. An error does not undo that success.
            OnProject::StoreNotices => {
                let up = self.up()?;
                let stored = up.notices.take().store(stack, up.targets.options.services.is_empty()).await;
                stored.and(stack.warn_of_hidden_labels().await).unwrap_or_else(|error| note!("warning: {error:#}"));
            }
            OnProject::RecordLone(true) => lone::remember(&project.name)?,
            OnProject::RecordLone(false) => lone::forget(&project.name)?,
            OnProject::Forget => {
                orders::release_names(sessions, &project.name).await?;
                // An `up` that discards an earlier attempt has just written those files.
                if let Some(files) =
                    settings::files_of(project).ok().filter(|files| files.exists() && self.up.is_none())
                {
                    std::fs::remove_dir_all(files)?;
                }
            }
        }
        Ok(())
    }

    async fn guard(&self, guard: &Guard) {
        let stack = self.stack;
        match guard {
            Guard::Update { is_enabled, changes_several, postponed, starts } => {
                if let Some(mut safeguard) = stack.begin_safeguard(*is_enabled).await {
                    (safeguard.changes_several, safeguard.postponed) =
                        (*changes_several, postponed.clone().unwrap_or_default());
                    safeguard.applies_files = postponed.is_none();
                    _ = stack.safeguard.set(safeguard.starting(starts.iter().cloned()));
                }
            }
            Guard::Boots { vms, services } => {
                let vms = Vec::from_iter(vms.iter().map(String::as_str));
                let safeguard = Safeguard::before_boots(&stack.managed, &vms, stack.declared_volumes()).await;
                self.safeguard.replace(safeguard.map(|safeguard| safeguard.with_services(services)));
            }
            Guard::Removal => _ = self.safeguard.replace(Safeguard::begin(&stack.managed, stack.owner(), true).await),
        }
    }
}
