//! Changes the chain at the arbiter when nodes or links fail or return. Any number of managers may work at the same
//! time, with old knowledge: the arbiter's compare-and-set lets one change of each epoch win, and every change that a
//! manager proposes is safe, however old the reports are that it rests on. Only a start from several disks has a further
//! condition: `Proposal::equal_copies`.
//!
//! A manager removes nobody for not being heard by itself. Only members say which links are broken, and the chain keeps
//! the largest set of them that reach each other. A node is added when it and all members hear each other.
//!
//! A member whose disk is full is removed if another one has room to spare, and a slow one if two copies remain.
//!
//! | module | what it does |
//! | --- | --- |
//! | `reports` | keeps the reports of the nodes, and finds the sets that reach each other |
//! | `histories` | compares the copies, in case a disk has gone back in time |
//! | `culprits` | chooses the member that leaves for being slow |
//! | `backoff` | delays a node that drops out again and again |
//! | `reason` | says why a chain changes |

mod backoff;
mod culprits;
mod histories;
mod reason;
mod reports;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::config::{Config, Member, NodeId};
use super::copy_slots::CopyNeed;
use super::lineage::{Choice, Doubt, Lineage};
use super::node::{Standing, Status};
use super::slowness::Culprit;
use super::storage::Version;
use backoff::Backoff;
use culprits::Culprits;
use histories::Histories;
pub use histories::Verdict;
pub use reason::Reason;
use reports::Reports;

/// The usual patience of a manager, ns: three leases. All its times are parts of it.
pub const PATIENCE_NS: u64 = 3_000_000_000;

/// A change of a chain. The register must be set to it only if it still holds the chain that it was made for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposal {
    /// The next chain.
    pub config: Config,
    /// Why.
    pub reason: Reason,
}

impl Proposal {
    /// The nodes that start the volume together, because they have reported equal copies. A node may lose records when
    /// it restarts, so the register must be set only if no new process of them has registered since its report.
    pub fn equal_copies(&self) -> Vec<NodeId> {
        let is_joint = matches!(self.reason, Reason::Recovered(_)) && self.config.members.len() > 1;
        self.config.members.iter().filter(|_| is_joint).map(|member| member.node).collect()
    }
}

/// What a manager knows of one volume.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Manager {
    /// The node that it runs on.
    me: Option<NodeId>,
    /// The nodes that shall keep the volume.
    nodes: Vec<NodeId>,
    /// See [`PATIENCE_NS`].
    patience_ns: u64,
    reports: Reports,
    /// `None` until a lineage, a mark or a choice is known.
    histories: Option<Histories>,
    backoffs: BTreeMap<NodeId, Backoff>,
    culprits: Culprits,
    /// The epoch in which a link between members is broken, or none serves, and since when this manager knows it, ns.
    broken: Option<(u64, u64)>,
    /// See [`Manager::set_spare_room`].
    spare_room: BTreeSet<NodeId>,
    /// The member that should leave because it is full, and since when this manager knows it, ns.
    full: Option<(Member, u64)>,
    /// The last call of [`Manager::decide`], ns.
    decided_at: u64,
    /// See [`Manager::set_starved`].
    is_starved: bool,
    /// See [`Manager::set_copy_slot`].
    has_copy_slot: bool,
}

impl Manager {
    /// A manager that runs on no node, for a volume that these nodes shall keep.
    pub fn new(now: u64, nodes: Vec<NodeId>, patience_ns: u64) -> Self {
        let (reports, backoffs, spare_room) = Default::default();
        Manager {
            me: None,
            nodes,
            patience_ns,
            reports,
            histories: None,
            backoffs,
            culprits: Culprits::default(),
            broken: None,
            spare_room,
            full: None,
            decided_at: now,
            is_starved: false,
            has_copy_slot: true,
        }
    }

    /// The manager of node `me`.
    pub fn on_node(me: NodeId, now: u64, nodes: Vec<NodeId>, patience_ns: u64) -> Self {
        Manager { me: Some(me), ..Self::new(now, nodes, patience_ns) }
    }

    /// Other nodes shall keep the volume now. Whoever takes one away also takes it out of the chain.
    pub fn set_nodes(&mut self, nodes: &[NodeId]) {
        nodes.clone_into(&mut self.nodes);
    }

