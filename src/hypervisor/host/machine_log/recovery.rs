//! Recovers the machine log for a host that takes the machine over, and gets the entries and the snapshot that it lacks.

use std::path::Path;
use std::time::Duration;

use lockstep_replication::ReleaseOn;
use lockstep_store::catalogue::Known;
use lockstep_store::machine_log::Token;
use lockstep_store::machine_log::client::LogAccess;
use lockstep_store::machine_log::snapshots::SnapshotRecord;
use lockstep_store::machine_log::writer::Settings;
use tempfile::NamedTempFile;
use tokio::sync::watch;
use tokio::time::Instant;

use super::early_packets::NEIGHBOURS_LOG;
use super::{HostLog, MachineLogError, News, cut, floor, persist, resolver, snapshot_file};

/// How far the recovery of a machine is.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Recovery {
    /// The end of its log is not known yet.
    #[default]
    Sealing,
    /// Its volumes have not said yet how much of the log they depend on.
    AskingVolumes,
    /// Its snapshot is on its way.
    Fetching { bytes: u64 },
    /// The entries from `first` to below `end` are replayed.
    Replaying { first: u64, end: u64 },
}

impl HostLog {
    /// Recovers the log, for the host that has won `generation`. `entries`: this host has the machine and the log below
    /// this number; `None`: it has nothing. [`News::Ready`] follows at the end.
    pub fn recover(&mut self, generation: u64, entries: Option<u64>) {
        (self.recovery, self.recovering_since) = (watch::Sender::default(), Some(Instant::now()));
        let (recovery, cut) = (self.recovery.clone(), self.cut.clone());
        // Any other host has the entries of all outputs itself, and its takeover needs no floor.
        let needs_nodes = entries.is_none() || self.release_on == ReleaseOn::Quorum;
        let mut volumes = self.disk.as_ref().map_or_else(Vec::new, |disk| disk.volumes());
        self.start(move |catalogue, vm, steps| async move {
            let (catalogue, vm) = (&catalogue, &vm);
            let access = persist(move || async move {
                let known = catalogue.get().await?;
                known.renew().await?;
                let access = LogAccess::open(&known, vm, Settings::default()).filter(|_| has_open_log(&known, vm));
                access.ok_or_else(|| MachineLogError::None(vm.clone()))
            });
            let access = access.await?;
            let recovered = if needs_nodes {
                recovery.send_replace(Recovery::AskingVolumes);
                // Another host may have created the hidden volume since this one opened the disk.
                let newest = persist(|| catalogue.get()).await?.newest();
                volumes
                    .extend(newest.catalogue.volumes.get(&lockstep_store::layers::volume_of(vm)).map(|it| it.number));
                let floor = floor::find(catalogue, access.log, &volumes, entries).await?;
                recovery.send_replace(Recovery::Sealing);
                access.recover_up_to(generation, floor).await
            } else {
                access.recover(generation).await.map(Some)
            };
            let log = match recovered {
                Ok(Some(log)) => log,
                Ok(None) => {
                    tracing::error!("the log of `{vm}` may have lost durable entries: its nodes' disks are older ones");
                    persist(|| catalogue.note_end(vm, generation)).await?;
                    return Err(MachineLogError::None(vm.clone()));
                }
                Err(fenced) => {
                    let _ = steps.send(News::Fenced(fenced)).await;
                    return Ok(());
                }
            };
            let end = log.recovered().end;
            let first = match entries {
                Some(entries) => entries,
                // A boot may have ended the log just before this host claimed it.
                None if !has_open_log(&catalogue.get().await?, vm) => return Err(MachineLogError::None(vm.clone())),
                None => {
                    match resolver::note_restore(&catalogue.get().await?, &log).await? {
                        Ok(true) => {}
                        Ok(false) => {
                            tracing::error!("the log of `{vm}` lacks packets that a neighbour has kept");
                            persist(|| catalogue.note_end(vm, generation)).await?;
                            return Err(MachineLogError::None(vm.clone()));
                        }
                        Err(fenced) => {
                            let _ = steps.send(News::Fenced(fenced)).await;
                            return Ok(());
                        }
                    }
                    let (file, record) = persist(|| newest_snapshot(&access, end, &recovery)).await?;
                    let entry = record.entry;
                    let is_doubtful = persist(|| cut::restore_may_meet_cut(&log, entry)).await?;
                    cut.send_modify(|findings| findings.is_snapshot_doubtful = is_doubtful);
                    let _ = steps.send(News::Snapshot(file, record)).await;
                    entry
                }
            };
            recovery.send_replace(Recovery::Replaying { first, end });
            let token: Token = log.configuration().token();
            let mut reader = access.read(token, log.configuration(), first, end);
            while first < end
                && let Some(batch) = reader.next().await?
            {
                if steps.send(News::Entries(batch)).await.is_err() {
                    return Ok(());
                }
            }
            let _ = steps.send(News::Ready(log)).await;
            Ok(())
        });
    }

