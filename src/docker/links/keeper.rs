//! Keeps a host's stand-ins and its carrier equal to the records, and reports what it observes.
//!
//! It has a thread of its own, so that no packet waits for the agent's disk. While the arbiters or the engine do not
//! answer, it goes on with what it knows.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::records::listings::Row;
use lockstep_cluster::records::table::{Followed, MAX_BYTES};
use lockstep_cluster::records::{Host, listings};
use lockstep_cluster::state::View;
use lockstep_cluster::state::watcher::ViewResult;
use lockstep_hypervisor::net::user::docker_link::{Block, Carrier, StandIn};
use lockstep_os::task::{self, Runtime};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

use super::engine::{self, Engine, Inventory, Refusal};
use super::stand_ins::{self, StandIns, Wanted};
use super::tables::{self, Fault, Link, Report};
use super::{PROJECT_LABEL, SERVICE_LABEL, STAND_IN_LABEL, members};

/// The time between two polls at the tunnels, and for an engine that is missing.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a stand-in or the arbiters have refused something.
const RETRY_PAUSE: Duration = Duration::from_secs(3);
/// The pause before each attempt to reach an engine that was lost.
const RECONNECT_PAUSE: Duration = Duration::from_secs(1);
/// A VM may be out of reach for so long without a word. A failover takes less.
const FAILOVER_GRACE: Duration = Duration::from_secs(10);

/// What the thread gets from its agent.
#[derive(Clone)]
struct Inputs {
    host: Host,
    directory: PathBuf,
    sessions: Arc<Sessions>,
    views: watch::Receiver<ViewResult>,
    links: Followed<String, Link>,
}

/// Runs the links of a host, whenever it has any. `directory` is its agent's.
pub async fn keep(host: Host, directory: PathBuf, sessions: Arc<Sessions>, views: watch::Receiver<ViewResult>) {
    let mut inputs = Inputs { links: tables::links(&sessions).follow(), host, directory, sessions, views };
    let name = inputs.host.name.clone();
    while inputs.links.wait_for(|all| all.as_ref().is_some_and(|all| all.contains_key(&name))).await.is_ok() {
        // Each end is dropped with its owner.
        let ((mut wanted, ended), own) = (oneshot::channel::<()>(), inputs.clone());
        let work = async move {
            tokio::select! {
                () = run(own) => {}
                () = wanted.closed() => {}
            }
        };
        let thread = std::thread::Builder::new().name("docker link".into());
        if let Err(error) = thread.spawn(|| Runtime::single_threaded().map(|runtime| runtime.block_on(work))) {
            note!("cannot link Docker's networks: {error}");
        }
        let _ = ended.await;
        sleep(Duration::from_millis(100)).await;
    }
}

/// Writes each report, as soon as the arbiters take it.
async fn publish(sessions: Arc<Sessions>, host: String, mut reports: watch::Receiver<Report>) {
    while reports.changed().await.is_ok() {
        let report = reports.borrow_and_update().clone();
        if let Err(error) = tables::reports(&sessions).change(|all| _ = all.insert(host.clone(), report.clone())).await
        {
            tracing::info!(error = format!("{error:#}"), "cannot report on Docker's networks");
            sleep(RETRY_PAUSE).await;
            reports.mark_changed();
        }
    }
}

/// What the keeper has of the engine.
enum Connection {
    Open(Box<Engine>),
    Closed { why: String, retry_at: Instant },
}

struct Keeper {
    stand_ins: StandIns,
    connection: Connection,
    /// `None`: the engine has not answered yet.
    inventory: Option<Inventory>,
    may_have_image: bool,
    carrier: Option<Carrier>,
    /// Why the last step of a stand-in has failed, and when.
    failures: BTreeMap<String, (String, Instant)>,
    /// Since when each VM that runs is out of reach.
    unreached: BTreeMap<String, Instant>,
    report: Report,
}