    /// Says which nodes have clearly more room than a full one. Only such a member goes on without the full ones.
    /// Otherwise, disks of the same size would drop out one after another, and leave a single copy that is full too.
    pub fn set_spare_room(&mut self, nodes: &BTreeSet<NodeId>) {
        self.spare_room.clone_from(nodes);
    }

    /// Says what the nodes have found slow, and whether the volume's writer runs on the host of this manager.
    pub fn set_culprits(&mut self, culprits: Vec<Culprit>, has_writer: bool) {
        (self.culprits.all, self.culprits.has_writer) = (culprits, has_writer);
    }

    /// Says whether this manager's node has just stalled. It then blames no new member for reports that it has not read.
    pub fn set_starved(&mut self, is_starved: bool) {
        self.is_starved = is_starved;
    }

    /// Says whether this manager's node may begin the copy that it [needs](Self::copy_need).
    pub fn set_copy_slot(&mut self, has_slot: bool) {
        self.has_copy_slot = has_slot;
    }

    /// The copy that this manager's node makes, or would begin at once if it had a slot.
    pub fn copy_need(&self, now: u64, config: &Config) -> Option<CopyNeed> {
        let me = self.me?;
        let source = config.members.iter().find(|member| member.complete && self.serves(now, config, member));
        let is_needed = match config.member(me) {
            Some(member) => !member.complete && config.copies() > 0,
            None => source.is_some() && config.copies() == config.members.len() && self.is_fit_to_join(now, config, me),
        };
        let last_number = |node| self.reports.of(node).map_or(0, |status| status.last.number);
        let missing_records = source.map_or(0, |source| last_number(source.node).saturating_sub(last_number(me)));
        is_needed.then_some(CopyNeed { copies: config.copies(), missing_records })
    }

    /// A client has had to wait for the volume.
    pub fn on_wait(&mut self, now: u64) {
        self.culprits.used_at = Some(now);
    }

    /// A node has reported its status, and perhaps the history of its copy.
    pub fn on_report(&mut self, now: u64, node: NodeId, status: Status, lineage: Option<Lineage>) {
        if lineage.is_some() || self.histories.is_some() {
            self.histories.get_or_insert_default().on_report(node, &status, lineage);
        }
        self.reports.on_direct(now, node, status);
    }

    /// Whether the report of this manager's node needs its lineage: some copy may have to be compared.
    pub fn needs_lineage(&self, config: &Config, status: &Status) -> bool {
        !matches!(status.standing, Standing::Complete { .. })
            || self.nodes.iter().any(|node| config.member(*node).is_none())
    }

    /// The arbiter holds this [mark](crate::marks). It must have been read just before a volume starts from a disk.
    pub fn set_mark(&mut self, mark: Version) {
        self.histories.get_or_insert_default().mark = mark;
    }

    /// This manager's node has left the chain because its disk is an earlier image. The arbiter holds this mark.
    pub fn on_gone_back(&mut self, now: u64, mark: Version) {
        let histories = self.histories.get_or_insert_default();
        (histories.mark, histories.gone_back_at) = (mark, Some(now));
    }

    /// An operator has made this choice.
    pub fn set_choice(&mut self, choice: &Choice) {
        self.histories.get_or_insert_default().choice.clone_from(choice);
    }

    /// What becomes of the copy of this manager's node. `None`: it is a member, or its lineage is not known.
    pub fn verdict(&self, config: &Config) -> Option<Verdict> {
        let (me, histories) = (self.me.filter(|me| config.member(*me).is_none())?, self.histories.as_ref()?);
        Some(histories.judge(config, me, histories.of(me)?))
    }

    /// Why the copy of this manager's node waits for an operator.
    pub fn doubt(&self, now: u64, config: &Config) -> Option<Doubt> {
        if let Some(Verdict::Keep(doubt)) = self.verdict(config) {
            return Some(doubt);
        }
        let (me, required) = (self.me?, self.required());
        let is_silent = |member: &Member| !member.complete || self.recent(now, member.node).is_none();
        let gone_back_at = self.histories.as_ref().and_then(|histories| histories.gone_back_at);
        if gone_back_at.is_some_and(|at| now >= at + self.patience_ns) && config.members.iter().all(is_silent) {
            return Some(Doubt::Outdated(required.number.saturating_sub(self.reports.of(me)?.last.number)));
        }
        let is_old = |member: &Member| self.recent(now, member.node).is_none_or(|status| status.last < required);
        let is_stuck = config.members.iter().filter(|member| member.complete).all(is_old)
            && !config.members.iter().any(|member| self.serves(now, config, member))
            && config.member(me).is_some_and(|member| member.complete || config.head() == Some(me));
        let last = self.reports.of(me)?.last;
        // A new disk is no old copy.
        (is_stuck && last < required && (last > Version::ZERO || config.copies() > 0))
            .then(|| Doubt::Outdated(required.number.saturating_sub(last.number).max(1)))
    }

