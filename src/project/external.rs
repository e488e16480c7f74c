//! Checks that a project's external networks and volumes exist, and says how to create them.

use std::collections::BTreeSet;

use anyhow::ensure;
use lockstep_compose::Service;
use lockstep_docker::client::Engine;
use lockstep_operations::{networks, volumes};
use lockstep_store::catalogue::Known;

use super::Stack;

impl Stack<'_> {
    async fn missing_networks(&self, mut names: BTreeSet<&String>) -> anyhow::Result<Vec<String>> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let mut known = networks::list(&self.managed).await?;
        // On a lone machine, `network create` makes these. `up` then adds them to its cluster.
        if self.lone.is_some() {
            known.extend(networks::local::Local::open()?.list()?);
        }
        names.retain(|name| known.iter().all(|network| network.name != **name));
        let in_docker =
            if names.is_empty() { Vec::new() } else { self.ask_docker(Engine::networks).await.unwrap_or_default() };
        let missing = |name: &String| {
            let advice = format!("there is no external network `{name}`: {}", self.command("network create", name));
            match in_docker.iter().any(|network| network.name == *name && network.driver == "bridge") {
                true => format!("{advice}. Or, to join Docker's: {}", self.command("network link", name)),
                false => advice,
            }
        };
        Ok(names.into_iter().map(missing).collect())
    }

    async fn missing_volumes(&self, mut names: BTreeSet<&String>) -> anyhow::Result<Vec<String>> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let known = Known::read(lockstep_arbiter::catalogue::open(self.arbiter())?).await?.newest();
        names.retain(|name| !known.catalogue.volumes.contains_key(*name));
        let missing = |name: &String| {
            let file =
                self.lone.as_ref().and_then(|_| volumes::Local::open().ok()?.path(name).ok()).filter(|it| it.exists());
            match file {
                Some(file) => format!(
                    "the external volume `{name}` is a file of `lockstep run`. To give Compose a copy: {}",
                    self.command(&format!("volume import {name}"), &file.to_string_lossy())
                ),
                None => format!("there is no external volume `{name}`: {}", self.command("volume create", name)),
            }
        };
        Ok(names.into_iter().map(missing).collect())
    }

    /// Fails with a line for each one that these services lack. A move brings the volumes that are `arriving`, and links
    /// bring the networks that are `linked`.
    pub(super) async fn check_externals(
        &self,
        services: impl Iterator<Item = &Service>,
        arriving: &BTreeSet<String>,
        linked: &BTreeSet<String>,
    ) -> anyhow::Result<()> {
        let (project, mut networks, mut volumes) = (self.project, BTreeSet::new(), BTreeSet::new());
        for service in services {
            let joined = service.networks.keys().map(|key| &project.networks[key]);
            networks.extend(joined.filter(|it| it.is_external).map(|it| &it.name));
            let mounted = service.volumes.iter().map(|mount| &project.volumes[&mount.volume]);
            volumes.extend(mounted.filter(|it| it.is_external).map(|it| &it.name));
        }
        networks.retain(|name| !linked.contains(*name));
        volumes.retain(|name| !arriving.contains(*name));
        let missing = [self.missing_networks(networks).await?, self.missing_volumes(volumes).await?].concat();
        ensure!(missing.is_empty(), "{}", missing.join("\n"));
        Ok(())
    }
}
