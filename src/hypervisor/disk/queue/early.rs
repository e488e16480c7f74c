//! Completes writes before they are stable, and says which outputs wait for them.
//!
//! ```text
//!   submit ──► early completion, logged ──(that entry is released)──► in a batch ──► stable ──► completion, logged
//! ```
//!
//! Early writes reach the image in the guest's order, one batch at a time. So the image always has a prefix of them, and
//! whoever continues the guest can [find out which](crate::disk::prefix). That needs two more rules:
//!
//! - A write completes early only after all earlier changes and overlapping reads have, and while no later change is
//!   under way. So a host that knows of it repeats none of those.
//! - Another change begins only when the completions of all early writes are released. So a host that may find it on
//!   the image repeats no early write.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use lockstep_abi::volumes::SLOT_BYTES;
use lockstep_machine::machine::blocks::{Completion, Completions, MAX_COUNT, MAX_EARLY, Operation, Outcome, Requests};

use super::{Comparison, Item, Logged, Queue, State};
use crate::disk::medium::Place;
use crate::disk::spec::Mode;

#[cfg(test)]
mod simulator_tests;

/// Stands for the entry of completions between [`Queue::take`] and [`Queue::completed`]. No gate releases it.
const NOT_LOGGED: u64 = u64::MAX;

/// Each crossing to another volume costs a flush in series, for which later outputs wait. The crossings among
/// the early writes may take this long.
const MAX_BACKLOG: Duration = Duration::from_millis(10);

/// When a request completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timing {
    /// When it is stable.
    Late,
    /// The same, and it may have changed the image.
    Begun,
    /// The same, but it changes nothing that is stored, so it has no place in the order.
    Apart,
    /// Early, as soon as the rules allow it.
    Eligible,
    /// It has completed early.
    Early,
}

/// The queue's state for early writes.
#[derive(Debug, Default)]
pub(super) struct Early {
    is_allowed: bool,
    has_room: bool,
    /// The early writes whose ordinary completion is not logged, in order, and their bytes.
    writes: VecDeque<u64>,
    bytes: usize,
    /// Those of them that go to another volume than the one before.
    crossings: VecDeque<u64>,
    /// How many of these fit into [`MAX_BACKLOG`], at the speed of the last batch.
    max_crossings: usize,
    /// The other changes in flight, without flushes.
    others: BTreeSet<u64>,
    /// The entry of each flush that is not stable, with the id of the last write that it covers.
    flushes: VecDeque<(u64, u64)>,
    /// The newest entry that says that an early write is stable.
    stable_entry: u64,
    /// The image may have some of the writes up to this one, although they are not known to be stable.
    doubtful: Option<u64>,
    /// A batch may still be on its way, until the next claim of the image.
    is_halted: bool,
    /// Writes and their bytes since the last entry that was awaited for their sake.
    unawaited: (usize, usize),
}

/// Early writes that a thread makes stable.
#[derive(Debug)]
pub(in crate::disk) struct Batch {
    numbers: Vec<u64>,
    operations: Vec<Arc<Operation>>,
    /// The entry that the output gate has to allow. `None`: nothing is to be written. The question is how many of the
    /// writes the image has already.
    pub gated: Option<u64>,
}

impl Batch {
    /// The position and the data of each write.
    pub fn writes(&self) -> Vec<(u64, &[u8])> {
        let writes = self.operations.iter().filter_map(|operation| match &**operation {
            Operation::Write { data, .. } => Some((operation.extent()?.0, &data[..])),
            _ => None,
        });
        writes.collect()
    }
}

impl Item {
    fn is_executed(&self) -> bool {
        matches!(self.state, State::Executed(_))
    }

    fn volume(&self) -> Option<u64> {
        self.extent.map(|(from, _)| from / SLOT_BYTES)
    }

    fn overlaps(&self, (begin, end): (u64, u64)) -> bool {
        self.extent.is_some_and(|(from, to)| from < end && begin < to)
    }
}

impl Queue {
    /// Sets whether every host that may continue the guest keeps early writes.
    pub(in crate::disk) fn allow_early(&mut self, is_allowed: bool) {
        self.early.is_allowed = is_allowed;
        self.withdraw_offer();
    }