    fn lineage_of(&self, node: NodeId) -> Option<&Lineage> {
        self.histories.as_ref()?.of(node)
    }

    fn required(&self) -> Version {
        self.histories.as_ref().map_or(Version::ZERO, Histories::required)
    }

    /// Another node has passed on the report of this one.
    pub fn on_relayed(&mut self, now: u64, node: NodeId, status: Status) {
        // It may be older than what has come directly.
        if !self.reports.is_direct(self.fresh_since(now), node) {
            self.reports.on_relayed(now, node, status);
        }
    }

    /// To whom the report that has just come from `node` itself is passed on: to those that may not have got it.
    pub fn relays(&self, config: &Config, node: NodeId) -> Vec<NodeId> {
        let others = self.nodes.iter().copied().filter(|other| *other != node && Some(*other) != self.me);
        others.filter(|other| config.member(*other).is_none() || !self.reports.are_linked(node, *other)).collect()
    }

    /// Makes the report to all managers from the status of this manager's own node. The pings of a node show only which
    /// members are silent, so this adds the links to and from nodes outside of the chain.
    /// `lineage` is the history of that node's copy. It joins no chain that would overwrite confirmed records.
    pub fn report(&mut self, now: u64, config: &Config, mut status: Status, lineage: Option<Lineage>) -> Status {
        let Some(me) = self.me else { return status };
        let is_outside = |node| config.member(node).is_none();
        let heard_since = now.saturating_sub(self.patience_ns / 3);
        // A node that has joined without a link is missed at once, before it can have a complete member removed.
        let is_new = |node| config.member(node).is_none_or(|member| !member.complete && !self.is_starved);
        let watched = self.nodes.iter().filter(|node| **node != me && (is_outside(me) || is_new(**node)));
        status.silent.extend(watched.filter(|node| !self.reports.is_direct(heard_since, **node)));
        status.silent.sort_unstable();
        status.silent.dedup();
        if self.reports.of(me).is_some_and(|before| before.last != status.last) {
            self.culprits.used_at = Some(now);
        }
        self.on_report(now, me, status.clone(), lineage);
        if let Some(histories) = self.histories.as_mut().filter(|_| !is_outside(me)) {
            histories.gone_back_at = None;
        }
        self.follow_members(now, config);
        if is_outside(me) && !self.may_join(now, config, me) {
            // Other managers cannot judge its copy, and old ones add every node that knows the present epoch.
            status.epoch = 0;
        }
        status
    }

    /// The next chain, if `config`, which the arbiter's register holds, should change. The register must be set to it
    /// only if it still holds `config`.
    pub fn propose(&mut self, now: u64, config: &Config) -> Option<Config> {
        self.decide(now, config).map(|proposal| proposal.config)
    }

    /// The same, with the reason.
    pub fn decide(&mut self, now: u64, config: &Config) -> Option<Proposal> {
        self.follow_members(now, config);
        let (members, reason) = self.next_members(now, config)?;
        let epoch = members.iter().map(|member| member.since).fold(config.epoch + 1, u64::max);
        // A source that knows later epochs may have grown in one of them.
        let source = members.first().and_then(|head| self.lineage_of(head.node)).filter(|_| epoch > config.epoch + 1);
        let blocks = source.map_or(0, |lineage| lineage.blocks).max(config.blocks);
        Some(Proposal { config: Config { epoch, members, blocks }, reason })
    }

