//! Runs a Compose project. Each service is a VM of the agents, or a container in a pod. The VM's specification names
//! its services.
//!
//! A command that changes a project takes its lock, observes the cluster and Docker once, has [`lockstep_plan`] turn
//! that into a plan, and applies it.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `change` | those commands |
//! | `observe` | reads what a plan depends on |
//! | `apply` | carries a plan's steps out |
//! | [`one_off`] | the container of a `run` or `cp` |
//! | `directories` | copies writable directories of the host into volumes |
//! | `growth` | lifts the limit of a volume whose `size` is gone |
//! | `room` | checks that such copies fit |
//! | `origin` | which directory such a volume keeps, and the mounts that would hide its data |
//! | `identity`, `inventory` | whose directory that is, and which volumes may have a directory's data |
//! | `data_choice` | lets the user choose among those |
//! | `edits`, `merge` | find the host's later edits, and carry them in |
//! | `watch` | does so as they happen, also for other mounts |
//! | [`files`] | reads a project from the cluster's files |
//! | `file_volumes` | the volumes that keep what services write to mounted files |
//! | `backup` | saves and restores all volumes |
//! | `safeguard` | takes the snapshot before an update |
//! | `rollback` | the snapshot that the project goes back to |
//! | `first_up` | keeps a first start from ignoring what Docker has of the project |
//! | `external` | checks that external networks and volumes exist |
//! | `notices` | the messages that it prints only once |
//! | `life_cycle` | starts, stops and describes a service, whether it is alone in its VM or not |
//! | `pod` | gives orders to the kernel of a VM with several services |
//! | `host_files` | renews the copies of the host's files |
//! | `labels` | lists the services for proxies |
//! | `ports` | makes sure that published ports lead to the services |
//! | `vms` | starts, stops and removes one VM |
//! | `conditions` | waits for what `depends_on` asks for |
//! | `kill` | sends them signals |
//! | `engines` | the services that stay in Docker, and the reports that cover both kinds |
//! | `moving` | moves a project in from Docker, and out again |
//! | [`listing`] | their states and their output |
//! | `processes`, `used_images` | their processes and their images |
//! | `exits` | waits until one exits |
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![allow(clippy::disallowed_methods, reason = "this crate connects lockstep with the host")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

mod apply;
mod backup;
mod change;
mod conditions;
mod data_choice;
mod directories;
mod edits;
pub mod engines;
mod exits;
mod external;
mod file_volumes;
pub mod files;
mod first_up;
mod growth;
mod host_files;
mod identity;
mod inventory;
mod kill;
mod labels;
mod life_cycle;
pub mod listing;
mod merge;
pub mod moving;
mod notices;
mod observe;
pub mod one_off;
mod origin;
mod pod;
mod ports;
pub mod processes;
mod rollback;
mod room;
mod safeguard;
#[cfg(test)]
#[path = "../../tests/support/test_project.rs"]
mod test_project;
pub mod used_images;
mod vms;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::Context;
pub use change::up::up;
pub use directories::describe_copies;
pub use first_up::FirstUp;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_backup::safeguard::Safeguard;
use lockstep_backup::snapshots::Owner;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_cluster::state::{View, Vm};
use lockstep_compose::{Condition, Project};
use lockstep_docker::client as docker;
use lockstep_operations::lone;
use lockstep_operations::orders::Managed;
use lockstep_plan::{grace_of, project_of, vms_in};

/// A project, and the cluster in which it runs.
pub struct Stack<'a> {
    project: &'a Project,
    managed: Managed,
    /// `None`: it is a real cluster.
    lone: Option<Arc<lone::InUse>>,
    /// The waits that the user was told of. Several services may wait for the same.
    announced: Mutex<BTreeSet<String>>,
    /// For each pod, what its services hold while they boot or stop it.
    turns: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// How long a service waits for a dependency.
    timeout: Option<Duration>,
    /// Whether a service that exits at once has started all the same.
    expects_exits: bool,
    /// Only `up` has one.
    safeguard: OnceLock<Safeguard>,
    /// The services that Docker runs: by the files, or without those by the cluster's record.
    in_docker: BTreeSet<String>,
    /// This computer's, once it has been needed.
    engine: OnceLock<docker::Engine>,
}

