//! Follows the services, and the containers of linked networks, that the sockets of one VM show.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::records::listings;
use lockstep_cluster::records::listings::{Listing, Row};
use lockstep_cluster::state::watcher::Following;
use lockstep_cluster::state::{View, Vm};
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_os::task;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::container::{Container, Observation, Run, State, id_of};
use super::events::History;
use crate::links::tables::{self, Report};

/// Time between two polls. No record has the services' health, so their replicas are asked.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time between two polls before the first list, for which a client waits.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A silent VM keeps its last state for this long, so that a proxy keeps its routes during a failover.
const FAILOVER_GRACE: Duration = Duration::from_secs(10);

/// The containers, which are followed until all its receivers are gone.
pub struct Inventory(pub watch::Receiver<History>);

impl Inventory {
    pub fn start(vm: String, sessions: Arc<Sessions>) -> Self {
        let (sender, containers) = watch::channel(History::default());
        task::spawn(async move {
            tokio::select! {
                () = follow(&vm, sessions, &sender) => {}
                () = sender.closed() => {}
            }
        });
        Inventory(containers)
    }
}

/// A VM with services that the sockets show.
struct Visible<'a> {
    name: &'a String,
    vm: &'a Vm,
    address: Ipv4Addr,
    /// Whether the VM shares a network with a service that has the socket.
    is_neighbour: bool,
    row: Row,
}

impl Visible<'_> {
    fn containers(&self, own: &str, observed: &Observation) -> Vec<Container> {
        let spec = self.vm.spec.as_ref().map(|spec| &spec.is);
        let whole = self.vm.program();
        let container = |listing: &Listing| {
            let program = whole.containers.iter().find(|it| it.name == listing.service).map_or(whole, |it| &it.program);
            let (state, run) = observed.services.get(&listing.service).copied().unwrap_or_default();
            // In host mode or with macvlan, a proxy reaches it without a common network.
            let is_on_lan = program.opens_all_ports && !self.is_neighbour;
            Container {
                id: id_of(&serde_json::json!([self.name, self.row.id, listing]).to_string()),
                listing: listing.clone(),
                created: self.row.created,
                address: if is_on_lan { observed.lan_address } else { Some(self.address) },
                hostname: program.hostname.clone(),
                is_own: self.name == own,
                published: spec.iter().flat_map(|spec| spec.publish.clone()).collect(),
                state,
                run,
            }
        };
        self.row.services.iter().map(container).collect()
    }
}

/// The VMs that `own` may see, with only the services and networks that it may see.
fn visible<'a>(own: &str, view: &'a View, rows: &BTreeMap<String, Row>) -> Vec<Visible<'a>> {
    let current = view.vms.iter().filter_map(|(name, vm)| {
        let spec = &vm.spec.as_ref()?.is;
        let (mut row, place) = (rows.get(name).filter(|row| row.id == spec.id)?.clone(), spec.membership()?.clone());
        // Others come only with its next boot.
        row.services.iter_mut().for_each(|it| it.networks.retain(|network| place.networks.contains_key(network)));
        Some(Visible { name, vm, address: place.address, is_neighbour: false, row })
    });
    let mut all = Vec::from_iter(current);
    let readers = all.iter().filter(|it| it.name == own).flat_map(|it| &it.row.services);
    let readers = Vec::from_iter(readers.filter(|it| it.has_socket).cloned());
    let networks = BTreeSet::from_iter(readers.iter().flat_map(|it| it.networks.clone()));
    let shows_all = readers.iter().any(|it| it.socket_shows_all == Some(true));
    all.retain_mut(|Visible { row, is_neighbour, .. }| {
        *is_neighbour = row.services.iter().any(|it| !it.networks.is_disjoint(&networks));
        row.services.retain(|it| readers.iter().any(|reader| reader.sees(it)));
        row.services.iter_mut().for_each(|it| it.networks.retain(|network| shows_all || networks.contains(network)));
        !row.services.is_empty()
    });
    all
}

