//! Limits the memory that all clients' connections use together. If it is exceeded, the connection that uses the most
//! is closed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Notify;

use crate::watch::Watcher;

/// The most bytes that all connections may use together.
const MAX_HELD: usize = 256 << 20;
/// Memory is counted in units of this size. Most connections use less than one.
pub(super) const UNIT: usize = 32 << 10;

#[derive(Debug)]
struct Holder {
    bytes: usize,
    has_to_go: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Book {
    total: usize,
    holders: BTreeMap<Watcher, Holder>,
}

/// The memory that all clients' connections use.
#[derive(Debug, Default)]
pub struct Memory(Mutex<Book>);

impl Memory {
    /// The share of a new connection.
    pub fn share(&self, connection: Watcher) -> Share<'_> {
        Share { memory: self, connection, bytes: 0, has_to_go: Arc::default() }
    }

    fn note(&self, connection: Watcher, bytes: usize, has_to_go: &Arc<Notify>) {
        let mut book = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let before = match bytes {
            0 => book.holders.remove(&connection),
            _ => book.holders.insert(connection, Holder { bytes, has_to_go: has_to_go.clone() }),
        };
        book.total = book.total + bytes - before.map_or(0, |holder| holder.bytes);
        while book.total > MAX_HELD {
            let largest = book.holders.iter().max_by_key(|(_, holder)| holder.bytes).map(|(connection, _)| *connection);
            let Some(holder) = largest.and_then(|largest| book.holders.remove(&largest)) else { return };
            book.total -= holder.bytes;
            holder.has_to_go.notify_one();
        }
    }
}

/// The memory that one connection uses. Dropping it frees the share.
pub struct Share<'a> {
    memory: &'a Memory,
    connection: Watcher,
    bytes: usize,
    has_to_go: Arc<Notify>,
}

impl Share<'_> {
    /// Sets the number of bytes that the connection uses.
    pub fn note(&mut self, bytes: usize) {
        let bytes = bytes / UNIT * UNIT;
        if bytes != self.bytes {
            self.bytes = bytes;
            self.memory.note(self.connection, bytes, &self.has_to_go);
        }
    }

    /// Waits until this connection must be closed. Cancelling the wait loses nothing.
    pub(crate) async fn has_to_go(&self) {
        self.has_to_go.notified().await;
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.note(0);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn whoever_holds_the_most_has_to_go() {
        let memory = Memory::default();
        let [mut one, mut most, mut other] = [1, 2, 3].map(|connection| memory.share(connection));
        one.note(MAX_HELD / 4);
        most.note(MAX_HELD / 2);
        other.note(MAX_HELD / 4);
        let goes =
            async |share: &Share<'_>| tokio::time::timeout(Duration::from_secs(1), share.has_to_go()).await.is_ok();
        assert!(!goes(&most).await, "there was room for all of it");
        other.note(MAX_HELD / 4 + UNIT);
        assert!(goes(&most).await && !goes(&one).await && !goes(&other).await);
        drop((one, most, other));
        assert_eq!(memory.0.lock().unwrap().total, 0);
    }
}
