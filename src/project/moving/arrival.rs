//! Finds what Docker has of the services that move in, and copies it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use indicatif::HumanBytes;
use lockstep_backup::snapshots::Snapshots;
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::records::host_names::HostNames;
use lockstep_compose::Project;
use lockstep_docker::client::{Container, Port};
use lockstep_hypervisor::output::{print, progress_bar};
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_operations::volumes::{least_used, unreachable, wait_for_chain};
use lockstep_plan::{DataChoice, Move, Parked, Phase, staged_name};
use lockstep_service::images::Images;
use lockstep_store::client::ChainVolume;
use lockstep_tree::new_volume::Device;

use super::containers::{self, Containers};
use super::images;
use super::inflow::{Inflow, volume_bytes};
use super::session::Session;
use super::sources::{Search, Source, Sources, names_a_slot};
use crate::Stack;
use crate::inventory::Inventory;
use crate::origin::{Directory, Origin};

/// A move in.
pub(crate) struct Inbound {
    /// The part of the project that moves.
    pub part: Project,
    /// The host that is to link the `networks`.
    pub host: String,
    pub networks: BTreeSet<String>,
    /// The other containers that run, each with a network that it shares with that part.
    neighbours: Vec<(String, String)>,
    containers: Containers,
    sources: Sources,
    /// The ports of this computer that the containers have.
    pub ports: Vec<Port>,
    /// The bytes of memory that each service uses.
    pub memory: BTreeMap<String, u64>,
    /// The user's choices for directories that do not move.
    pub choices: Vec<DataChoice>,
    /// The storage nodes that lack room.
    full: Vec<u64>,
    progress: RefCell<Progress>,
}

/// What the steps of a move in have done so far.
#[derive(Default)]
struct Progress {
    /// It is set before anything is changed, and never says less than the cluster's.
    record: Option<Move>,
    /// The networks that the move has linked.
    links: Vec<String>,
    /// It follows the catalogue for the `inflows`.
    store: Option<Snapshots>,
    inflows: Vec<Inflow>,
    /// When each container has last started.
    starts: Vec<String>,
    /// When the containers had stopped.
    copied_ns: u64,
}

impl Inbound {
    /// Takes the images of the `part` to this computer, and measures its data. It blocks.
    pub(super) fn search(
        part: Project,
        session: &Session,
        choices: &[DataChoice],
        images: &mut Images,
    ) -> anyhow::Result<Self> {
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
            choices.iter().cloned().partition(|choice| names_a_slot(project, choice));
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
        let (mut ports, mut memory) = (Vec::new(), BTreeMap::new());
        for (service, container) in &own {
            containers::warn_of_unsaved(engine, container)?;
            if container.state.running {
                ports.extend(container.ports().into_iter().filter(|_| engine.socket().is_some()));
                memory.extend(engine.memory_use(container)?.map(|bytes| (service.clone(), bytes)));
            }
        }
        for Source { layout, usage } in sources.values() {
            if let Some(path) = usage.as_ref().and_then(|usage| usage.with_acl.as_ref()) {
                note!("warning: the copy of {} drops access control lists, such as that of ./{path}", layout.root);
            }
        }
        let (host, networks, full, progress) = Default::default();
        Ok(Inbound {
            part,
            host,
            networks,
            neighbours,
            containers: own,
            sources,
            ports,
            memory,
            choices,
            full,
            progress,
        })
    }

    /// Compares what Docker has with the cluster. `earlier` is an attempt whose copies are deleted first.
    pub async fn check(&mut self, stack: &Stack<'_>, earlier: Option<&Move>) -> anyhow::Result<()> {
        self.full = self.check_volumes(stack, earlier).await?;
        (self.host, self.networks) = self.find_links(stack).await?;
        Ok(())
    }

    /// Each volume that moves, with the place of its data in Docker and their size.
    pub fn volumes(&self) -> BTreeMap<String, (String, u64)> {
        let describe =
            |it: &Source| (it.layout.root.to_string(), it.usage.as_ref().map_or(0, |usage| usage.stored_bytes));
        self.sources.iter().map(|(volume, source)| (volume.clone(), describe(source))).collect()
    }

    /// The containers, as they were before this move and an `earlier` attempt.
    pub fn parked(&self, earlier: Option<&Move>) -> anyhow::Result<Vec<Parked>> {
        containers::park_all(&self.part, &self.containers, earlier.map_or(&[], |earlier| &earlier.containers))
    }

