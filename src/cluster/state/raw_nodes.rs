//! Reads the nodes that describe a cluster from an ensemble's tree.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use lockstep_arbiter::zookeeper::{Session, Sessions};
use lockstep_spec::VmSpec;
use lockstep_spec::document::Document;
use zookeeper_client as zk;

use super::error::ClusterError;
use crate::records::paths::{Paths, vm_of};

/// A node.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// What it holds.
    pub data: Vec<u8>,
    /// How often the data was changed.
    pub version: i32,
    spec: OnceLock<Box<Result<VmSpec, String>>>,
}

impl Node {
    /// A node with this content.
    pub fn new(data: Vec<u8>, version: i32) -> Self {
        Node { data, version, spec: OnceLock::new() }
    }

    /// The node's content as a specification. That is decoded once, however many views are built from the tree.
    pub(super) fn spec(&self) -> &Result<VmSpec, String> {
        self.spec.get_or_init(|| Box::new(VmSpec::from_bytes(&self.data).map_err(|error| error.to_string())))
    }
}

/// Nodes, by path.
#[derive(Clone, Debug, Default)]
pub struct Tree {
    nodes: BTreeMap<String, Node>,
}

impl Tree {
    /// Reads the tree in the state that this session's server knows.
    pub async fn read(sessions: &Sessions, session: &Session) -> Result<Tree, ClusterError> {
        let reader = Reader { session, location: sessions.location() };
        let paths = Paths::below(sessions.root());
        let mut tree = Tree::default();
        // Send all requests before waiting for the first answer: then even a large tree costs one round trip for each
        // level. Read the removed VMs and the reservations first: if one of them changes afterwards, a placement that is
        // based on the later reads will fail.
        let mut asked = vec![reader.node(paths.removed())];
        let parents = [paths.reservations(), paths.hosts(), paths.vms()];
        let children = parents.map(|parent| (reader.children(parent.clone()), parent));
        let mut replicas = Vec::new();
        for (children, parent) in children {
            for node in children.await? {
                asked.push(reader.node(format!("{parent}/{node}")));
                if parent == paths.vms() {
                    let vm = vm_of(&node);
                    asked
                        .extend([paths.register(&vm), paths.spec(&vm), paths.placement(&vm)].map(|at| reader.node(at)));
                    let parent = paths.replicas(&vm);
                    replicas.push((reader.children(parent.clone()), parent));
                }
            }
        }
        for node in asked {
            tree.put(node.await?);
        }
        let mut asked = Vec::new();
        for (children, parent) in replicas {
            asked.extend(children.await?.into_iter().map(|node| reader.node(format!("{parent}/{node}"))));
        }
        for node in asked {
            tree.put(node.await?);
        }
        Ok(tree)
    }

    /// Reads some nodes again.
    pub(crate) async fn reread(
        &mut self,
        sessions: &Sessions,
        session: &Session,
        paths: impl IntoIterator<Item = String>,
    ) -> Result<(), ClusterError> {
        let reader = Reader { session, location: sessions.location() };
        let asked: Vec<_> = paths.into_iter().map(|path| reader.node(path)).collect();
        for node in asked {
            self.put(node.await?);
        }
        Ok(())
    }

    /// Inserts a node, or removes it.
    pub fn put(&mut self, (path, node): (String, Option<Node>)) {
        match node {
            Some(node) => drop(self.nodes.insert(path, node)),
            None => drop(self.nodes.remove(&path)),
        }
    }

    /// A node.
    pub fn get(&self, path: &str) -> Option<&Node> {
        self.nodes.get(path)
    }

    /// The direct children of a path, by name.
    pub fn below<'a>(&'a self, parent: &str) -> impl Iterator<Item = (&'a str, &'a Node)> {
        let prefix = format!("{parent}/");
        let length = prefix.len();
        let from = self.nodes.range(prefix.clone()..).take_while(move |(path, _)| path.starts_with(&prefix));
        from.map(move |(path, node)| (&path[length..], node)).filter(|(name, _)| !name.contains('/'))
    }
}

/// Sends requests through one session.
struct Reader<'a> {
    session: &'a Session,
    location: &'a str,
}

impl<'a> Reader<'a> {
    /// Lists the children of a node; none if it does not exist. The request is sent at once, not when the future is
    /// polled.
    fn children(&self, path: String) -> impl Future<Output = Result<Vec<String>, ClusterError>> + use<'a> {
        let (asked, location) = (self.session.client.list_children(&path), self.location);
        async move {
            match asked.await {
                Ok(children) => Ok(children),
                Err(zk::Error::NoNode) => Ok(Vec::new()),
                Err(source) => Err(ClusterError::Read { location: location.into(), path, source }),
            }
        }
    }

    /// Reads a node, and returns it with its path. The request is sent at once, not when the future is polled.
    fn node(&self, path: String) -> impl Future<Output = Result<(String, Option<Node>), ClusterError>> + use<'a> {
        let (asked, location) = (self.session.client.get_data(&path), self.location);
        async move {
            match asked.await {
                Ok((data, stat)) => Ok((path, Some(Node::new(data, stat.version)))),
                Err(zk::Error::NoNode) => Ok((path, None)),
                // An arbiter shows the other users of its host only the status.
                Err(zk::Error::NoAuth) if path.ends_with("/spec") => Ok((path, None)),
                Err(source) => Err(ClusterError::Read { location: location.into(), path, source }),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_right_below_a_path() {
        let mut tree = Tree::default();
        for path in ["/r/vms/a", "/r/vms/a/sides/x", "/r/vms/a.b", "/r/vms", "/r/vmsx/c", "/r/hosts/h"] {
            tree.put((path.into(), Some(Node::default())));
        }
        let below = |path| tree.below(path).map(|(name, _)| name).collect::<Vec<_>>();
        assert_eq!(below("/r/vms"), ["a", "a.b"]);
        assert_eq!(below("/r/vms/a/sides"), ["x"]);
        assert_eq!(below("/r/vms/a/side"), [] as [&str; 0]);
        tree.put(("/r/hosts/h".into(), None));
        assert!(tree.get("/r/hosts/h").is_none());
    }
}