/// What a command waits for, in its messages.
fn awaited_text(name: &str, condition: Condition) -> String {
    match condition {
        Condition::Started => format!("`{name}` to run"),
        Condition::Healthy => format!("`{name}` to be healthy"),
        Condition::CompletedSuccessfully => format!("`{name}` to end"),
    }
}

impl<'a> Stack<'a> {
    /// Connects to the cluster. Without one, that is an agent on this machine, which is started if need be.
    pub async fn open(project: &'a Project, arbiter: Option<&ArbiterUri>) -> anyhow::Result<Self> {
        let (managed, lone) = match arbiter {
            Some(arbiter) => (Managed::open(arbiter).await?, None),
            None => lone::open().await.map(|(managed, lone)| (managed, Some(lone.into())))?,
        };
        managed.view()?.check_project(&project.name)?;
        let in_docker = match project.whole().services.is_empty() && project.disabled.is_empty() {
            true => {
                let recorded = engines::record(&managed.writer.sessions).peek().await?.remove(&project.name);
                recorded.unwrap_or_default().into_keys().collect()
            }
            false => project.in_docker.services.keys().cloned().collect(),
        };
        let (announced, turns, timeout, expects_exits, safeguard, engine) = Default::default();
        Ok(Stack { project, managed, lone, announced, turns, timeout, expects_exits, safeguard, in_docker, engine })
    }

    /// The same connection for this project or a part of it, without the state of a command.
    fn for_project<'p>(&self, project: &'p Project) -> Stack<'p> {
        let in_docker = match project.in_docker.services.is_empty() && !project.services.is_empty() {
            true => BTreeSet::new(),
            false => self.in_docker.clone(),
        };
        let (managed, lone, engine) = (self.managed.clone(), self.lone.clone(), self.engine.clone());
        let (announced, turns, timeout, expects_exits, safeguard) = Default::default();
        Stack { project, managed, lone, announced, turns, timeout, expects_exits, safeguard, in_docker, engine }
    }

    fn owner(&self) -> Owner {
        Owner::Project(self.project.name.clone())
    }

    /// The cluster's arbiter.
    pub fn arbiter(&self) -> &ArbiterUri {
        &self.managed.arbiter
    }

    /// Another handle with a current view, for an order that runs beside others.
    async fn connect(&self) -> anyhow::Result<Managed> {
        self.managed.renewed().await.map(|()| self.managed.clone())
    }

    /// The cluster's state, if the records of all VMs that may be this project's can be read.
    fn view(&self) -> anyhow::Result<Arc<View>> {
        let view = self.managed.view()?;
        view.check_project(&self.project.name)?;
        Ok(view)
    }

    /// Each of the `named` services that has a VM, or each of all, after the name of that VM.
    fn vms(&self, named: &[String]) -> anyhow::Result<BTreeSet<(String, String)>> {
        vms_in(self.project, &*self.view()?, named)
    }

    /// The projects that have VMs.
    pub(crate) fn projects(&self) -> anyhow::Result<BTreeSet<String>> {
        Ok(self.managed.view()?.vms.values().filter_map(project_of).collect())
    }

    /// The projects that have VMs, or have left services to Docker.
    pub async fn all_projects(&self) -> anyhow::Result<BTreeSet<String>> {
        let recorded = engines::record(&self.managed.writer.sessions).peek().await?;
        Ok(self.projects()?.into_iter().chain(recorded.into_keys()).collect())
    }

    /// The projects of which a VM runs.
    fn running_projects(&self) -> anyhow::Result<BTreeSet<String>> {
        let view = self.managed.view()?;
        let running = view.vms.values().filter(|vm| vm.runner().is_some());
        Ok(running.filter_map(project_of).collect())
    }

    /// The name of the VM that a service has now.
    pub fn vm_of(&self, service: &str) -> anyhow::Result<String> {
        let vm = self.vms(&[service.into()])?.pop_first().map(|(vm, _)| vm);
        vm.with_context(|| format!("`{service}` has no VM yet: {COMPOSE} up -d {service}"))
    }

    fn state_of(&self, vm: &str) -> anyhow::Result<Vm> {
        Ok(self.managed.vm(&*self.managed.view()?, vm)?.clone())
    }

    /// How long a service's program may take to end. `given`: the time that the command names.
    fn grace(&self, service: &str, given: Option<Duration>) -> Duration {
        grace_of(self.project, service, given)
    }
}
