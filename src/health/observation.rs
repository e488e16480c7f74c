//! Asks all processes of a cluster at once. Every question has a time limit, so this ends within seconds whatever
//! hangs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::ensemble::Server;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::files;
use lockstep_cluster::local_system::report::{DISK_TIMEOUT, Daemon, HostReport};
use lockstep_cluster::state::log_copies::NewCopies;
use lockstep_cluster::state::replica_status::Figures;
use lockstep_cluster::state::{View, addresses, replica_status};
use lockstep_hypervisor::status::address::AddressFault;
use lockstep_hypervisor::status::services::ServiceStatus;
use lockstep_hypervisor::status::space::{GuestMemory, VolumeInodes};
use lockstep_hypervisor::status::{Description, PairStatus, SafeModeCause, SnapshotStatus, Status};
use lockstep_operations::volumes::histories::Copies;
use lockstep_store::catalogue::{Catalogue, CatalogueError, Known, VolumeRecord};
use lockstep_store::chain::config::NodeId;
use lockstep_store::chain::node::Standing;
use lockstep_store::link;
use lockstep_store::wire::{DiskHealth, NodeState};
use lockstep_transport::roster::{self, Roster};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::finding::Finding;
use super::progress::{self, Stall};
use super::versions::four_letters;
use super::{log_lag, services};

/// How long a replica or a storage node may take to answer.
const TIMEOUT: Duration = Duration::from_millis(1500);

/// What the processes of a cluster have said.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The members. `None`: the cluster was set up by hand.
    pub roster: Option<Arc<Roster>>,
    /// Why the arbiters' records cannot be read.
    pub error: Option<String>,
    /// The agents and the VMs.
    pub view: Arc<View>,
    /// The volumes and the logs.
    pub catalogue: Catalogue,
    /// The answers of the replicas.
    pub figures: Figures,
    /// What does not complete, by VM.
    pub(super) stalls: BTreeMap<String, Stall>,
    /// The storage nodes that are catching up with a log, by VM.
    pub(super) lagging: BTreeMap<String, BTreeSet<NodeId>>,
    /// The copies of logs that storage nodes have begun anew.
    pub(super) new_copies: NewCopies,
    /// The histories of the copies of volumes. They are asked for only while a node is outside of a chain.
    pub(super) copies: Copies,
    /// Why VMs run in safe mode.
    pub(super) safe_modes: BTreeMap<String, SafeModeCause>,
    /// What keeps the logs of VMs from being shortened.
    pub(super) snapshots: BTreeMap<String, SnapshotStatus>,
    /// The memory of guests, by VM.
    pub(super) memories: BTreeMap<String, GuestMemory>,
    /// The inodes of their volumes, by VM.
    pub(super) inodes: BTreeMap<String, VolumeInodes>,
    /// What the hosts that run VMs say of their guests, by VM.
    pub(super) descriptions: BTreeMap<String, Description>,
    /// The services of shared VMs, by VM.
    pub(super) services: BTreeMap<String, Vec<ServiceStatus>>,
    /// How the VMs get along with other processors.
    pub pairs: BTreeMap<String, PairStatus>,
    /// The own addresses of VMs.
    pub addresses: BTreeMap<String, std::net::Ipv4Addr>,
    /// What is wrong with them.
    pub(super) address_faults: BTreeMap<String, AddressFault>,
    /// The arbiters, by their addresses. Empty if only the replicas were asked.
    pub(super) arbiters: BTreeMap<String, ArbiterMode>,
    /// The storage nodes that answer.
    pub(super) nodes: BTreeMap<NodeId, NodeState>,
    /// The answering storage nodes that find their disk sick.
    pub(super) sick_nodes: BTreeMap<NodeId, DiskHealth>,
    /// The reports of the agents, by host.
    pub(super) agents: BTreeMap<String, HostReport>,
    /// The daemons that answer, by machine.
    pub(super) daemons: BTreeMap<String, Daemon>,
    /// What is wrong with scheduled snapshots.
    pub(super) schedules: Vec<Finding>,
    /// What is wrong with notifications.
    pub(super) notifications: Vec<Finding>,
    /// What is wrong with the links to Docker's networks, and with the services that were left to Docker.
    pub(super) links: Vec<Finding>,
    /// The name of this computer, and why it cannot take part.
    pub(super) obstacle: Option<(String, String)>,
}

