//! A cut: a host has taken the machine over without the last entries of its log (`docs/internals/machine-log.md`).
//!
//! A restore could still replay those entries. So nothing counts as durable until every restore starts after the cut.

use bytes::Bytes;
use lockstep_machine::log::codec::CUT;
use lockstep_store::machine_log::Batch;
use lockstep_store::machine_log::client::{Fenced, MachineLog};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{DURABLE_PATIENCE, HostLog, MachineLogError, News, persist};

/// What a cut log waits for. The recovery's task shares it.
pub(super) type Cut = watch::Sender<Option<Wait>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// A snapshot on a write quorum.
    Snapshot,
    /// Then this entry. If it becomes durable, no restore has chosen its snapshot earlier.
    Entry(u64),
    /// The catalogue's note that the guest has ended, after which nobody restores it.
    End,
}

impl HostLog {
    /// The next entries do not continue the first `entries`.
    pub(in crate::host) fn cut(&mut self, entries: u64) {
        self.await_snapshot();
        self.append(Batch { first: entries, count: 1, bytes: Bytes::from_static(CUT) }, true);
    }

    pub(in crate::host) fn await_snapshot(&mut self) {
        self.cut.send_replace(Some(Wait::Snapshot));
    }

    /// Whether a restore could still start before a cut.
    pub(in crate::host) fn is_cut(&self) -> bool {
        self.cut.borrow().is_some()
    }

    /// Takes the next step after a cut. `has_snapshot`: a write quorum has one of this host.
    pub(in crate::host) fn tend_cut(&mut self, has_snapshot: bool, has_guest_ended: bool) {
        let wait = *self.cut.borrow();
        let next = match (wait, &self.log) {
            (None | Some(Wait::End), _) | (_, None) => return,
            _ if has_guest_ended => return self.begin_end(),
            (Some(Wait::Snapshot), Some(log)) if has_snapshot => Some(Wait::Entry(log.next())),
            (Some(Wait::Snapshot), _) => return,
            (Some(Wait::Entry(entry)), _) => wait.filter(|_| self.progress().durable <= Some(entry)),
        };
        self.cut.send_replace(next);
        self.send();
    }

    fn begin_end(&mut self) {
        let Some(own) = self.log.as_ref().map(|log| log.configuration().generation) else { return };
        let cut = self.cut.clone();
        cut.send_replace(Some(Wait::End));
        self.start(move |catalogue, vm, steps| async move {
            match persist(|| catalogue.note_end(&vm, own)).await?.filter(|newest| *newest != own) {
                Some(newer) => drop(steps.send(News::Fenced(Fenced { newer })).await),
                None => _ = cut.send_replace(None),
            }
            Ok(())
        });
    }

    /// The replay has ended with its guest. Returns whether no cut keeps the last outputs from leaving.
    pub(in crate::host) async fn end_after_cut(&mut self) -> bool {
        self.tend_cut(false, true);
        timeout(DURABLE_PATIENCE, self.cut.subscribe().wait_for(Option::is_none)).await.is_ok()
    }
}

/// Whether the next restore might miss the snapshot at `entry`, and then meet a cut.
pub(super) async fn restore_may_meet_cut(log: &MachineLog, entry: u64) -> Result<bool, MachineLogError> {
    let first = match log.access().newest_safe().await? {
        Some(safe) => safe,
        None => log.access().snapshots().await?.first().map_or(entry, |oldest| oldest.entry),
    };
    if first >= entry {
        return Ok(false);
    }
    let mut reader = log.access().read(log.configuration().token(), log.configuration(), first, entry);
    loop {
        match reader.next().await {
            Ok(Some(batch)) if batch.bytes != CUT => {}
            Ok(None) => return Ok(false),
            Ok(Some(_)) | Err(_) => return Ok(true),
        }
    }
}
