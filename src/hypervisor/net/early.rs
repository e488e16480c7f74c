//! What the threads of one VM share about [early packets](lockstep_replication::dependencies).
//!
//! ```text
//!  sender                                             recipient
//!  vCPU: recipient_of ─► gate ─► router ── packets and a stamp ──► Inbound ─► vCPU logs the dependency
//!  writer: take_request ◄──────────────────────────────── flush ── Inbound ◄─ writer: ask_neighbours
//!  writer: set_durable ──► Outbound ─────────────────── durable ─► Inbound ─► the outputs may leave
//! ```
//!
//! Whatever these messages leave open goes to the machine log's resolver, as a *doubt*.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bincode::{Decode, Encode};
use lockstep_machine::log::entry::{LogPosition, WriterId};
use lockstep_replication::dependencies::Dependencies;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

/// A sender that lives reports a position as durable well within this time.
const REPORT_TIME: Duration = Duration::from_millis(500);

/// A VM that takes early packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Recipient {
    /// The writer of its log.
    pub writer: WriterId,
    /// The fingerprint of that log's nodes. A sender needs the same ones, so that it is not without storage alone.
    pub nodes: u64,
    /// The time-out of its pair. It gives a sender only a little longer to fail over.
    pub timeout: Duration,
}

/// Goes with early packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Stamp {
    /// Their entry, or a later one.
    pub position: LogPosition,
    /// Only this writer may take them: they may answer packets that its successor has never sent.
    pub recipient: WriterId,
}

/// How far the VM's own log is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Progress {
    /// `None`: this host does not write it.
    writer: Option<WriterId>,
    durable: u64,
    /// See [`Dependencies::resolved_below`].
    pub resolved_below: u64,
}

impl Default for Progress {
    fn default() -> Self {
        Progress { writer: None, durable: 0, resolved_below: u64::MAX }
    }
}

impl Progress {
    fn is_durable(&self, position: LogPosition) -> bool {
        self.writer == Some(position.writer) && position.entry < self.durable
    }

    /// Whether packets with this stamp need it no more.
    pub fn is_safe(&self, stamp: &Stamp) -> bool {
        self.is_durable(stamp.position) && stamp.position.entry < self.resolved_below
    }
}

#[derive(Default)]
struct State {
    /// This VM, while it may send early packets.
    sender: Option<Recipient>,
    neighbours: BTreeMap<Ipv4Addr, Recipient>,
    dependencies: Dependencies,
    /// Those that the vCPU has yet to log.
    unlogged: Vec<LogPosition>,
    /// No entry that the vCPU logs from now on has a lower number.
    next_entry: u64,
    /// A neighbour waits for the entries below this number.
    requested: u64,
}

/// See the module.
#[derive(Default)]
pub struct Early {
    state: Mutex<State>,
    progress: watch::Sender<Progress>,
    /// Changes when outputs wait for the dependencies.
    asked: watch::Sender<()>,
    for_writer: Notify,
    has_dependencies: Notify,
    has_doubts: Notify,
}

impl Early {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn progress(&self) -> Progress {
        *self.progress.borrow()
    }