/// The containers of a host's linked networks that these `readers` may see.
fn linked<'a>(report: &'a Report, readers: &'a [&Listing]) -> impl Iterator<Item = Container> {
    let is_shared = |network: &String| readers.iter().any(|reader| reader.networks.contains(network));
    let shows_all = readers.iter().any(|it| it.socket_shows_all == Some(true));
    report.containers.iter().filter_map(move |container| {
        let mut listing = container.listing.clone();
        listing.networks.retain(|network| report.check(network).is_ok() && (shows_all || is_shared(network)));
        let network = listing.networks.iter().max_by_key(|network| is_shared(network))?;
        Some(Container {
            id: container.id.clone(),
            created: container.created,
            address: Some(container.places.get(network)?.address),
            hostname: None,
            is_own: false,
            published: Vec::new(),
            state: State::Running(container.health),
            run: Run { started_ns: container.started_ns, ..Run::default() },
            listing,
        })
    })
}

async fn follow(own: &str, sessions: Arc<Sessions>, sender: &watch::Sender<History>) {
    let (mut reports, mut heard) = (tables::reports(&sessions).follow_or_empty(), BTreeMap::<String, Instant>::new());
    let (table, following) = (listings::table(&sessions), Following::start(sessions));
    let (mut views, began) = (following.views(), Instant::now());
    // While no arbiter answers, both stay as they are.
    let (mut view, mut rows) = (None, None::<(u64, BTreeMap<String, Row>)>);
    let mut observed = BTreeMap::<(String, Option<u32>), (Instant, Observation)>::new();
    loop {
        rows = table.read_if_changed(rows.as_ref().map(|(version, _)| *version)).await.ok().flatten().or(rows);
        view = views.borrow_and_update().as_ref().ok().map(|seen| seen.view.clone()).or(view);
        if let Some((view, (_, rows))) = view.as_ref().zip(rows.as_ref()) {
            let (vms, mut containers) = (visible(own, view, rows), Vec::new());
            let key = |it: &Visible| (it.name.clone(), it.row.id);
            let last = |it: &Visible| observed.get(&key(it)).map(|(_, last)| last.clone()).unwrap_or_default();
            let questions = Vec::from_iter(vms.iter().map(|it| last(it).renew(it.name, it.vm, &it.row)));
            let answers = futures_util::future::join_all(questions).await;
            observed.retain(|_, (at, _)| at.elapsed() < FAILOVER_GRACE);
            let (mut is_complete, unknown) = (true, Observation::default());
            for (vm, answer) in vms.iter().zip(answers) {
                observed.extend(answer.map(|answer| (key(vm), (Instant::now(), answer))));
                let last = observed.get(&key(vm)).map(|(_, last)| last);
                is_complete &= last.is_some();
                containers.extend(vm.containers(own, last.unwrap_or(&unknown)));
            }
            let hosts = reports.borrow_and_update().clone();
            is_complete &= hosts.is_some();
            let readers = vms.iter().filter(|it| it.name == own).flat_map(|it| &it.row.services);
            let readers = Vec::from_iter(readers.filter(|it| it.has_socket));
            // A proxy keeps its routes while a host's agent restarts.
            heard.retain(|_, at| at.elapsed() < FAILOVER_GRACE);
            for (host, report) in hosts.iter().flat_map(|hosts| hosts.iter()) {
                heard.extend(view.agent(host).map(|_| (host.clone(), Instant::now())));
                containers.extend(linked(report, &readers).filter(|_| heard.contains_key(host)));
            }
            if is_complete || began.elapsed() > FAILOVER_GRACE {
                sender.send_if_modified(|history| history.update(containers, wall_clock_ns()));
            }
        }
        sleep(FIRST_POLL_INTERVAL).await;
        if sender.borrow().containers.is_some() {
            tokio::select! {
                _ = timeout(POLL_INTERVAL, views.changed()) => {}
                Ok(()) = reports.changed() => {}
            }
        }
    }
}