    fn next_members(&mut self, now: u64, config: &Config) -> Option<(Vec<Member>, Reason)> {
        let (since, mut members) = (config.epoch + 1, config.members.clone());
        let silent = self.silent_pairs(now, config);
        let is_served = members.iter().any(|member| member.complete && self.serves(now, config, member));
        let source = if is_served { None } else { self.source(now, config) };
        let broken_ns = self.time_broken(now, config, if is_served { !silent.is_empty() } else { source.is_some() });
        let full = self.full_member(now, config);
        // Nobody is removed unless a member is known to serve. Otherwise nodes that restart one after another would
        // leave the volume to the last one, which may not come back.
        if !is_served {
            let node = source.filter(|_| broken_ns >= self.recovery_delay_ns(now, config))?;
            // The other copies leave the chain, so a source that has just died again would take the volume with it.
            let last = self.fresh(now, node)?.last;
            if last < self.required() {
                return None;
            }
            // Its disk knows later epochs if the arbiters have gone back in time.
            let since = match members.is_empty() {
                true => since,
                false => since.max(self.lineage_of(node).map_or(last.epoch, |lineage| lineage.epoch) + 1),
            };
            // Without the newest copy's lineage, nothing shows that the others have all that was confirmed.
            let nodes = self.lineage_of(node).and_then(|_| self.equal_copies(now, config)).unwrap_or(vec![node]);
            let reason = if members.is_empty() { Reason::Created(node) } else { Reason::Recovered(nodes[0]) };
            return Some((nodes.into_iter().map(|node| Member { node, since, complete: true }).collect(), reason));
        }
        if let Some(reason) = members.iter().find_map(|member| self.must_leave(config, member)) {
            members.retain(|member| self.must_leave(config, member).is_none());
            return Some((members, reason));
        }
        if !silent.is_empty() {
            let (kept, size) = self.largest_set(now, config, &silent)?;
            let is_due = broken_ns >= self.delay_ns(now, config, &kept, size);
            members.retain(|member| kept.contains(&member.node));
            return is_due.then_some((members, Reason::Silent(silent)));
        }
        if let Some(full) = full {
            members.retain(|member| *member != full);
            return Some((members, Reason::Full(full.node)));
        }
        if let Some(slow) = self.culprits.leaver(now, self.me, config) {
            members.retain(|member| member.node != slow);
            let is_well =
                |it: &Member| self.serves(now, config, it) && self.reports.of(it.node).is_some_and(|it| !it.is_full);
            if members.iter().all(is_well) {
                let pairs = members.iter().map(|member| (member.node, slow)).collect();
                return Some((members, Reason::Silent(pairs)));
            }
            members.clone_from(&config.members);
        }
        if let Some(member) = members.iter_mut().find(|member| !member.complete) {
            member.complete = self.reports.of(member.node)?.standing == Standing::Complete { since: member.since };
            let Member { node, complete, .. } = *member;
            return complete.then_some((members, Reason::Copied(node)));
        }
        // A member leaves it to the nodes outside, which know their own links best.
        if self.me.is_some_and(|me| config.member(me).is_some()) {
            return None;
        }
        let mut candidates = self.nodes.iter().copied();
        let node = candidates.find(|node| config.member(*node).is_none() && self.may_join(now, config, *node))?;
        members.push(Member { node, since, complete: false });
        Some((members, Reason::Joins(node)))
    }

    /// Reports from this moment on show the present. It is less than a lease ago, so the report of a node that has died
    /// is stale when the others say that it is silent.
    fn fresh_since(&self, now: u64) -> u64 {
        now.saturating_sub(self.patience_ns / 4)
    }

    fn fresh(&self, now: u64, node: NodeId) -> Option<&Status> {
        self.reports.since(self.fresh_since(now), node)
    }

    /// Whether the process that has this membership is known to run.
    fn serves(&self, now: u64, config: &Config, member: &Member) -> bool {
        self.fresh(now, member.node)
            .is_some_and(|status| status.epoch == config.epoch && status.standing.since() == Some(member.since))
    }

    /// Whether it is known to have ended.
    fn has_restarted(&self, config: &Config, member: &Member) -> bool {
        self.reports
            .of(member.node)
            .is_some_and(|status| status.epoch == config.epoch && status.standing.since() != Some(member.since))
    }

    /// Why a member cannot stay, whatever its links are.
    fn must_leave(&self, config: &Config, member: &Member) -> Option<Reason> {
        if self.has_restarted(config, member) {
            return Some(Reason::Restarted(member.node));
        }
        // A disk without room for the copy would stop the writes.
        (!member.complete && self.reports.of(member.node)?.is_full).then_some(Reason::Full(member.node))
    }