    /// Sets whether the image has promised room for early writes.
    pub(in crate::disk) fn set_has_room(&mut self, has_room: bool) {
        self.early.has_room = has_room;
        self.withdraw_offer();
    }

    /// No batch begins until this host goes live again.
    pub(in crate::disk) fn halt_batches(&mut self) {
        self.early.is_halted = true;
    }

    fn offers_early(&self) -> bool {
        let Early { is_allowed, has_room, .. } = self.early;
        is_allowed && has_room && self.live && self.owns_image && self.mode == Mode::Shared && !self.backup_reads
    }

    fn withdraw_offer(&mut self) {
        if self.offers_early() {
            return;
        }
        for number in &self.early.others {
            let item = self.items.get_mut(number).expect("every number has its item");
            if item.timing == Timing::Eligible {
                item.timing = Timing::Late;
            }
        }
    }

    /// A request was pushed.
    pub(super) fn note_request(&mut self, number: u64) {
        let item = &self.items[&number];
        if item.is_flush() {
            self.note_flush(item.entry);
        } else if !item.is_read() {
            self.early.others.insert(number);
        }
    }

    /// The outputs from this entry on wait for the early writes so far.
    pub(in crate::disk) fn note_flush(&mut self, entry: u64) {
        let last = self.early.writes.back().map(|number| &self.items[number]).filter(|item| !item.is_executed());
        if let Some(last) = last
            && self.early.flushes.back().is_none_or(|(_, covered)| *covered < last.id)
        {
            self.early.flushes.push_back((entry, last.id));
        }
    }

    /// The write `id`, which the live guest has just made, goes to this place.
    pub(in crate::disk) fn note_place(&mut self, id: u64, place: Place) {
        let (number, offers_early) = (self.numbers[&id], self.offers_early());
        let item = self.items.get_mut(&number).expect("every number has its item");
        match place {
            Place::Stored if offers_early => item.timing = Timing::Eligible,
            Place::Stored | Place::Unknown => {}
            Place::Memory => {
                item.timing = Timing::Apart;
                self.early.others.remove(&number);
            }
        }
    }

    /// Whether the entry of requests that are about to be pushed should be sent at once. Early writes go with the next
    /// output, so that they share its round, unless the guest would have to wait for them.
    pub(in crate::disk) fn is_awaited(&mut self, requests: &Requests, place: impl Fn(&Operation) -> Place) -> bool {
        let (mut count, mut bytes, mut waits) = (0, 0, false);
        let (mut volume, mut crossings) = (self.last_volume(), 0);
        for operation in requests.iter().map(|request| &request.operation) {
            let Some((at, length)) = operation.extent() else { continue };
            if !operation.changes() {
                waits |= self.early.writes.iter().any(|number| self.items[number].overlaps((at, at + length)));
            } else if self.offers_early() && place(operation) == Place::Stored {
                (count, bytes) = (count + 1, bytes + length as usize);
                crossings += usize::from(volume.replace(at / SLOT_BYTES).is_some_and(|last| last != at / SLOT_BYTES));
            } else {
                return true;
            }
        }
        waits |= count > 0 && !(self.early.others.is_empty() && self.fits(count, bytes, crossings));
        let before = if self.early.writes.is_empty() { (0, 0) } else { self.early.unawaited };
        let unawaited = (before.0 + count, before.1 + bytes);
        let is_awaited = waits || unawaited.0 > MAX_EARLY.0 / 4 || unawaited.1 > MAX_EARLY.1 / 4;
        self.early.unawaited = if is_awaited { (0, 0) } else { unawaited };
        is_awaited
    }

    fn fits(&self, count: usize, bytes: usize, crossings: usize) -> bool {
        self.early.writes.len() + count <= MAX_EARLY.0
            && self.early.bytes + bytes <= MAX_EARLY.1
            && (crossings == 0 || self.early.crossings.len() + crossings <= self.early.max_crossings)
    }

    /// That of the last early write.
    fn last_volume(&self) -> Option<u64> {
        self.items[self.early.writes.back()?].volume()
    }

    fn is_crossing(&self, item: &Item) -> bool {
        self.last_volume().is_some_and(|last| Some(last) != item.volume())
    }

