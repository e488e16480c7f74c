//! Finds the services that an `up` moves: those whose `engine` has changed, and with `--from-docker` all that Docker has.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::Project;
use lockstep_docker::client::Engine;
use lockstep_hypervisor::process::runtime;
use lockstep_operations::lone;
use lockstep_service::images::Images;
use lockstep_service::names::group_of;

use super::arrival::Arrival;
use super::departure::{depart_in_part, is_only_of};
use super::record::{Move, Phase};
use super::session::Session;
use crate::engines::selection::Selection;
use crate::engines::{Recorded, quoted};
use crate::inventory::Inventory;
use crate::origin::is_blank;
use crate::up::{Plan, Up};
use crate::{FirstUp, Stack};

/// What an `up` does about data that Docker has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FromDocker {
    /// `up` moves the data of services whose engine has changed, and refuses to start without others.
    Changed,
    /// `--from-docker`.
    All,
    /// `--fresh`.
    Nothing,
}

/// The services whose engine has changed.
#[derive(Default)]
struct Changes {
    leaving: BTreeSet<String>,
    arriving: BTreeSet<String>,
    /// The services that only start here: Docker has nothing of them, or that is to be ignored.
    starting: BTreeSet<String>,
}

/// The moves of one `up`.
pub struct Moves<'a> {
    project: &'a Project,
    arbiter: Option<&'a ArbiterUri>,
    changes: Changes,
    arrival: Option<Arrival<'a>>,
    grace: Option<std::time::Duration>,
}

impl Stack<'_> {
    /// The `services` that the files leave to Docker, although lockstep has their current data.
    pub(super) async fn leaving(&self, services: &[String]) -> anyhow::Result<BTreeSet<String>> {
        if services.is_empty() {
            return Ok(BTreeSet::new());
        }
        let (recorded, vms) = (self.recorded_in_docker().await?, self.vms(&[])?);
        let moved = self.own_move().await?.map(|record| record.joined().services).unwrap_or_default();
        let (sure, mut others): (Vec<_>, Vec<_>) =
            services.iter().cloned().partition(|name| moved.contains(name) || vms.iter().any(|it| it.1 == *name));
        let mut leaving = BTreeSet::from_iter(sure);
        others.retain(|name| !recorded.contains_key(name) && self.project.in_docker.has(name));
        if others.is_empty() {
            return Ok(leaving);
        }
        // After a `down`, only volumes are left. Those beside a container that runs are older than its data.
        let (inventory, containers) = (Inventory::take(self).await?, self.containers(&others).await?);
        for name in others.iter().filter(|name| !containers.iter().any(|it| it.0 == **name && it.1.state.running)) {
            let alone = self.project.only_in_docker(&[name.clone()].into());
            for volume in Vec::from_iter(inventory.catalogue.volumes.keys().filter(|it| is_only_of(&alone, it))) {
                leaving.extend((!is_blank(&inventory.known, volume).await?).then(|| name.clone()));
            }
        }
        Ok(leaving)
    }

    /// Fails if Docker would start one of these services on data that are older than lockstep's.
    pub(crate) async fn check_engines_are_current(&self, services: &[String]) -> anyhow::Result<()> {
        let leaving = self.leaving(services).await?;
        ensure!(
            leaving.is_empty(),
            "lockstep still has the data of {}, which the files leave to Docker. This moves them: {COMPOSE} up -d",
            quoted(&leaving)
        );
        Ok(())
    }

    /// The protected `services` whose current data are still Docker's, each with its engine's host.
    async fn awaiting_arrival<'n>(&self, services: impl IntoIterator<Item = &'n String>) -> anyhow::Result<Recorded> {
        let (services, mut recorded) = (BTreeSet::from_iter(services), self.recorded_in_docker().await?);
        recorded.retain(|service, _| services.contains(service));
        if !recorded.is_empty() {
            let arrived = self.own_move().await?.filter(Move::has_arrived).map(|record| record.services);
            recorded.retain(|service, _| !arrived.as_ref().is_some_and(|arrived| arrived.contains(service)));
        }
        Ok(recorded)
    }

    /// Fails if one of these services would start without the data that it had in Docker.
    pub(crate) async fn check_have_arrived<'n>(
        &self,
        services: impl IntoIterator<Item = &'n String>,
    ) -> anyhow::Result<()> {
        let awaited = self.awaiting_arrival(services).await?;
        ensure!(
            awaited.is_empty(),
            "Docker still has the data of {}. This moves them: {COMPOSE} up -d",
            quoted(awaited.keys())
        );
        Ok(())
    }

    /// The `services` whose engine was Docker. Fails unless that engine is this computer's, and answers.
    async fn changed_engines(&self, services: &BTreeSet<String>) -> anyhow::Result<BTreeSet<String>> {
        let awaited = self.awaiting_arrival(services).await?;
        let Some((service, host)) = awaited.first_key_value() else { return Ok(BTreeSet::new()) };
        let refusal = |service: &str, host: &str| {
            format!(
                "`{service}` has run in Docker on `{host}`. Move it there, or start without its data: {COMPOSE} up -d --fresh"
            )
        };
        let own = self.ask_docker(Engine::info).await.with_context(|| refusal(service, host))?.name;
        match awaited.iter().find(|(_, host)| **host != own) {
            Some((service, host)) => bail!(refusal(service, host)),
            None => Ok(awaited.into_keys().collect()),
        }
    }

    /// What an `up` of the `wanted` services moves.
    async fn changes(
        &self,
        wanted: &Selection,
        first: &FirstUp<'_>,
        from_docker: FromDocker,
    ) -> anyhow::Result<Changes> {
        let (project, vms, leaving) = (self.project, self.vms(&[])?, self.leaving(&wanted.in_docker).await?);
        for (vm, other) in
            vms.iter().filter(|it| project.services.contains_key(&it.1) && !wanted.protected.contains(&it.1))
        {
            let is_shared = vms.iter().any(|it| it.0 == *vm && leaving.contains(&it.1));
            ensure!(!is_shared, "a service leaves `{vm}`, so `up` must name `{other}` too");
        }
        let companions = wanted.protected.iter().filter_map(|name| group_of(project, name)).flat_map(|it| &it.services);
        let planned = BTreeSet::from_iter(wanted.protected.iter().chain(companions).cloned());
        if from_docker == FromDocker::Nothing {
            return Ok(Changes { leaving, arriving: BTreeSet::new(), starting: planned });
        }
        let unfinished = self.own_move().await?.filter(|it| matches!(it.phase, Phase::Drafting | Phase::Stopping));
        let has_data: BTreeSet<_> =
            first.known_to_docker().into_iter().chain(unfinished.into_iter().flat_map(|it| it.services)).collect();
        let (arriving, starting): (BTreeSet<_>, _) =
            self.changed_engines(&planned).await?.into_iter().partition(|it| has_data.contains(it));
        if let Some(other) = arriving.iter().find(|name| !wanted.protected.contains(name)) {
            bail!("`{other}` moves from Docker into the same VM, so `up` must name it too");
        }
        Ok(Changes { leaving, arriving, starting })
    }
}