    /// A member that has been full for a while, beside one that has room to spare. The writes pause meanwhile, so the
    /// others have stored as much as this one by then, and a checkpoint may have freed space.
    fn full_member(&mut self, now: u64, config: &Config) -> Option<Member> {
        let mut serving = config.members.iter().filter(|member| member.complete && self.serves(now, config, member));
        let is_full = |member: &Member| self.reports.of(member.node).is_some_and(|status| status.is_full);
        let can_go_on = serving.clone().any(|member| !is_full(member) && self.spare_room.contains(&member.node));
        let full = serving.find(|member| can_go_on && is_full(member)).copied();
        self.full = full.map(|full| self.full.filter(|(before, _)| *before == full).unwrap_or((full, now)));
        self.full.filter(|(_, since)| now >= since + self.patience_ns / 2).map(|(full, _)| full)
    }

    /// Notes which nodes have joined the chain, and which have dropped out.
    fn follow_members(&mut self, now: u64, config: &Config) {
        for node in &self.nodes {
            let serves = config.member(*node).map(|member| self.serves(now, config, &member));
            let backoff = self.backoffs.entry(*node).or_default();
            match serves {
                Some(true) => backoff.on_member(now),
                Some(false) => {}
                None => backoff.on_outside(now, self.patience_ns),
            }
        }
    }

    fn may_join(&self, now: u64, config: &Config, node: NodeId) -> bool {
        self.is_fit_to_join(now, config, node) && (self.me != Some(node) || self.has_copy_slot)
    }

    fn is_fit_to_join(&self, now: u64, config: &Config, node: NodeId) -> bool {
        // A node must know the present epoch, so that it does not take an old membership for the new one. A full disk
        // would stop the writes, and so would a broken link.
        self.fresh(now, node).is_some_and(|status| status.epoch == config.epoch && !status.is_full)
            && config.members.iter().all(|member| self.reports.are_linked(node, member.node))
            && !self.culprits.bars(config, node)
            && self.backoffs.get(&node).is_none_or(|backoff| backoff.is_over(now))
            && (self.me != Some(node) || self.verdict(config).is_none_or(|verdict| verdict == Verdict::Joins))
    }

    /// The members that serve, each with a member that does not answer it.
    fn silent_pairs(&self, now: u64, config: &Config) -> Vec<(NodeId, NodeId)> {
        let serving = config.members.iter().filter(|member| self.serves(now, config, member));
        let pairs = serving.flat_map(|member| config.others(member.node).map(move |other| (member.node, other)));
        pairs.filter(|(node, other)| self.reports.misses(*node, *other)).collect()
    }

    /// For how long a link has been broken in this epoch, ns. Time in which this process was stopped does not count.
    fn time_broken(&mut self, now: u64, config: &Config, is_broken: bool) -> u64 {
        let was_stopped = now > std::mem::replace(&mut self.decided_at, now) + self.patience_ns / 2;
        let before = self.broken.filter(|(epoch, _)| *epoch == config.epoch && !was_stopped);
        self.broken = is_broken.then(|| before.unwrap_or((config.epoch, now)));
        self.broken.map_or(0, |(_, since)| now - since)
    }

    /// The members to keep, and how many nodes the chain has when those that reach them have joined. It is the set
    /// with the most copies; of several, the one that can grow most, then the one that is missed least, then the one
    /// nearest to the head.
    fn largest_set(&self, now: u64, config: &Config, silent: &[(NodeId, NodeId)]) -> Option<(Vec<NodeId>, usize)> {
        let serving = config.members.iter().filter(|member| self.serves(now, config, member));
        let serving: Vec<NodeId> = serving.map(|member| member.node).collect();
        let with_size = |kept: Vec<NodeId>| {
            let could_join = |node: &NodeId| {
                config.member(*node).is_none()
                    && self.fresh(now, *node).is_some_and(|status| !status.is_full)
                    && kept.iter().all(|member| self.reports.are_linked(*node, *member))
            };
            let outside: Vec<NodeId> = self.nodes.iter().copied().filter(could_join).collect();
            let size = kept.len() + self.reports.cliques(&outside).iter().map(Vec::len).max().unwrap_or(0);
            (kept, size)
        };
        let copies = |kept: &[NodeId]| {
            config.members.iter().filter(|member| member.complete && kept.contains(&member.node)).count()
        };
        let sets = self.reports.cliques(&serving).into_iter().filter(|kept| copies(kept) > 0);
        sets.map(with_size).max_by_key(|(kept, size)| {
            let missed = silent.iter().filter(|(_, other)| kept.contains(other)).count();
            let places: Vec<bool> = serving.iter().map(|node| kept.contains(node)).collect();
            (copies(kept), *size, Reverse(missed), places)
        })
    }

