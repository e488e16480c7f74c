//! A value at the arbiter that all hosts read and change by compare-and-set.

use std::pin::Pin;
use std::sync::Arc;

/// An error of the arbiter.
pub type SharedValueError = Box<dyn std::error::Error + Send + Sync>;

/// One value that all hosts share. Calls may block for seconds.
pub trait SharedValue: Send + Sync + 'static {
    /// The newest value and its number, from 1. `None`: there is none.
    fn read(&self) -> Result<Option<(u64, Vec<u8>)>, SharedValueError>;

    /// The same, or a value that was the newest a moment ago. The servers of an ensemble answer this without a commit.
    fn read_recent(&self) -> Result<Option<(u64, Vec<u8>)>, SharedValueError> {
        self.read()
    }

    /// The number of the newest value, or of one that was the newest a moment ago; 0: there is none. This can be much
    /// cheaper than [`read`](Self::read), for which the servers of an ensemble write to their disks.
    fn peek(&self) -> Result<u64, SharedValueError> {
        Ok(self.read()?.map_or(0, |(number, _)| number))
    }

    /// Waits while the newest value is known to have this number. An arbiter that does not report changes never knows.
    fn wait_while_at(&self, _number: u64) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(std::future::ready(()))
    }

    /// Another value at the same arbiter, beside this one. `None`: there is no place for one.
    fn sibling(&self, _name: &str) -> Option<Arc<dyn SharedValue>> {
        None
    }

    /// Sets value `number` durably, if the newest one has the number before it. `false`: it has another one. After an
    /// error, the value may or may not be set.
    fn set(&self, number: u64, value: &[u8]) -> Result<bool, SharedValueError>;
}
