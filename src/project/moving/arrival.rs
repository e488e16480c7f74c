//! Moves a project from Docker to lockstep.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::future::try_join_all;
use indicatif::HumanBytes;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_backup::snapshots::Snapshots;
use lockstep_cluster::local_system::interruptible::{on_a_thread, until_signal};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::Project;
use lockstep_docker::client::Container;
use lockstep_docker::links::orders;
use lockstep_health::{VmState, observe_and_assess};
use lockstep_hypervisor::output::{print, progress_bar};
use lockstep_hypervisor::process::runtime;
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_operations::networks::linking;
use lockstep_operations::volumes::{least_used, unreachable, wait_for_chain};
use lockstep_service::images::Images;
use lockstep_service::settings::check::check;
use lockstep_store::catalogue::Known;
use lockstep_store::client::ChainVolume;
use lockstep_tree::new_volume::Device;

use super::containers::{self, Containers, Parked};
use super::images;
use super::inflow::{Inflow, volume_bytes};
use super::record::{Move, Phase, staged_name};
use super::session::Session;
use super::sources::{Search, Source, Sources, names_a_slot};
use crate::data_choice::Decisions;
use crate::engines::quoted;
use crate::inventory::Inventory;
use crate::origin::{Directory, Origin};
use crate::up::rehearsal::DockerUsage;
use crate::up::{Plan, Up};
use crate::{DataChoice, FirstUp, Stack};

/// How long the cluster may take to give the VMs all their copies. Then the command says what it sees.
const PROTECTION_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// An `up` that moves services in, whose images are on this computer.
pub struct Arrival<'a> {
    project: &'a Project,
    arbiter: Option<&'a ArbiterUri>,
    session: Session,
    grace: Option<Duration>,
    /// Whether `--from-docker` asks for it, and no change of an engine.
    is_asked_for: bool,
    /// `None`: the data have moved already.
    found: Option<Found>,
}

/// What Docker has.
struct Found {
    /// The part of the project that moves.
    part: Project,
    /// The networks that this move has linked.
    links: Vec<String>,
    /// The other containers that run, each with a network that it shares with that part.
    neighbours: Vec<(String, String)>,
    containers: Containers,
    sources: Sources,
    in_use: DockerUsage,
    /// The choices for directories.
    choices: Vec<DataChoice>,
}