/// Refuses the options that contradict a move, which keeps the images and the data.
fn check_options(moving: &BTreeSet<String>, options: &Up, images: &Images) -> anyhow::Result<()> {
    let contradictions = [
        ("--no-start", options.skips_start),
        ("--no-recreate", options.recreates == Some(false)),
        ("--renew-anon-volumes", options.renews_anonymous_volumes),
        ("--build", images.builds == Some(true)),
        ("--pull", images.policy.is_some()),
    ];
    match contradictions.iter().find(|(_, is_given)| *is_given && !moving.is_empty()) {
        Some((option, _)) => {
            bail!("{option}: the engine of {} has changed. First move with: {COMPOSE} up -d", quoted(moving))
        }
        None => Ok(()),
    }
}

impl<'a> Moves<'a> {
    /// Finds and checks them, and takes the images that move in. It changes the `options` to those of the plan that is to
    /// follow.
    pub fn prepare(
        project: &'a Project,
        arbiter: Option<&'a ArbiterUri>,
        from_docker: FromDocker,
        options: &mut Up,
        images: &mut Images,
    ) -> anyhow::Result<Self> {
        let wanted = Selection::of(project, &options.services, !options.skips_dependencies)?;
        let mut first = FirstUp::find(project, arbiter, &options.services, !options.skips_dependencies)?;
        first.warnings().iter().for_each(|warning| note!("warning: {warning}"));
        let changes = match arbiter.is_some() || lone::is_used() {
            true => runtime()?
                .block_on(async { Stack::open(project, arbiter).await?.changes(&wanted, &first, from_docker).await })?,
            false => Changes::default(),
        };
        let Changes { leaving, arriving, .. } = &changes;
        check_options(&leaving.union(arriving).cloned().collect(), options, images)?;
        let arrival = match from_docker {
            FromDocker::All => Some(Arrival::prepare(project, arbiter, None, &first, options, images)?),
            FromDocker::Nothing => None,
            FromDocker::Changed => {
                first.leave_out(arriving);
                first.respect_docker(images)?;
                let prepare = || Arrival::prepare(project, arbiter, Some(arriving.clone()), &first, options, images);
                (!arriving.is_empty()).then(prepare).transpose()?
            }
        };
        Ok(Moves { project, arbiter, changes, arrival, grace: options.grace })
    }

    /// Moves the services out that leave. `images` are this computer's. Returns what is to carry out the plan, if any
    /// service moves in.
    pub async fn depart(self, plan: &mut Plan<'a>, images: Images) -> anyhow::Result<Option<Arrival<'a>>> {
        let Changes { leaving, starting, .. } = &self.changes;
        if !starting.is_empty() {
            Stack::open(self.project, self.arbiter)
                .await?
                .forget_in_docker(|service| starting.contains(service))
                .await?;
        }
        if !leaving.is_empty() {
            plan.check_links(&Stack::open(self.project, self.arbiter).await?).await?;
            let part = self.project.only_in_docker(leaving);
            let own;
            let session = match &self.arrival {
                Some(arrival) => arrival.session(),
                None => {
                    own = Session::open(&part)?;
                    &own
                }
            };
            depart_in_part(&part, self.arbiter, session, self.grace, images).await?;
        }
        Ok(self.arrival)
    }
}
