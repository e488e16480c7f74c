//! The I/O for a [cut](lockstep_replication::cut) of the machine log.

use bytes::Bytes;
use lockstep_machine::log::codec::CUT;
use lockstep_replication::cut::doubtful_entries;
use lockstep_store::machine_log::Batch;
use lockstep_store::machine_log::client::{Fenced, MachineLog};
use tokio::time::timeout;

use super::{DURABLE_PATIENCE, HostLog, MachineLogError, News, persist};

/// The results of the log's tasks.
#[derive(Default)]
pub(super) struct Findings {
    pub is_snapshot_doubtful: bool,
    is_end_noted: bool,
}

impl HostLog {
    /// The next entries do not continue the first `entries`.
    pub(in crate::host) fn cut(&mut self, entries: u64) {
        self.append(Batch { first: entries, count: 1, bytes: Bytes::from_static(CUT) }, true);
    }

    /// Whether the next restore might miss the snapshot of [`News::Snapshot`], and then meet a cut.
    pub(in crate::host) fn is_snapshot_doubtful(&self) -> bool {
        self.cut.borrow().is_snapshot_doubtful
    }

    /// Whether [`note_end`](Self::note_end) has succeeded.
    pub(in crate::host) fn is_end_noted(&self) -> bool {
        self.cut.borrow().is_end_noted
    }

    /// Has the catalogue note that the guest has ended, after which nobody restores it.
    pub(in crate::host) fn note_end(&mut self) {
        let Some(own) = self.log.as_ref().map(|log| log.configuration().generation) else { return };
        let cut = self.cut.clone();
        self.start(move |catalogue, vm, steps| async move {
            match persist(|| catalogue.note_end(&vm, own)).await?.filter(|newest| *newest != own) {
                Some(newer) => drop(steps.send(News::Fenced(Fenced { newer })).await),
                None => cut.send_modify(|findings| findings.is_end_noted = true),
            }
            Ok(())
        });
    }

    /// The same, and waits for it. `false`: it has not succeeded in time.
    pub(in crate::host) async fn until_end_noted(&mut self) -> bool {
        self.note_end();
        timeout(DURABLE_PATIENCE, self.cut.subscribe().wait_for(|findings| findings.is_end_noted)).await.is_ok()
    }
}

/// Whether the next restore might miss the snapshot at `entry`, and then meet a cut.
pub(super) async fn restore_may_meet_cut(log: &MachineLog, entry: u64) -> Result<bool, MachineLogError> {
    let newest_safe = log.access().newest_safe().await?;
    let oldest = log.access().snapshots().await?.first().map(|oldest| oldest.entry);
    let entries = doubtful_entries(entry, newest_safe, oldest);
    if entries.is_empty() {
        return Ok(false);
    }
    let mut reader = log.access().read(log.configuration().token(), log.configuration(), entries.start, entries.end);
    loop {
        match reader.next().await {
            Ok(Some(batch)) if batch.bytes != CUT => {}
            Ok(None) => return Ok(false),
            Ok(Some(_)) | Err(_) => return Ok(true),
        }
    }
}