    /// A batch has taken this long.
    pub(in crate::disk) fn note_duration(&mut self, batch: &Batch, duration: Duration) {
        let flushes = batch.writes().chunk_by(|one, other| one.0 / SLOT_BYTES == other.0 / SLOT_BYTES).count();
        self.early.max_crossings = (flushes as f64 * MAX_BACKLOG.div_duration_f64(duration)) as usize;
    }

    /// The write that may complete early now.
    pub(super) fn next_early(&self) -> Option<u64> {
        let number = *self.early.others.first()?;
        let item = &self.items[&number];
        let is_open_read = |other: &Item| other.is_read() && other.logged == Logged::Nothing;
        let may = item.timing == Timing::Eligible
            && self.fits(1, item.bytes(), self.is_crossing(item).into())
            && self.early.others.iter().all(|other| self.items[other].timing != Timing::Begun)
            && (item.blockers == 0
                || !self
                    .items
                    .range(..number)
                    .any(|(_, other)| is_open_read(other) && self.conflicts(other.reach(), item)));
        may.then_some(number)
    }

    /// The next early completions for the guest.
    pub(super) fn take_early(&mut self) -> Option<Completions> {
        let mut completions = Vec::new();
        while completions.len() < MAX_COUNT
            && let Some(number) = self.next_early()
        {
            completions.push(Completion::early(self.items[&number].id));
            self.make_early(number, NOT_LOGGED);
        }
        (!completions.is_empty()).then_some(completions)
    }

    fn make_early(&mut self, number: u64, entry: u64) {
        if self.is_crossing(&self.items[&number]) {
            self.early.crossings.push_back(number);
        }
        let item = self.items.get_mut(&number).expect("every number has its item");
        (item.timing, item.entry) = (Timing::Early, entry);
        self.ready.remove(&number);
        self.early.others.remove(&number);
        self.early.writes.push_back(number);
        self.early.bytes += item.bytes();
    }

    /// The write `id` has completed early in this entry of the log, or before a state (entry 0).
    pub(in crate::disk) fn logged_early(&mut self, entry: u64, id: u64) -> Comparison {
        let Some(&number) = self.numbers.get(&id) else {
            return if self.may_be_unknown(id) { Comparison::Same } else { Comparison::UnknownRequest };
        };
        let item = &self.items[&number];
        let is_next = self.early.writes.back().is_none_or(|last| *last < number);
        if !is_next || !matches!(*item.operation, Operation::Write { .. }) {
            return Comparison::UnknownRequest;
        }
        // Nobody else has written to a separate image, which gets every write in the ordinary way.
        if self.mode == Mode::Shared {
            self.make_early(number, entry);
        }
        Comparison::Same
    }

    /// The completions that were taken or replayed last are in this entry. Returns whether any concerned an early write.
    pub(in crate::disk) fn note_entry(&mut self, entry: u64) -> bool {
        let mut any = self.early.stable_entry == NOT_LOGGED;
        if any {
            self.early.stable_entry = entry;
        }
        for number in self.early.writes.iter().rev() {
            let item = self.items.get_mut(number).expect("every number has its item");
            if item.entry != NOT_LOGGED {
                break;
            }
            (item.entry, any) = (entry, true);
        }
        any
    }

    /// A request is removed from the queue.
    pub(super) fn note_removed(&mut self, number: u64, item: &Item) {
        self.early.others.remove(&number);
        if item.timing == Timing::Early {
            self.early.writes.retain(|other| *other != number);
            let first = self.early.writes.front().copied().unwrap_or(u64::MAX);
            while self.early.crossings.pop_front_if(|number| *number <= first).is_some() {}
            self.early.bytes -= item.bytes();
            self.early.stable_entry = NOT_LOGGED;
            self.note_stable(item.id);
        }
    }

    fn note_stable(&mut self, id: u64) {
        while self.early.flushes.pop_front_if(|(_, covered)| *covered <= id).is_some() {}
    }

    /// The entry that must be released before a change begins on its own. `None`: it may not begin now.
    pub(super) fn entry_to_await(&self, item: &Item) -> Option<u64> {
        match item.timing {
            Timing::Apart => Some(item.entry),
            Timing::Late | Timing::Begun => {
                self.early.writes.is_empty().then(|| item.entry.max(self.early.stable_entry))
            }
            Timing::Eligible | Timing::Early => None,
        }
    }