    pub(crate) fn watch_progress(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    /// Waits until the entries below this number depend on nothing that could be lost.
    pub(crate) async fn until_resolved(&self, entries: u64) {
        _ = self.watch_progress().wait_for(|progress| progress.resolved_below >= entries).await;
    }

    /// Changes the dependencies, and wakes whoever waits for that.
    pub(crate) fn change_dependencies(&self, change: impl FnOnce(&mut Dependencies)) {
        let mut state = self.state();
        change(&mut state.dependencies);
        let (before, now) = (self.progress().resolved_below, state.dependencies.resolved_below());
        self.progress.send_if_modified(|progress| std::mem::replace(&mut progress.resolved_below, now) != now);
        if self.progress().writer.is_some() && before != now {
            if before < now { &self.for_writer } else { &self.has_dependencies }.notify_one();
        }
    }

    /// Forgets a machine that this host has lost.
    pub(crate) fn reset(&self) {
        self.set_writer(None);
        self.change_dependencies(|dependencies| *dependencies = Dependencies::default());
    }

    /// This host writes the log from the given entry on, or does not any more.
    pub(crate) fn set_writer(&self, writer: Option<(WriterId, u64)>) {
        let (writer, next_entry) = writer.unzip();
        let mut state = self.state();
        (state.sender, state.next_entry, state.requested) = (None, next_entry.unwrap_or(0), 0);
        self.progress.send_modify(|progress| (progress.writer, progress.durable) = (writer, 0));
        // No tunnel owes a report for those that it has met as a backup.
        self.has_dependencies.notify_one();
        self.doubt();
    }

    /// Sets whether the guest's next packets may leave early.
    pub(crate) fn set_sender(&self, sender: Option<Recipient>) {
        self.state().sender = sender;
    }

    /// The writer has got the entries below this number.
    pub(crate) fn set_appended(&self, entries: u64) {
        self.state().next_entry = entries;
    }

    /// The entries below this number are durable.
    pub(crate) fn set_durable(&self, entries: u64) {
        self.progress.send_if_modified(|progress| std::mem::replace(&mut progress.durable, entries) != entries);
    }

    /// Outputs wait, so the senders are to flush what they depend on.
    pub(crate) fn ask_neighbours(&self) {
        if self.progress().resolved_below != u64::MAX {
            self.asked.send_replace(());
        }
    }

    /// Waits until more is resolved, or a neighbour waits. Returns the entries that neighbours have asked for. Cancelling
    /// the wait loses nothing.
    pub(crate) async fn next_request(&self) -> u64 {
        self.for_writer.notified().await;
        self.state().requested
    }

    /// A neighbour waits until this position is durable.
    pub(super) fn request(&self, position: LogPosition) {
        if self.progress().writer == Some(position.writer) {
            let mut state = self.state();
            state.requested = state.requested.max(position.entry.saturating_add(1));
            self.for_writer.notify_one();
        }
    }

    /// A sender may be gone, so that its reports will not come.
    pub(super) fn doubt(&self) {
        if self.progress().resolved_below != u64::MAX {
            self.has_doubts.notify_one();
        }
    }

    /// Waits for positions that no report has resolved in time, while this host writes the log.
    pub(crate) async fn next_doubts(&self) -> Vec<LogPosition> {
        loop {
            let newest = || Vec::from_iter(self.state().dependencies.newest());
            let mut open = newest();
            if open.is_empty() || self.progress().writer.is_none() {
                self.has_dependencies.notified().await;
                continue;
            }
            if timeout(REPORT_TIME, self.has_doubts.notified()).await.is_ok() {
                open = newest();
            }
            open.retain(|position| self.awaits(*position));
            if !open.is_empty() {
                return open;
            }
        }
    }

    /// See [`Dependencies::awaits`]. A backup awaits nothing.
    pub(crate) fn awaits(&self, position: LogPosition) -> bool {
        self.progress().writer.is_some() && self.state().dependencies.awaits(position)
    }

    /// Sets what the live host of a neighbour has announced.
    pub(super) fn set_neighbour(&self, address: Ipv4Addr, recipient: Option<Recipient>) {
        let neighbours = &mut self.state().neighbours;
        _ = match recipient {
            Some(recipient) => neighbours.insert(address, recipient),
            None => neighbours.remove(&address),
        };
    }

    /// vCPU thread: the writer to which the next packets may go early, if all of them are for the address `to`.
    pub(super) fn recipient_of(&self, to: impl FnOnce() -> Option<Ipv4Addr>) -> Option<WriterId> {
        let state = self.state();
        let (sender, recipient) = (state.sender?, state.neighbours.get(&to()?)?);
        // A guest may send to its own address.
        let is_other = sender.writer.log != recipient.writer.log;
        let suits = is_other && sender.nodes == recipient.nodes && sender.timeout <= recipient.timeout;
        Some(recipient.writer).filter(|writer| suits && state.dependencies.allows_early_packet(*writer))
    }

    /// The stamp for early packets of this entry.
    pub(super) fn stamp(&self, entry: u64, recipient: WriterId) -> Option<Stamp> {
        Some(Stamp { position: LogPosition { writer: self.progress().writer?, entry }, recipient })
    }

    /// Takes the dependencies that must be logged before the next packets.
    pub(super) fn take_unlogged(&self) -> Vec<LogPosition> {
        std::mem::take(&mut self.state().unlogged)
    }

    fn depend_on(&self, position: LogPosition) {
        let since = {
            let mut state = self.state();
            match state.unlogged.iter_mut().find(|known| known.writer == position.writer) {
                Some(known) => known.entry = known.entry.max(position.entry),
                None => state.unlogged.push(position),
            }
            state.next_entry
        };
        self.change_dependencies(|dependencies| dependencies.add(since, position));
    }
}

/// The sender's end of one tunnel. It owes a report for each stamp.
#[derive(Default)]
pub(super) struct Outbound {
    /// The oldest position without a report, and the newest entry.
    owed: Option<(LogPosition, u64)>,
}

impl Outbound {
    pub fn on_sent(&mut self, Stamp { position, .. }: Stamp) {
        let earlier = self.owed.filter(|(oldest, _)| oldest.writer == position.writer);
        self.owed =
            Some(earlier.map_or((position, position.entry), |(oldest, newest)| (oldest, newest.max(position.entry))));
    }

