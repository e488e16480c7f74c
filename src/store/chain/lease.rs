//! The lease of a node, and the promises that it gives to others.
//!
//! A node answers strong reads only while every other member has promised to take no part in a later epoch. The node
//! counts from when it *asked*, by its own clock; the others count from when they *answered*, by theirs, and a tenth
//! longer. So the lease ends first, if no clock runs a tenth faster than another.

use std::collections::BTreeMap;

use super::config::{Config, NodeId};

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Lease {
    length_ns: u64,
    /// When this node sent the newest ping that each member has answered in this epoch.
    answered: BTreeMap<NodeId, u64>,
    /// The end of the promise to each node, in this epoch.
    promised: BTreeMap<NodeId, u64>,
    /// The same for earlier epochs, for nodes that may still be there.
    earlier: BTreeMap<NodeId, u64>,
    /// The end of all promises that an earlier process of this node may have given.
    quiet_until: u64,
}

impl Lease {
    /// No lease. `length_ns` is the same on all nodes.
    pub fn new(length_ns: u64) -> Self {
        let (answered, promised, earlier) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Lease { length_ns, answered, promised, earlier, quiet_until: 0 }
    }

    /// How long a promise lasts, ns.
    fn promise_ns(&self) -> u64 {
        self.length_ns + self.length_ns / 10
    }

    /// An earlier process of this node may have given promises until `started_at`.
    pub(crate) fn promised_before(&mut self, started_at: u64) {
        self.quiet_until = started_at + self.promise_ns();
    }

    /// A new epoch begins. The promises stay.
    pub(crate) fn on_epoch(&mut self) {
        self.answered.clear();
        for (node, end) in std::mem::take(&mut self.promised) {
            let earlier = self.earlier.entry(node).or_default();
            *earlier = end.max(*earlier);
        }
    }

    /// A node has spoken in the present epoch: its lease of an earlier one is over.
    pub(crate) fn has_followed(&mut self, node: NodeId) {
        self.earlier.remove(&node);
    }

    /// This node promises another one to stay in the present epoch.
    pub(crate) fn promise(&mut self, now: u64, node: NodeId) {
        self.promised.insert(node, now + self.promise_ns());
    }

    /// Another node has promised it, in answer to what this one sent at `sent_at`.
    pub(crate) fn on_promise(&mut self, node: NodeId, sent_at: u64) {
        let answered = self.answered.entry(node).or_default();
        *answered = sent_at.max(*answered);
    }

    /// Whether another node has promised it in this epoch.
    pub(crate) fn has_answered(&self, node: NodeId) -> bool {
        self.answered.contains_key(&node)
    }

    /// When this node was last in touch with all others, ns; `None`: not in this epoch.
    pub(crate) fn in_touch_at(&self, config: &Config, me: NodeId, now: u64) -> Option<u64> {
        config.others(me).try_fold(now, |oldest, node| Some(oldest.min(*self.answered.get(&node)?)))
    }

    /// Whether this node has the lease. A volume that starts from a disk takes all its records for committed. So it
    /// must not be read while others may still have the lease of an earlier chain.
    pub fn is_valid(&self, config: &Config, me: NodeId, now: u64) -> bool {
        now >= self.quiet_until && self.in_touch_at(config, me, now).is_some_and(|since| now < since + self.length_ns)
    }

    /// Whether no promise of an earlier epoch keeps this node from taking part in the present one.
    pub(crate) fn is_free(&mut self, now: u64) -> bool {
        self.earlier.retain(|_, end| *end > now);
        self.earlier.is_empty() && now >= self.quiet_until
    }

    /// The members that have not answered for longer than a lease.
    pub fn silent(&self, config: &Config, me: NodeId, since: u64, now: u64) -> Vec<NodeId> {
        let is_silent = |node: &NodeId| now > self.answered.get(node).copied().unwrap_or(since) + self.length_ns;
        config.others(me).filter(is_silent).collect()
    }
}
