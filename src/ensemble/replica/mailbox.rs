//! Passes results and events from the state machine to a connection's task.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Notify;

use crate::tree::acl::{self, Id};
use crate::tree::batch::Applied;
use crate::watch::{EventKind, Watcher};

/// A message to a connection. Messages are in the order in which the state changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// The connection's oldest unanswered proposal was carried out.
    Applied {
        /// The zxid at that time.
        zxid: i64,
        /// The result.
        applied: Applied,
    },
    /// A node that the connection watches has changed.
    Event(EventKind, Arc<str>),
    /// The connection is to be closed after all earlier messages were sent.
    Close(CloseReason),
}

/// Why this member closes a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The session has ended.
    SessionOver,
    /// Another connection has taken over the session.
    SessionMoved,
    /// This member has lost the majority, or does not know the results of the connection's requests.
    NotServing,
    /// The client does not read fast enough.
    TooSlow,
}

/// The most messages that may wait for a connection. Requests cannot exceed this, but events can.
const MAX_ITEMS: usize = 100_000;

/// A connection's mailbox.
#[derive(Debug)]
pub struct Mailbox {
    watcher: Watcher,
    items: Mutex<Vec<Item>>,
    wake: Notify,
    /// Whether the client has sent something since the last check.
    heard: AtomicBool,
    ids: Mutex<(Vec<Id>, Arc<[u8]>)>,
}

impl Mailbox {
    /// The mailbox of the connection `watcher`, whose client has the identities `ids`.
    pub fn new(watcher: Watcher, ids: Vec<Id>) -> Arc<Self> {
        let encoded = acl::encode(&ids).into();
        Arc::new(Mailbox {
            watcher,
            items: Mutex::default(),
            wake: Notify::new(),
            heard: AtomicBool::new(true),
            ids: Mutex::new((ids, encoded)),
        })
    }

    /// The connection's number.
    pub fn watcher(&self) -> Watcher {
        self.watcher
    }

    /// Adds a message. The connection reads it after [`wake`](Self::wake).
    pub fn put(&self, item: Item) {
        let mut items = self.items.lock().unwrap_or_else(PoisonError::into_inner);
        if items.len() < MAX_ITEMS {
            items.push(item);
        } else if items.len() == MAX_ITEMS {
            items.push(Item::Close(CloseReason::TooSlow));
        }
    }

    /// Wakes the connection's task.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Adds a message and wakes the connection's task.
    pub fn send(&self, item: Item) {
        self.put(item);
        self.wake();
    }

    /// Takes all messages.
    pub fn take(&self) -> Vec<Item> {
        std::mem::take(&mut *self.items.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Bytes that the mailbox uses.
    pub fn held(&self) -> usize {
        self.items.lock().unwrap_or_else(PoisonError::into_inner).capacity() * size_of::<Item>()
    }

    /// Waits until there may be messages. Cancelling the wait loses nothing.
    pub(crate) async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Records that the client has sent something.
    pub(crate) fn note_heard(&self) {
        self.heard.store(true, Relaxed);
    }

    /// Whether the client has sent something since the last call.
    pub(crate) fn was_heard(&self) -> bool {
        self.heard.swap(false, Relaxed)
    }

    /// Adds an identity that the client has proved.
    pub(crate) fn add_id(&self, id: Id) {
        let mut ids = self.ids.lock().unwrap_or_else(PoisonError::into_inner);
        if !ids.0.contains(&id) {
            ids.0.push(id);
            ids.1 = acl::encode(&ids.0).into();
        }
    }

    /// The client's identities.
    pub fn ids(&self) -> Vec<Id> {
        self.ids.lock().unwrap_or_else(PoisonError::into_inner).0.clone()
    }

    /// The client's identities, encoded for proposals.
    pub(crate) fn encoded_ids(&self) -> Arc<[u8]> {
        self.ids.lock().unwrap_or_else(PoisonError::into_inner).1.clone()
    }
}
