//! Connects the disk's requests to the [table](crate::disk::references) of a primary that logs reads by reference.

use std::sync::Arc;

use lockstep_machine::machine::blocks::{Completion, Completions, Outcome, Reference};
use lockstep_store::catalogue::Known;
use lockstep_store::log_snapshots::Name;

use super::DiskPort;
use crate::disk::references::References;
use crate::execution::references::ReferenceReader;

impl DiskPort {
    /// `None`: the disk has no volumes whose reads could be logged by reference.
    pub(crate) fn reference_reader(&self) -> Option<Arc<ReferenceReader>> {
        self.reference_reader.clone()
    }

    /// Whether a replay waits so long for the data of a reference that it holds its primary back.
    pub(super) fn is_replay_stuck(&self) -> bool {
        self.reference_reader.as_ref().is_some_and(|reader| reader.is_overdue())
    }

    /// Begins a new table for the live guest, which is used until it is dropped. Also returns the volumes' catalogue.
    pub(crate) fn begin_references(&self, max_changed_bytes: u64) -> Option<(Arc<References>, Known)> {
        let (known, _) = self.shared.fences.as_ref()?.store()?;
        let references = Arc::new(References::new(self.volumes(), max_changed_bytes));
        self.shared.state().references = Arc::downgrade(&references);
        Some((references, known))
    }

    /// A snapshot of the volume in this slot is about to be made. No change may begin unnoticed from now on.
    pub(crate) fn begin_snapshot(&self, references: &References, slot: usize, name: Name) {
        let state = self.shared.state();
        references.table().begin(slot, name, state.queue.changed_extents());
    }

    /// The entries that no backup will replay any more.
    pub(crate) fn executed_below(&self) -> u64 {
        let queue = &self.shared.state().queue;
        if queue.is_live() { queue.executed_below() } else { 0 }
    }

    /// The completions that were just taken, with references in place of data. `None`: there is no reference.
    pub(super) fn with_references(&self, completions: &Completions) -> Option<Completions> {
        let mut state = self.shared.state();
        let references = state.references.upgrade()?;
        let refer = |completion: &Completion| match &completion.outcome {
            Outcome::Read(data) => references.refer(state.queue.position_of_taken(completion.id)?, data),
            Outcome::Done | Outcome::Failed | Outcome::ReadElsewhere { .. } | Outcome::ReadByReference(_) => None,
        };
        let found = Vec::from_iter(completions.iter().map(refer));
        let bytes: u64 = found.iter().flatten().map(|reference| u64::from(reference.bytes)).sum();
        state.counters.referenced_bytes += bytes;
        drop(state);
        let logged = |(completion, reference): (&Completion, Option<Reference>)| match reference {
            Some(reference) => Completion { id: completion.id, outcome: Outcome::ReadByReference(reference) },
            None => completion.clone(),
        };
        (bytes > 0).then(|| completions.iter().zip(found).map(logged).collect())
    }
}
