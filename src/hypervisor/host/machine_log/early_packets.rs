//! The machine log's part in [early packets](crate::net::early): it flushes their entries soon, and has the dependencies
//! on those of its neighbours resolved.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lockstep_machine::log::entry::{Body, Entry, LogPosition};
use lockstep_os::task;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::resolver::{Resolver, writer_of};
use super::{HostLog, MachineLogError, News};
use crate::net::early::{Early, Recipient};

/// The entries of early packets go to the nodes after this time, if nobody has asked for them. Until they are durable,
/// the loss of both replicas makes their recipient an orphan.
const FLUSH_PAUSE: Duration = Duration::from_millis(100);
/// No more packets leave early while one is not durable after this time.
const LATE: Duration = Duration::from_secs(1);

/// What a replica waits for, in its status.
pub(super) const NEIGHBOURS_LOG: &str = "the log of a neighbour, whose packets it has got";

/// What a [`HostLog`] keeps for that.
pub(super) struct Neighbours {
    resolver: Resolver,
    /// The resolver's run, and at most one decision for a recovery.
    tasks: JoinSet<News>,
    /// The number after that of the last entry.
    pub appended: u64,
    /// The same when this host has last handed the machine over.
    pub handed_over: u64,
    /// Since when early packets have entries that the nodes were not sent.
    pub unsent_since: Option<Instant>,
    /// The end of the oldest batch with early packets that may not be durable, and its time.
    oldest: Option<(u64, Instant)>,
}

impl Neighbours {
    pub fn start(resolver: Resolver, early: Arc<Early>) -> Self {
        let (mut tasks, running) = (JoinSet::new(), resolver.clone().run(early));
        tasks.spawn(task::any(async {
            let LogPosition { writer, entry } = running.await;
            tracing::debug!(log = writer.log, generation = writer.generation, entry, "a dependency is lost");
            News::Failed(MachineLogError::Orphan)
        }));
        Neighbours { resolver, tasks, appended: 0, handed_over: 0, unsent_since: None, oldest: None }
    }

    pub fn is_flush_due(&self) -> bool {
        self.unsent_since.is_some_and(|since| since.elapsed() >= FLUSH_PAUSE)
    }

    /// Whether a recovery waits for [`News::Decided`].
    pub fn is_deciding(&self) -> bool {
        self.tasks.len() > 1
    }

    /// Cancelling the wait loses nothing.
    pub async fn news(&mut self) -> News {
        match self.tasks.join_next().await {
            Some(news) => news.expect("the resolver does not panic"),
            None => std::future::pending().await,
        }
    }
}

impl HostLog {
    /// The batch that was just appended has early packets.
    pub(in crate::host) fn note_early_packets(&mut self) {
        let (durable, now) = (self.durable(), Instant::now());
        let Neighbours { appended, unsent_since, oldest, .. } = &mut self.neighbours;
        if self.unsent_bytes > 0 {
            unsent_since.get_or_insert(now);
        }
        oldest.take_if(|(end, _)| *end <= durable);
        oldest.get_or_insert((*appended, now));
    }

    /// This host is to replay these entries, from number `first` on.
    pub(in crate::host) fn note_dependencies(&self, first: u64, entries: &[Entry]) {
        for (number, entry) in (first..).zip(entries) {
            if let Body::Dependency(position) = entry.body {
                self.early.change_dependencies(|dependencies| dependencies.add(number, position));
            }
        }
    }

    /// Whether the guest depends on nothing that could be lost.
    pub(in crate::host) fn is_resolved(&self) -> bool {
        self.early.progress().resolved_below == u64::MAX
    }

    /// The outputs of the entries below this number have left the primary, which tells that only when they are safe.
    pub(in crate::host) fn on_left(&self, below: u64) {
        // A primary does not know exactly where its dependencies were logged.
        if below >= self.neighbours.handed_over {
            self.early.change_dependencies(|dependencies| dependencies.resolve_below(below));
        }
    }

    /// Whether early packets have waited too long for the nodes.
    pub(in crate::host) fn is_late(&self) -> bool {
        self.neighbours.oldest.is_some_and(|(end, since)| self.durable() < end && since.elapsed() >= LATE)
    }

    /// What all outputs wait for, if a neighbour's log has held them for long.
    pub(in crate::host) fn outputs_wait_for(&self) -> Option<String> {
        let since = (*self.neighbours.resolver.deciding_since.borrow())?;
        (since.elapsed() >= LATE && !self.is_resolved()).then(|| NEIGHBOURS_LOG.into())
    }

    /// How the VM takes early packets, if this host writes its log.
    pub(in crate::host) fn recipient(&self) -> Option<Recipient> {
        let (log, state) = (self.log.as_ref()?, self.state.as_ref()?.borrow());
        let nodes = state.configuration.replicas.fingerprint();
        state.configuration.next.is_none().then(|| Recipient {
            writer: writer_of(log),
            nodes,
            timeout: self.neighbours.resolver.timeout,
        })
    }

    /// Tells the resolver whether a full disk may be what holds a neighbour's entries.
    pub(super) fn note_room(&self) {
        let Some(state) = self.state.as_ref().map(watch::Receiver::borrow) else { return };
        let has_room = |node| state.nodes.iter().any(|known| known.node == node && !known.is_full).then_some(0);
        let is_full = state.configuration.durable(has_room).is_none();
        self.neighbours.resolver.is_full.store(is_full, Relaxed);
    }

    /// Finds the fate of a dependency in the recovered log. [`News::Decided`] comes before the recovery's next news.
    pub(in crate::host) fn decide(&mut self, position: LogPosition) {
        let resolver = self.neighbours.resolver.clone();
        self.neighbours
            .tasks
            .spawn(task::any(async move { News::Decided(position.writer, resolver.decide(position, || true).await) }));
    }
}