/// Ends when the host has no links any more, and Docker has nothing of them.
async fn run(Inputs { host, directory, sessions, mut views, mut links }: Inputs) {
    let mut listings = listings::table(&sessions).follow();
    let mut earlier = tables::reports(&sessions).follow();
    let Ok(before) = earlier.wait_for(Option::is_some).await.map(|all| all.clone()) else { return };
    drop(earlier);
    let before = before.and_then(|all| all.get(&host.name).cloned()).unwrap_or_default();
    let mut keeper = Keeper::new(directory.as_os_str().as_bytes(), Report { agent: host.process.number, ..before });
    let (reports, unpublished) = watch::channel(Report::default());
    let publishing = task::spawn(publish(sessions.clone(), host.name.clone(), unpublished));
    let mut view = None;
    loop {
        view = views.borrow_and_update().as_ref().ok().map(|seen| seen.view.clone()).or(view);
        let (all, rows) = (links.borrow_and_update().clone().unwrap_or_default(), listings.borrow_and_update().clone());
        let link = all.get(&host.name).cloned().unwrap_or_default();
        if let Some((view, rows)) = view.as_ref().zip(rows) {
            keeper.poll().await;
            let wanted = keeper.follow(&link, view, &rows);
            keeper.fit_report(MAX_BYTES / (all.len() + 1));
            if link.is_empty() && keeper.has_left_nothing() {
                break;
            }
            reports.send_if_modified(|last| std::mem::replace(last, keeper.report.clone()) != keeper.report);
            if keeper.take_step(&wanted).await {
                continue;
            }
        }
        tokio::select! {
            Ok(()) = views.changed() => {}
            Ok(()) = links.changed() => {}
            Ok(()) = listings.changed() => {}
            () = keeper.listen() => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }
    drop(reports);
    let _ = publishing.await;
    // The row goes last, so that the next agent would finish this.
    let remove_row = |all: &mut BTreeMap<String, Link>| all.retain(|name, it| *name != host.name || !it.is_empty());
    let removed = async {
        tables::reports(&sessions).change(|all| _ = all.remove(&host.name)).await?;
        tables::links(&sessions).change(remove_row).await
    };
    if removed.await.is_err() {
        sleep(RETRY_PAUSE).await;
    }
}

impl Keeper {
    fn new(identity: &[u8], report: Report) -> Self {
        let connection = Connection::Closed { why: String::new(), retry_at: Instant::now() };
        let (inventory, carrier, failures, unreached) = Default::default();
        let stand_ins = StandIns::of(identity);
        Keeper { stand_ins, connection, inventory, may_have_image: true, carrier, failures, unreached, report }
    }

    fn lose_engine(&mut self, error: &anyhow::Error) {
        if let Connection::Open(_) = self.connection {
            let why = format!("the Docker Engine does not answer ({error:#})");
            note!("{why}");
            self.connection = Connection::Closed { why, retry_at: Instant::now() + RECONNECT_PAUSE };
        }
    }

    /// Connects to the engine if need be, and learns what it has.
    async fn poll(&mut self) {
        if let Connection::Closed { why, retry_at } = &mut self.connection
            && *retry_at <= Instant::now()
        {
            *retry_at = Instant::now() + RECONNECT_PAUSE;
            match Engine::connect().await {
                Ok(engine) => self.connection = Connection::Open(engine.into()),
                Err(error) => *why = format!("{error:#}"),
            }
        }
        if let Connection::Open(engine) = &mut self.connection {
            let mut inventory = self.inventory.take();
            let (is_first, polled) = (inventory.is_none(), engine.poll(inventory.get_or_insert_default()).await);
            self.inventory = inventory.filter(|_| polled.is_ok() || !is_first);
            polled.unwrap_or_else(|error| self.lose_engine(&error));
        }
    }

    /// Waits for news of the engine. Cancellation safe.
    async fn listen(&mut self) {
        match &mut self.connection {
            Connection::Open(engine) => engine.listen().await.unwrap_or_else(|error| self.lose_engine(&error)),
            Connection::Closed { .. } => std::future::pending().await,
        }
    }

    /// Connects what runs, and renews the report. Returns the stand-ins that are to exist.
    fn follow(&mut self, link: &Link, view: &View, rows: &BTreeMap<String, Row>) -> BTreeMap<String, Wanted> {
        self.report.engine_fault = match &self.connection {
            Connection::Open(_) => None,
            Connection::Closed { why, .. } => Some(why.clone()),
        };
        let is_observed = self.report.engine_fault.is_none();
        // A network stays in the report until Docker is seen to have nothing of its link.
        let mut unlinked = std::mem::take(&mut self.report.networks);
        let Some((inventory, block)) = self.inventory.as_ref().zip(Block::new(link.block)) else {
            self.report.networks = unlinked.keys().chain(&link.networks).map(|it| (it.clone(), None)).collect();
            self.report.containers.retain(|it| it.places.keys().any(|network| link.networks.contains(network)));
            self.report.stand_ins.values_mut().for_each(BTreeSet::clear);
            (self.report.problems, self.report.duplicates) = Default::default();
            return BTreeMap::new();
        };
        let fault = |network: &String| match inventory.networks.get(network) {
            Some(found) => (found.driver != "bridge").then(|| Fault::Driver(found.driver.clone())),
            None => Some(Fault::NoNetwork),
        };
        let usable = BTreeSet::from_iter(link.networks.iter().filter(|network| fault(network).is_none()));
        let wanted = stand_ins::wanted(view, rows, &usable, &link.projects);
        let present = BTreeMap::from_iter(self.stand_ins.present(inventory));
        unlinked.retain(|network, _| {
            (self.may_have_image && wanted.is_empty())
                || present.values().any(|it| it.network_settings.networks.contains_key(network))
        });
        let networks = unlinked.keys().map(|it| (it, None)).chain(link.networks.iter().map(|it| (it, fault(it))));
        self.report.networks = networks.map(|(network, fault)| (network.clone(), fault)).collect();
        self.may_have_image |= !present.is_empty();

        let members = members::of(inventory, &usable, block, &self.report.containers);
        let mut running = Vec::new();
        for (name, (Wanted { listing, vm, aliases, .. }, container)) in
            wanted.iter().filter_map(|(name, it)| Some((name, (it, present.get(name.as_str())?))))
        {
            let ports = BTreeSet::from_iter(listing.exposed_ports().into_iter().map(|(port, _)| port));
            let (pid, vm) = (container.state.pid, vm.membership.address);
            let endpoints = members::endpoints(container, &aliases.keys().collect()).into_iter();
            running.extend(endpoints.map(|endpoint| StandIn {
                name: name.clone(),
                pid,
                endpoint,
                vm,
                ports: ports.clone(),
            }));
        }
        let vms = BTreeMap::from_iter(wanted.values().filter(|it| it.runs).map(|it| (&it.vm.vm, it.vm.clone())));
        let vms = Vec::from_iter(vms.into_values());
        self.carrier.take_if(|carrier| carrier.block() != block);
        let carrier = self.carrier.get_or_insert_with(|| Carrier::new(block));
        let mut failures = carrier.connect(&vms, &running, &members.connected);

        self.report.stand_ins = present.keys().map(|name| ((*name).into(), BTreeSet::new())).collect();
        for StandIn { name, endpoint, .. } in running.iter().filter(|it| !failures.contains_key(&it.name)) {
            self.report.stand_ins.entry(name.clone()).or_default().insert(endpoint.network.clone());
        }
        let unreached = std::mem::take(&mut self.unreached);
        for vm in vms.iter().filter(|vm| view.vms[&vm.vm].runner().is_some()) {
            let Some(why) = carrier.trouble(vm.membership.address) else { continue };
            let since = unreached.get(&vm.vm).copied().unwrap_or_else(Instant::now);
            self.unreached.insert(vm.vm.clone(), since);
            failures.extend((since.elapsed() > FAILOVER_GRACE).then(|| (vm.vm.clone(), why)));
        }
        failures.extend(self.failures.iter().map(|(name, (why, _))| (name.clone(), why.clone())));
        let problems = failures.iter().map(|(name, why)| format!("containers do not reach `{name}` ({why})"));
        let full = members.is_full.then(|| "some containers have no address, because there are too many".into());
        self.report.problems = problems.chain(full).filter(|_| is_observed).collect();
        self.report.duplicates = if is_observed { duplicates(inventory, view, rows) } else { Vec::new() };
        self.report.containers = members.listed;
        wanted
    }

    /// Whether Docker has neither stand-ins nor their image, as far as that is known.
    fn has_left_nothing(&self) -> bool {
        self.report.stand_ins.is_empty() && (!self.may_have_image || self.report.engine_fault.is_some())
    }

    /// All hosts' reports share one record. Names matter more than labels.
    fn fit_report(&mut self, max_bytes: usize) {
        if serde_json::to_vec(&self.report).is_ok_and(|bytes| bytes.len() > max_bytes) {
            self.report.containers.iter_mut().for_each(|container| container.listing.labels.clear());
            self.report.problems.push(format!("proxies get no labels of containers, which exceed {max_bytes} bytes"));
        }
    }

    /// Changes one thing in Docker. Returns whether there was any.
    async fn take_step(&mut self, wanted: &BTreeMap<String, Wanted>) -> bool {
        let (Connection::Open(engine), Some(inventory)) = (&mut self.connection, &self.inventory) else {
            return false;
        };
        let steps = self.stand_ins.steps(wanted, inventory);
        self.failures.retain(|name, _| steps.iter().any(|(other, _)| name == other));
        let is_due = |name: &str| self.failures.get(name).is_none_or(|(_, at)| at.elapsed() >= RETRY_PAUSE);
        let result = match steps.iter().find(|(name, _)| is_due(name)) {
            Some((name, step)) => {
                self.may_have_image = true;
                match self.stand_ins.take(step, engine, inventory).await {
                    Err(error) if error.is::<Refusal>() => {
                        Ok(_ = self.failures.insert((*name).into(), (error.to_string(), Instant::now())))
                    }
                    result => result,
                }
            }
            None if steps.is_empty() && wanted.is_empty() && self.may_have_image => {
                self.stand_ins.remove_image(engine).await.map(|()| self.may_have_image = false)
            }
            None => return false,
        };
        result.unwrap_or_else(|error| self.lose_engine(&error));
        true
    }
}

/// The containers that run a service beside its VM.
fn duplicates(inventory: &Inventory, view: &View, rows: &BTreeMap<String, Row>) -> Vec<String> {
    let running = rows.iter().filter(|(vm, _)| view.vms.get(*vm).is_some_and(|vm| vm.runner().is_some()));
    let services =
        BTreeSet::from_iter(running.flat_map(|(_, row)| &row.services).map(|it| (&*it.project, &*it.service)));
    let is_one = |it: &&engine::Container| {
        let service = it.label(PROJECT_LABEL).zip(it.label(SERVICE_LABEL));
        it.state.pid != 0 && it.label(STAND_IN_LABEL).is_none() && service.is_some_and(|it| services.contains(&it))
    };
    inventory.containers.values().filter(is_one).map(|container| container.name().into()).collect()
}
