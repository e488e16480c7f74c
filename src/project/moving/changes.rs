//! Finds the services that an `up` moves: those whose `engine` has changed, and with `--from-docker` all that Docker has.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::Project;
use lockstep_docker::client::Engine;
use lockstep_os::task::Runtime;
use lockstep_plan::{FromDocker, Move, Phase, Selection, Up, awaiting_arrival, is_only_of, quoted};
use lockstep_service::images::Images;
use lockstep_service::names::group_of;
use lockstep_service::settings::check::check;

use super::arrival::Inbound;
use super::containers;
use super::departure::Outbound;
use super::session::Session;
use crate::inventory::Inventory;
use crate::origin::is_blank;
use crate::{FirstUp, Stack};

/// The services whose engine has changed.
#[derive(Default)]
struct Changes {
    leaving: BTreeSet<String>,
    arriving: BTreeSet<String>,
    /// The services that only start here: Docker has nothing of them, or that is to be ignored.
    starting: BTreeSet<String>,
}

/// The moves of one command.
#[derive(Default)]
pub(crate) struct Moving {
    session: Option<Session>,
    /// The services that move out.
    pub leaving: BTreeSet<String>,
    /// The services that only start here: Docker has nothing of them, or that is to be ignored.
    pub starting: BTreeSet<String>,
    /// Whether the command ends a move in. If the data have moved already, it has no `inbound`.
    pub completes_arrival: bool,
    pub inbound: Option<Inbound>,
    pub outbound: Option<Outbound>,
}

impl Stack<'_> {
    /// The `services` that the files leave to Docker, although lockstep has their current data.
    pub(crate) async fn leaving(&self, services: &[String]) -> anyhow::Result<BTreeSet<String>> {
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

    /// The `services` whose engine was Docker. Fails unless that engine is this computer's, and answers.
    async fn changed_engines(&self, services: &BTreeSet<String>) -> anyhow::Result<BTreeSet<String>> {
        let awaited = awaiting_arrival(&self.recorded_in_docker().await?, self.own_move().await?.as_ref(), services);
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

    /// The services that move in: those whose engine has `changed`, or else all of which Docker has the current data.
    /// Fails if Docker runs one that lockstep has for another reason.
    async fn arriving(
        &self,
        session: &Session,
        (changed, leaving): (Option<BTreeSet<String>>, &BTreeSet<String>),
        first: &FirstUp<'_>,
    ) -> anyhow::Result<BTreeSet<String>> {
        let (project, name, mut record) = (self.project, &self.project.name, self.own_move().await?);
        // A command with services that are `leaving` finishes such a move first.
        if !leaving.is_empty() {
            record = record.and_then(Move::after_departure);
        }
        let mut arriving = match &record {
            Some(record @ Move { phase: Phase::Left { .. }, .. }) => return Err(record.unfinished_departure(name)),
            Some(record) if !record.has_arrived() => {
                record.check_engine(&session.info.name).map(|()| record.services.clone())?
            }
            Some(_) | None => BTreeSet::new(),
        };
        let mut vms = self.vms(&[])?;
        let (_, arrived) = Move::before_arrival(record, !vms.is_empty(), &Inventory::take(self).await?.catalogue);
        vms.retain(|(_, service)| !arriving.contains(service));
        arriving.retain(|service| project.services.contains_key(service));
        let has_moved = |service: &String| arrived.as_ref().is_some_and(|it| it.services.contains(service));
        match changed {
            Some(changed) => arriving.extend(changed),
            None if arrived.is_none() && vms.is_empty() && self.recorded_in_docker().await?.is_empty() => {
                arriving.extend(project.services.keys().cloned());
            }
            None => {
                arriving.extend(first.known_to_docker().into_iter().filter(|service| !has_moved(service)));
                let own = Vec::from_iter(vms.into_iter().map(|(_, service)| service).filter(|it| !has_moved(it)));
                let is_rival = self.containers(&own).await?.iter().any(|(_, container)| container.state.running);
                ensure!(
                    !is_rival && (arrived.is_some() || !arriving.is_empty() || own.is_empty()),
                    "lockstep has `{name}` already, with other data. First run: {COMPOSE} down"
                );
            }
        }
        Ok(arriving)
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

impl Moving {
    /// Finds and checks the moves of an `up`, and takes the images that move in. It blocks. Without a `stack`, this machine
    /// has never run a project.
    pub fn of_up(
        project: &Project,
        stack: Option<&Stack<'_>>,
        runtime: &Runtime,
        options: &Up,
        images: &mut Images,
    ) -> anyhow::Result<Self> {
        let wanted = Selection::of(project, &options.services, !options.skips_dependencies)?;
        let mut first =
            FirstUp::find(project, stack.map(Stack::arbiter), &options.services, !options.skips_dependencies)?;
        first.warnings().iter().for_each(|warning| note!("warning: {warning}"));
        let changes = stack.map(|stack| runtime.block_on(stack.changes(&wanted, &first, options.from_docker)));
        let Changes { leaving, arriving, starting } = changes.transpose()?.unwrap_or_default();
        check_options(&(&leaving | &arriving), options, images)?;
        if options.from_docker == FromDocker::Changed {
            first.leave_out(&arriving);
            first.respect_docker(images)?;
        }
        let completes_arrival = options.from_docker == FromDocker::All || !arriving.is_empty();
        let mut moving = Moving { leaving, starting, completes_arrival, ..Moving::default() };
        if !completes_arrival {
            let session = (!moving.leaving.is_empty()).then(|| Session::open(project.whole())).transpose()?;
            return Ok(Moving { session, ..moving });
        }
        ensure!(
            !project.services.is_empty() || project.in_docker.services.is_empty(),
            "all services of `{}` have `engine: docker`, so nothing moves. Give some `engine: lockstep`",
            project.name
        );
        check(project, project.services.values())?;
        let session = &*moving.session.insert(Session::open(project)?);
        let changed = (options.from_docker != FromDocker::All).then_some(arriving);
        let arriving = runtime.block_on(stack.context("a move needs a cluster")?.arriving(
            session,
            (changed, &moving.leaving),
            &first,
        ))?;
        images.keep_moved(project);
        if options.from_docker == FromDocker::All {
            let staying =
                project.only(&project.services.keys().filter(|it| !arriving.contains(*it)).cloned().collect());
            containers::check_stopped(project, &containers::of_services(&staying, &session.engine.containers()?)?)?;
        } else {
            note!("moving {} from Docker, as the files ask", quoted(&arriving));
        }
        if arriving.is_empty() {
            note!("`{}` has moved from Docker already, so nothing is copied", project.name);
        } else {
            moving.inbound = Some(Inbound::search(project.only(&arriving), session, &options.data_from, images)?);
        }
        Ok(moving)
    }

    /// For `down --to-docker`. It blocks.
    pub fn out_of(project: &Project) -> anyhow::Result<Self> {
        Ok(Moving { session: Some(Session::open(project.whole())?), ..Moving::default() })
    }

    pub fn session(&self) -> anyhow::Result<&Session> {
        self.session.as_ref().context("this command moves nothing")
    }
}
