//! Runs a Compose project. Each service is a VM of the agents, and its specification names the service.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`images`] | pulls and builds the services' images |
//! | `image_volumes` | the volumes that an image asks for |
//! | `settings` | turns a service into a VM's specification |
//! | [`up`] | creates, changes and starts the services |
//! | `start` | starts and restarts the VMs that they have |
//! | `conditions` | waits for what `depends_on` asks for |
//! | `down` | stops and removes them |
//! | [`listing`] | their states and their output |
//! | [`lone`] | the agent of a machine that is in no cluster |

mod conditions;
mod down;
mod image_volumes;
pub mod images;
pub mod listing;
pub mod lone;
mod settings;
mod start;
pub mod up;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_compose::{Project, Service};
use lockstep_hypervisor::process::GRACE;

use crate::operations::orders::Managed;
use crate::state::Vm;

pub use down::Down;

/// A project, and the cluster in which it runs.
pub struct Stack<'a> {
    project: &'a Project,
    managed: Managed,
    /// `None`: it is a real cluster.
    lone: Option<lone::InUse>,
    /// The waits that the user was told of. Several services may wait for the same.
    announced: Mutex<BTreeSet<String>>,
}

/// The name of a service's VM.
fn vm_name(project: &Project, service: &Service) -> String {
    service.container_name.clone().unwrap_or_else(|| format!("{}-{}", project.name, service.name))
}

/// The service of this project that a VM is.
fn service_of(project: &Project, vm: &Vm) -> Option<String> {
    let service = vm.spec.as_ref()?.is.at_next_boot().guest?.program().ok()?.service?;
    Some(service.strip_prefix(&project.name)?.strip_prefix('/')?.into())
}

/// Groups services so that each comes after its dependencies. They must be in such an order already.
fn in_rounds<'a>(services: impl IntoIterator<Item = &'a Service>) -> Vec<Vec<&'a Service>> {
    let (mut rounds, mut round_of) = (Vec::<Vec<_>>::new(), BTreeMap::new());
    for service in services {
        let round = service.depends_on.keys().filter_map(|other| Some(round_of.get(other)? + 1)).max().unwrap_or(0);
        round_of.insert(&service.name, round);
        rounds.resize_with(rounds.len().max(round + 1), Vec::new);
        rounds[round].push(service);
    }
    rounds
}

/// Does all of it at the same time, and to its end: an update that is cut off cannot go back. Returns the first error.
async fn together(work: impl IntoIterator<Item = impl Future<Output = anyhow::Result<()>>>) -> anyhow::Result<()> {
    let mut errors = futures_util::future::join_all(work).await.into_iter().filter_map(Result::err);
    let first = errors.next();
    errors.for_each(|error| note!("{error:#}"));
    first.map_or(Ok(()), Err)
}

impl<'a> Stack<'a> {
    /// Connects to the cluster. Without one, that is an agent on this machine, which is started if need be.
    pub async fn open(project: &'a Project, arbiter: Option<&ArbiterUri>) -> anyhow::Result<Self> {
        let (managed, lone) = match arbiter {
            Some(arbiter) => (Managed::open(arbiter).await?, None),
            None => lone::open().await.map(|(managed, lone)| (managed, Some(lone)))?,
        };
        Ok(Stack { project, managed, lone, announced: Mutex::default() })
    }

    /// The cluster's arbiter.
    pub fn arbiter(&self) -> &ArbiterUri {
        &self.managed.arbiter
    }

    /// Another connection, for an order that runs beside others.
    async fn connect(&self) -> anyhow::Result<Managed> {
        Managed::open(self.arbiter()).await
    }

    /// The project's VMs, each with its service: those of the `named` services, or all.
    fn vms(&self, named: &[String]) -> anyhow::Result<BTreeMap<String, String>> {
        let view = self.managed.view()?;
        let all = view.vms.iter().filter_map(|(name, vm)| Some((name.clone(), service_of(self.project, vm)?)));
        let vms: BTreeMap<_, _> = all.filter(|(_, service)| named.is_empty() || named.contains(service)).collect();
        for name in named {
            let exists = self.project.services.contains_key(name) || vms.values().any(|service| service == name);
            ensure!(exists, "the project `{}` has no service {name:?}", self.project.name);
        }
        Ok(vms)
    }

    /// The name of the VM that a service has now.
    pub fn vm_of(&self, service: &str) -> anyhow::Result<String> {
        let vm = self.vms(&[service.into()])?.into_keys().next();
        vm.with_context(|| format!("`{service}` has no VM yet: lockstep compose up -d {service}"))
    }

    fn state_of(&self, vm: &str) -> anyhow::Result<Vm> {
        Ok(self.managed.vm(&*self.managed.view()?, vm)?.clone())
    }

    /// How long a service's program may take to end. `given`: the time that the command names.
    fn grace(&self, service: &str, given: Option<Duration>) -> Duration {
        given.or_else(|| self.project.services.get(service)?.stop_grace_period).unwrap_or(GRACE)
    }

    /// The VMs of [`vms`](Self::vms) with their services, grouped in the order of their starts. Those that the files do
    /// not have come last.
    fn vms_in_rounds(&self, named: &[String]) -> anyhow::Result<Vec<Vec<(String, String)>>> {
        let (mut vms, mut rounds) = (self.vms(named)?, Vec::new());
        for round in in_rounds(self.project.start_order(&[], true)?) {
            rounds.push(vms.extract_if(.., |_, name| round.iter().any(|service| service.name == *name)).collect());
        }
        rounds.push(vms.into_iter().collect());
        Ok(rounds)
    }
}
