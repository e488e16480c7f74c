//! The logs of virtual machines in the store's catalogue: finds them, and chooses the nodes of new ones.

use super::client::{ConfigurationRegister, LogAccess};
use super::configuration::{Configuration, ConfigurationError, Member, Replicas};
use super::writer::Settings;
use super::{Addresses, NodeId};
use crate::catalogue::{Catalogue, CatalogueError, Known};
use crate::link;
use crate::wire::DiskHealth;
use lockstep_arbiter::SharedValueError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long a node may take to say whether it can keep a log.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(2);

/// The log for a machine that boots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewLog {
    /// An entry is durable when so many nodes have it.
    pub write_quorum: usize,
    /// How many nodes keep the log.
    pub nodes: usize,
    /// The number of an earlier log of this machine, which is deleted with its snapshots. `None`: there must be none.
    pub replaces: Option<u64>,
}

/// Why a log cannot begin.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// Too few nodes can keep it.
    #[error(
        "{usable} of {nodes} storage nodes can keep a log now, and {wanted} are wanted: start `lockstep store` on more \
         hosts, or ask for fewer nodes{}", .problems.iter().map(|problem| format!("; {problem}")).collect::<String>()
    )]
    TooFew {
        /// Nodes that can.
        usable: usize,
        /// Nodes of the store.
        nodes: usize,
        /// Nodes that the log shall have.
        wanted: usize,
        /// What is wrong with each of the others.
        problems: Vec<String>,
    },
    /// No log can be on these nodes.
    #[error(transparent)]
    Configuration(#[from] ConfigurationError),
    /// Somebody else has begun or replaced the machine's log.
    #[error("virtual machine `{vm}` has {} now, and this host expected {}", named(.found), named(.expected))]
    Another {
        /// The machine.
        vm: String,
        /// The number of the log that it has.
        found: Option<u64>,
        /// The number of the log that was to be replaced.
        expected: Option<u64>,
    },
    /// The catalogue cannot be read or changed. After an error of the arbiter, the log may or may not be there.
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
}

fn named(log: &Option<u64>) -> String {
    log.map_or_else(|| "no log".into(), |number| format!("log {number:016x}"))
}

/// Where the nodes are, as the catalogue says.
pub fn addresses(known: &Known) -> Addresses {
    let known = known.clone();
    Arc::new(move |node| {
        let newest = known.newest();
        let record = newest.catalogue.nodes.values().find(|record| node.shares_disk(record.log_node))?;
        Some(record.address.clone())
    })
}

/// The catalogue's part about one log.
struct Entry {
    known: Known,
    log: u64,
}

impl ConfigurationRegister for Entry {
    fn read(&self) -> Result<Configuration, SharedValueError> {
        self.known.renew_blocking()?;
        Ok(self.known.newest().catalogue.log(self.log)?.clone())
    }

    fn set(&self, next: Configuration) -> Result<Configuration, SharedValueError> {
        Ok(self.known.change_blocking(|new| new.catalogue.change_log(self.log, &next))?)
    }
}

/// The same, as this process knows it.
struct KnownEntry(Entry);

impl ConfigurationRegister for KnownEntry {
    fn read(&self) -> Result<Configuration, SharedValueError> {
        Ok(self.0.known.newest().catalogue.log(self.0.log)?.clone())
    }

    fn set(&self, next: Configuration) -> Result<Configuration, SharedValueError> {
        self.0.set(next)
    }
}

impl LogAccess {
    /// The same log with the nodes that are `known`, which may be outdated. Otherwise each question costs the arbiters a
    /// flush. Its answers may only be used to see that there is nothing to do.
    pub(super) fn as_known(&self, known: &Known) -> Self {
        LogAccess { register: Arc::new(KnownEntry(Entry { known: known.clone(), log: self.log })), ..self.clone() }
    }

    /// The log with this number.
    pub fn of_store(known: &Known, log: u64, settings: Settings) -> Self {
        let register = Arc::new(Entry { known: known.clone(), log });
        LogAccess { log, addresses: addresses(known), register, settings }
    }

    /// The log of a virtual machine, as the newest catalogue has it that is `known`. `None`: it has none.
    ///
    /// Nodes that get another address are only found if somebody [follows](Known::follow) the catalogue.
    pub fn open(known: &Known, vm: &str, settings: Settings) -> Option<LogAccess> {
        let log = known.newest().catalogue.logs.get(vm)?.number;
        Some(Self::of_store(known, log, settings))
    }

