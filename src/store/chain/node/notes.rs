//! The head writes the notes of the volume's [lineage].

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Action, Node};
use crate::chain::lineage::{self, Lineage, LogMark, Note};
use crate::chain::storage::Version;

/// What a node needs to write notes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Notes {
    /// The membership that the disk has noted.
    pub since: u64,
    /// Whether other nodes keep the volume too. Otherwise nobody would compare copies.
    is_shared: bool,
    /// The newest change of a client that this process has ordered, or a later record that it has inherited as the head.
    pub changed: Version,
    /// The newest such change that a client was told is flushed.
    confirmed: Version,
    /// When the newest note is flushed, unless a client has asked for that by then, ns.
    sync_at: Option<u64>,
    /// The volume has started from this disk, and has had no record since.
    pub owes_branch: bool,
    /// See [`Node::set_log_mark`].
    log_mark: Option<LogMark>,
}

impl Notes {
    /// The node has left the chain, and may return to another history.
    pub fn forget(&mut self) {
        (self.changed, self.confirmed, self.sync_at, self.owes_branch) = Default::default();
    }

    /// A client was told that the records up to this one are flushed.
    pub fn on_flushed(&mut self, upto: Version) {
        // A flush that covers only notes must not cause the next one.
        self.confirmed = self.confirmed.max(upto.min(self.changed));
    }
}

impl Node {
    /// Prepares a new node for disks that go back in time. It writes notes, and takes no place in the chain of this
    /// `epoch` or an earlier one: its disk may have forgotten that an earlier process had that place.
    pub fn keep_lineage(&mut self, epoch: u64) {
        self.notes = Some(Notes { since: self.noted, ..Notes::default() });
        self.noted = self.noted.max(epoch);
    }

    /// Says whether other nodes shall keep the volume too.
    pub fn set_shared(&mut self, is_shared: bool) {
        self.notes.iter_mut().for_each(|notes| notes.is_shared = is_shared);
    }

    /// The history of this node's copy.
    pub fn lineage(&self) -> Lineage {
        let since = self.notes.as_ref().map_or(self.noted, |notes| notes.since);
        Lineage::of(&self.clients, self.passing.last, (self.me, since), self.settings.blocks)
    }

    /// The newest record that this process has told a client is flushed.
    pub fn confirmed(&self) -> Version {
        self.notes.as_ref().map_or(Version::ZERO, |notes| notes.confirmed)
    }

    /// Says on which part of a machine log the change of the next request depends.
    pub fn set_log_mark(&mut self, mark: Option<LogMark>) {
        self.notes.iter_mut().for_each(|notes| notes.log_mark = mark);
    }

    /// The part of a machine log on which this node's copy depends.
    pub fn log_mark(&self) -> Option<LogMark> {
        LogMark::newest(&self.clients)
    }

    /// Notes the mark of the change that follows. That change's flush covers the note.
    pub(super) fn write_log_mark(&mut self, now: u64, out: &mut Vec<Action>) {
        let mark = self.notes.as_mut().and_then(|notes| notes.log_mark.take());
        if let Some(mark) = mark.filter(|mark| !mark.is_noted(&self.clients)) {
            let note = Note::Log(mark).record(self.passing.last, self.config.epoch, self.clients.generation);
            self.append(now, note, out);
        }
    }

    fn write_note(&mut self, now: u64, note: Note, out: &mut Vec<Action>) {
        if self.notes.is_some() {
            self.flush_notes_soon(now);
            self.append(now, note.record(self.passing.last, self.config.epoch, self.clients.generation), out);
        }
    }

    /// This node has become the head. The last one's notes may not be flushed, and a client may yet flush its changes.
    pub(super) fn inherit_notes(&mut self, now: u64) {
        self.flush_notes_soon(now);
        self.notes.iter_mut().for_each(|notes| notes.changed = self.passing.last);
    }

    fn flush_notes_soon(&mut self, now: u64) {
        let at = now + self.settings.lease_ns;
        self.notes.iter_mut().for_each(|notes| notes.sync_at = notes.is_shared.then_some(at));
    }

    /// The volume goes on from this node's newest record.
    pub(super) fn begin_branch(&mut self, now: u64, out: &mut Vec<Action>) {
        // The nanoseconds of two starts differ, also on one host.
        let random = xxh3_64_with_seed(&now.to_le_bytes(), self.started_at ^ self.me);
        self.write_note(now, Note::Branch(random as u32), out);
    }

    /// Of the nodes that start a volume together, the head notes that, or the next one if the head is lost too early.
    pub(super) fn write_owed_branch(&mut self, now: u64, out: &mut Vec<Action>) {
        if self.config.head() == Some(self.me) && self.notes.as_ref().is_some_and(|notes| notes.owes_branch) {
            self.begin_branch(now, out);
        }
    }

    /// Writes the notes that are due, and flushes them if no client does.
    pub(super) fn write_notes(&mut self, now: u64, out: &mut Vec<Action>) {
        // A volume without records stays so, because that marks a new disk.
        let may_write = self.config.head() == Some(self.me) && self.has_volume() && self.passing.last > Version::ZERO;
        let Some(notes) = self.notes.as_mut().filter(|_| may_write) else { return };
        if self.serving.is_any_full() {
            return;
        }
        let (confirmed, must_sync) = (notes.confirmed, notes.sync_at.take_if(|at| now >= *at).is_some());
        if notes.is_shared && confirmed > lineage::confirmed(&self.clients) {
            self.write_note(now, Note::Confirmed(confirmed), out);
        }
        for member in self.config.members.clone() {
            if member.complete && !lineage::is_whole(&self.clients, member.node, member.since) {
                self.write_note(now, Note::Whole(member.node, member.since), out);
            }
        }
        if must_sync {
            self.sync(out);
        }
    }
}