    /// How long a link must be broken before this manager keeps only these members, ns.
    fn delay_ns(&self, now: u64, config: &Config, kept: &[NodeId], size: usize) -> u64 {
        let mut dropped = config.members.iter().filter(|member| !kept.contains(&member.node));
        if dropped.clone().all(|member| !member.complete) {
            return 0;
        }
        // A node that is cut off cannot tell this from the death of all others. The fewer nodes a manager would keep,
        // the longer it waits, so that one who knows a larger set is first.
        let rank = self.nodes.len().saturating_sub(size + 1) as u64;
        // Links that fail together are reported one after another. Only a node that all miss may be dead.
        let lives = |member: &Member| {
            self.serves(now, config, member) || kept.iter().any(|node| !self.reports.misses(*node, member.node))
        };
        let settling = if dropped.any(lives) { self.patience_ns / 6 } else { 0 };
        // A node that still copies may have a lossy link, and only miss the reports of the member that it would remove.
        let is_new = self.me.and_then(|me| config.member(me)).is_some_and(|member| !member.complete);
        (rank + u64::from(is_new)) * self.patience_ns / 2 + settling
    }

    /// How long the volume must have had a source before it starts from that disk, ns.
    fn recovery_delay_ns(&self, now: u64, config: &Config) -> u64 {
        if !self.misses_a_copy(now, config) {
            return 0;
        }
        // A silent member may only be cut off, and have writes that were not flushed. If it reaches the arbiter, it
        // must be first: this is longer than any `delay_ns`, and the time that it takes to miss the others.
        let for_members = (self.nodes.len() as u64 + 1) * self.patience_ns / 2;
        // If all have restarted, the larger side of a partition is first.
        let silent = self.nodes.iter().filter(|node| self.recent(now, **node).is_none()).count();
        for_members + silent.saturating_sub(1) as u64 * self.patience_ns
    }

    fn misses_a_copy(&self, now: u64, config: &Config) -> bool {
        config.members.iter().any(|member| member.complete && self.recent(now, member.node).is_none())
    }

    /// A report that shows which disk the node has. It may have been replaced since an older one.
    fn recent(&self, now: u64, node: NodeId) -> Option<&Status> {
        self.reports.since(now.saturating_sub(self.patience_ns), node)
    }

    /// The node whose disk the volume starts from: a new volume, or one whose complete members have all restarted or
    /// are silent. Each of them has every change that was flushed, so one is enough. The one with the newest record has
    /// the most.
    fn source(&self, now: u64, config: &Config) -> Option<NodeId> {
        let Some(head) = config.members.first() else {
            return self.nodes.iter().copied().find(|node| self.fresh(now, *node).is_some());
        };
        let last = |member: &Member| {
            let status = self.recent(now, member.node)?;
            self.has_restarted(config, member).then_some((member.node, status.last))
        };
        if !head.complete {
            // See `Config::without_disk`. A new disk has got no record since, so one with records is the lost one.
            return last(head).filter(|(_, last)| *last > Version::ZERO).map(|(node, _)| node);
        }
        let copies = config.members.iter().filter(|member| member.complete && self.recent(now, member.node).is_some());
        let lasts: Option<Vec<_>> = copies.map(last).collect();
        let (source, last) = lasts?.into_iter().max_by_key(|(_, last)| *last)?;
        // If only other nodes have records, this disk is a new or an old one, and the volume would start empty. A
        // silent one may have them too. This manager's own node would have left the chain if its disk were new.
        let is_own = self.me == Some(source);
        // Another node may keep a volume's first records through a power failure in which the source loses them.
        let is_excused = |node| match self.lineage_of(node) {
            Some(lineage) => lineage.is_unconfirmed(),
            None => is_own && config.member(node).is_some_and(|member| !member.complete),
        };
        let others_have_records =
            self.reports.all().any(|(node, status)| status.last > Version::ZERO && !is_excused(node));
        let is_unproven = !is_own && self.misses_a_copy(now, config);
        if last == Version::ZERO && (others_have_records || is_unproven) { None } else { Some(source) }
    }

