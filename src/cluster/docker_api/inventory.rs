//! Follows the services that share a network with those of one VM that have the socket.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_hypervisor::control::request;
use lockstep_hypervisor::status::{Health, Role};
use lockstep_machine::os::task;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::records::listings::{self, Listing, Row};
use crate::state::watcher::Following;
use crate::state::{View, Vm};

/// Time between two looks. No record has the services' health, so their replicas are asked.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The same before the first list, for which a client waits.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(100);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// A silent VM keeps its last state for this long, so that a proxy keeps its routes during a failover.
const FAILOVER_GRACE: Duration = Duration::from_secs(10);

/// Where a service is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Running(Option<Health>),
    Restarting,
    Exited,
}

/// A service, as one VM sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Container {
    /// It changes with the listing, as Docker creates a new container for new labels.
    pub id: String,
    /// It has only the networks that the two share.
    pub listing: Listing,
    pub created: u64,
    pub address: Ipv4Addr,
    pub state: State,
}

/// `None`: they are not known yet.
pub type Containers = watch::Receiver<Option<Arc<[Container]>>>;

/// The containers, which are followed until all its receivers are gone.
pub struct Inventory(pub Containers);

impl Inventory {
    pub fn start(vm: String, sessions: Arc<Sessions>) -> Self {
        let (sender, containers) = watch::channel(None);
        task::spawn(async move {
            tokio::select! {
                () = follow(&vm, sessions, &sender) => {}
                () = sender.closed() => {}
            }
        });
        Inventory(containers)
    }
}

/// An ID in Docker's form.
pub fn id_of(text: &str) -> String {
    [0, 1].map(|seed| format!("{:032x}", xxh3_128_with_seed(text.as_bytes(), seed))).concat()
}

/// The rows of the VMs that `own` reaches, reduced to what it may see.
fn visible<'a>(own: &str, view: &'a View, rows: &BTreeMap<String, Row>) -> Vec<(&'a String, &'a Vm, Ipv4Addr, Row)> {
    let current = view.vms.iter().filter_map(|(name, vm)| {
        let spec = &vm.spec.as_ref()?.is;
        let (mut row, place) =
            (rows.get(name).filter(|row| row.id == spec.id)?.clone(), spec.net.as_ref()?.membership()?);
        // Others come only with its next boot.
        row.services.iter_mut().for_each(|it| it.networks.retain(|network| place.networks.contains_key(network)));
        Some((name, vm, place.address, row))
    });
    let mut all = Vec::from_iter(current);
    let readers = all.iter().filter(|(name, ..)| *name == own).flat_map(|(.., row)| &row.services);
    let networks = BTreeSet::from_iter(readers.filter(|it| it.has_socket).flat_map(|it| it.networks.clone()));
    all.retain_mut(|(.., row)| {
        row.services.iter_mut().for_each(|it| it.networks.retain(|network| networks.contains(network)));
        row.services.retain(|it| !it.networks.is_empty());
        !row.services.is_empty()
    });
    all
}

/// The states of a VM's services, by name. `None`: they cannot be observed now.
async fn observe(name: &str, vm: &Vm, row: &Row) -> Option<BTreeMap<String, State>> {
    let all = |state: &dyn Fn(&Listing) -> State| {
        Some(row.services.iter().map(|it| (it.service.clone(), state(it))).collect())
    };
    if vm.stays_down() || vm.is_lost_for_good() {
        return all(&|_| State::Exited);
    } else if vm.has_ended() || vm.generation() == 0 {
        return all(&|_| State::Restarting);
    }
    let (runner, is_pod) = (vm.runner()?, !vm.spec.as_ref()?.is.guest.as_ref()?.program().ok()?.containers.is_empty());
    if !is_pod && !row.services.iter().any(|it| it.has_health_check) {
        return all(&|_| State::Running(None));
    }
    let (status, details) = request::details(&runner.control, STATUS_TIMEOUT).await.ok()?;
    (status.vm == name && matches!(status.role, Role::Primary | Role::Unprotected)).then_some(())?;
    all(&|listing| {
        let running =
            |health: Option<Health>| State::Running(health.or(listing.has_health_check.then_some(Health::Starting)));
        match details.services.iter().find(|it| it.name == listing.service) {
            Some(it) if it.is_running => running(it.health),
            Some(it) if it.is_restarting => State::Restarting,
            None if !is_pod => running(status.health),
            Some(_) | None => State::Exited,
        }
    })
}

async fn follow(own: &str, sessions: Arc<Sessions>, sender: &watch::Sender<Option<Arc<[Container]>>>) {
    let (table, following) = (listings::table(&sessions), Following::start(sessions));
    let (mut views, began) = (following.views(), Instant::now());
    // While no arbiter answers, both stay as they are.
    let (mut view, mut rows) = (None, None::<(u64, BTreeMap<String, Row>)>);
    let mut observed = BTreeMap::<String, (Instant, BTreeMap<String, State>)>::new();
    loop {
        rows = table.read_if_changed(rows.as_ref().map(|(version, _)| *version)).await.ok().flatten().or(rows);
        view = views.borrow_and_update().as_ref().ok().map(|seen| seen.view.clone()).or(view);
        if let Some((view, (_, rows))) = view.as_ref().zip(rows.as_ref()) {
            let (vms, mut containers) = (visible(own, view, rows), Vec::new());
            let questions = Vec::from_iter(vms.iter().map(|(name, vm, _, row)| observe(name, vm, row)));
            let answers = futures_util::future::join_all(questions).await;
            observed.retain(|_, (at, _)| at.elapsed() < FAILOVER_GRACE);
            let mut is_complete = true;
            for ((name, _, address, row), answer) in vms.into_iter().zip(answers) {
                observed.extend(answer.map(|states| (name.clone(), (Instant::now(), states))));
                is_complete &= observed.contains_key(name);
                for listing in row.services {
                    let state = observed.get(name).and_then(|(_, states)| states.get(&listing.service).copied());
                    let id = id_of(&serde_json::json!([name, row.id, listing]).to_string());
                    containers.push(Container {
                        id,
                        listing,
                        created: row.created,
                        address,
                        state: state.unwrap_or(State::Restarting),
                    });
                }
            }
            if is_complete || began.elapsed() > FAILOVER_GRACE {
                sender.send_if_modified(|known| known.replace(containers.into()) != *known);
            }
        }
        sleep(FIRST_POLL_INTERVAL).await;
        if sender.borrow().is_some() {
            let _ = timeout(POLL_INTERVAL, views.changed()).await;
        }
    }
}
