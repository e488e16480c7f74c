//! Changes a tree that belongs to no running member, for a new group that begins with it.

use bytes::Bytes;

use super::acl::{self, Ids};
use super::node::Node;
use super::{Tree, Txn, path};

impl Tree {
    /// Ends all sessions, which deletes their nodes, and forgets the members' proposals.
    pub(crate) fn detach(&mut self) {
        self.zxid += 1;
        for session in self.sessions.clone().keys() {
            let txn = Txn { zxid: self.zxid, time_ms: self.time_ms, session: *session, ids: Ids::default() };
            self.close_session(&txn, &mut Vec::new());
        }
        self.origins.clear();
    }

    /// The paths and the data of all nodes.
    pub fn contents(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.nodes.iter().map(|(path, node)| (&**path, node.data.as_deref().unwrap_or_default()))
    }

    /// A tree with these nodes, each a path, its data and its version. Its next change follows `zxid`.
    ///
    /// # Panics
    /// If a path is invalid.
    pub fn with_nodes<'a>(nodes: impl IntoIterator<Item = (&'a str, Bytes, i32)>, zxid: i64) -> Self {
        let mut tree = Tree { zxid, ..Tree::default() };
        for (at, data, version) in nodes {
            tree.put(at, data);
            tree.change(at, |node| node.version = version);
        }
        tree
    }

    /// Sets the data of a node. It is created if it is missing, and so are its parents.
    ///
    /// # Panics
    /// If the path is invalid.
    pub fn put(&mut self, at: &str, data: Bytes) {
        assert!(path::is_valid(at), "`{at}` is no path");
        self.zxid += 1;
        let (zxid, time_ms) = (self.zxid, self.time_ms);
        if let Some(old) = self.node(at) {
            self.bytes = self.bytes - old.data_bytes() as u64 + data.len() as u64;
            return self.change(at, |node| {
                (node.data, node.mzxid, node.version) = (Some(data), zxid, node.version.wrapping_add(1));
            });
        }
        let (parent, (_, name)) = path::parent(at).zip(path::split(at)).expect("the root exists");
        if self.node(parent).is_none() {
            self.put(parent, Bytes::new());
        }
        self.change(parent, |parent| {
            parent.children.insert(name.into());
            (parent.creates, parent.pzxid) = (parent.creates.wrapping_add(1), zxid);
        });
        self.insert(at.into(), Node::new(Some(data), acl::OPEN.clone(), zxid, time_ms));
    }
}