    /// The most restarted members that have the same records, if those are two or more. They start the volume together,
    /// so that it does not depend on one host until the others have compared all blocks. A newer copy is ahead only by
    /// what was not flushed.
    fn equal_copies(&self, now: u64, config: &Config) -> Option<Vec<NodeId>> {
        let usable = |member: &Member| {
            let (status, lineage) = (self.fresh(now, member.node)?, self.lineage_of(member.node)?);
            let is_current = self.reports.is_direct(self.fresh_since(now), member.node) && lineage.last == status.last;
            let is_whole = member.complete && lineage.is_whole && lineage.last >= self.required();
            (is_current && is_whole && !status.is_full && self.has_restarted(config, member))
                .then_some((member.node, lineage))
        };
        let copies = Vec::from_iter(config.members.iter().filter_map(usable));
        let equal_to = |one: &Lineage| Vec::from_iter(copies.iter().filter(|it| it.1 == one).map(|(node, _)| *node));
        let groups = copies.iter().map(|(_, lineage)| (equal_to(lineage), lineage.last));
        groups.max_by_key(|(nodes, last)| (nodes.len(), *last)).map(|(nodes, _)| nodes).filter(|nodes| nodes.len() > 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::clients::Clients;
    use crate::chain::lineage::Note;

    fn status(epoch: u64, number: u64) -> Status {
        let (standing, last) = (Standing::Outside, Version { epoch: 2, number });
        Status { epoch, standing, last, committed: Version::ZERO, generation: 0, is_full: false, silent: Vec::new() }
    }

    #[test]
    fn a_volume_does_not_start_from_a_new_disk_while_others_have_data() {
        let config = Config::parse(7, "1@2").unwrap();
        let mut manager = Manager::new(0, vec![1, 2], 10);
        manager.on_report(0, 1, status(7, 5), None);
        manager.on_report(0, 2, status(7, 4), None);
        assert_eq!(manager.propose(0, &config), Some(Config::parse(8, "1@8").unwrap()));
        manager.on_report(0, 1, Status { last: Version::ZERO, ..status(7, 0) }, None);
        assert_eq!(manager.propose(0, &config), None);
    }

    #[test]
    fn a_volume_starts_again_if_only_an_incomplete_copy_has_kept_its_first_records() {
        let config = Config::parse(2, "1@1 2@2?").unwrap();
        let mut manager = Manager::on_node(1, 0, vec![1, 2], 10);
        manager.on_report(0, 1, Status { last: Version::ZERO, ..status(2, 0) }, None);
        manager.on_report(0, 2, status(2, 4), None);
        assert_eq!(manager.propose(0, &config), Some(Config::parse(3, "1@3").unwrap()));
    }

    #[test]
    fn an_empty_copy_does_not_start_its_volume_while_a_node_outside_has_records() {
        let config = Config::parse(7, "1@1").unwrap();
        let mut manager = Manager::on_node(1, 0, vec![1, 2], 10);
        manager.on_report(0, 1, Status { last: Version::ZERO, ..status(7, 0) }, None);
        manager.on_report(0, 2, status(7, 4), None);
        assert_eq!(manager.propose(0, &config), None);
    }

    #[test]
    fn an_empty_copy_starts_its_volume_if_the_records_of_a_node_outside_were_never_confirmed() {
        let starts = [false, true].map(|is_confirmed| {
            let (config, mut clients) = (Config::parse(7, "1@1").unwrap(), Clients::default());
            let first = Note::Branch(1).record(Version::ZERO, 2, 0);
            let confirmation = is_confirmed.then(|| Note::Confirmed(first.version).record(first.version, 2, 0));
            [first].iter().chain(&confirmation).for_each(|record| clients.on_record(record));
            let mut manager = Manager::on_node(1, 0, vec![1, 2], 10);
            manager.on_report(0, 1, Status { last: Version::ZERO, ..status(7, 0) }, None);
            manager.on_report(0, 2, status(7, 4), Some(Lineage::of(&clients, status(7, 4).last, (2, 2), 8)));
            manager.propose(0, &config).is_some()
        });
        assert_eq!(starts, [true, false]);
    }

    #[test]
    fn a_volume_starts_with_the_epoch_and_the_size_that_the_arbiters_have_forgotten() {
        let (mut manager, last) = (Manager::on_node(1, 0, vec![1], 10), Version { epoch: 9, number: 5 });
        manager.on_report(
            0,
            1,
            Status { last, ..status(7, 0) },
            Some(Lineage::of(&Clients::default(), last, (1, 2), 8)),
        );
        let expected = Config { blocks: 8, ..Config::parse(10, "1@10").unwrap() };
        assert_eq!(manager.propose(0, &Config::parse(7, "1@2").unwrap()), Some(expected));
    }

    #[test]
    fn a_node_without_room_for_the_copy_does_not_stop_the_writes() {
        let mut manager = Manager::new(0, vec![1, 2], 10);
        let config = Config::parse(7, "1@2").unwrap();
        let complete = Standing::Complete { since: 2 };
        manager.on_report(0, 1, Status { standing: complete, ..status(7, 5) }, None);
        manager.on_report(0, 2, Status { is_full: true, ..status(7, 0) }, None);
        assert_eq!(manager.propose(0, &config), None);
        manager.on_report(0, 2, status(7, 0), None);
        let copying = Config::parse(8, "1@2 2@8?").unwrap();
        assert_eq!(manager.propose(0, &config), Some(copying.clone()));
        manager.on_report(0, 1, Status { standing: complete, ..status(8, 5) }, None);
        let standing = Standing::Copying { since: 8, kept: Version::ZERO, next: 1, newest: Version::ZERO };
        manager.on_report(0, 2, Status { standing, is_full: true, ..status(8, 0) }, None);
        assert_eq!(manager.propose(0, &copying), Some(Config::parse(9, "1@2").unwrap()));
    }

    #[test]
    fn a_volume_starts_only_from_disks_that_are_there() {
        let config = Config::parse(7, "1@2 2@2").unwrap();
        let mut manager = Manager::new(0, vec![1, 2], 10);
        manager.on_report(0, 1, status(7, 5), None);
        manager.on_report(20, 2, status(7, 4), None);
        assert_eq!(manager.propose(20, &config), None);
        manager.on_report(20, 1, status(7, 3), None);
        assert_eq!(manager.propose(20, &config), Some(Config::parse(8, "2@8").unwrap()));
    }

    #[test]
    fn nodes_that_restart_together_wait_for_the_last_one_for_a_while() {
        let config = Config::parse(7, "1@2 2@2 3@2").unwrap();
        let mut manager = Manager::on_node(1, 0, vec![1, 2, 3], 12);
        let proposed = (0..100).find_map(|now| {
            manager.on_report(now, 1, status(7, 4), None);
            manager.on_report(now, 2, status(7, 5), None);
            Some((now, manager.propose(now, &config)?))
        });
        assert_eq!(proposed, Some((24, Config::parse(8, "2@8").unwrap())));
    }

    #[test]
    fn a_copy_without_records_starts_a_volume_alone_only_by_its_own_manager() {
        let config = Config::parse(7, "1@2 2@2").unwrap();
        let starts = [1, 3].map(|me| {
            let mut manager = Manager::on_node(me, 0, vec![1, 2, 3], 12);
            (0..100).any(|now| {
                manager.on_report(now, 1, Status { last: Version::ZERO, ..status(7, 0) }, None);
                manager.propose(now, &config).is_some()
            })
        });
        assert_eq!(starts, [true, false]);
    }

    #[test]
    fn a_volume_is_not_left_to_a_node_that_has_died_again_during_the_wait() {
        let config = Config::parse(7, "1@2 2@2 3@2").unwrap();
        let mut manager = Manager::on_node(1, 0, vec![1, 2, 3], 12);
        let proposed = (0..100).find_map(|now| {
            manager.on_report(now, 1, status(7, 4), None);
            manager.on_report(now.min(18), 2, status(7, 5), None);
            manager.propose(now, &config)
        });
        assert_eq!(proposed, Some(Config::parse(8, "1@8").unwrap()));
    }

    #[test]
    fn a_volume_whose_last_disk_is_lost_starts_only_if_that_disk_returns() {
        let config = Config::parse(7, "1@2").unwrap().without_disk(1).unwrap();
        assert_eq!(config, Config::parse(8, "1@2?").unwrap());
        let mut manager = Manager::on_node(1, 0, vec![1, 2], 12);
        manager.on_report(0, 1, Status { last: Version::ZERO, ..status(8, 0) }, None);
        assert_eq!(manager.propose(0, &config), None);
        manager.on_report(0, 1, status(8, 5), None);
        assert_eq!(manager.propose(0, &config), Some(Config::parse(9, "1@9").unwrap()));
    }
}
