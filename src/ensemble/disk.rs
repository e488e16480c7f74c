//! Tells whether this member's disk makes progress.
//!
//! A write that fails for the disk's sake is repeated until it succeeds. So to the consensus, a full or failing disk is
//! the same as a hung one: the member acknowledges nothing meanwhile, and goes on when the disk does.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// A disk is hung if one write takes this long.
pub(crate) const HUNG: Duration = Duration::from_secs(2);
/// Pause before a failed write is repeated.
pub(crate) const RETRY: Duration = Duration::from_millis(500);

/// What is wrong with a disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Sickness {
    /// A write has not ended in time.
    #[error("its disk does not answer")]
    Hung,
    /// A write has failed with this error.
    #[error("its disk takes no writes: {0}")]
    Failing(String),
}

#[derive(Debug)]
struct Write {
    began: Instant,
    error: Option<String>,
}

/// The writes that the member waits for, in the order in which they began.
#[derive(Debug, Default)]
pub(crate) struct Health(Mutex<BTreeMap<u64, Write>>);

impl Health {
    fn writes(&self) -> MutexGuard<'_, BTreeMap<u64, Write>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a write begins. It ends when the result is dropped.
    pub fn begin(&self) -> Writing<'_> {
        let mut writes = self.writes();
        let number = writes.last_key_value().map_or(0, |(last, _)| last + 1);
        writes.insert(number, Write { began: Instant::now(), error: None });
        Writing { health: self, number }
    }

    /// Whether a write has not ended.
    pub fn is_writing(&self) -> bool {
        !self.writes().is_empty()
    }

    /// `None`: the disk works, even if slowly.
    pub fn sickness(&self) -> Option<Sickness> {
        let writes = self.writes();
        let failing = writes.values().find_map(|write| write.error.clone()).map(Sickness::Failing);
        failing.or_else(|| writes.values().any(|write| write.began.elapsed() >= HUNG).then_some(Sickness::Hung))
    }
}

/// A write that has not succeeded yet.
pub(crate) struct Writing<'a> {
    health: &'a Health,
    number: u64,
}

impl Writing<'_> {
    /// Records that an attempt has failed.
    pub fn failed(&self, error: &dyn std::error::Error) {
        let mut cause = error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        self.health.writes().entry(self.number).and_modify(|write| write.error = Some(cause.to_string()));
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        self.health.writes().remove(&self.number);
    }
}

/// Whether an error says that the disk is full or failing, and nothing about the data on it.
pub fn is_sick(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem)
        || error.raw_os_error() == Some(nix::libc::EIO)
}
