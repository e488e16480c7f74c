//! The manager of release 0.2, unchanged. While a cluster is upgraded, it works beside the present one.

use std::collections::BTreeMap;

use lockstep_store::chain::config::{Config, Member, NodeId};
use lockstep_store::chain::node::{Standing, Status};
use lockstep_store::chain::storage::Version;

/// What a manager knows of one volume.
pub struct ReleasedManager {
    /// The nodes that shall keep the volume.
    nodes: Vec<NodeId>,
    /// Silence after which a node is removed, ns. It is longer than a lease.
    patience_ns: u64,
    started_at: u64,
    reports: BTreeMap<NodeId, (u64, Status)>,
    /// The node that copies the volume, as of the last call of `propose`.
    copying: Option<NodeId>,
    /// Nodes that were removed before they had copied the volume, and until when they are not added again.
    barred: BTreeMap<NodeId, u64>,
}

impl ReleasedManager {
    /// A manager for a volume that these nodes shall keep.
    pub fn new(now: u64, nodes: Vec<NodeId>, patience_ns: u64) -> Self {
        ReleasedManager {
            nodes,
            patience_ns,
            started_at: now,
            reports: BTreeMap::new(),
            copying: None,
            barred: BTreeMap::new(),
        }
    }

    /// A node has reported.
    pub fn on_status(&mut self, now: u64, node: NodeId, status: Status) {
        self.reports.insert(node, (now, status));
    }

    /// The next chain, if `config`, which the arbiter's register holds, should change. The register must be set to it
    /// only if it still holds `config`.
    pub fn propose(&mut self, now: u64, config: &Config) -> Option<Config> {
        // A node that cannot reach all others would delay the writes each time that it is added.
        if let Some(node) = self.copying
            && config.member(node).is_none()
        {
            self.barred.insert(node, now + 10 * self.patience_ns);
        }
        self.copying = config.members.iter().find(|member| !member.complete).map(|member| member.node);
        let next = |members: Vec<Member>| Some(Config { epoch: config.epoch + 1, members, blocks: config.blocks });
        let complete = || config.members.iter().filter(|member| member.complete);
        let gone: Vec<NodeId> = self.gone(now, config);
        if complete().any(|member| !gone.contains(&member.node)) {
            if !gone.is_empty() {
                return next(config.members.iter().copied().filter(|member| !gone.contains(&member.node)).collect());
            }
        } else {
            let source = self.source(now, config)?;
            return next(vec![Member { node: source, since: config.epoch + 1, complete: true }]);
        }
        match config.members.iter().position(|member| !member.complete) {
            Some(index) => {
                let (_, status) = self.reports.get(&config.members[index].node)?;
                let mut members = config.members.clone();
                members[index].complete = true;
                let is_ready = status.standing == Standing::Complete { since: members[index].since };
                if is_ready { next(members) } else { None }
            }
            None => {
                // A node must know the present epoch, so that it does not take an old membership for the new one.
                let may_join = |node: &&NodeId| {
                    config.member(**node).is_none()
                        && self.barred.get(*node).is_none_or(|end| now >= *end)
                        && self.is_heard(now, **node)
                        && self.reports.get(*node).is_some_and(|(_, status)| {
                            // A full disk would stop the writes.
                            status.epoch == config.epoch && !status.is_full
                        })
                };
                let node = *self.nodes.iter().find(may_join)?;
                let mut members = config.members.clone();
                members.push(Member { node, since: config.epoch + 1, complete: false });
                next(members)
            }
        }
    }

    fn is_heard(&self, now: u64, node: NodeId) -> bool {
        now <= self.reports.get(&node).map_or(self.started_at, |(at, _)| *at) + self.patience_ns
    }

    /// Whether the process that has this membership is known to have ended.
    fn has_restarted(&self, config: &Config, member: &Member) -> bool {
        self.reports
            .get(&member.node)
            .is_some_and(|(_, status)| status.epoch == config.epoch && status.standing.since() != Some(member.since))
    }

    /// The members that should be removed.
    fn gone(&self, now: u64, config: &Config) -> Vec<NodeId> {
        // A disk without room for the copy would stop the writes.
        let has_no_room = |member: &Member| {
            !member.complete && self.reports.get(&member.node).is_some_and(|(_, status)| status.is_full)
        };
        let is_gone = |member: &&Member| {
            !self.is_heard(now, member.node) || self.has_restarted(config, member) || has_no_room(member)
        };
        let gone: Vec<NodeId> = config.members.iter().filter(is_gone).map(|member| member.node).collect();
        if !gone.is_empty() {
            return gone;
        }
        // All report, but some do not reach each other: the one that most others miss goes, of several the last.
        let misses = |node: NodeId| {
            let reports = config.members.iter().filter_map(|member| self.reports.get(&member.node));
            reports.filter(|(_, status)| status.epoch == config.epoch && status.silent.contains(&node)).count()
        };
        let worst = config.members.iter().max_by_key(|member| misses(member.node));
        worst.filter(|member| misses(member.node) > 0).map(|member| member.node).into_iter().collect()
    }

    /// The node whose disk the volume starts from: a new volume, or one whose nodes have all restarted. Each of them
    /// has every change that was flushed. The one with the newest record has the most.
    fn source(&self, now: u64, config: &Config) -> Option<NodeId> {
        if config.members.is_empty() {
            return self.nodes.iter().copied().find(|node| self.reports.contains_key(node));
        }
        let complete = config.members.iter().filter(|member| member.complete);
        // A disk may have been replaced since an old report.
        let is_ready = |member: &Member| self.is_heard(now, member.node) && self.has_restarted(config, member);
        if !complete.clone().all(is_ready) {
            return None;
        }
        let source = complete.map(|member| member.node).max_by_key(|node| self.reports[node].1.last)?;
        // Every client begins with a change that is flushed. If only other nodes have records, this disk is a new one,
        // and the volume would start empty.
        let has_records = |(_, status): &(u64, Status)| status.last > Version::ZERO;
        let is_new = !has_records(&self.reports[&source]) && self.reports.values().any(has_records);
        if is_new { None } else { Some(source) }
    }
}
