//! A project whose services are partly in Docker. The real `docker compose` runs those, on this computer's engine, and
//! never with their dependencies: lockstep keeps the order across both.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `command` | runs `docker compose` |
//! | `containers` | observes and removes the project's containers |
//! | `logs` | prints their output |
//! | `linking` | links its networks |
//! | `both` | the reports and signals that cover both engines |

mod both;
pub(super) mod command;
mod containers;
pub(super) mod linking;
mod logs;

use std::collections::BTreeMap;

use lockstep_cluster::records::table::docker_hosts;
pub(super) use lockstep_cluster::records::table::in_docker as record;
use lockstep_docker::client::Engine;
use lockstep_docker::links::orders::this_host;
use lockstep_plan::{Recorded, quoted};

pub use self::command::{get_images, run_in_docker};
use super::Stack;

impl Stack<'_> {
    /// The services that Docker has, as far as lockstep knows.
    pub(super) async fn recorded_in_docker(&self) -> anyhow::Result<Recorded> {
        Ok(record(&self.managed.writer.sessions).read().await?.remove(&self.project.name).unwrap_or_default())
    }

    async fn change_record(&self, change: impl Fn(&mut Recorded)) -> anyhow::Result<()> {
        let table = record(&self.managed.writer.sessions);
        let changed = table.change(|all| {
            change(all.entry(self.project.name.clone()).or_default());
            all.retain(|_, services| !services.is_empty());
        });
        changed.await
    }

    /// Notes that this computer's engine has these services.
    pub(super) async fn record_in_docker(&self, services: &[String]) -> anyhow::Result<()> {
        let engine = self.ask_docker(Engine::info).await?.name;
        self.change_record(|recorded| recorded.extend(services.iter().map(|it| (it.clone(), engine.clone())))).await?;
        let is_here = nix::unistd::gethostname()? == engine.as_str() && self.lone.is_none();
        let host = this_host(&*self.managed.view()?).filter(|_| is_here).cloned();
        self.change_hosts(|hosts| {
            hosts.retain(|service, _| !services.contains(service));
            hosts.extend(services.iter().filter(|_| host.is_some()).map(|it| (it.clone(), host.clone())));
        })
        .await
    }

    async fn change_hosts(&self, change: impl Fn(&mut BTreeMap<String, Option<String>>)) -> anyhow::Result<()> {
        let table = docker_hosts(&self.managed.writer.sessions);
        let changed = table.change(|all| {
            change(all.entry(self.project.name.clone()).or_default());
            all.retain(|_, services| !services.is_empty());
        });
        changed.await
    }

    /// Notes that Docker does not have the current data of the services that are `meant`.
    pub(super) async fn forget_in_docker(&self, is_meant: impl Fn(&String) -> bool) -> anyhow::Result<()> {
        self.change_record(|recorded| recorded.retain(|service, _| !is_meant(service))).await?;
        self.change_hosts(|hosts| hosts.retain(|service, _| !is_meant(service))).await
    }

    /// A notice that `what` leaves out the services in Docker, if there are any.
    pub(super) fn left_out_by(&self, what: &str) -> Option<String> {
        let text = || format!("{what} leaves out what Docker runs, with its data: {}", quoted(&self.in_docker));
        (!self.in_docker.is_empty()).then(text)
    }
}