    /// What a host that takes the machine over waits for, when it has executed the entries below this number.
    pub(in crate::host) fn recovery_waits_for(&self, executed: u64) -> Option<String> {
        match *self.recovery.borrow() {
            _ if self.neighbours.is_deciding() => Some(NEIGHBOURS_LOG.into()),
            Recovery::AskingVolumes => Some("the storage nodes that keep its volumes".into()),
            Recovery::Fetching { bytes } => Some(format!("its snapshot of {} MiB", bytes.div_ceil(1 << 20))),
            Recovery::Replaying { first, end } if executed.max(first) < end => {
                let per_cent = 100 * executed.saturating_sub(first) / (end - first);
                Some(format!("the replay of its log: {per_cent} % of {} entries", end - first))
            }
            Recovery::Sealing | Recovery::Replaying { .. } => {
                self.waits().then(|| "the storage nodes that keep the machine's log".into())
            }
        }
    }

    /// The time since the last recovery began; zero if this was asked before.
    pub(in crate::host) fn take_recovery_time(&mut self) -> Duration {
        self.recovering_since.take().map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// Whether the VM has a log that can be continued. One that has ended is that of an earlier boot.
fn has_open_log(known: &Known, vm: &str) -> bool {
    known.newest().catalogue.logs.get(vm).is_some_and(|log| !log.has_ended)
}

/// Gets the newest snapshot of a machine whose log ends at `end`.
async fn newest_snapshot(
    access: &LogAccess,
    end: u64,
    recovery: &watch::Sender<Recovery>,
) -> Result<(NamedTempFile, SnapshotRecord), MachineLogError> {
    let snapshots = access.snapshots().await?;
    let newest = snapshots.into_iter().filter(|snapshot| snapshot.entry <= end).max_by_key(|snapshot| snapshot.entry);
    let newest = newest.ok_or(MachineLogError::NoSnapshot)?;
    recovery.send_replace(Recovery::Fetching { bytes: newest.bytes });
    let file = snapshot_file()?;
    let path: &Path = file.path();
    access.fetch_snapshot(newest.entry, path).await?;
    Ok((file, newest))
}

#[cfg(test)]
mod tests {
    use super::super::tests::host_log;
    use super::*;

    #[tokio::test]
    async fn a_restore_says_how_far_it_is() {
        let log = host_log();
        log.recovery.send_replace(Recovery::Fetching { bytes: 5 << 20 });
        assert_eq!(log.recovery_waits_for(0).unwrap(), "its snapshot of 5 MiB");
        log.recovery.send_replace(Recovery::Replaying { first: 100, end: 300 });
        assert_eq!(log.recovery_waits_for(0).unwrap(), "the replay of its log: 0 % of 200 entries");
        assert_eq!(log.recovery_waits_for(250).unwrap(), "the replay of its log: 75 % of 200 entries");
        assert_eq!(log.recovery_waits_for(300), None);
    }
}
