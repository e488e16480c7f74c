//! Which networks are linked on each host, and what its agent reports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::records::listings::Listing;
use lockstep_cluster::records::table::Table;
use lockstep_cluster::state::View;
use lockstep_hypervisor::net::user::membership::{Member, Membership};
use lockstep_hypervisor::status::Health;
use serde::{Deserialize, Serialize};

/// What is asked of a host. Its agent removes an empty row, when Docker has nothing of the link any more.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Link {
    /// The number of the block of its containers' addresses.
    pub block: u8,
    /// The names of the linked networks.
    pub networks: BTreeSet<String>,
    /// The projects that are partly in its Docker. Their other services hold their names there, in any network.
    pub projects: BTreeSet<String>,
}

impl Link {
    /// Whether the host has nothing to keep in Docker.
    pub fn is_empty(&self) -> bool {
        self.networks.is_empty() && self.projects.is_empty()
    }
}

/// By host.
pub fn links(sessions: &Arc<Sessions>) -> Table<String, Link> {
    Table::open(sessions, "links")
}

/// A container that runs, in one of its networks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// Where guests see it.
    pub address: Ipv4Addr,
    /// The container's further names in the network.
    pub aliases: BTreeSet<String>,
}

/// A container that runs in linked networks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Container {
    /// Docker's ID of the container.
    pub id: String,
    /// The listing has no project, because its labels are complete.
    pub listing: Listing,
    /// In seconds since 1970.
    pub created: u64,
    /// When the container was started, in ns since 1970.
    pub started_ns: Option<u64>,
    /// The result of its health check, if it has one.
    pub health: Option<Health>,
    /// By network.
    pub places: BTreeMap<String, Place>,
}

/// Why a network is not linked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// The host's agent does not run.
    #[error("its agent does not answer")]
    NoAgent,
    /// The agent has not reported on the network yet.
    #[error("its agent has not begun to link it")]
    NotBegun,
    /// The engine cannot be reached, for this reason.
    #[error("{0}")]
    Engine(String),
    /// Docker has no network of that name.
    #[error("Docker has no such network")]
    NoNetwork,
    /// Docker's network has this driver, which is not `bridge`.
    #[error("its driver is `{0}`, and only `bridge` can be linked")]
    Driver(String),
}

/// What a host's agent has observed. It outlasts the agent, so that the status can name what is lost with the host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The number of the agent's process.
    pub agent: String,
    /// Why it cannot talk to the engine.
    pub engine_fault: Option<String>,
    /// The networks that the agent has examined, each with its fault.
    pub networks: BTreeMap<String, Option<Fault>>,
    /// By name, the networks in which each stand-in carries packets now.
    pub stand_ins: BTreeMap<String, BTreeSet<String>>,
    /// What else does not work, each as a clause.
    pub problems: Vec<String>,
    /// The containers that run a service of lockstep a second time.
    pub duplicates: Vec<String>,
    /// The containers in the linked networks.
    pub containers: Vec<Container>,
}

/// By host.
pub fn reports(sessions: &Arc<Sessions>) -> Table<String, Report> {
    Table::open(sessions, "link-reports")
}

/// The report of the agent that a host has now.
pub fn current<'a>(view: &View, host: &str, report: Option<&'a Report>) -> Result<&'a Report, Fault> {
    let agent = view.agent(host).ok_or(Fault::NoAgent)?;
    report.filter(|report| report.agent == agent.process.number).ok_or(Fault::NotBegun)
}

impl Report {
    /// Fails if the agent could not reach its engine.
    pub fn check_engine(&self) -> Result<(), Fault> {
        self.engine_fault.clone().map_or(Ok(()), |why| Err(Fault::Engine(why)))
    }

    /// Fails unless this network is linked.
    pub fn check(&self, network: &str) -> Result<(), Fault> {
        self.check_engine()?;
        self.networks.get(network).map_or(Err(Fault::NotBegun), |fault| fault.clone().map_or(Ok(()), Err))
    }

    /// The report's containers, each as a member of each of its networks. Those of a lost `host` count last for a name.
    pub fn members(&self, view: &View, host: &str) -> impl Iterator<Item = Member> {
        let agent = Vec::from_iter(view.agent(host).and_then(|agent| agent.control.clone()));
        let places = self.containers.iter().flat_map(|it| it.places.iter().map(move |place| (&it.listing.name, place)));
        places.map(move |(name, (network, place))| {
            let mut membership = Membership::new(name, [(network.clone(), place.aliases.clone())].into());
            membership.address = place.address;
            Member::new(name.clone(), membership, agent.clone())
        })
    }

    /// The containers of a network.
    pub fn containers_in(&self, network: &str) -> impl Iterator<Item = (&Container, &Place)> {
        self.containers.iter().filter_map(move |container| Some((container, container.places.get(network)?)))
    }
}
