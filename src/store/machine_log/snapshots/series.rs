//! Stores the snapshots of one machine as increments of each other.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use lockstep_os::maxima::maximum;
use tokio::task::spawn_blocking;
use xxhash_rust::xxh3::Xxh3;

use super::{Increment, Part, SnapshotError, SnapshotFile, SnapshotRecord};
use crate::machine_log::client::LogAccess;

/// The most snapshots of a series. A node opens a file for each when it sends the last one.
const MAX_LENGTH: usize = 100;

/// Snapshots of which each begins with most of the one before.
#[derive(Default)]
pub struct Series {
    /// The newest one.
    base: Option<SnapshotFile>,
    /// The bytes with which the next one begins, and their hash.
    shared: (u64, Xxh3),
    first_bytes: u64,
    length: usize,
}

impl Series {
    /// Whether a new series should begin, because a restore would read too much that is outdated.
    pub fn is_long(&self) -> bool {
        self.length >= maximum(MAX_LENGTH, 3) || self.shared.0 > 2 * self.first_bytes
    }

    /// Stores the next snapshot as [`LogAccess::store_snapshot`] does. `file` has what follows the bytes that it shares
    /// with the one before. The next one will share those, and the first `lasting_bytes` of `file`.
    ///
    /// An error ends the series. One cause is that too few nodes have the base, or know increments.
    pub async fn store(
        self,
        access: &LogAccess,
        record: SnapshotRecord,
        file: &Path,
        lasting_bytes: u64,
    ) -> Result<Series, SnapshotError> {
        let path = file.to_owned();
        let extended = spawn_blocking(move || self.extended(record, &path, lasting_bytes));
        let extended = extended.await.expect("reading a file does not panic");
        let (series, part) = extended.map_err(|source| SnapshotError::File { path: file.into(), source })?;
        access.store_part(part, file).await?;
        Ok(series)
    }

    fn extended(self, record: SnapshotRecord, path: &Path, lasting_bytes: u64) -> io::Result<(Series, Part)> {
        let (shared_bytes, mut whole) = self.shared;
        let mut file = File::open(path)?;
        let lasting_bytes = io::copy(&mut file.by_ref().take(lasting_bytes), &mut whole)?;
        let shared = (shared_bytes + lasting_bytes, whole.clone());
        let bytes = shared.0 + io::copy(&mut file, &mut whole)?;
        let snapshot = SnapshotFile { record: SnapshotRecord { bytes, ..record }, checksum: whole.digest() };
        let increment = self.base.map(|base| {
            let mut own = Xxh3::new();
            io::copy(&mut File::open(path)?, &mut own)?;
            io::Result::Ok(Increment { base: (base.record.entry, base.checksum), shared_bytes, checksum: own.digest() })
        });
        let first_bytes = if self.length == 0 { bytes } else { self.first_bytes };
        let series = Series { base: Some(snapshot), shared, first_bytes, length: self.length + 1 };
        Ok((series, Part { snapshot, increment: increment.transpose()? }))
    }
}
