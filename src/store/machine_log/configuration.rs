//! The configuration of a log: which nodes keep it, and how many of them are a quorum.
//!
//! The arbiter holds the configuration, and changes it by compare-and-set on its epoch. A host that has won a
//! generation claims the configuration first, with the next epoch. From then on only this host can change it.
//!
//! A change of the nodes takes two steps. Between them the configuration is *joint*: both sets of nodes must agree to
//! everything. So the change can be taken back until the second step.

use super::{NodeId, Token};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A node that keeps the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The node.
    pub node: NodeId,
    /// Name of the site where it is. A whole site may fail at once.
    pub site: String,
}

/// A set of nodes, and the number of them that must store an entry before it is durable.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Replicas {
    members: Vec<Member>,
    write_quorum: usize,
}

/// These nodes cannot keep a log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigurationError {
    /// The write quorum is not a majority, or larger than the set.
    #[error("{write_quorum} of {nodes} nodes cannot be a write quorum: it must be a majority")]
    Quorum {
        /// Nodes in a write quorum.
        write_quorum: usize,
        /// Nodes in the set.
        nodes: usize,
    },
    /// A node is in the set twice.
    #[error("node {0:?} is named twice")]
    Twice(NodeId),
    /// There are at least three sites, and yet the loss of this one would stop the machine.
    #[error("site `{site}` has {nodes} nodes, more than a write quorum can do without")]
    Site {
        /// The site.
        site: String,
        /// Its nodes.
        nodes: usize,
    },
}

impl Replicas {
    /// Checks that `write_quorum` of these nodes are a majority, and that the loss of one of three or more sites leaves
    /// a write quorum.
    pub fn new(members: Vec<Member>, write_quorum: usize) -> Result<Self, ConfigurationError> {
        let nodes = members.len();
        if write_quorum > nodes || write_quorum * 2 <= nodes {
            return Err(ConfigurationError::Quorum { write_quorum, nodes });
        }
        let (mut seen, mut sites) = (Vec::new(), BTreeMap::<&str, usize>::new());
        for member in &members {
            if seen.iter().any(|other| member.node.shares_disk(*other)) {
                return Err(ConfigurationError::Twice(member.node));
            }
            seen.push(member.node);
            *sites.entry(&member.site).or_default() += 1;
        }
        if sites.len() >= 3
            && let Some((site, nodes)) = sites.iter().find(|(_, at_site)| **at_site > nodes - write_quorum)
        {
            return Err(ConfigurationError::Site { site: site.to_string(), nodes: *nodes });
        }
        Ok(Replicas { members, write_quorum })
    }

    /// The nodes.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The same nodes, with this copy in place of the one on its disk.
    pub fn with_copy(mut self, copy: NodeId) -> Self {
        self.members.iter_mut().filter(|member| member.node.shares_disk(copy)).for_each(|member| member.node = copy);
        self
    }

    /// Equal for logs on the same disks with the same quorum. Those work or fail together.
    pub fn fingerprint(&self) -> u64 {
        // Identities are random.
        let disks = self.members.iter().map(|member| member.node.0 << (u64::BITS - NodeId::DISK_BITS));
        disks.fold(self.write_quorum as u64, |sum, disk| sum ^ disk)
    }

    /// How many nodes must store an entry before it is durable.
    pub fn write_quorum(&self) -> usize {
        self.write_quorum
    }

    /// The smallest number of nodes that has one in common with every write quorum.
    pub fn read_quorum(&self) -> usize {
        self.members.len() - self.write_quorum + 1
    }

    /// How many entries a write quorum has, if each node has `entries`. `None`: fewer nodes have a number at all.
    fn durable(&self, entries: &impl Fn(NodeId) -> Option<u64>) -> Option<u64> {
        let stored = || self.members.iter().filter_map(|member| entries(member.node));
        stored().filter(|least| stored().filter(|entries| entries >= least).count() >= self.write_quorum).max()
    }
}

/// What the arbiter holds for a log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Configuration {
    /// Grows by one with each change.
    pub epoch: u64,
    /// The generation of the machine whose host has claimed the configuration. 0: nobody has.
    pub generation: u64,
    /// The nodes that keep the log.
    pub replicas: Replicas,
    /// The nodes that are to replace them. While there are any, quorums of both sets are needed.
    pub next: Option<Replicas>,
}

impl Configuration {
    /// The first configuration of a log.
    pub fn first(replicas: Replicas) -> Self {
        Self::begun_by(0, replicas)
    }

    /// The first configuration of a log, claimed by the host that boots the machine. Hosts find a log by the machine's
    /// name, so one of an earlier machine could take over a log that nobody has claimed yet.
    pub fn begun_by(generation: u64, replicas: Replicas) -> Self {
        Configuration { epoch: 1, generation, replicas, next: None }
    }

    /// The same nodes, claimed by the host of a later generation.
    pub fn claimed_by(&self, generation: u64) -> Self {
        Configuration { epoch: self.epoch + 1, generation, ..self.clone() }
    }

