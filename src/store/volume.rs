//! The interface of whatever serves the blocks of a disk: a local file, or a chain of nodes.

use std::future::Future;
use std::io;

use bytes::Bytes;

mod file;
pub use file::File;

/// Adjacent bytes of a volume that are all data, or all a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Its length, bytes.
    pub length: u64,
    /// Whether it takes no space, and reads as zeros. Data may be zeros too.
    pub is_hole: bool,
}

/// A disk of a fixed size, in bytes. Requests may run at the same time, and complete in any order. Two that overlap
/// have no order unless the second one was made after the first one had completed.
pub trait Volume: Send + Sync + 'static {
    /// The size, in bytes.
    fn size(&self) -> u64;

    /// Whether writes are refused.
    fn read_only(&self) -> bool;

    /// Reads `length` bytes from offset `at`.
    fn read(&self, at: u64, length: u32) -> impl Future<Output = io::Result<Bytes>> + Send;

    /// The extents of the `length` bytes from offset `at`, in order. There is at least one, but they may end before the
    /// range does. The range is not empty.
    fn extents(&self, _at: u64, length: u64) -> impl Future<Output = io::Result<Vec<Extent>>> + Send {
        async move { Ok(vec![Extent { length, is_hole: false }]) }
    }

    /// Writes `data` at offset `at`. With `stable`, the data survives a power failure when this returns (FUA).
    fn write(&self, at: u64, data: Bytes, stable: bool) -> impl Future<Output = io::Result<()>> + Send;

    /// Makes a range read as zeros. With `may_free`, its space may be given back.
    fn clear(&self, at: u64, length: u64, may_free: bool, stable: bool) -> impl Future<Output = io::Result<()>> + Send;

    /// All writes that had completed before this call, by whatever client, survive a power failure when this returns.
    fn flush(&self) -> impl Future<Output = io::Result<()>> + Send;
}
