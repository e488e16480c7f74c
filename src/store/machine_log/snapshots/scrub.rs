//! Reads the files of snapshots slowly, to find damage while other nodes have them.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::TransferError;
use super::files::SnapshotFiles;
use super::inventory::PartFile;
use super::server::set_aside_if_damaged;
use crate::machine_log::files::logs;
use crate::uncached::UncachedFile;

/// The pause between two looks for files that are due.
const LOOK_PAUSE: Duration = Duration::from_secs(2);
/// A file is read when it is new or was changed, and then again after this time.
const AGAIN_AFTER: Duration = Duration::from_secs(3600);

/// A file's inode, and when it was written last.
type Version = (u64, SystemTime);

/// Reads the snapshots of the logs below `directory`, for ever.
pub async fn scrub(directory: &Path) {
    let mut read_at = BTreeMap::<Version, Instant>::new();
    loop {
        sleep(LOOK_PAUSE).await;
        read_at.retain(|_, at| at.elapsed() < AGAIN_AFTER);
        let directory = directory.to_owned();
        for (files, file, version) in spawn_blocking(move || list(&directory)).await.expect("listing does not panic") {
            if read_at.contains_key(&version) {
                continue;
            }
            let path = file.path.clone();
            // It may be deleted or renamed meanwhile.
            let Ok(Ok(opened)) = spawn_blocking(move || UncachedFile::open(&path)).await else { continue };
            set_aside_if_damaged(read(opened, &file).await, &files, file.path, version.0).await;
            read_at.insert(version, Instant::now());
        }
    }
}

/// Errors are left out: the requests for snapshots fail too, and say so.
fn list(directory: &Path) -> Vec<(SnapshotFiles, PartFile, Version)> {
    let mut found = Vec::new();
    for files in logs(directory).iter().flatten().map(|(_, log)| SnapshotFiles::new(log)) {
        for file in files.inventory().iter().flat_map(|inventory| inventory.files()) {
            let version = file.path.metadata().and_then(|metadata| Ok((metadata.ino(), metadata.modified()?)));
            found.extend(version.map(|version| (files.clone(), file.clone(), version)));
        }
    }
    found
}

async fn read(opened: UncachedFile, file: &PartFile) -> Result<(), TransferError> {
    match opened.hash_slowly(0..file.part.bytes(), Box::default()).await.map_err(TransferError::File)? {
        Some(hash) if hash.digest() != file.part.checksum() => Err(TransferError::Damaged),
        Some(_) | None => Ok(()),
    }
}