    /// Begins a new, empty log for a virtual machine. No host of a generation before `generation` can recover it.
    ///
    /// It takes the nodes of one of the `neighbours` if they suit it, because only such VMs exchange early packets.
    /// Otherwise its nodes are at as many sites as possible.
    ///
    /// Only a first log needs all its nodes at once: one lost host must not keep a machine from booting again.
    pub async fn create(
        known: &Known,
        vm: &str,
        generation: u64,
        NewLog { write_quorum, nodes, replaces }: NewLog,
        neighbours: &[String],
        settings: Settings,
    ) -> Result<LogAccess, CreateError> {
        known.renew().await?;
        let newest = known.newest();
        let (usable, problems) = usable(&newest.catalogue).await;
        let needed = if replaces.is_some() { write_quorum } else { nodes };
        if usable.len() < needed || newest.catalogue.nodes.len() < nodes {
            let (usable, all) = (usable.len(), newest.catalogue.nodes.len());
            return Err(CreateError::TooFew { usable, nodes: all, wanted: nodes, problems });
        }
        let members = choose(Vec::new(), usable.clone(), |node| logs(&newest.catalogue, node), nodes);
        let all = newest.catalogue.nodes.values().map(|node| Member { node: node.log_node, site: node.site.clone() });
        let absent = all.filter(|other| members.iter().all(|member| member.node != other.node)).collect();
        let members = choose(members, absent, |node| logs(&newest.catalogue, node), nodes);
        let (chosen, name, neighbours) = (Replicas::new(members, write_quorum)?, vm.to_owned(), neighbours.to_vec());
        let begin = known.change(move |new| {
            // Here, because neighbours often boot at the same time.
            let shared = neighbours.iter().find_map(|vm| {
                let replicas = &new.catalogue.logs.get(vm)?.configuration.replicas;
                let suits = (replicas.members().len(), replicas.write_quorum()) == (nodes, write_quorum);
                (suits && replicas.members().iter().all(|member| usable.contains(member))).then(|| replicas.clone())
            });
            let first = Configuration::begun_by(generation, shared.unwrap_or_else(|| chosen.clone()));
            let found = new.catalogue.logs.get(&name).map(|log| log.number);
            Ok(if found == replaces { Ok(new.catalogue.begin_log(&name, first)) } else { Err(found) })
        });
        match begin.await? {
            Ok(log) => Ok(Self::of_store(known, log, settings)),
            Err(found) => Err(CreateError::Another { vm: vm.into(), found, expected: replaces }),
        }
    }
}

/// How many logs a node keeps.
fn logs(catalogue: &Catalogue, node: NodeId) -> usize {
    let configurations = catalogue.logs.values().map(|log| &log.configuration);
    configurations.filter(|configuration| configuration.members().any(|member| member.node.shares_disk(node))).count()
}

/// The nodes for a log that has lost some of its nodes. If there are too few others, some of the lost ones stay.
/// `None`: all of them would.
pub(super) async fn replacement(
    known: &Known,
    replicas: &Replicas,
    lost: &BTreeSet<NodeId>,
) -> Result<Option<Replicas>, ConfigurationError> {
    let newest = known.newest();
    let (mut others, _) = usable(&newest.catalogue).await;
    others.retain(|other| replicas.members().iter().all(|member| !member.node.shares_disk(other.node)));
    if others.is_empty() {
        return Ok(None);
    }
    let nodes = replicas.members().len();
    let (lost, left): (Vec<_>, _) = replicas.members().iter().cloned().partition(|member| lost.contains(&member.node));
    let mut members = choose(left, others, |node| logs(&newest.catalogue, node), nodes);
    members.extend(lost.into_iter().take(nodes - members.len()));
    Replicas::new(members, replicas.write_quorum()).map(Some)
}

/// The nodes that answer and have a healthy disk, and what is wrong with the others.
pub(super) async fn usable(catalogue: &Catalogue) -> (Vec<Member>, Vec<String>) {
    let mut asked = JoinSet::new();
    for (number, record) in catalogue.nodes.clone() {
        asked.spawn(async move {
            match timeout(ANSWER_TIME, link::health_of(&record)).await {
                Ok(Some((_, DiskHealth::Ok))) => Ok(Member { node: record.log_node, site: record.site }),
                Ok(Some((_, disk))) => Err(format!("the disk of node {number} is {disk}")),
                Ok(None) | Err(_) => Err(format!("node {number} does not answer at {}", record.address)),
            }
        });
    }
    // A node that was started again with another number is in the catalogue twice.
    let (mut usable, mut problems) = (BTreeMap::new(), Vec::new());
    while let Some(answer) = asked.join_next().await {
        match answer.expect("asking does not panic") {
            Ok(member) => drop(usable.insert(member.node, member)),
            Err(problem) => problems.push(problem),
        }
    }
    problems.sort();
    (usable.into_values().collect(), problems)
}

/// Adds nodes until `nodes` are chosen: at as many sites as possible, and of those at the same site the ones with the
/// fewest logs.
fn choose(
    mut chosen: Vec<Member>,
    mut usable: Vec<Member>,
    logs: impl Fn(NodeId) -> usize,
    nodes: usize,
) -> Vec<Member> {
    while chosen.len() < nodes {
        let cost = |member: &Member| {
            let at_site = chosen.iter().filter(|other| other.site == member.site).count();
            (at_site, logs(member.node))
        };
        let Some((best, _)) = usable.iter().enumerate().min_by_key(|(_, member)| cost(member)) else { break };
        chosen.push(usable.remove(best));
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_at_as_many_sites_as_possible_and_on_the_least_used_nodes() {
        let nodes = [("a", 0), ("a", 1), ("a", 0), ("b", 7), ("b", 5), ("c", 9)];
        let member = |node: usize| Member { node: NodeId(node as u64), site: nodes[node].0.into() };
        let chosen = |first: &[usize], count| {
            let (first, others): (Vec<_>, _) = (0..6).partition(|node| first.contains(node));
            let [first, others] = [first, others].map(|nodes| nodes.into_iter().map(member).collect());
            let chosen = choose(first, others, |node| nodes[node.0 as usize].1, count);
            chosen.into_iter().map(|member| member.node.0).collect::<Vec<_>>()
        };
        assert_eq!(chosen(&[], 3), [0, 4, 5]);
        assert_eq!(chosen(&[], 5), [0, 4, 5, 2, 3]);
        assert_eq!(chosen(&[1, 3], 3), [1, 3, 5], "these stay");
    }
}
