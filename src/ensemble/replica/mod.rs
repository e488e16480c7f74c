//! The ensemble's state on this member, and the connections that wait for it. The consensus applies entries to it, and
//! connections read it and propose changes.
//!
//! Locks are taken in the order of the fields. A connection holds the state's read lock while it answers. So its
//! answers and events are consistent: events of later changes reach its mailbox later.

pub mod mailbox;
mod observer;
pub mod pending;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use tokio::sync::Notify;

use self::mailbox::{CloseReason, Item, Mailbox};
use self::pending::{Pending, Waiter};
use crate::disk::Health;
use crate::log::proposal::Proposal;
use crate::log::store::Identity;
use crate::raft::{LogId, Membership};
use crate::tree::Tree;
use crate::watch::{Watcher, Watches};

/// The state as applied on this member.
#[derive(Debug, Default)]
pub struct State {
    /// Nodes and sessions.
    pub tree: Tree,
    /// The last entry that was applied.
    pub applied: Option<LogId>,
    /// The members.
    pub membership: Membership,
}

/// The connections of this member.
#[derive(Debug, Default)]
struct Connections {
    open: BTreeMap<Watcher, Arc<Mailbox>>,
    /// The connection of each session that is attached to this member.
    sessions: BTreeMap<i64, Arc<Mailbox>>,
    /// Sessions to report to the leader although their connections are closed.
    heard: BTreeSet<i64>,
}

/// The state, the connections and the watches of this member.
pub struct Replica {
    /// The identity of this member.
    pub me: Identity,
    state: RwLock<State>,
    pending: Mutex<Pending>,
    connections: Mutex<Connections>,
    watches: Mutex<Watches>,
    /// Signals that there are new proposals.
    proposed: Notify,
    next_watcher: AtomicU64,
    /// The disk that the state waits for.
    pub(crate) disk: Arc<Health>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Replica {
    /// Starts with the given state.
    pub fn new(me: Identity, state: State) -> Arc<Self> {
        Self::on(Arc::default(), me, state)
    }

    /// The same for a state that waits for this disk.
    pub(crate) fn on(disk: Arc<Health>, me: Identity, state: State) -> Arc<Self> {
        Arc::new(Replica {
            disk,
            me,
            state: RwLock::new(state),
            pending: Mutex::new(Pending::new(me)),
            connections: Mutex::default(),
            watches: Mutex::default(),
            proposed: Notify::new(),
            next_watcher: AtomicU64::new(1),
        })
    }

    /// The state. While the guard is held, no entries are applied.
    pub fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// The watches. To lock the state too, lock it first.
    pub(crate) fn watches(&self) -> MutexGuard<'_, Watches> {
        lock(&self.watches)
    }

    /// Proposals that were not carried out yet.
    pub fn pending(&self) -> MutexGuard<'_, Pending> {
        lock(&self.pending)
    }

    /// Proposes a change.
    pub fn propose(&self, proposal: &Proposal<'_>, waiter: Waiter) {
        lock(&self.pending).push(proposal, waiter);
        self.proposed.notify_one();
    }

    /// Waits for a new proposal. Cancelling the wait loses nothing.
    pub(crate) async fn proposed(&self) {
        self.proposed.notified().await;
    }

    /// Returns a number for a new connection.
    pub(crate) fn number_connection(&self) -> Watcher {
        self.next_watcher.fetch_add(1, Relaxed)
    }

    /// Registers a connection.
    pub fn connect(&self, mailbox: &Arc<Mailbox>) {
        lock(&self.connections).open.insert(mailbox.watcher(), mailbox.clone());
    }

    /// Unregisters a connection and removes its watches.
    pub fn disconnect(&self, mailbox: &Arc<Mailbox>) {
        let mut connections = lock(&self.connections);
        connections.open.remove(&mailbox.watcher());
        let lost = connections.sessions.extract_if(.., |_, other| Arc::ptr_eq(other, mailbox));
        let lost: Vec<i64> = lost.map(|(session, _)| session).collect();
        // A client may be alive although each of its connections breaks at once.
        if mailbox.was_heard() {
            connections.heard.extend(lost);
        }
        drop(connections);
        self.watches().forget(mailbox.watcher());
    }

    /// The zxid of the last change that was applied here.
    pub fn zxid(&self) -> i64 {
        self.state().tree.zxid()
    }

    /// Addresses and sessions of the clients that have a session.
    pub fn clients(&self) -> Vec<(String, i64)> {
        let connections = lock(&self.connections);
        let clients = connections.sessions.iter();
        clients
            .map(|(session, mailbox)| (mailbox.ids().first().map_or("?".into(), |id| id.id.clone()), *session))
            .collect()
    }

    /// The number of connections.
    pub fn connection_count(&self) -> usize {
        lock(&self.connections).open.len()
    }

    /// Sessions whose clients have sent something since the last call.
    pub(crate) fn heard_sessions(&self) -> BTreeSet<i64> {
        let mut connections = lock(&self.connections);
        let mut heard = std::mem::take(&mut connections.heard);
        heard.extend(
            connections.sessions.iter().filter(|(_, mailbox)| mailbox.was_heard()).map(|(session, _)| *session),
        );
        heard
    }

    /// Puts back sessions that could not be reported to the leader.
    pub(crate) fn put_back_sessions(&self, heard: &[i64]) {
        lock(&self.connections).heard.extend(heard);
    }

    /// Closes all connections, so that the clients try other members.
    pub(crate) fn close_all(&self, reason: CloseReason) {
        for mailbox in lock(&self.connections).open.values() {
            mailbox.send(Item::Close(reason));
        }
    }
}
