//! Copies the volume to a node that was added, while it is read and written. The new node asks the one above it for one
//! piece after another, and has every record that comes after the beginning.
//!
//! A record that touches blocks which are not copied yet is kept only for the others: the piece will have it.
//!
//! The snapshots that the new node lacks come first, from the oldest on. It turns its blocks into those of the first
//! one, keeps them, turns them into those of the next one, and so on; the last state is that of the volume. So blocks
//! that did not change between two snapshots are copied and stored once. A snapshot that is made meanwhile is copied
//! too: pieces of the volume can have changes that came after it.

use std::ops::Range;

use super::{Action, Node, Standing};
use crate::chain::clients::Clients;
use crate::chain::snapshots::{Snapshot, Snapshots};
use crate::chain::storage::{BLOCK_BYTES, Block, Change, Command, Record, Version};

impl Node {
    pub(super) fn on_begin(&mut self, last: Version, clients: Clients, snapshots: Snapshots, out: &mut Vec<Action>) {
        if let Standing::Copying { since, .. } = self.standing
            && !self.passing.has_begun
        {
            let common = snapshots.common(&self.snapshots);
            let kept = common.0.values().map(|snapshot| snapshot.version).max().unwrap_or_default();
            self.snapshots = snapshots;
            self.begin_state(since, kept, Version::ZERO);
            self.begin(last, clients, common, out);
        }
    }

    /// The snapshot that is copied now. `None`: the volume itself is.
    fn copied_snapshot(&self) -> Option<(&String, Snapshot)> {
        match self.standing {
            Standing::Copying { kept, .. } => self.snapshots.after(kept),
            Standing::Outside | Standing::Entering { .. } | Standing::Securing { .. } | Standing::Complete { .. } => {
                None
            }
        }
    }

    fn copied_version(&self) -> Option<Version> {
        self.copied_snapshot().map(|(_, snapshot)| snapshot.version)
    }

    /// Begins to copy the state that follows the snapshots up to `kept`.
    fn begin_state(&mut self, since: u64, kept: Version, newest: Version) {
        self.standing = Standing::Copying { since, kept, next: 0, newest };
        self.fetch_age = None;
    }

    /// Takes note of a record that makes or deletes a snapshot.
    pub(super) fn note_snapshots(&mut self, record: &Record) {
        let before = self.copied_version();
        self.snapshots.on_record(record);
        if let Standing::Copying { since, kept, newest, .. } = self.standing
            && self.copied_version() != before
        {
            self.begin_state(since, kept, newest);
        }
    }

    /// Asks for the next piece, unless the node has done so.
    pub(super) fn fetch(&mut self, out: &mut Vec<Action>) {
        let (snapshot, size) = self
            .copied_snapshot()
            .map_or((None, self.settings.blocks), |(_, copied)| (Some(copied.version), copied.blocks));
        if let Standing::Copying { next, .. } = self.standing
            && next < size
            && self.fetch_age.is_none()
            && let Some(to) = self.config.predecessor(self.me)
        {
            let end = next.saturating_add(self.settings.piece_blocks).min(size);
            self.fetch_age = Some(0);
            out.push(Action::Fetch { to, epoch: self.config.epoch, snapshot, blocks: next..end });
        }
    }

    pub(super) fn on_piece(
        &mut self,
        snapshot: Option<Version>,
        compared: Range<u64>,
        blocks: Vec<Block>,
        out: &mut Vec<Action>,
    ) {
        if let Standing::Copying { since, kept, next, newest } = self.standing
            && self.passing.has_begun
            && (snapshot, compared.start) == (self.copied_version(), next)
        {
            let newest = blocks.iter().map(|block| block.version).fold(newest, Version::max);
            if !blocks.is_empty() {
                out.push(Action::Store(Command::Install(blocks)));
            }
            self.standing = Standing::Copying { since, kept, next: compared.end, newest };
            self.fetch_age = None;
        }
    }

    /// When a snapshot is copied, the node keeps it and goes on with the next state. When the volume itself is copied,
    /// the node makes everything durable before it counts.
    pub(super) fn go_on_copying(&mut self, out: &mut Vec<Action>) {
        let Standing::Copying { since, next, newest, .. } = self.standing else { return };
        match self.copied_snapshot().map(|(name, snapshot)| (name.clone(), snapshot)) {
            Some((name, snapshot)) if next >= snapshot.blocks => {
                // The tail has this snapshot, so these records are committed.
                self.passing.commit(snapshot.version, out);
                out.push(Action::Store(Command::Keep { name, snapshot }));
                self.begin_state(since, snapshot.version, newest);
            }
            // A piece can have changes whose records are still on their way.
            None if next >= self.settings.blocks && newest <= self.passing.last => {
                let sync = self.give_sync(out);
                self.standing = Standing::Securing { since, sync };
            }
            Some(_) | None => {}
        }
    }

    pub(super) fn on_secured(&mut self) {
        if let Standing::Securing { since, sync } = self.standing
            && self.passing.syncs_done >= sync
        {
            self.standing = Standing::Complete { since };
        }
    }

    /// The record as this node's storage must have it: without the blocks that are not copied yet.
    pub(super) fn without_missing_blocks(&self, record: &Record) -> Record {
        let Standing::Copying { next, .. } = self.standing else { return record.clone() };
        // A snapshot has nothing of the records that come now.
        let end = if self.copied_snapshot().is_some() { 0 } else { next.saturating_mul(BLOCK_BYTES) };
        let change = match &record.change {
            Change::Write { at, data } => {
                let length = end.saturating_sub(*at).min(data.len() as u64);
                Change::Write { at: *at, data: data.slice(..length as usize) }
            }
            Change::Clear { at, length, may_free } => {
                Change::Clear { at: *at, length: end.saturating_sub(*at).min(*length), may_free: *may_free }
            }
            // The node copies it.
            Change::Snapshot { .. } => Change::Clear { at: 0, length: 0, may_free: true },
            Change::Claim | Change::DeleteSnapshot { .. } => record.change.clone(),
        };
        Record { change, ..record.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::node::Settings;
    use crate::chain::storage::Contents;

    #[test]
    fn a_record_changes_only_blocks_that_are_copied() {
        let mut node = Node::new(0, 1, Settings::new(8), Contents::default());
        node.standing = Standing::Copying { since: 1, kept: Version::ZERO, next: 2, newest: Version::ZERO };
        let kept = |change: Change| {
            let record =
                Record { version: Version { epoch: 1, number: 1 }, client: 1, request: 1, generation: 0, change };
            let kept = node.without_missing_blocks(&record);
            assert_eq!(Record { change: record.change.clone(), ..kept.clone() }, record);
            kept.change
        };
        // Blocks 0 and 1 are copied. The ranges begin and end within blocks.
        let half = BLOCK_BYTES / 2;
        for (range, expected) in [
            (half..3 * half, half..3 * half),
            (half..5 * half, half..4 * half),
            (3 * half..8 * half, 3 * half..4 * half),
            (4 * half..5 * half, 4 * half..4 * half),
            (5 * half..7 * half, 5 * half..5 * half),
        ] {
            let data: Vec<u8> = range.clone().map(|at| at as u8).collect();
            let written = (expected.end - expected.start) as usize;
            let change = kept(Change::Write { at: range.start, data: data.clone().into() });
            assert_eq!(change, Change::Write { at: range.start, data: data[..written].to_vec().into() });
            let change = kept(Change::Clear { at: range.start, length: range.end - range.start, may_free: true });
            assert_eq!(change, Change::Clear { at: range.start, length: written as u64, may_free: true });
        }
    }
}