/// What an arbiter says about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ArbiterMode {
    Leader,
    Follower,
    /// The arbiter serves clients, but does not vote.
    Observer,
    /// The arbiter answers, but is not part of a majority.
    Isolated,
    Silent,
}

impl Observation {
    /// Whether a volume has copies, and none of them has room.
    pub(super) fn is_full(&self, volume: &VolumeRecord) -> bool {
        let mut copies = volume.chain.members.iter().filter(|member| member.complete);
        volume.chain.copies() > 0 && copies.all(|member| self.sick_nodes.get(&member.node) == Some(&DiskHealth::Full))
    }

    /// Asks the replicas in `view`, and nobody else.
    pub async fn of_replicas(view: Arc<View>) -> Observation {
        let figures = replica_status::ask(&view, TIMEOUT).await;
        let (stalls, lagging, services, addresses, runners) = tokio::join!(
            progress::watch(&view, &figures, TIMEOUT),
            log_lag::watch(&view, &figures, TIMEOUT),
            services::ask(&view, &figures, TIMEOUT),
            addresses::ask(&view, TIMEOUT),
            ask_runners(&view, &figures)
        );
        Observation {
            view,
            figures,
            stalls,
            lagging,
            safe_modes: runners.iter().filter_map(|(vm, it)| Some((vm.clone(), it.safe_mode_cause.clone()?))).collect(),
            services,
            addresses,
            address_faults: runners
                .iter()
                .filter_map(|(vm, it)| Some((vm.clone(), it.address_fault.clone()?)))
                .collect(),
            snapshots: runners.iter().filter_map(|(vm, it)| Some((vm.clone(), it.snapshots.clone()?))).collect(),
            memories: runners.iter().filter_map(|(vm, it)| Some((vm.clone(), it.guest_memory.clone()?))).collect(),
            inodes: runners.iter().map(|(vm, it)| (vm.clone(), it.volume_inodes.clone())).collect(),
            descriptions: runners.iter().map(|(vm, it)| (vm.clone(), it.description.clone())).collect(),
            pairs: runners.into_iter().map(|(vm, it)| (vm, it.pair)).collect(),
            ..Observation::default()
        }
    }

    /// Asks all processes. `view` has the records, or why they cannot be read. `ask_daemons` is called if the cluster
    /// has a roster.
    pub(crate) async fn of_cluster<F: Future<Output = BTreeMap<String, Daemon>>>(
        sessions: &Arc<Sessions>,
        view: Result<Arc<View>, String>,
        ask_daemons: impl FnOnce(Arc<Roster>) -> F,
    ) -> Observation {
        // A URI names its servers, unless it stands for this computer's own cluster.
        let roster = roster::known().filter(|_| sessions.links().is_empty());
        let (error, view) = (view.as_ref().err().cloned(), view.unwrap_or_default());
        let daemons = async { Some(ask_daemons(roster.clone()?).await) };
        let storage = async { if error.is_none() { ask_storage(sessions).await } else { Ok(Default::default()) } };
        let (replicas, arbiters, agents, daemons, storage) = tokio::join!(
            Self::of_replicas(view.clone()),
            ask_arbiters(sessions, roster.as_deref()),
            ask_agents(&view),
            daemons,
            storage
        );
        let ((catalogue, nodes, new_copies), error) = match storage {
            Ok(storage) => (storage, error),
            Err(error) => (Default::default(), Some(format!("{:#}", anyhow::Error::from(error)))),
        };
        #[cfg(feature = "full")]
        let (replicas, error) = match error {
            Some(error) => (replicas, Some(error)),
            None => match super::scheduled::ask(sessions, &view).await {
                Ok(schedules) => (Observation { schedules, ..replicas }, None),
                Err(error) => (replicas, Some(format!("{error:#}"))),
            },
        };
        #[cfg(feature = "full")]
        let (replicas, error) = match (error, &roster) {
            (None, Some(_)) => match super::receivers::ask(sessions).await {
                Ok(notifications) => (Observation { notifications, ..replicas }, None),
                Err(error) => (replicas, Some(format!("{error:#}"))),
            },
            (error, _) => (replicas, error),
        };
        let (replicas, error) = match error {
            None => {
                match tokio::try_join!(super::links::ask(sessions, &view), super::in_docker::ask(sessions, &view)) {
                    Ok((links, missing)) => (Observation { links: [links, missing].concat(), ..replicas }, None),
                    Err(error) => (replicas, Some(format!("{error:#}"))),
                }
            }
            error => (replicas, error),
        };
        let daemons = daemons.unwrap_or_default();
        let sick_nodes =
            nodes.iter().map(|(node, (_, disk))| (*node, *disk)).filter(|(_, disk)| *disk != DiskHealth::Ok).collect();
        let nodes = nodes.into_iter().map(|(node, (state, _))| (node, state)).collect();
        let copies = copies(&catalogue, &nodes).await;
        Observation {
            roster,
            error,
            catalogue,
            arbiters,
            nodes,
            sick_nodes,
            new_copies,
            copies,
            agents,
            daemons,
            ..replicas
        }
    }
}

