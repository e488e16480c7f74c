//! A node of the tree.

use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdSet;

use super::acl::Acl;
use crate::wire::stat::Stat;

/// A node: its content, and the data for its [`Stat`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Its data. ZooKeeper distinguishes null from empty data.
    pub data: Option<Bytes>,
    /// Its ACL.
    pub acl: Acl,
    /// The zxid at which it was created.
    pub czxid: i64,
    /// The zxid of the last change of its data.
    pub mzxid: i64,
    /// The zxid at which a child was last created or deleted.
    pub pzxid: i64,
    /// When it was created, in milliseconds since 1970.
    pub ctime: i64,
    /// When its data was last changed, in milliseconds since 1970.
    pub mtime: i64,
    /// Number of changes of its data.
    pub version: i32,
    /// Number of children ever created. It gives the numbers of sequential nodes.
    pub creates: i32,
    /// Number of changes of its ACL.
    pub aversion: i32,
    /// The session of an ephemeral node; 0 for other nodes.
    pub owner: i64,
    /// Whether it is a container: it is deleted when its last child is gone.
    pub container: bool,
    /// Names of its children.
    pub children: OrdSet<Arc<str>>,
}

impl Node {
    /// A new node.
    pub fn new(data: Option<Bytes>, acl: Acl, zxid: i64, time: i64) -> Self {
        Node {
            data,
            acl,
            czxid: zxid,
            mzxid: zxid,
            pzxid: zxid,
            ctime: time,
            mtime: time,
            version: 0,
            creates: 0,
            aversion: 0,
            owner: 0,
            container: false,
            children: OrdSet::new(),
        }
    }

    /// Its stat, for clients.
    pub fn stat(&self) -> Stat {
        Stat {
            czxid: self.czxid,
            mzxid: self.mzxid,
            ctime: self.ctime,
            mtime: self.mtime,
            version: self.version,
            // The number of created and deleted children. Deleted = created − existing.
            cversion: self.creates.wrapping_mul(2).wrapping_sub(self.children.len() as i32),
            aversion: self.aversion,
            ephemeral_owner: self.owner,
            data_length: self.data.as_ref().map_or(0, |data| data.len() as i32),
            num_children: self.children.len() as i32,
            pzxid: self.pzxid,
        }
    }

    /// Length of its data in bytes.
    pub fn data_bytes(&self) -> usize {
        self.data.as_ref().map_or(0, Bytes::len)
    }

    /// Whether it is a container that is to be deleted.
    pub fn is_spent(&self) -> bool {
        self.container && self.creates > 0 && self.children.is_empty()
    }
}
