//! Stops and removes services, each before its dependencies.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use lockstep_hypervisor::output::print;
use lockstep_store::catalogue::Known;

use super::{Stack, image_volumes, lone, settings, together};
use crate::operations::update::stop_quietly;
use crate::operations::{lifecycle, networks, volumes};

/// The options of `down`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Down {
    /// The services. Empty: all.
    pub services: Vec<String>,
    /// Whether their volumes are deleted, except for external ones.
    pub deletes_volumes: bool,
    /// Whether the VMs of services that the files no longer have are removed.
    pub removes_orphans: bool,
    /// How long a program may take to end, in place of `stop_grace_period`.
    pub grace: Option<Duration>,
}

impl Stack<'_> {
    /// Whether the project has files, and they do not enable this service.
    pub(super) fn is_left_out(&self, service: &str) -> bool {
        let has_files = !self.project.services.is_empty() || !self.project.disabled.is_empty();
        has_files && !self.project.services.contains_key(service)
    }

    /// Whether this VM is an orphan that is to go. Warns of one that stays.
    pub(super) fn is_removed_orphan(&self, vm: &str, service: &str, removes_orphans: bool) -> bool {
        let is_orphan = self.is_left_out(service) && !self.project.disabled.contains(service);
        if is_orphan && !removes_orphans {
            note!("warning: the files no longer have the service of `{vm}`: --remove-orphans removes it");
        }
        is_orphan && removes_orphans
    }

    pub(super) async fn stop_vm(&self, vm: &str, grace: Duration) -> anyhow::Result<()> {
        let status = stop_quietly(&mut self.connect().await?, vm, grace).await?;
        ensure!(status == ExitCode::SUCCESS, "`{vm}` may still run");
        self.managed.renewed().await?;
        lifecycle::await_verdict(&self.managed, vm).await
    }

    pub(super) async fn remove(&self, vm: &str, grace: Duration) -> anyhow::Result<()> {
        lifecycle::remove(&mut self.connect().await?, vm, Some(grace)).await?;
        Ok(print(&format!("{vm}: removed\n"))?)
    }

    /// Stops the `named` services, or all.
    pub async fn stop(&self, named: &[String], grace: Option<Duration>) -> anyhow::Result<()> {
        for round in self.vms_in_rounds(named)?.iter().rev() {
            let round = round.iter().filter(|(_, service)| !named.is_empty() || !self.is_left_out(service));
            together(round.map(async |(vm, service)| {
                if !self.state_of(vm)?.stays_down() {
                    self.stop_vm(vm, self.grace(service, grace)).await?;
                }
                Ok(print(&format!("{vm}: stopped\n"))?)
            }))
            .await?;
        }
        Ok(())
    }

    /// Removes services, and the networks that they leave empty.
    pub async fn down(&self, options: &Down) -> anyhow::Result<()> {
        let (project, named) = (self.project, &options.services);
        ensure!(
            !options.deletes_volumes || !project.services.is_empty(),
            "--volumes needs the project's files, which name its volumes (--file)"
        );
        let is_wanted = |service: &String| named.is_empty() || named.contains(service);
        self.vms(named)?;
        let mut rounds = self.vms_in_rounds(&[])?;
        for round in &mut rounds {
            round.retain(|(vm, service)| match self.is_left_out(service) {
                true => named.contains(service) || self.is_removed_orphan(vm, service, options.removes_orphans),
                false => is_wanted(service),
            });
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
        let mut volumes = BTreeSet::new();
        if options.deletes_volumes {
            for service in project.services.values().filter(|it| is_wanted(&it.name)) {
                let used = service.volumes.iter().map(|used| &project.volumes[&used.volume]);
                volumes.extend(used.filter(|volume| !volume.is_external).map(|volume| volume.name.clone()));
                volumes.extend(image_volumes::of_image(project, service)?);
            }
            for (vm, service) in rounds.iter().flatten() {
                let spec = self.state_of(vm)?.spec;
                volumes.extend(spec.iter().flat_map(|spec| image_volumes::of_vm(project, service, &spec.is)));
            }
            // The files may have given an anonymous volume's name to an external one.
            volumes.retain(|name| !project.volumes.values().any(|it| it.is_external && it.name == *name));
        }
        for round in rounds.iter().rev() {
            together(round.iter().map(|(vm, service)| self.remove(vm, self.grace(service, options.grace)))).await?;
        }
        for network in own {
            match network.members.iter().find(|member| !is_removed(&member.vm)) {
                Some(member) => note!("the network {} stays, because `{}` is in it", network.name, member.vm),
                None if networks::remove(&self.managed, &network.name).await? => {
                    print(&format!("network {}: removed\n", network.name))?;
                }
                None => {}
            }
        }
        if options.deletes_volumes {
            self.delete_volumes(&volumes).await?;
            if self.lone.is_some() && named.is_empty() {
                lone::forget(&project.name)?;
            }
        }
        self.managed.renewed().await?;
        if let Some(files) = settings::files_of(project).ok().filter(|files| files.exists())
            && self.vms(&[])?.is_empty()
        {
            std::fs::remove_dir_all(files)?;
        }
        Ok(())
    }

    async fn delete_volumes(&self, names: &BTreeSet<String>) -> anyhow::Result<()> {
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