/// Runs the questions at once, and collects the answers of those that get one.
async fn all<K: Ord + Send + 'static, V: Send + 'static>(
    questions: impl IntoIterator<Item = impl Future<Output = Option<(K, V)>> + Send + 'static>,
) -> BTreeMap<K, V> {
    let asking = JoinSet::from_iter(questions);
    asking.join_all().await.into_iter().flatten().collect()
}

/// The status of each of the replicas that run VMs, by VM.
async fn ask_runners(view: &View, figures: &Figures) -> BTreeMap<String, Status> {
    let questions = view.vms.iter().filter_map(|(name, vm)| {
        let runner = vm.runner().filter(|runner| replica_status::status_of(figures, runner).is_some())?;
        let (name, runner) = (name.clone(), runner.clone());
        Some(async move { Some((name, runner.port().status(TIMEOUT).await.ok()?)) })
    });
    all(Vec::from_iter(questions)).await
}

async fn ask_storage(
    sessions: &Arc<Sessions>,
) -> Result<(Catalogue, BTreeMap<NodeId, (NodeState, DiskHealth)>, NewCopies), CatalogueError> {
    let known = Known::read(lockstep_arbiter::catalogue::over(sessions.clone())).await?;
    let catalogue = known.newest().catalogue.clone();
    let ask = |(number, node)| async move { Some((number, timeout(TIMEOUT, link::health_of(&node)).await.ok()??)) };
    let questions: Vec<_> = catalogue.nodes.clone().into_iter().map(ask).collect();
    let (nodes, new_copies) = tokio::join!(all(questions), NewCopies::ask(&catalogue));
    Ok((catalogue, nodes, new_copies))
}

async fn copies(catalogue: &Catalogue, answering: &BTreeMap<NodeId, NodeState>) -> Copies {
    let mut parts = answering.values().flat_map(|node| node.volumes.values());
    let is_any_outside = parts.any(|part| part.status.standing == Standing::Outside);
    let mut asked = catalogue.clone();
    asked.nodes.retain(|node, _| is_any_outside && answering.contains_key(node));
    Copies::ask(&asked).await
}

async fn ask_agents(view: &View) -> BTreeMap<String, HostReport> {
    let ports =
        view.hosts.iter().filter_map(|(name, host)| Some((name.clone(), host.record.as_ref()?.control.clone()?)));
    let ask = |(name, port): (String, String)| async move {
        Some((name, timeout(DISK_TIMEOUT + TIMEOUT, files::report(&port)).await.ok()?.ok()?))
    };
    let questions: Vec<_> = ports.map(ask).collect();
    all(questions).await
}

async fn ask_arbiters(sessions: &Sessions, roster: Option<&Roster>) -> BTreeMap<String, ArbiterMode> {
    let ask = |address: String| {
        let link = sessions.links().iter().find(|link| link.address() == address).cloned();
        async move {
            let answer = four_letters(&address, "srvr").await.unwrap_or_default();
            let mode = match answer.lines().find_map(|line| line.strip_prefix("Mode: ")) {
                Some("leader" | "standalone") => ArbiterMode::Leader,
                Some("follower") => ArbiterMode::Follower,
                Some("observer") => ArbiterMode::Observer,
                // ZooKeeper may be configured to refuse the question. It grants sessions only within a majority.
                None if link.is_some_and(|link| link.health().borrow().is_ok()) => ArbiterMode::Follower,
                None if answer.is_empty() => ArbiterMode::Silent,
                Some(_) | None => ArbiterMode::Isolated,
            };
            Some((address, mode))
        }
    };
    let named = || sessions.links().iter().map(|link| link.address().to_owned()).collect();
    let questions: Vec<_> = roster.map_or_else(named, Roster::arbiters).into_iter().map(ask).collect();
    all(questions).await
}
