//! Makes and deletes the snapshots of a primary's volumes that its log [refers to](crate::disk::references).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_store::catalogue::{Catalogue, Known, VolumeRecord};
use lockstep_store::growth;
use lockstep_store::log_snapshots::{self, Name};
use lockstep_store::machine_log::client::{LogAccess, MachineLog};
use tokio::time::sleep;

use super::growth::DUE_BYTES;
use crate::disk::port::DiskPort;
use crate::disk::references::{Covered, References};

/// The time between two looks at a volume that has such snapshots.
const REVIEW_PAUSE: Duration = Duration::from_secs(2);
/// A restore needs the snapshots, so it must be able to lose one of their copies.
const MIN_COPIES: usize = 2;
/// The room that the nodes need, in multiples of the guest's memory: for what the snapshots keep, for the snapshot of the
/// machine that releases them, and for its file on this host. With less, a full disk might never get its space back.
const ROOM_FACTOR: u64 = 3;

/// See the module.
pub(super) struct VolumeSnapshots {
    disk: Arc<DiskPort>,
    known: Known,
    log: LogAccess,
    references: Arc<References>,
    min_room: u64,
    /// Snapshots with lower names are inherited. Any entry below `first_entry` may name them.
    first: Name,
    first_entry: u64,
    /// Snapshots with greater names are those of a successor.
    newest: Name,
}

impl VolumeSnapshots {
    /// For a guest whose next entry has the number `first_entry`. `None`: its disk has no volumes.
    pub fn new(disk: Arc<DiskPort>, log: &MachineLog, memory_bytes: u64, first_entry: u64) -> Option<Self> {
        // As much as the log may grow between two snapshots of the machine.
        let max_changed_bytes = memory_bytes.max(DUE_BYTES);
        let (references, known) = disk.begin_references(max_changed_bytes)?;
        let first =
            Name { log: log.access().log, generation: log.configuration().generation, made_ns: boot_clock_ns() };
        let min_room = ROOM_FACTOR * max_changed_bytes;
        Some(VolumeSnapshots {
            disk,
            known,
            log: log.access().clone(),
            references,
            min_room,
            first,
            first_entry,
            newest: first,
        })
    }

    pub fn references(&self) -> Arc<References> {
        self.references.clone()
    }

    /// `request` makes a snapshot of the machine due.
    pub async fn run(mut self, request: impl Fn()) -> Infallible {
        let mut changes = self.known.changes();
        loop {
            let (newest, mut has_any) = (changes.borrow_and_update().clone(), false);
            for (slot, number) in self.disk.volumes().into_iter().enumerate() {
                let Some(volume) = newest.catalogue.numbered(number) else { continue };
                if self.references.table().wants_snapshot(slot) {
                    self.make(slot, &newest.catalogue, volume).await;
                }
                if self.review(slot, &newest.catalogue, volume).await {
                    request();
                }
                self.delete_unneeded(slot, volume).await;
                has_any |= self.references.table().needs_any(slot) || self.own(volume).next().is_some();
            }
            tokio::select! {
                () = self.references.wanted.notified() => {}
                () = sleep(REVIEW_PAUSE), if has_any => {}
                _ = changes.changed(), if !has_any => {}
            }
        }
    }

    /// The listed snapshots that this host has made or inherited.
    fn own(&self, volume: &VolumeRecord) -> impl Iterator<Item = Name> {
        log_snapshots::listed(volume).filter(|name| name.log == self.first.log && *name <= self.newest)
    }

    async fn make(&mut self, slot: usize, catalogue: &Catalogue, volume: &VolumeRecord) {
        let is_possible = log_snapshots::referring_log(catalogue, volume) == Some(self.first.log)
            && volume.chain.copies() >= MIN_COPIES
            // A node that copies the volume begins again with each snapshot.
            && volume.chain.members.iter().all(|member| member.complete)
            && growth::room(catalogue, volume).await.is_some_and(|room| room >= self.min_room)
            && log_snapshots::are_supported(catalogue).await;
        if !is_possible {
            sleep(REVIEW_PAUSE).await;
            return self.references.table().decline(slot);
        }
        self.newest.made_ns = boot_clock_ns();
        self.disk.begin_snapshot(&self.references, slot, self.newest);
        let made = log_snapshots::make(&self.known, volume.number, self.newest).await;
        let made = made.inspect_err(|error| tracing::debug!(%error, "reads of a volume are logged by value"));
        self.references.table().made(slot, made.ok());
    }

    /// Returns whether a snapshot of the machine is due.
    async fn review(&self, slot: usize, catalogue: &Catalogue, volume: &VolumeRecord) -> bool {
        for name in self.own(volume).filter(|name| *name < self.first) {
            self.references.table().inherit(slot, name, boot_clock_ns(), self.first_entry);
        }
        if !self.references.table().needs_any(slot) {
            return false;
        }
        let is_safe = volume.chain.copies() >= MIN_COPIES
            && growth::room(catalogue, volume).await.is_none_or(|room| room >= self.min_room);
        // A node may have made the snapshot of the machine.
        let restored_from = self.log.newest_safe().await.ok().flatten().unwrap_or(0);
        let covered = Covered { restored_from, executed: self.disk.executed_below() };
        self.references.table().review(slot, boot_clock_ns(), covered, is_safe)
    }

    async fn delete_unneeded(&self, slot: usize, volume: &VolumeRecord) {
        let unneeded = Vec::from_iter(self.own(volume).filter(|name| !self.references.table().needs(slot, *name)));
        if unneeded.is_empty() || !self.still_writes_log().await {
            return;
        }
        for name in unneeded {
            if let Err(error) = log_snapshots::delete(&self.known, volume.number, name).await {
                tracing::debug!(%error, "the snapshot `{name}` of a volume is not deleted yet");
            }
        }
    }

    /// Whether no other host has claimed the log. One that has may have chosen an older snapshot of the machine.
    async fn still_writes_log(&self) -> bool {
        self.known.renew().await.is_ok()
            && self.known.newest().catalogue.log(self.first.log).is_ok_and(|it| it.generation == self.first.generation)
    }
}
