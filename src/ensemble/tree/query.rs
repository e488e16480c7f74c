//! Reads the tree, with ZooKeeper's rules.

use std::sync::Arc;

use super::Tree;
use super::acl::{self, Entry, Ids, perms};
use super::node::Node;
use crate::wire::code::Code;
use crate::wire::stat::Stat;

impl Tree {
    /// The node at `path`. In queries, the empty path means the root.
    pub(crate) fn asked(&self, path: &str) -> Result<&Arc<Node>, Code> {
        self.node(if path.is_empty() { "/" } else { path }).ok_or(Code::NoNode)
    }

    /// The node at `path`, if the client may read it.
    pub fn readable(&self, path: &str, ids: Ids<'_>) -> Result<&Arc<Node>, Code> {
        let node = self.asked(path)?;
        acl::check(&node.acl, perms::READ, ids)?;
        Ok(node)
    }

    /// The stat of a node. This needs no permission.
    pub fn exists(&self, path: &str) -> Result<Stat, Code> {
        if path.contains('\0') {
            return Err(Code::BadArguments);
        }
        self.asked(path).map(|node| node.stat())
    }

    /// The node's ACL. Only clients that may change it see password hashes.
    pub fn acl(&self, path: &str, ids: Ids<'_>) -> Result<(Vec<Entry>, Stat), Code> {
        let node = self.asked(path)?;
        acl::check(&node.acl, perms::READ | perms::ADMIN, ids)?;
        let shown = match acl::allows(&node.acl, perms::ADMIN, ids) {
            true => node.acl.to_vec(),
            false => acl::redacted(&node.acl),
        };
        Ok((shown, node.stat()))
    }

    /// The number of nodes below this one.
    pub fn count(&self, path: &str, ids: Ids<'_>) -> Result<usize, Code> {
        self.readable(path, ids)?;
        Ok(self.count_below(if path.is_empty() { "/" } else { path }))
    }

    /// The ephemeral nodes of a session whose paths begin with `prefix`.
    pub fn ephemerals(&self, session: i64, prefix: Option<&str>) -> Vec<Arc<str>> {
        let prefix = prefix.filter(|prefix| !matches!(prefix.trim(), "" | "/")).unwrap_or_default();
        let Some(session) = self.session(session) else { return Vec::new() };
        session.ephemerals.iter().filter(|path| path.starts_with(prefix)).cloned().collect()
    }
}
