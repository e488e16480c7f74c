//! The commands for a project's services that need no plan, whichever engine runs them.

use std::cell::RefCell;
use std::collections::BTreeSet;

use anyhow::ensure;
use futures_util::FutureExt;
use futures_util::future::try_join_all;
use lockstep_operations::logs::show::Showing;

use super::command;
use crate::Stack;
use crate::listing::{Listed, State};
use crate::processes::Process;
use crate::used_images::UsedImage;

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
        let running = RefCell::new(vms.iter().map(|(_, service)| service.as_str()).collect());
        let of_vms = vms.iter().map(|(vm, service)| self.logs_of_vm(vm, service, of(service), &running).left_future());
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
}
