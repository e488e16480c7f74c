//! Tests that snapshots leave space to the logs.

use super::files::on_a_small_disk;
use lockstep_store::machine_log::server::Logs;
use lockstep_store::machine_log::snapshots::{Refusal, SnapshotFile, SnapshotRecord, SnapshotRequest};
use lockstep_store::wire::read;
use std::fs;
use std::path::Path;
use std::sync::Arc;

#[tokio::test]
async fn a_disk_that_is_almost_full_takes_no_snapshots() {
    let Some(directory) = std::env::var_os("LOCKSTEP_SMALL_DISK") else {
        return on_a_small_disk("snapshots::a_disk_that_is_almost_full_takes_no_snapshots");
    };
    let logs = Logs::open(Path::new(&directory), Arc::new(|_| None)).unwrap();
    // One does not fit, and one would take space that the logs need.
    for bytes in [10 << 20, 10] {
        let record = SnapshotRecord { entry: 1, batch: 1, skip_bytes: 0, wall_ns: 0, bytes };
        let request = SnapshotRequest::Store(SnapshotFile { record, checksum: 0 });
        let mut answer = Vec::new();
        logs.serve_snapshots((logs.identity(), 7), request, tokio::io::empty(), &mut answer).await.unwrap();
        assert_eq!(read::<Result<bool, Refusal>>(&mut &answer[..]).await.unwrap().0, Err(Refusal::Full));
    }
    assert_eq!(fs::read_dir(Path::new(&directory).join("0000000000000007/snapshots")).unwrap().count(), 0);
}