    /// Waits for the next report: the newest durable position. Cancelling the wait loses nothing.
    pub async fn next_report(&mut self, early: &Early) -> LogPosition {
        let Some((oldest, newest)) = self.owed else { return std::future::pending().await };
        let mut progress = early.watch_progress();
        let durable = progress.wait_for(|progress| progress.is_durable(oldest)).await.expect("`early` sends").durable;
        self.owed = (durable <= newest).then_some((LogPosition { entry: durable, ..oldest }, newest));
        LogPosition { entry: durable - 1, ..oldest }
    }
}

/// The recipient's end of one tunnel.
pub(super) struct Inbound {
    early: Arc<Early>,
    /// The newest stamp that was admitted.
    newest: Mutex<Option<Stamp>>,
}

impl Inbound {
    pub fn new(early: Arc<Early>) -> Self {
        Inbound { early, newest: Mutex::default() }
    }

    fn newest(&self) -> MutexGuard<'_, Option<Stamp>> {
        self.newest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the guest may get packets with this stamp. It depends on them from now on.
    pub fn admit(&self, stamp: Stamp) -> bool {
        let is_recipient = self.early.progress().writer == Some(stamp.recipient);
        if is_recipient && self.newest().replace(stamp) != Some(stamp) {
            self.early.depend_on(stamp.position);
        }
        is_recipient
    }

    /// The sender has reported that this position is durable.
    pub fn on_report(&self, LogPosition { writer, entry }: LogPosition) {
        self.early.change_dependencies(|dependencies| dependencies.keep(writer, entry.saturating_add(1)));
    }

    /// For [`next_request`](Self::next_request).
    pub fn requests(&self) -> watch::Receiver<()> {
        self.early.asked.subscribe()
    }

    /// Waits until the sender is to flush a position. Cancelling the wait loses nothing.
    pub async fn next_request(&self, requests: &mut watch::Receiver<()>) -> LogPosition {
        loop {
            _ = requests.changed().await;
            if let Some(position) = self.awaited() {
                return position;
            }
        }
    }

    fn awaited(&self) -> Option<LogPosition> {
        self.newest().map(|stamp| stamp.position).filter(|position| self.early.awaits(*position))
    }
}

impl Drop for Inbound {
    fn drop(&mut self) {
        if self.awaited().is_some() {
            self.early.doubt();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 128, 1);

    fn vm(log: u64) -> (Arc<Early>, Recipient) {
        let (early, writer) = (Arc::new(Early::default()), WriterId { log, generation: 1 });
        early.set_writer(Some((writer, 10)));
        let recipient = Recipient { writer, nodes: 7, timeout: Duration::from_secs(1) };
        early.set_sender(Some(recipient));
        (early, recipient)
    }

    #[test]
    fn packets_go_early_only_to_a_vm_on_the_same_nodes_and_pass_no_dependency_on() {
        let [(web, _), (cache, _), (_, db)] = [1, 2, 3].map(vm);
        let recipient = |announced| {
            web.set_neighbour(ADDRESS, announced);
            web.recipient_of(|| Some(ADDRESS))
        };
        let (apart, impatient) = (Recipient { nodes: 8, ..db }, Recipient { timeout: Duration::ZERO, ..db });
        assert_eq!([None, Some(apart), Some(impatient), Some(db)].map(recipient), [None, None, None, Some(db.writer)]);
        let (inbound, stamp) = (Inbound::new(web.clone()), cache.stamp(4, web.progress().writer.unwrap()).unwrap());
        assert!(inbound.admit(stamp));
        assert_eq!((recipient(Some(db)), web.progress().resolved_below), (None, 10));
        inbound.on_report(stamp.position);
        assert_eq!((recipient(Some(db)), web.take_unlogged()), (Some(db.writer), vec![stamp.position]));
    }

    #[test]
    fn packets_for_an_earlier_writer_are_refused() {
        let [(web, _), (db, earlier)] = [1, 2].map(vm);
        db.set_writer(Some((WriterId { generation: 2, ..earlier.writer }, 5)));
        assert!(!Inbound::new(db.clone()).admit(web.stamp(4, earlier.writer).unwrap()));
        assert_eq!(db.take_unlogged(), []);
    }

    #[tokio::test]
    async fn a_sender_that_keeps_sending_reports_each_flush() {
        let ([(web, _), (_, db)], mut outbound) = ([1, 2].map(vm), Outbound::default());
        [11, 15].into_iter().for_each(|entry| outbound.on_sent(web.stamp(entry, db.writer).unwrap()));
        for durable in [13, 16] {
            web.set_durable(durable);
            assert_eq!(outbound.next_report(&web).await.entry, durable - 1);
        }
        assert!(outbound.owed.is_none());
    }
}
