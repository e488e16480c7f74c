//! Links a project's networks, and waits until both engines know each other.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, ensure};
use lockstep_cluster::records::listings;
use lockstep_docker::client::{Container, Engine, Status};
use lockstep_docker::links::{ENGINE_SOCKET, STAND_IN_LABEL, orders, tables};
use lockstep_operations::networks::linking::link_all;
use lockstep_plan::quoted;
use tokio::time::{Instant, sleep};

use super::containers::POLL_INTERVAL;
use crate::Stack;

/// Fails with the reason if no agent on this computer could link the engine's networks.
fn check_engine(engine: &Engine) -> anyhow::Result<()> {
    let info = engine.info()?;
    ensure!(!info.is_podman(), "the engine is Podman, and links need Docker's");
    ensure!(!info.is_rootless(), "the Docker Engine is rootless");
    let real = |path: &Path| path.canonicalize().ok();
    ensure!(
        engine.socket().is_some_and(|socket| real(socket) == real(Path::new(ENGINE_SOCKET))),
        "the Docker Engine is at {}, not at this computer's {ENGINE_SOCKET}",
        engine.endpoint
    );
    ensure!(nix::unistd::gethostname()? == info.name.as_str(), "the Docker Engine runs on `{}`", info.name);
    Ok(())
}

impl Stack<'_> {
    /// The host that links the networks of this computer's engine. The inner error says why there is none.
    pub(crate) async fn linking_host(&self) -> anyhow::Result<anyhow::Result<String>> {
        let engine = self.ask_docker(|engine| Ok(check_engine(engine))).await?;
        let view = self.managed.view()?;
        Ok(engine.and_then(|()| {
            ensure!(self.lone.is_none() || nix::unistd::geteuid().is_root(), "without a cluster, that needs root");
            orders::this_host(&view).cloned().context("this computer is no host of the cluster")
        }))
    }

    /// The linking host for networks that both engines use. It also refuses one that is no bridge.
    pub(crate) async fn require_linking_host(&self, shared: &BTreeSet<String>) -> anyhow::Result<String> {
        let refusal = |names: String| {
            format!(
                "services of both engines use the network {names}, which cannot be linked here. Give them separate networks, \
                 or run this on a host with its own Docker Engine"
            )
        };
        let host = self.linking_host().await?.with_context(|| refusal(quoted(shared)))?;
        for network in self.ask_docker(Engine::networks).await?.iter().filter(|it| shared.contains(&it.name)) {
            let fault = tables::Fault::Driver(network.driver.clone());
            ensure!(network.driver == "bridge", "{}: {fault}", refusal(quoted([&network.name])));
        }
        Ok(host)
    }

    /// The networks among `names` that Docker has as bridges.
    pub(crate) async fn bridges(&self, names: &BTreeSet<String>) -> anyhow::Result<BTreeSet<String>> {
        let all = self.ask_docker(Engine::networks).await?.into_iter().filter(|it| it.driver == "bridge");
        Ok(all.map(|network| network.name).filter(|name| names.contains(name)).collect())
    }

    /// Links those networks. Returns the new links.
    pub(crate) async fn link(&self, host: &str, networks: &BTreeSet<String>) -> anyhow::Result<Vec<String>> {
        if networks.is_empty() { Ok(Vec::new()) } else { link_all(&self.managed, host, networks).await }
    }

    /// The names that this project's services have in Docker.
    pub(crate) async fn stand_in_names(&self) -> anyhow::Result<BTreeSet<String>> {
        let rows = listings::table(&self.managed.writer.sessions).read().await?;
        let all = rows.into_values().flat_map(|row| row.services).filter(|it| it.project == self.project.name);
        Ok(all.map(|listing| listing.name).collect())
    }

    /// The hosts that may have stand-ins.
    pub(crate) async fn linking_hosts(&self) -> anyhow::Result<Vec<String>> {
        let all = tables::links(&self.managed.writer.sessions).peek().await?;
        Ok(all.into_keys().collect())
    }

    /// Waits until the stand-ins with these names are up to date on each host. One that does not follow is no reason to
    /// fail a command for protected services.
    pub(crate) async fn await_stand_ins(&self, names: &BTreeSet<String>) -> anyhow::Result<()> {
        for host in self.linking_hosts().await?.into_iter().filter(|_| !names.is_empty()) {
            self.managed.renewed().await?;
            let (sessions, view) = (&self.managed.writer.sessions, || self.managed.view());
            if let Err(error) = orders::await_stand_ins(sessions, &host, view, |name| names.contains(name)).await {
                note!("warning: {error:#}");
            }
        }
        Ok(())
    }

    /// Like `await_stand_ins`, for all services of the project.
    pub(crate) async fn await_own_stand_ins(&self) -> anyhow::Result<()> {
        if self.linking_hosts().await?.is_empty() {
            Ok(())
        } else {
            self.await_stand_ins(&self.stand_in_names().await?).await
        }
    }

    /// Waits until the VMs can find the containers of these services.
    pub(crate) async fn await_announced(&self, services: &[String]) -> anyhow::Result<()> {
        let (shared, view) = (self.project.shared_networks(), self.managed.view()?);
        let Some(host) = orders::this_host(&view).filter(|_| !shared.is_empty()) else { return Ok(()) };
        let sessions = &self.managed.writer.sessions;
        let linked = tables::links(sessions).peek().await?.remove(host).unwrap_or_default().networks;
        let reports = tables::reports(sessions);
        let began = Instant::now();
        loop {
            // Docker is asked each time, because a container may end before the link has seen it.
            let known = reports.peek().await?.remove(host).unwrap_or_default().containers;
            let is_missing = |(_, it): &(String, Container)| {
                it.state.status == Status::Running
                    && shared.intersection(&linked).any(|network| it.is_in(network))
                    && known.iter().all(|known| known.id != it.id)
            };
            let Some((_, missing)) = self.containers(services).await?.into_iter().find(is_missing) else {
                return Ok(());
            };
            ensure!(
                began.elapsed() < orders::TIMEOUT,
                "the link on {host} does not find `{}` (lockstep network list)",
                missing.name
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Gives the project's stand-ins their own names, if those are free. So `docker compose up` fails to create a second
    /// copy of a service.
    pub(crate) async fn claim_names(&self) -> anyhow::Result<()> {
        let project = self.project.name.clone();
        self.ask_docker(move |engine| {
            let containers = engine.containers()?;
            for stand_in in engine.stand_ins_of(&project)? {
                let name = &stand_in.config.labels[STAND_IN_LABEL];
                if stand_in.name != *name && containers.iter().all(|other| other.name != *name) {
                    engine.order(&["rename", &stand_in.id, name])?;
                }
            }
            Ok(())
        })
        .await
    }
}