impl Stack<'_> {
    /// What earlier moves have brought in, if lockstep still has that.
    async fn arrived(&self) -> anyhow::Result<Option<Move>> {
        let Some(record) = self.own_move().await? else { return Ok(None) };
        if !record.has_arrived() {
            return Ok(record.others.map(|others| *others));
        }
        let (record, inventory) = (Move { phase: Phase::Moved, ..record.joined() }, Inventory::take(self).await?);
        let is_there = !self.vms(&[])?.is_empty() || record.volumes.keys().any(|volume| inventory.has(volume));
        Ok(is_there.then_some(record))
    }

    /// The services that move in: those whose engine has `changed`, or else all of which Docker has the current data.
    /// Fails if Docker runs one that lockstep has for another reason.
    async fn arriving(
        &self,
        session: &Session,
        changed: Option<BTreeSet<String>>,
        first: &FirstUp<'_>,
    ) -> anyhow::Result<BTreeSet<String>> {
        let (project, name) = (self.project, &self.project.name);
        let mut arriving = match self.own_move().await? {
            Some(record @ Move { phase: Phase::Left { .. }, .. }) => return Err(record.unfinished_departure(name)),
            Some(record) if !record.has_arrived() => session.check_engine(&record).map(|()| record.services)?,
            Some(_) | None => BTreeSet::new(),
        };
        let (arrived, mut vms) = (self.arrived().await?, self.vms(&[])?);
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

    /// Waits until the VMs that are to have standbys are protected, and warns of those that do not get there.
    async fn await_protection(&self) -> anyhow::Result<bool> {
        let began = tokio::time::Instant::now();
        loop {
            let (seen, assessment) = observe_and_assess(self.arbiter()).await?;
            let state = |(name, _): (String, String)| {
                let vm = seen.view.vms.get(&name).filter(|vm| !vm.stays_down())?;
                let state = assessment.vms.get(&name)?.state;
                Some((name, (state, vm.spec.as_ref()?.is.standbys > 0)))
            };
            let states = BTreeMap::from_iter(self.vms(&[])?.into_iter().filter_map(state));
            let lacking = Vec::from_iter(states.iter().filter(|(_, it)| it.1 && it.0 != VmState::Protected));
            if lacking.is_empty() || began.elapsed() >= PROTECTION_TIMEOUT {
                lacking.iter().for_each(|(vm, it)| note!("warning: `{vm}` is {} (lockstep cluster status)", it.0));
                return Ok(!states.is_empty() && states.values().all(|it| it.0 == VmState::Protected));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Found {
    fn search(part: Project, session: &Session, options: &Up, images: &mut Images) -> anyhow::Result<Self> {
        let (project, engine, couriers) = (&part, &session.engine, &session.couriers);
        let all = engine.containers()?;
        let own = containers::of_services(project, &all)?;
        if let Some(Container { name, .. }) = own.values().find(|it| it.state.paused) {
            bail!("`{name}` is paused, and could not end in order. First run: docker unpause {name}");
        }
        containers::check_engine(&session.info, &own)?;
        let has_images = images::take(engine, project, &own, images)?;
        let slots = images::slots(project, images)?;
        let (for_slots, choices): (Vec<_>, Vec<_>) =
            options.data_from.iter().cloned().partition(|choice| names_a_slot(project, choice));
        let search = Search { project, engine, couriers, all: &all, own: &own, volumes: engine.volumes()? };
        let sources = search.sources(&slots, &for_slots)?;
        let has_data = sources.values().any(|source| source.usage.is_some());
        ensure!(has_images || has_data, "Docker has nothing of `{}`: leave out --from-docker", project.name);
        containers::check_other_users(&all, &own, &sources.values().flat_map(|it| it.layout.parts()).collect())?;

        let others = all.iter().filter(|it| it.state.running && own.values().all(|own| own.id != it.id));
        let shared = |it: &Container| {
            Some((it.name.clone(), project.networks.values().find(|net| it.is_in(&net.name))?.name.clone()))
        };
        let neighbours = others.filter_map(shared).collect();
        let mut in_use = DockerUsage::default();
        for (service, container) in &own {
            containers::warn_of_unsaved(engine, container)?;
            if container.state.running {
                in_use.ports.extend(container.ports().into_iter().filter(|_| engine.socket().is_some()));
                in_use.memory.extend(engine.memory_use(container)?.map(|bytes| (service.clone(), bytes)));
            }
        }
        for Source { layout, usage } in sources.values() {
            if let Some(path) = usage.as_ref().and_then(|usage| usage.with_acl.as_ref()) {
                note!("warning: the copy of {} drops access control lists, such as that of ./{path}", layout.root);
            }
        }
        Ok(Found { part, links: Vec::new(), neighbours, containers: own, sources, in_use, choices })
    }

    /// The host that is to link the networks of the services that move, and those. Warns of containers that will not
    /// reach them.
    async fn find_links(&self, stack: &Stack<'_>) -> anyhow::Result<(String, BTreeSet<String>)> {
        let names = self.part.networks.values().map(|network| network.name.clone()).collect();
        let (host, bridges) = (stack.linking_host().await?, stack.bridges(&names).await?);
        let why = host.as_ref().err().map(|why| format!("{why:#}"));
        for (name, network) in self.neighbours.iter().filter(|it| why.is_some() || !bridges.contains(&it.1)) {
            let why = why.as_deref().unwrap_or("it is no bridge");
            note!(
                "warning: `{name}` stays in Docker, and will not find the others, because `{network}` cannot be linked: {why}"
            );
        }
        Ok(host.map(|host| (host, bridges)).unwrap_or_default())
    }

    /// The sum of the files' sizes.
    fn bytes(&self) -> u64 {
        self.sources.values().flat_map(|it| &it.usage).fold(0, |sum, usage| sum.saturating_add(usage.bytes))
    }

    /// Fails if a volume cannot be made, or would hide newer data. Returns the storage nodes that lack room.
    async fn check_volumes(&mut self, stack: &Stack<'_>) -> anyhow::Result<Vec<u64>> {
        let (project, inventory) = (stack.project, Inventory::take(stack).await?);
        for service in project.services.values().filter(|it| !self.part.services.contains_key(&it.name)) {
            for volume in service.volumes.iter().map(|mount| &project.volumes[&mount.volume].name) {
                if inventory.has(volume) && self.sources.remove(volume).is_some() {
                    note!(
                        "`{}` has the volume `{volume}` in lockstep already, so that is not copied again",
                        service.name
                    );
                }
            }
        }
        for (other, record) in stack.all_moves().await?.iter().filter(|(other, _)| **other != project.name) {
            let arrived = record.others.as_deref().into_iter().chain(record.has_arrived().then_some(record));
            for volume in arrived.flat_map(|it| it.volumes.keys()).filter(|volume| inventory.has(volume)) {
                let is_external = project.volumes.values().any(|it| it.is_external && it.name == *volume);
                if self.sources.remove(volume).is_some() {
                    ensure!(is_external, "the volume `{volume}` has moved with `{other}`: mark it `external`");
                    note!("the volume `{volume}` has moved with `{other}`, and is not copied again");
                }
            }
        }
        ensure!(
            self.sources.is_empty() || !inventory.catalogue.nodes.is_empty(),
            "there are no storage nodes: start the agents with --store DIR"
        );
        let services = Vec::from_iter(project.services.values().filter(|it| self.part.services.contains_key(&it.name)));
        for directory in Directory::of_services(project, services.iter().copied()).iter().filter(|it| !it.is_seed) {
            let is_choice = |it: &mut DataChoice| it.volume.is_none() && it.path(&project.directory) == directory.path;
            let is_chosen = self.choices.extract_if(.., is_choice).count() > 0;
            let other =
                inventory.foreign(directory).await.into_iter().chain(inventory.overlapping(directory.path)).next();
            if let (Some(other), false) = (other, is_chosen) {
                let shown = shlex::try_quote(&directory.shown)?;
                bail!(
                    "the volume `{}` {}. To take Docker's files anyway: --data-from {shown}=host",
                    other.volume,
                    other.reason
                );
            }
        }
        stack.check_unmounted_directories(&inventory.known, &services).await?;
        Decisions::make(stack, &inventory, (&[], &services), &self.choices).await?.carry_out(stack, &inventory).await?;
        for volume in self.sources.keys().filter(|volume| inventory.has(volume)) {
            inventory.check_unnamed(volume)?;
            note!("warning: lockstep has a volume `{volume}` already. Docker's replaces it, and it gets another name");
        }
        let bytes = self.sources.values().flat_map(|it| &it.usage).map(|it| it.stored_bytes + it.files * 512).sum();
        stack.check_room_in_store(&inventory.catalogue, bytes).await.context("the data do not fit")
    }

    /// Creates the volumes under their staged names, and makes the first pass.
    async fn draft(
        &self,
        project: &Project,
        session: &Session,
        known: &Known,
        full: &[u64],
        record: &mut Move,
    ) -> anyhow::Result<Vec<Inflow>> {
        let (avoided, mut devices) = ([&unreachable(&known.newest().catalogue).await[..], full].concat(), Vec::new());
        for (volume, Source { layout, usage }) in &self.sources {
            let usage = usage.clone().unwrap_or_default();
            let asked = project.volumes.values().filter(|it| it.name == *volume).filter_map(|it| it.size_bytes).max();
            let (name, size) = (staged_name(volume), volume_bytes(&usage, asked));
            let nodes = least_used(&known.newest().catalogue, &avoided);
            known.change(move |new| new.catalogue.create(&name, size, &nodes)).await?;
            wait_for_chain(known, &staged_name(volume)).await?;
            let number = known.newest().catalogue.volume(&staged_name(volume))?.number;
            record.volumes.insert(volume.clone(), Some(number));
            devices.push(Device::of(ChainVolume::open(known.clone(), number, None).await?));
            note!("copying {} ({} in {} files)", layout.root, HumanBytes(usage.stored_bytes), usage.files);
        }
        let bar = progress_bar(self.bytes());
        let inflows = try_join_all(self.sources.values().zip(devices).map(async |(source, device)| {
            let (own, bar) = (source.clone(), bar.clone());
            let inflow = session.ask(move |_, couriers| Inflow::begin(couriers, &own, device, &bar)).await;
            inflow.with_context(|| format!("cannot copy {}", source.layout.root))
        }));
        let inflows = inflows.await;
        bar.finish_and_clear();
        inflows
    }

    /// Makes the second pass.
    async fn complete(&self, project: &Project, inflows: Vec<Inflow>) -> anyhow::Result<()> {
        let (bar, directories) =
            (progress_bar(self.bytes()), Directory::of_services(project, project.services.values()));
        let finished = try_join_all(self.sources.iter().zip(inflows).map(async |((volume, source), inflow)| {
            let (directory, bar) = (directories.iter().find(|it| it.volume == volume && !it.is_seed), bar.clone());
            let head = directory.map(|it| Origin { path: it.path.into(), inner: it.inner.clone() }.to_bytes(project));
            let finished = on_a_thread(move || inflow.finish(&head.unwrap_or_default(), &bar)).await;
            finished.with_context(|| format!("cannot copy {}", source.layout.root))
        }));
        let finished = finished.await;
        bar.finish_and_clear();
        finished.map(drop)
    }

    /// Gives the copies their names.
    async fn commit(&self, stack: &Stack<'_>, copied_ns: u64) -> anyhow::Result<()> {
        let renames = Vec::from_iter(self.sources.keys().map(|volume| (Some(staged_name(volume)), volume.clone())));
        Inventory::take(stack).await?.replace(renames).await?;
        let (project, inventory) = (stack.project, Inventory::take(stack).await?);
        print(&String::from_iter(self.sources.keys().map(|volume| format!("volume {volume}: copied\n"))))?;
        let directories = Directory::of_services(project, project.services.values());
        for directory in directories.iter().filter(|it| !it.is_seed && self.sources.contains_key(it.volume)) {
            let Directory { volume, shown, .. } = directory;
            inventory.claim(volume, directory.path).await?;
            inventory.change(volume, |identity| identity.copied = [(Default::default(), copied_ns)].into()).await?;
            note!("{shown} is no longer written: the volume `{volume}` has its data, so back that up instead");
        }
        Ok(())
    }
}

impl<'a> Arrival<'a> {
    /// Finds what Docker has of the services whose engine has `changed`, or of all, and takes the images. It changes the
    /// `options` to those of the plan that is to follow.
    pub(super) fn prepare(
        project: &'a Project,
        arbiter: Option<&'a ArbiterUri>,
        changed: Option<BTreeSet<String>>,
        first: &FirstUp<'_>,
        options: &mut Up,
        images: &mut Images,
    ) -> anyhow::Result<Self> {
        ensure!(
            !project.services.is_empty() || project.in_docker.services.is_empty(),
            "all services of `{}` have `engine: docker`, so nothing moves. Give some `engine: lockstep`",
            project.name
        );
        check(project, project.services.values())?;
        let (session, is_asked_for) = (Session::open(project)?, changed.is_none());
        let arriving = runtime()?
            .block_on(async { Stack::open(project, arbiter).await?.arriving(&session, changed, first).await })?;
        images.keep_moved(project);
        let staying = project.only(&project.services.keys().filter(|it| !arriving.contains(*it)).cloned().collect());
        if is_asked_for {
            containers::check_stopped(project, &containers::of_services(&staying, &session.engine.containers()?)?)?;
        } else {
            note!("moving {} from Docker, as the files ask", quoted(&arriving));
        }
        let found = if arriving.is_empty() {
            note!("`{}` has moved from Docker already, so nothing is copied", project.name);
            None
        } else {
            // Docker keeps the data of this moment.
            options.skips_snapshot |= staying.services.is_empty();
            Some(Found::search(project.only(&arriving), &session, options, images)?)
        };
        options.data_from.clear();
        Ok(Arrival { project, arbiter, session, grace: options.grace, is_asked_for, found })
    }

    pub(super) fn session(&self) -> &Session {
        &self.session
    }

    /// What moves, in messages.
    fn subject(&self) -> String {
        match self.found.as_ref().filter(|it| it.part.services.len() < self.project.whole().services.len()) {
            Some(found) => format!("{} of `{}`", quoted(found.part.services.keys()), self.project.name),
            None => format!("`{}`", self.project.name),
        }
    }

    /// How the user takes it back.
    fn way_back(&self) -> String {
        match self.is_asked_for && self.project.in_docker.services.is_empty() {
            true => format!("{COMPOSE} down --to-docker"),
            false => format!("write `engine: docker`, and run {COMPOSE} up -d"),
        }
    }

    /// Moves the data, carries out the plan, and waits until the services are healthy and protected.
    pub async fn run(mut self, plan: &mut Plan<'a>, timeout: Option<Duration>) -> anyhow::Result<Stack<'a>> {
        let (stack, name, back) = (Stack::open(self.project, self.arbiter).await?, self.subject(), self.way_back());
        let is_plural = self
            .found
            .as_ref()
            .is_some_and(|it| (2..self.project.whole().services.len()).contains(&it.part.services.len()));
        let (runs, is) = if is_plural { ("run", "are") } else { ("runs", "is") };
        if self.is_asked_for {
            plan.keep_containers();
        }
        let (mut found, mut record) = (self.found.take(), None);
        let moved = until_signal(async {
            if let Some(found) = &mut found {
                self.move_data(&stack, plan, found, &mut record).await?;
            }
            let started = plan.run().await?;
            plan.await_ready(&started, timeout).await?;
            started.settle_move().await?;
            Ok((started.await_protection().await?, started))
        });
        let error = match Box::pin(moved).await {
            Ok((is_protected, started)) => {
                note!(
                    "{name} {runs} in lockstep now{}",
                    if is_protected { format!(", and {is} protected") } else { String::new() }
                );
                note!("Docker keeps the data as they were. To go back with the current data: {back}");
                return Ok(started);
            }
            Err(error) => error,
        };
        let links = found.as_ref().map(|found| found.links.clone()).unwrap_or_default();
        let outcome = match (found, record) {
            (Some(_), None) => "Docker's containers were not changed".into(),
            (Some(_), Some(record)) => match self.fall_back(&stack, record, &links).await {
                Ok(true) => format!("{name} {is} in Docker as before"),
                Ok(false) => {
                    format!("lockstep has the current data. The same command goes on, and this goes back: {back}")
                }
                Err(error) => format!("Going back has failed too ({error:#}). To try again: {back}"),
            },
            (None, _) => format!("To go back to Docker: {back}"),
        };
        Err(anyhow!("{error:#}. {outcome}"))
    }

    /// `record` is set before anything is changed, and never says less than the cluster's.
    async fn move_data(
        &self,
        stack: &Stack<'_>,
        plan: &mut Plan<'_>,
        found: &mut Found,
        record: &mut Option<Move>,
    ) -> anyhow::Result<()> {
        let (project, session, grace) = (self.project, &self.session, self.grace);
        let others = stack.arrived().await?.map(Box::new);
        // An attempt that has not finished, or a move of which lockstep has nothing left.
        let earlier = stack.own_move().await?.filter(|earlier| !earlier.has_arrived() || others.is_none());
        let earlier = earlier
            .map(|it| Move { phase: it.phase.of_next_attempt(), ..if others.is_none() { it.joined() } else { it } });
        let parked = Parked::all(&found.part, &found.containers, earlier.as_ref().map_or(&[], |it| &it.containers))?;
        if let Some(earlier) = &earlier {
            stack.discard_move(record.insert(earlier.clone())).await?;
        }
        let (full, (host, networks)) = (found.check_volumes(stack).await?, found.find_links(stack).await?);
        plan.rehearse(stack, (found.sources.keys().cloned().collect(), networks.clone()), &found.in_use).await?;

        let record = record.insert(Move {
            phase: earlier.map_or(Phase::Drafting, |earlier| earlier.phase),
            engine: session.info.name.clone(),
            services: found.part.services.keys().chain(parked.iter().map(|it| &it.service)).cloned().collect(),
            containers: parked.clone(),
            volumes: found.sources.keys().map(|volume| (volume.clone(), None)).collect(),
            aside: None,
            others,
        });
        note!("if this command is killed, repeat it, or go back: {}", self.way_back());
        stack.record_move(record).await?;
        match stack.link(&host, &networks).await {
            Err(error) if project.shared_networks().is_empty() => note!("warning: {error:#}"),
            links => found.links = links?,
        }
        // It follows the catalogue.
        let store = Snapshots::open(&stack.managed.writer.sessions).await?;
        let inflows = found.draft(project, session, store.known(), &full, record).await?;

        record.phase = Phase::Stopping;
        stack.record_move(record).await?;
        let stopping = parked.clone();
        let starts = session.ask(move |engine, _| containers::stop(engine, &stopping, grace)).await?;
        let copied_ns = wall_clock_ns();
        if !inflows.is_empty() {
            note!("copying what has changed meanwhile");
        }
        found.complete(project, inflows).await?;
        let bar = move |engine: &_, _: &_| {
            containers::bar(engine, &parked)?;
            containers::check_still(engine, &parked, &starts)
        };
        session.ask(bar).await?;
        found.commit(stack, copied_ns).await?;

        record.phase = Phase::Starting;
        stack.record_move(record).await
    }

    /// Goes back to Docker, unless a service may have answered a client. Returns whether it has.
    async fn fall_back(&self, stack: &Stack<'_>, mut record: Move, links: &[String]) -> anyhow::Result<bool> {
        if record.phase == Phase::Starting {
            if stack.may_have_answered(&record).await? {
                return Ok(false);
            }
            record.phase = Phase::Stopping;
            stack.record_move(&record).await?;
        }
        stack.undo_move(&self.session, &record, self.grace).await?;
        let host = orders::this_host(&*stack.managed.view()?).cloned();
        for network in links {
            linking::unlink(&stack.managed, network, host.as_deref()).await?;
        }
        Ok(true)
    }
}
