//! Watches the services of a Compose project, whether they have a VM, share one, or stay in Docker.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`usage`] | measures what they use |
//! | [`events`] | follows what happens to them |
//! | `timeline` | turns the history of a VM into events of its services |

pub mod events;
mod timeline;
pub mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::state::{View, Vm};
use lockstep_docker::client::Engine;
use lockstep_hypervisor::status::Status;

use crate::orders::Managed;

/// How long a replica or a guest may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The services to watch.
pub struct Monitor {
    managed: Managed,
    project: String,
    /// Empty: all.
    named: Vec<String>,
    /// Those of them that Docker runs.
    in_docker: BTreeSet<String>,
    last_view: Option<Arc<View>>,
    /// This computer's, once it has answered.
    engine: Option<Engine>,
    /// The warnings that were given. A stream would repeat them in every round.
    warned: BTreeSet<String>,
}

/// A VM with watched services.
struct Watched<'a> {
    name: &'a String,
    vm: &'a Vm,
    /// The image of each of those services.
    images: BTreeMap<String, String>,
}

impl Watched<'_> {
    fn is_pod(&self) -> bool {
        !self.vm.program().containers.is_empty()
    }

    /// What the replica says that runs it. `None`: there is none, or it does not answer.
    async fn status(&self) -> Option<Status> {
        let status = self.vm.runner()?.port().status(TIMEOUT).await.ok()?;
        (status.vm == *self.name).then_some(status)
    }
}

impl Monitor {
    /// Watches the `named` services of a project, or all. Docker runs those that are `in_docker`.
    pub fn new(managed: &Managed, project: &str, named: &[String], in_docker: &BTreeSet<String>) -> Self {
        let in_docker = in_docker.iter().filter(|it| named.is_empty() || named.contains(it)).cloned().collect();
        let (managed, project, named) = (managed.clone(), project.into(), named.into());
        Monitor { managed, project, named, in_docker, last_view: None, engine: None, warned: BTreeSet::new() }
    }

    fn vms<'a>(&self, view: &'a View) -> Vec<Watched<'a>> {
        let watched = |(name, vm): (&'a String, &'a Vm)| {
            let own = vm.program().own_service().filter(|service| service.project == self.project)?;
            let images = vm.spec.as_ref()?.is.guest.as_ref()?.image_names().into_iter();
            let mut images = BTreeMap::from_iter(images.map(|(it, image)| (it.unwrap_or(own.name.clone()), image)));
            images.retain(|service, _| self.named.is_empty() || self.named.contains(service));
            (!images.is_empty()).then_some(Watched { name, vm, images })
        };
        view.vms.iter().filter_map(watched).collect()
    }

    /// The cluster's state. While the arbiters elect a leader, that is the last one.
    fn view(&mut self) -> anyhow::Result<Arc<View>> {
        let view = match (self.managed.view(), self.last_view.take()) {
            (Err(error), Some(last)) => {
                self.warn_once(format!("changes of the cluster may show late: {error:#}"));
                last
            }
            (view, _) => view?,
        };
        Ok(self.last_view.insert(view).clone())
    }

    fn warn_once(&mut self, warning: String) {
        if self.warned.insert(warning.clone()) {
            note!("warning: {warning}");
        }
    }

    /// Asks Docker, if it runs a watched service. Its silence is an error only if it runs all of them.
    async fn ask_docker<T: Send + 'static>(
        &mut self,
        ask: impl FnOnce(&Engine) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<Option<T>> {
        if self.in_docker.is_empty() {
            return Ok(None);
        }
        let known = self.engine.take();
        let answer = on_a_thread(move || {
            let engine = known.map_or_else(Engine::find, Ok)?;
            Ok((ask(&engine)?, engine))
        });
        match answer.await {
            Ok((answer, engine)) => {
                self.engine = Some(engine);
                Ok(Some(answer))
            }
            Err(error) if !self.named.is_empty() && self.named.iter().all(|it| self.in_docker.contains(it)) => {
                Err(error)
            }
            Err(error) => {
                self.warn_once(format!("the services in Docker are left out: {error:#}"));
                Ok(None)
            }
        }
    }
}