    /// The joint configuration with which a change to `next` begins. It replaces the target of a change under way.
    pub fn joint(&self, next: Replicas) -> Self {
        Configuration { epoch: self.epoch + 1, next: Some(next), ..self.clone() }
    }

    /// The configuration with which a change ends: `replicas` is one of the two sets of this configuration.
    pub fn only(&self, replicas: Replicas) -> Self {
        Configuration { epoch: self.epoch + 1, generation: self.generation, replicas, next: None }
    }

    /// What its writer sends requests under.
    pub fn token(&self) -> Token {
        Token { epoch: self.epoch, generation: self.generation }
    }

    fn sets(&self) -> impl Iterator<Item = &Replicas> {
        [&self.replicas].into_iter().chain(&self.next)
    }

    /// All nodes, each once.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        let is_old = |member: &&Member| self.replicas.members.iter().any(|old| old.node == member.node);
        let new = self.next.iter().flat_map(|next| &next.members).filter(move |member| !is_old(member));
        self.replicas.members.iter().chain(new)
    }

    /// Whether this copy has replaced the earlier ones on its disk. A write quorum of others has all that they had then.
    pub fn has_renewed(&self, copy: NodeId) -> bool {
        self.members().map(|member| member.node).filter(|node| node.shares_disk(copy)).eq([copy])
    }

    /// How many entries are durable, if each node has `entries`. `None`: fewer nodes than a quorum have a number.
    pub fn durable(&self, entries: impl Fn(NodeId) -> Option<u64>) -> Option<u64> {
        self.sets().map(|set| set.durable(&entries)).min().flatten()
    }

    /// Whether these nodes have one in common with every write quorum.
    pub fn is_read_quorum(&self, has: impl Fn(NodeId) -> bool) -> bool {
        self.sets().all(|set| set.members.iter().filter(|member| has(member.node)).count() >= set.read_quorum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(sites: &[&str]) -> Vec<Member> {
        let member = |(node, site): (usize, &&str)| Member { node: NodeId(node as u64), site: site.to_string() };
        sites.iter().enumerate().map(member).collect()
    }

    #[test]
    fn every_read_quorum_has_a_node_of_every_write_quorum() {
        for (nodes, write_quorum, read_quorum) in [(1, 1, 1), (3, 2, 2), (5, 3, 3), (6, 4, 3)] {
            let set = Replicas::new(members(&vec!["a"; nodes]), write_quorum).unwrap();
            assert_eq!(set.read_quorum(), read_quorum);
            let configuration = Configuration::first(set);
            let quorums = |is_quorum: &dyn Fn(u32) -> bool| -> Vec<u32> {
                (0..1 << nodes).filter(|nodes| is_quorum(*nodes)).collect()
            };
            let write = quorums(&|set| configuration.durable(|node| (set >> node.0 & 1 == 1).then_some(7)) == Some(7));
            let read = quorums(&|set| configuration.is_read_quorum(|node| set >> node.0 & 1 == 1));
            assert!(write.iter().all(|write| read.iter().all(|read| write & read != 0)));
        }
    }

    #[test]
    fn sets_that_would_lose_entries_or_stop_with_one_site_are_refused() {
        for (write_quorum, nodes) in [(0, 0), (1, 2), (4, 3), (3, 6)] {
            let refused = ConfigurationError::Quorum { write_quorum, nodes };
            assert_eq!(Replicas::new(members(&vec!["a"; nodes]), write_quorum), Err(refused));
        }
        assert!(Replicas::new(members(&["a", "a", "b", "b", "c", "c"]), 4).is_ok());
        let refused = ConfigurationError::Site { site: "a".into(), nodes: 3 };
        assert_eq!(Replicas::new(members(&["a", "a", "a", "b", "b", "c"]), 4), Err(refused));
        let twice = vec![members(&["a"])[0].clone(); 2];
        assert_eq!(Replicas::new(twice, 2), Err(ConfigurationError::Twice(NodeId(0))));
        let copies = [0, 1].map(|copy| Member { node: NodeId(7).of_copy(copy), site: String::new() });
        assert_eq!(Replicas::new(copies.into(), 2), Err(ConfigurationError::Twice(NodeId(7).of_copy(1))));
    }

    #[test]
    fn a_joint_configuration_needs_quorums_of_both_sets() {
        let all = members(&["a"; 5]);
        let first = Configuration::first(Replicas::new(all[..3].to_vec(), 2).unwrap());
        let joint = first.joint(Replicas::new(all[2..].to_vec(), 2).unwrap());
        assert_eq!((joint.epoch, joint.members().count()), (2, 5));
        let stored = |entries: [u64; 5]| joint.durable(|node| Some(entries[node.0 as usize]));
        assert_eq!(stored([9, 9, 0, 0, 0]), Some(0));
        assert_eq!(stored([9, 0, 8, 7, 0]), Some(7));
        assert_eq!(joint.durable(|node| (node.0 < 3).then_some(9)), None);
        assert!(!joint.is_read_quorum(|node| node.0 < 3));
        assert!(joint.is_read_quorum(|node| (1..4).contains(&node.0)));
    }
}