    /// The host names of the containers, which the services keep.
    pub fn host_names(&self) -> anyhow::Result<HostNames> {
        Ok(self.parked(None)?.into_iter().filter_map(|it| Some((it.service, it.host_name?))).collect())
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
    async fn check_volumes(&mut self, stack: &Stack<'_>, earlier: Option<&Move>) -> anyhow::Result<Vec<u64>> {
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
        let bytes = self.sources.values().flat_map(|it| &it.usage).map(|it| it.stored_bytes + it.files * 512).sum();
        match stack.check_room_in_store(&inventory.catalogue, bytes).await {
            // That attempt had room, and gives it back.
            Err(_) if earlier.is_some_and(|it| !it.copies(&inventory.catalogue).is_empty()) => Ok(Vec::new()),
            full => full.context("the data do not fit"),
        }
    }

    /// The move's record, once it has begun.
    pub fn record(&self) -> Option<Move> {
        self.progress.borrow().record.clone()
    }

    /// The networks that the move has linked.
    pub fn links(&self) -> Vec<String> {
        self.progress.borrow().links.clone()
    }

    pub async fn write_record(&self, stack: &Stack<'_>, record: Move) -> anyhow::Result<()> {
        self.progress.borrow_mut().record = Some(record.clone());
        stack.record_move(&record).await
    }

    pub async fn enter(&self, stack: &Stack<'_>, phase: Phase) -> anyhow::Result<()> {
        self.write_record(stack, Move { phase, ..self.record().context("the move has not begun")? }).await
    }

    /// Services that only Docker's other containers need can move without a link.
    pub async fn link(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        match stack.link(&self.host, &self.networks).await {
            Err(error) if stack.project.shared_networks().is_empty() => note!("warning: {error:#}"),
            links => self.progress.borrow_mut().links = links?,
        }
        Ok(())
    }

    /// Creates the volumes under their staged names, and makes the first pass.
    pub async fn draft(&self, stack: &Stack<'_>, session: &Session) -> anyhow::Result<()> {
        let (project, store) = (stack.project, Snapshots::open(&stack.managed.writer.sessions).await?);
        let (known, full) = (store.known(), &self.full);
        let (avoided, mut devices) = ([&unreachable(&known.newest().catalogue).await[..], full].concat(), Vec::new());
        for (volume, Source { layout, usage }) in &self.sources {
            let usage = usage.clone().unwrap_or_default();
            let asked = project.volumes.values().filter(|it| it.name == *volume).filter_map(|it| it.size_bytes).max();
            let (name, size) = (staged_name(volume), volume_bytes(&usage, asked));
            let nodes = least_used(&known.newest().catalogue, &avoided);
            known.change(move |new| new.catalogue.create(&name, size, &nodes)).await?;
            wait_for_chain(known, &staged_name(volume)).await?;
            let number = known.newest().catalogue.volume(&staged_name(volume))?.number;
            if let Some(record) = &mut self.progress.borrow_mut().record {
                record.volumes.insert(volume.clone(), Some(number));
            }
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
        let mut progress = self.progress.borrow_mut();
        (progress.inflows, progress.store) = (inflows?, Some(store));
        Ok(())
    }

    /// Stops the containers, and keeps them from starting by themselves.
    pub async fn stop(&self, session: &Session, grace: Option<Duration>) -> anyhow::Result<()> {
        let parked = self.record().context("the move has not begun")?.containers;
        let starts = session.ask(move |engine, _| containers::stop(engine, &parked, grace)).await?;
        let mut progress = self.progress.borrow_mut();
        (progress.starts, progress.copied_ns) = (starts, wall_clock_ns());
        Ok(())
    }

    /// Makes the second pass, and keeps Docker Compose from starting the containers. Fails if one has run meanwhile.
    pub async fn complete(&self, project: &Project, session: &Session) -> anyhow::Result<()> {
        let inflows = std::mem::take(&mut self.progress.borrow_mut().inflows);
        if !inflows.is_empty() {
            note!("copying what has changed meanwhile");
        }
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
        finished?;
        let (parked, starts) =
            (self.record().context("the move has not begun")?.containers, self.progress.borrow().starts.clone());
        let bar = move |engine: &_, _: &_| {
            containers::bar(engine, &parked)?;
            containers::check_still(engine, &parked, &starts)
        };
        session.ask(bar).await
    }

    /// Gives the copies their names.
    pub async fn commit(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let copied_ns = self.progress.borrow().copied_ns;
        let renames = Vec::from_iter(self.sources.keys().map(|volume| (Some(staged_name(volume)), volume.clone())));
        Inventory::take(stack).await?.replace(renames).await?;
        super::files::set_aside(stack, &self.part).await?;
        let (project, inventory) = (stack.project, Inventory::take(stack).await?);
        print(&String::from_iter(self.sources.keys().map(|volume| format!("volume {volume}: copied\n"))))?;
        let directories = Directory::of_services(project, project.services.values());
        for directory in directories.iter().filter(|it| !it.is_seed && self.sources.contains_key(it.volume)) {
            let Directory { volume, shown, .. } = directory;
            inventory.claim(volume, directory.path).await?;
            inventory.change(volume, |identity| identity.copied = [(Default::default(), copied_ns)].into()).await?;
            crate::inventory::forget_bases(volume);
            stack.settle_edits(directory, Vec::new()).await;
            note!("{shown} is no longer written: the volume `{volume}` has its data, so back that up instead");
        }
        Ok(())
    }
}
