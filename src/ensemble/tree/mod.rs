//! The replicated state: the tree of nodes and the sessions.
//!
//! The state is a deterministic state machine. All changes come from the log, in one order, with the times and random
//! numbers that they need. So the same log gives the same state on every member. The state consists of persistent maps,
//! which can be copied at no cost. So a snapshot can be written while the original changes, and a failed multi is
//! undone by restoring a copy.

pub mod acl;
mod apply;
pub mod batch;
mod multi;
pub mod node;
#[cfg(feature = "server")]
mod offline;
pub mod path;
pub mod query;
pub mod session;
pub mod snapshot;

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use self::acl::Acl;
pub use self::apply::{Outcome, Single, Txn};
use self::node::Node;
use self::session::Session;
use crate::log::proposal::{Origin, Progress};

/// The effect of a change on a node. It triggers watches, and contains the ACLs that decide who gets the events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A node was created.
    Created {
        /// Its path.
        path: Arc<str>,
        /// Its ACL.
        acl: Acl,
        /// Its parent's ACL.
        parent_acl: Acl,
    },
    /// A node was deleted.
    Deleted {
        /// Its path.
        path: Arc<str>,
        /// The ACL that it had.
        acl: Acl,
        /// Its parent's ACL.
        parent_acl: Acl,
    },
    /// A node's data was changed.
    DataChanged {
        /// Its path.
        path: Arc<str>,
        /// Its ACL.
        acl: Acl,
    },
}

/// The state.
#[derive(Clone, Debug, PartialEq)]
pub struct Tree {
    nodes: OrdMap<Arc<str>, Arc<Node>>,
    sessions: OrdMap<i64, Arc<Session>>,
    /// All containers, even those with children.
    containers: OrdSet<Arc<str>>,
    /// The last proposal of each member that was carried out.
    origins: OrdMap<Origin, Progress>,
    /// The zxid of the last change.
    zxid: i64,
    /// The time of the last change, in milliseconds since 1970. It never decreases.
    time_ms: i64,
    /// Total bytes of all paths and data.
    bytes: u64,
    ephemerals: u64,
}

impl Default for Tree {
    fn default() -> Self {
        let mut tree = Tree {
            nodes: OrdMap::new(),
            sessions: OrdMap::new(),
            containers: OrdSet::new(),
            origins: OrdMap::new(),
            zxid: 0,
            time_ms: 0,
            bytes: 0,
            ephemerals: 0,
        };
        let empty = || Some(bytes::Bytes::new());
        tree.insert("/".into(), Node::new(empty(), acl::OPEN.clone(), 0, 0));
        for (path, parent, acl, aversion) in [
            ("/zookeeper", "/", &acl::OPEN, 0),
            ("/zookeeper/quota", "/zookeeper", &acl::OPEN, 0),
            ("/zookeeper/config", "/zookeeper", &acl::READ_ONLY, -1),
        ] {
            let node = Node { aversion, ..Node::new(empty(), (*acl).clone(), 0, 0) };
            tree.insert(path.into(), node);
            let name = path::split(path).expect("it has a slash").1;
            tree.change(parent, |parent| parent.children.insert(name.into()));
        }
        tree
    }
}

impl Tree {
    /// The zxid of the last change.
    pub fn zxid(&self) -> i64 {
        self.zxid
    }

    /// The node at `path`.
    pub fn node(&self, path: &str) -> Option<&Arc<Node>> {
        self.nodes.get(path)
    }

    /// The number of nodes, including the root and the ensemble's own nodes.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// The number of ephemeral nodes.
    pub fn ephemeral_count(&self) -> u64 {
        self.ephemerals
    }

    /// Total bytes of all paths and data.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The session with this number.
    pub fn session(&self, session: i64) -> Option<&Arc<Session>> {
        self.sessions.get(&session)
    }

    /// All sessions.
    pub fn sessions(&self) -> impl Iterator<Item = (i64, &Arc<Session>)> {
        self.sessions.iter().map(|(number, session)| (*number, session))
    }

    /// Containers that are to be deleted.
    pub fn spent_containers(&self) -> impl Iterator<Item = &Arc<str>> {
        self.containers.iter().filter(|path| self.node(path).is_some_and(|node| node.is_spent()))
    }

    /// The number of nodes below `path`.
    pub(crate) fn count_below(&self, path: &str) -> usize {
        if path == "/" {
            return self.nodes.len() - 1;
        }
        // All paths that begin with `path/` are adjacent, and end before `path0`, because `0` follows `/` in ASCII.
        let (first, end): (Arc<str>, Arc<str>) = (format!("{path}/").into(), format!("{path}0").into());
        self.nodes.range(first..end).count()
    }

    fn insert(&mut self, path: Arc<str>, node: Node) {
        self.bytes += (path.len() + node.data_bytes()) as u64;
        self.nodes.insert(path, Arc::new(node));
    }

    /// Changes the node at `path`, which must exist.
    fn change<T>(&mut self, path: &str, change: impl FnOnce(&mut Node) -> T) -> T {
        let node = self.nodes.get_mut(path).expect("the caller has looked");
        change(Arc::make_mut(node))
    }
}

#[cfg(test)]
mod tests;