    /// The outputs of entries from this number on wait for early writes.
    pub(in crate::disk) fn stable_below(&self) -> u64 {
        self.early.flushes.front().map_or(u64::MAX, |(entry, _)| *entry)
    }

    /// Whether there are early writes of which the log does not say that they are stable.
    pub(in crate::disk) fn has_early_writes(&self) -> bool {
        !self.early.writes.is_empty()
    }

    /// Whether a change waits until early writes are stable.
    pub(in crate::disk) fn waits_for_early_writes(&self) -> bool {
        self.has_early_writes() && !self.early.others.is_empty()
    }

    /// Whether the guest may be waiting for a completion that it could get now. That of an early write means nothing to
    /// it, unless another change waits behind that one.
    pub(in crate::disk) fn has_awaited_completions(&self) -> bool {
        let is_early = |number| self.items.get(number).is_some_and(|item: &Item| item.timing == Timing::Early);
        self.has_done() && !(self.early.others.is_empty() && self.done.iter().all(is_early))
    }

    /// The writes of the batch that may begin at `now_ns`.
    pub(super) fn next_batch(&self, now_ns: u64) -> impl Iterator<Item = u64> {
        let may = self.live && self.owns_image && self.orphans == 0 && !self.is_frozen() && !self.early.is_halted;
        let writes = self.early.writes.iter().copied().skip_while(|number| self.items[number].is_executed());
        writes.take_while(move |&number| {
            // The search may take a write for stable, so it waits for the gate too. It needs all doubtful ones at once.
            let last = self.early.doubtful.unwrap_or(number);
            may && number <= last
                && self.items[&number].state == State::Waiting
                && self.may_leave(self.items[&last].entry, now_ns)
        })
    }

    /// Begins the next batch, if one may begin at `now_ns`.
    pub(in crate::disk) fn begin_batch(&mut self, now_ns: u64) -> Option<Batch> {
        let numbers: Vec<u64> = self.next_batch(now_ns).collect();
        let gated = Some(self.items[numbers.last()?].entry).filter(|_| self.early.doubtful.is_none());
        self.running += 1;
        self.running_changes += 1;
        let begin = |number| {
            let item = self.items.get_mut(number).expect("just seen");
            item.state = State::Running;
            item.operation.clone()
        };
        Some(Batch { operations: numbers.iter().map(begin).collect(), numbers, gated })
    }

    /// So many writes of the batch are stable, and the image has none of the others. `None`: that is not known. Returns
    /// false if this host has stopped running the machine since the batch began.
    pub(in crate::disk) fn finish_batch(&mut self, batch: &Batch, stable: Option<usize>) -> bool {
        self.running -= 1;
        self.running_changes -= 1;
        if !self.items.contains_key(&batch.numbers[0]) {
            self.orphans -= 1;
            return false;
        }
        self.early.doubtful = batch.numbers.last().copied().filter(|_| stable.is_none());
        for (index, &number) in batch.numbers.iter().enumerate() {
            let item = self.items.get_mut(&number).expect("a running write stays");
            if index >= stable.unwrap_or(0) {
                item.state = State::Waiting;
                continue;
            }
            item.state = State::Executed(Outcome::Done);
            let id = item.id;
            self.unexecuted -= 1;
            self.unexecuted_bytes -= item.bytes();
            self.unblock(number);
            self.done.push_back(number);
            self.note_stable(id);
        }
        true
    }

    /// This host goes live. It does not know how far the host before it had got.
    pub(super) fn inherit_early(&mut self) {
        (self.early.doubtful, self.early.is_halted) = (self.early.writes.back().copied(), false);
    }

    /// Keeps the early writes early while `renumber` pushes all requests again.
    pub(super) fn keeping_early(&mut self, renumber: impl FnOnce(&mut Self)) {
        let old = std::mem::take(&mut self.early);
        let writes: Vec<_> =
            old.writes.iter().map(|number| (self.items[number].id, self.items[number].entry)).collect();
        renumber(self);
        for (id, entry) in writes {
            self.make_early(self.numbers[&id], entry);
        }
        (self.early.flushes, self.early.stable_entry) = (old.flushes, old.stable_entry);
    }
}
