//! Stops and removes services, each before its dependencies.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use lockstep_backup::safeguard;
use lockstep_backup::safeguard::Safeguard;
use lockstep_docker::links::orders;
use lockstep_hypervisor::output::print;
use lockstep_hypervisor::process::GRACE;
use lockstep_operations::networks::ListedContainer;
use lockstep_operations::update::stop_quietly;
use lockstep_operations::{lifecycle, lone, networks, unsaved, volumes};
use lockstep_service::{image_volumes, settings};
use lockstep_store::catalogue::Known;

use super::{Stack, pod, together};

/// The options of `down`.
#[derive(Clone, Debug, Default)]
pub struct Down {
    /// The services. Empty: all.
    pub services: Vec<String>,
    /// Whether their volumes are deleted, except for external ones and those for directories of the host.
    pub deletes_volumes: bool,
    /// Whether the VMs of services that the files no longer have are removed.
    pub removes_orphans: bool,
    /// How long a program may take to end, in place of `stop_grace_period`.
    pub grace: Option<Duration>,
}

fn services_in(rounds: &[Vec<(String, String)>]) -> Vec<&String> {
    rounds.iter().flatten().map(|(_, service)| service).collect()
}

impl Stack<'_> {
    /// Whether the project has files, and they do not enable this service.
    pub(super) fn is_left_out(&self, service: &str) -> bool {
        let enabled = &self.project.whole().services;
        (!enabled.is_empty() || !self.project.disabled.is_empty()) && !enabled.contains_key(service)
    }

    /// Whether this VM is an orphan that is to go, or is scaled to zero. Warns of an orphan that stays.
    pub(super) fn is_removed_orphan(&self, vm: &str, service: &str, removes_orphans: bool) -> bool {
        let is_orphan = self.is_left_out(service) && !self.project.disabled.contains(service);
        if is_orphan && !removes_orphans {
            note!("warning: the files no longer have the service of `{vm}`: --remove-orphans removes it");
        }
        is_orphan && removes_orphans || self.project.scaled_to_zero.contains(service)
    }

    pub(super) async fn stop_vm(&self, vm: &str, grace: Duration) -> anyhow::Result<()> {
        let status = stop_quietly(&mut self.connect().await?, vm, grace).await?;
        ensure!(status == ExitCode::SUCCESS, "`{vm}` may still run");
        self.managed.renewed().await?;
        lifecycle::await_recorded_end(&self.managed, vm).await
    }

    /// Stops a VM unless it stays down anyway.
    pub(super) async fn keep_down(&self, vm: &str, grace: Duration) -> anyhow::Result<()> {
        if self.state_of(vm)?.stays_down() { Ok(()) } else { self.stop_vm(vm, grace).await }
    }

    pub(super) async fn remove(&self, vm: &str, grace: Duration) -> anyhow::Result<()> {
        safeguard::orders::remove(&mut self.connect().await?, vm, Some(grace)).await?;
        self.update_listings(&[]).await?;
        Ok(print(&format!("{vm}: removed\n"))?)
    }

    /// Stops services, and removes their VMs. Returns the pods that stay for other services. If the command
    /// `is_for_all`, a stopped pod does not stay for those that the files leave out.
    pub(super) async fn remove_all(
        &self,
        rounds: &[Vec<(String, String)>],
        grace: Option<Duration>,
        is_for_all: bool,
    ) -> anyhow::Result<Vec<String>> {
        let (all, mut kept) = (self.vms(&[])?, Vec::new());
        let is_shared = |vm: &String| all.iter().filter(|(other, _)| other == vm).count() > 1;
        for round in rounds.iter().rev() {
            together(round.iter().map(async |(vm, service)| match is_shared(vm) {
                true => self.life_cycle(vm)?.stop(service, self.grace(service, grace), &services_in(rounds)).await,
                false => self.remove(vm, self.grace(service, grace)).await,
            }))
            .await?;
        }
        for vm in BTreeSet::from_iter(rounds.iter().flatten().map(|(vm, _)| vm).filter(|vm| is_shared(vm))) {
            let may_go = is_for_all && self.state_of(vm)?.stays_down();
            let is_needed = |it: &&(String, String)| {
                it.0 == *vm && !rounds.iter().flatten().any(|gone| gone == *it) && !(may_go && self.is_left_out(&it.1))
            };
            match all.iter().find(is_needed) {
                Some((_, other)) => {
                    note!("the VM `{vm}` stays with its volumes, because `{other}` is in it");
                    kept.push(vm.clone());
                }
                None => self.remove(vm, Duration::ZERO).await?,
            }
        }
        Ok(kept)
    }

    /// Warns of the files that these services lose when they end. Each comes after the name of its VM.
    pub(super) async fn warn_of_unsaved(
        &self,
        services: impl IntoIterator<Item = &(String, String)>,
    ) -> anyhow::Result<()> {
        together(services.into_iter().map(async |(vm, service)| {
            unsaved::warn(&self.managed, vm, self.life_cycle(vm)?.container(service).unwrap_or(""), service).await;
            Ok(())
        }))
        .await
    }

    /// Stops the `named` services, or all.
    pub(super) async fn stop_vms(&self, named: &[String], grace: Option<Duration>) -> anyhow::Result<()> {
        let mut rounds = self.vms_in_rounds(named)?;
        rounds
            .iter_mut()
            .for_each(|round| round.retain(|(_, service)| !named.is_empty() || !self.is_left_out(service)));
        self.warn_of_unsaved(rounds.iter().flatten()).await?;
        for round in rounds.iter().rev() {
            together(round.iter().map(async |(vm, service)| {
                self.stop_one(vm, service, self.grace(service, grace), &services_in(&rounds)).await
            }))
            .await?;
        }
        Ok(())
    }

    /// Stops one of `all` services that a command stops, and says so.
    pub(super) async fn stop_one(
        &self,
        vm: &str,
        service: &str,
        grace: Duration,
        all: &[&String],
    ) -> anyhow::Result<()> {
        let life_cycle = self.life_cycle(vm)?;
        life_cycle.stop(service, grace, all).await?;
        let which = life_cycle.container(service).map(|name| format!("`{name}` is ")).unwrap_or_default();
        Ok(print(&format!("{vm}: {which}stopped\n"))?)
    }

    /// Removes the VMs of services, and the networks that they leave empty. If it `keeps_links`, containers count too:
    /// no `up` would link their network again.
    pub(super) async fn take_vms_down(&self, options: &Down, keeps_links: bool) -> anyhow::Result<()> {
        let (project, named) = (self.project, &options.services);
        let is_wanted = |service: &String| named.is_empty() || named.contains(service);
        self.vms(named)?;
        let mut rounds = self.vms_in_rounds(&[])?;
        for round in &mut rounds {
            round.retain(|(vm, service)| match self.is_left_out(service) {
                true => named.contains(service) || self.is_removed_orphan(vm, service, options.removes_orphans),
                false => is_wanted(service),
            });
        }
        for vm in self.one_offs(named)? {
            self.remove(&vm, options.grace.unwrap_or(GRACE)).await?;
        }
        let is_removed = |vm: &String| rounds.iter().flatten().any(|(removed, _)| removed == vm);
        // Earlier versions of the files may have had other networks.
        let is_own = |network: &networks::Network| match project.networks.values().find(|it| it.name == network.name) {
            Some(declared) => !declared.is_external,
            None => {
                network.name.starts_with(&format!("{}_", project.name))
                    && network.members.iter().any(|member| is_removed(&member.vm))
            }
        };
        let own: Vec<_> = networks::list(&self.managed).await?.into_iter().filter(is_own).collect();
        let (mut volumes, mut directories) = (BTreeSet::new(), BTreeSet::new());
        if options.deletes_volumes {
            for service in project.services.values().filter(|it| is_wanted(&it.name)) {
                let used = service.volumes.iter().map(|used| &project.volumes[&used.volume]);
                let (kept, used): (Vec<_>, Vec<_>) = used.partition(|volume| volume.host_directory.is_some());
                directories.extend(kept.into_iter().map(|volume| &volume.name));
                volumes.extend(used.iter().filter(|volume| !volume.is_external).map(|volume| volume.name.clone()));
                volumes.extend(image_volumes::of_image(project, service)?);
            }
            for (vm, service) in rounds.iter().flatten() {
                let spec = self.state_of(vm)?.spec;
                volumes.extend(spec.iter().flat_map(|spec| image_volumes::of_vm(project, service, &spec.is)));
            }
            // The files may have given an anonymous volume's name to an external one.
            volumes.retain(|name| !project.volumes.values().any(|it| it.is_external && it.name == *name));
            volumes.retain(|name| !directories.contains(name));
        }
        let safeguard = Safeguard::begin(&self.managed, self.owner(), true).await;
        let kept = self.remove_all(&rounds, options.grace, named.is_empty()).await?;
        if let Some(safeguard) = safeguard {
            safeguard.after_removal((named.is_empty() && options.deletes_volumes).then_some(&volumes)).await;
        }
        for network in own {
            let stays = |it: &&ListedContainer| {
                keeps_links && !(named.is_empty() && it.project.as_ref() == Some(&project.name))
            };
            if let Some(container) = network.links.iter().flat_map(|link| &link.containers).find(stays) {
                note!("the network {} stays, because Docker's `{}` is in it", network.name, container.name);
                continue;
            }
            match network.members.iter().find(|member| !is_removed(&member.vm) || kept.contains(&member.vm)) {
                Some(member) => note!("the network {} stays, because `{}` is in it", network.name, member.vm),
                None if networks::remove(&self.managed, &network.name).await? => {
                    print(&format!("network {}: removed\n", network.name))?;
                }
                None => {}
            }
        }
        if options.deletes_volumes {
            self.delete_unused_volumes(volumes).await?;
            for name in &directories {
                let command = self.command("volume delete", name);
                note!("the volume `{name}` stays, as a directory of the host would. To delete it: {command}");
            }
            if self.lone.is_some() && named.is_empty() && directories.is_empty() {
                lone::forget(&project.name)?;
            }
        }
        self.managed.renewed().await?;
        if self.vms(&[])?.is_empty() {
            orders::release_names(&self.managed.writer.sessions, &project.name).await?;
        }
        if options.deletes_volumes && self.vms(&[])?.is_empty() {
            lockstep_backup::schedules::remove(&self.managed.writer.sessions, &self.owner()).await?;
            self.forget_move().await?;
            lockstep_backup::files::forget(&self.managed.writer.sessions, &project.name).await?;
        }
        if let Some(files) = settings::files_of(project).ok().filter(|files| files.exists())
            && self.vms(&[])?.is_empty()
        {
            std::fs::remove_dir_all(files)?;
        }
        Ok(())
    }

    /// Deletes those that no VM names. A stopped VM has given its volumes back, but still needs their data.
    pub(super) async fn delete_unused_volumes(&self, mut names: BTreeSet<String>) -> anyhow::Result<()> {
        self.managed.renewed().await?;
        for (vm, state) in &self.managed.view()?.vms {
            // A volume that is in use elsewhere fails the command.
            if !state.stays_down() && pod::containers(state).is_empty() {
                continue;
            }
            let specs = state.spec.iter().flat_map(|spec| [spec.is.clone(), spec.is.at_next_boot()]);
            for name in specs.flat_map(|spec| spec.volumes()) {
                if names.remove(&name) {
                    note!("the volume `{name}` stays, because `{vm}` has it");
                }
            }
        }
        self.delete_volumes(&names).await
    }

    pub(super) async fn delete_volumes(&self, names: &BTreeSet<String>) -> anyhow::Result<()> {
        for name in names {
            let known = Known::read(lockstep_arbiter::catalogue::open(self.arbiter())?).await?;
            if known.newest().catalogue.volumes.contains_key(name) {
                volumes::delete(self.arbiter(), &known, name, false).await?;
                print(&format!("volume {name}: deleted\n"))?;
            }
        }
        Ok(())
    }
}
