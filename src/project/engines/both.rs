//! The commands for a project's services, whichever engine runs them.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_operations::logs::show::Showing;

use super::command::{self, timeout, words};
use super::selection::Selection;
use crate::listing::{Listed, State};
use crate::processes::Process;
use crate::used_images::UsedImage;
use crate::{Down, Stack};

impl Stack<'_> {
    /// Splits the `named` services, or all. The first part is for the commands of VMs, where no name means all.
    fn split(&self, named: &[String]) -> anyhow::Result<(Option<Vec<String>>, Vec<String>)> {
        let is_meant = |name: &&String| named.is_empty() || named.contains(name);
        let in_docker = Vec::from_iter(self.in_docker.iter().filter(is_meant).cloned());
        // Until `up` has moved it, a service that has changed its engine still has a VM.
        let vms = if named.is_empty() || in_docker.is_empty() { BTreeSet::new() } else { self.vms(&[])? };
        let has_vm = |name: &&String| !in_docker.contains(name) || vms.iter().any(|(_, service)| service == *name);
        let protected = Vec::from_iter(named.iter().filter(has_vm).cloned());
        self.vms(&protected)?;
        Ok(((named.is_empty() || !protected.is_empty()).then_some(protected), in_docker))
    }

    /// The `services` that have a VM or a container, in the stages of their starts.
    async fn existing(&self, services: &Selection) -> anyhow::Result<Vec<Selection>> {
        let vms = BTreeSet::from_iter(self.vms(&[])?.into_iter().map(|(_, service)| service));
        let containers = BTreeSet::from_iter(self.containers(&services.in_docker).await?.into_iter().map(|it| it.0));
        let protected = services.all().filter(|name| vms.contains(*name)).cloned().collect();
        let in_docker = containers.into_iter().filter(|name| !vms.contains(name)).collect();
        Selection { protected, in_docker }.in_stages(self.project)
    }

    /// The `named` services, or all that a command for all means.
    fn selected(&self, named: &[String]) -> anyhow::Result<Selection> {
        let (protected, in_docker) = self.split(named)?;
        let protected = match protected {
            Some(_) if named.is_empty() => {
                self.vms(&[])?.into_iter().map(|it| it.1).filter(|service| !self.is_left_out(service)).collect()
            }
            protected => protected.unwrap_or_default(),
        };
        Ok(Selection { protected, in_docker })
    }

    /// Adds what Docker says to a report on the VMs, which stays useful while the engine does not answer.
    fn with_containers<T>(
        mut all: Vec<T>,
        are_vms_meant: bool,
        more: anyhow::Result<Vec<T>>,
    ) -> anyhow::Result<Vec<T>> {
        match more {
            Err(error) if are_vms_meant => note!("warning: {error:#}"),
            more => all.extend(more?),
        }
        Ok(all)
    }

    /// Lists the `named` services, or all of the project.
    pub async fn list(&self, named: &[String]) -> anyhow::Result<Vec<Listed>> {
        let (protected, in_docker) = self.split(named)?;
        let all = if let Some(named) = &protected { self.list_vms(named).await? } else { Vec::new() };
        Self::with_containers(all, protected.is_some(), self.list_containers(&in_docker).await)
    }

    /// The processes of the `named` services, or of all.
    pub async fn processes(&self, named: &[String]) -> anyhow::Result<Vec<Process>> {
        let (protected, in_docker) = self.split(named)?;
        let all = if let Some(named) = &protected { self.processes_in_vms(named).await? } else { Vec::new() };
        Self::with_containers(all, protected.is_some(), self.container_processes(&in_docker).await)
    }

    /// The images of the `named` services, or of all.
    pub async fn used_images(&self, named: &[String]) -> anyhow::Result<Vec<UsedImage>> {
        let (protected, in_docker) = self.split(named)?;
        let all = if let Some(named) = &protected { self.images_of_vms(named).await? } else { Vec::new() };
        Self::with_containers(all, protected.is_some(), self.container_images(&in_docker).await)
    }

    /// Prints the output of the `named` services, or of all. If `with_names`, each line begins with its service.
    pub async fn logs(&self, named: &[String], showing: &Showing, with_names: bool) -> anyhow::Result<()> {
        let (protected, in_docker) = self.split(named)?;
        let containers = Self::with_containers(Vec::new(), protected.is_some(), self.containers(&in_docker).await)?;
        let vms = if let Some(named) = &protected { self.vms(named)? } else { BTreeSet::new() };
        let services = vms.iter().map(|(_, service)| service).chain(containers.iter().map(|(service, _)| service));
        let width = services.map(String::len).max().unwrap_or(0);
        let of = |service: &str| {
            let prefix = if with_names { format!("{service:<width$} | ") } else { String::new() };
            Showing { prefix, ..showing.clone() }
        };
        let of_vms = vms.iter().map(|(vm, service)| self.logs_of_vm(vm, service, of(service)).left_future());
        let of_containers =
            containers.iter().map(|(service, it)| self.logs_of_container(service, it, of(service)).right_future());
        let all = Vec::from_iter(of_vms.chain(of_containers));
        if showing.follows {
            return try_join_all(all).await.map(drop);
        }
        for one in all {
            one.await?;
        }
        Ok(())
    }

    async fn stop_stages(&self, stages: &[Selection], grace: Option<Duration>) -> anyhow::Result<()> {
        for Selection { protected, in_docker } in stages.iter().rev() {
            command::run(self.project, [words("stop", &[]), timeout(grace)].concat(), in_docker).await?;
            if !protected.is_empty() {
                self.stop_vms(protected, grace).await?;
            }
        }
        Ok(())
    }

    /// Stops the `named` services, or all.
    pub async fn stop(&self, named: &[String], grace: Option<Duration>) -> anyhow::Result<()> {
        if self.split(named)?.1.is_empty() {
            self.stop_vms(named, grace).await?;
        } else {
            self.stop_stages(&self.existing(&self.selected(named)?).await?, grace).await?;
        }
        self.await_own_stand_ins().await
    }

    /// Waits for what these services, which are about to start, need of the other engine's among the `started`.
    pub(crate) async fn await_other_engine(&self, services: &[String], started: &[String]) -> anyhow::Result<()> {
        for service in services.iter().filter_map(|name| self.project.whole().services.get(name)) {
            let crosses = |other: &&String| self.in_docker.contains(*other) != self.in_docker.contains(&service.name);
            self.await_dependencies(service, &Vec::from_iter(started.iter().filter(crosses).cloned())).await?;
        }
        Ok(())
    }

    /// Starts the `named` services and their dependencies, or all services, as far as they have been created.
    pub async fn start(&self, named: &[String]) -> anyhow::Result<()> {
        let has_files = !self.project.whole().services.is_empty();
        let selection = match self.in_docker.is_empty() {
            true => Selection::default(),
            false if has_files => Selection::of(self.project, named, true)?,
            false => self.selected(named)?,
        };
        if selection.in_docker.is_empty() {
            self.start_vms(named, true).await?;
            return self.await_own_stand_ins().await;
        }
        let stages = self.check_existing(named, &selection).await?;
        let all = Vec::from_iter(stages.iter().flat_map(Selection::all).cloned());
        for Selection { protected, in_docker } in &stages {
            self.await_other_engine(in_docker, &all).await?;
            // `start` would also start the stopped containers of dependencies that have moved in.
            let start = if has_files { "up --detach --no-deps --no-recreate --no-build --pull=never" } else { "start" };
            self.compose_up(words(start, &[]), in_docker).await?;
            self.await_other_engine(protected, &all).await?;
            if !protected.is_empty() {
                self.start_vms(protected, false).await?;
            }
        }
        self.await_announced(&selection.in_docker).await?;
        self.await_own_stand_ins().await
    }

    /// The [`existing`](Self::existing) ones of a selection that is to start. All that are `named` must be among them.
    async fn check_existing(&self, named: &[String], selection: &Selection) -> anyhow::Result<Vec<Selection>> {
        self.settle_move().await?;
        self.check_engines_are_current(&selection.in_docker).await?;
        let (in_docker, protected): (Vec<_>, Vec<_>) =
            named.iter().cloned().partition(|it| self.in_docker.contains(it));
        protected.iter().try_for_each(|service| self.vm_of(service).map(drop))?;
        self.check_containers(&in_docker).await?;
        let stages = self.existing(selection).await?;
        ensure!(
            !stages.is_empty(),
            "the project `{}` has neither VMs nor containers yet: {COMPOSE} up -d",
            self.project.name
        );
        Ok(stages)
    }

    /// Restarts the `named` services, or all. If `with_dependents`, so do the services that ask for it.
    pub async fn restart(
        &self,
        named: &[String],
        with_dependents: bool,
        grace: Option<Duration>,
    ) -> anyhow::Result<()> {
        let mut names = named.to_vec();
        for service in self.project.whole().start_order(&[], true)?.into_iter().filter(|_| with_dependents) {
            let follows = service.depends_on.iter().any(|(other, it)| it.restarts && names.contains(other));
            names.extend(follows.then(|| service.name.clone()));
        }
        if self.split(&names)?.1.is_empty() {
            self.restart_vms(named, with_dependents, grace).await?;
            return self.await_own_stand_ins().await;
        }
        let selection = self.selected(&names)?;
        for Selection { protected, in_docker } in &self.check_existing(named, &selection).await? {
            // As in Docker, only a dependency that restarts a service is awaited.
            for name in protected.iter().chain(in_docker) {
                let dependencies = self.project.whole().services.get(name).into_iter().flat_map(|it| &it.depends_on);
                let leaders =
                    dependencies.filter(|(other, it)| it.restarts && selection.all().any(|own| own == *other));
                let leaders = Vec::from_iter(leaders.map(|(other, _)| other.clone()));
                self.await_other_engine(std::slice::from_ref(name), &leaders).await?;
            }
            command::run(self.project, [words("restart --no-deps", &[]), timeout(grace)].concat(), in_docker).await?;
            if !protected.is_empty() {
                self.restart_vms(protected, false, grace).await?;
            }
        }
        self.await_announced(&selection.in_docker).await?;
        self.await_own_stand_ins().await
    }

    /// Sends a signal to the programs of the `named` services, or of all. After SIGKILL, they are stopped.
    pub async fn kill(&self, named: &[String], signal: i32) -> anyhow::Result<()> {
        let (protected, in_docker) = self.split(named)?;
        let running = self.containers(&in_docker).await?.into_iter().filter(|(_, container)| container.state.running);
        let running = Vec::from_iter(running.map(|(service, _)| service));
        command::run(self.project, vec!["kill".into(), format!("--signal={signal}")], &running).await?;
        let has_killed = if let Some(named) = &protected { self.kill_in_vms(named, signal).await? } else { false };
        ensure!(has_killed || !running.is_empty() || named.is_empty(), "none of these services runs");
        Ok(())
    }

    /// The services that have been created and do not run, among the `named` ones or all.
    pub async fn stopped(&self, named: &[String]) -> anyhow::Result<Vec<String>> {
        let (protected, in_docker) = self.split(named)?;
        let mut all = if let Some(named) = &protected { self.stopped_in_vms(named).await? } else { Vec::new() };
        for Listed { service, state, .. } in self.list_containers(&in_docker).await? {
            all.extend(Some(service).filter(|it| matches!(state, State::Created | State::Exited) && !all.contains(it)));
        }
        Ok(all)
    }

    /// Removes the VMs and containers of these services. If it `deletes_volumes`, so go their anonymous volumes.
    pub async fn remove_services(&self, services: &[String], deletes_volumes: bool) -> anyhow::Result<()> {
        if services.is_empty() {
            return Ok(());
        }
        let ((protected, in_docker), names) = (self.split(services)?, self.stand_in_names().await?);
        command::run(self.project, words("rm --force", &[("--volumes", deletes_volumes)]), &in_docker).await?;
        self.remove_vms(&protected.unwrap_or_default(), deletes_volumes).await?;
        self.await_stand_ins(&names).await
    }

    /// Removes services, and the networks that they leave empty.
    pub async fn down(&self, options: &Down) -> anyhow::Result<()> {
        ensure!(
            !options.deletes_volumes || !self.project.whole().services.is_empty(),
            "--volumes needs the project's files, which name its volumes (--file)"
        );
        let ((protected, in_docker), names) = (self.split(&options.services)?, self.stand_in_names().await?);
        if !in_docker.is_empty() {
            let stages = self.existing(&self.selected(&options.services)?).await?;
            self.stop_stages(stages.get(1..).unwrap_or_default(), options.grace).await?;
            self.remove_containers(&in_docker, options).await?;
        }
        if options.services.is_empty() {
            self.remove_orphan_containers(options.removes_orphans, options.grace).await?;
        }
        if let Some(services) = protected {
            self.take_vms_down(&Down { services, ..options.clone() }, true).await?;
        }
        self.await_stand_ins(&names).await?;
        if !in_docker.is_empty() {
            self.remove_docker_networks().await?;
        }
        if options.deletes_volumes && !in_docker.is_empty() {
            // lockstep has those of a service whose engine has changed, until `up` moves it.
            self.delete_unused_volumes(self.volumes_in_docker(&in_docker)).await?;
            self.forget_in_docker(|service| in_docker.contains(service)).await?;
        }
        Ok(())
    }
}
