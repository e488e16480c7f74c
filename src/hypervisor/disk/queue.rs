//! Orders the guest's disk requests: which one may begin, which one waits for others, and which completions the guest
//! gets. This is pure data: no threads, no files, no clock. The caller passes the time.
//!
//! ```text
//!             submit, replayed
//!                    ▼
//!   waiting ──(no earlier request overlaps)──► ready ──(may begin)──► running ──► executed ──► done ──► the guest
//!                    ▲                           ▲                       │                  (live)
//!                    │                           └──────(not allowed)────┘
//!             earlier requests that overlap: unfinished ones, and reads that the backup has not made yet
//! ```
//!
//! | shared image | live | backup |
//! | --- | --- | --- |
//! | a read begins | at once | at once with `reads=backup`, else never |
//! | a flush begins | at once | never |
//! | another change begins | when [`Queue::may_leave`] allows it | never |
//! | a read stops blocking | when guest, backup and machine log have its completion | when the log has its completion |
//! | a request is removed | when the guest has its completion | when the log has its completion |
//!
//! | separate image | live | backup |
//! | --- | --- | --- |
//! | a read begins | at once | at once with `reads=backup`, or if a change waits for it |
//! | a flush begins | at once | after all changes before it |
//! | another change begins | at once | at once |
//! | a read stops blocking | when it is made | when it is made, or the log has its completion |
//! | a request is removed | when the guest has its completion | when it is made, and the log has its completion |
//!
//! A live host's reads also wait while their budget is spent. Writes that complete early take another way: see
//! `queue/early.rs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use lockstep_machine::machine::blocks::{Operation, Outcome, Request};
use lockstep_replication::output_gate::OutputGate;

use super::spec::Mode;
pub(super) use early::Batch;
use early::{Early, Timing};

mod completion;
mod early;
mod role;

/// The state of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    /// Not begun, or put back.
    Waiting,
    /// A thread carries it out.
    Running,
    /// It ended with this outcome.
    Executed(Outcome),
}

/// What the log contains about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Logged {
    /// No completion yet: the request is in flight.
    Nothing,
    /// It succeeded.
    Done,
    /// It failed.
    Failed,
}

#[derive(Clone, Debug)]
struct Item {
    entry: u64,
    id: u64,
    operation: Arc<Operation>,
    /// The range of bytes that it touches, rounded to whole blocks of the image: (begin, end).
    extent: Option<(u64, u64)>,
    state: State,
    /// The number of earlier requests that it waits for.
    blockers: usize,
    /// Later requests that overlap it have to wait.
    blocks: bool,
    /// Later requests wait for this one.
    awaited: bool,
    /// It came from the log, not from a live guest.
    replayed: bool,
    logged: Logged,
    timing: Timing,
}

/// The range that a request touches, and whether it reads.
#[derive(Clone, Copy)]
struct Reach {
    extent: Option<(u64, u64)>,
    is_read: bool,
}

impl Item {
    fn reach(&self) -> Reach {
        Reach { extent: self.extent, is_read: self.is_read() }
    }

    fn is_read(&self) -> bool {
        !self.operation.changes()
    }

    fn is_flush(&self) -> bool {
        *self.operation == Operation::Flush
    }

    fn bytes(&self) -> usize {
        if let Operation::Write { data, .. } = &*self.operation { data.len() } else { 0 }
    }
}

/// A read of up to so many bytes is small: of metadata, for example, and not part of a scan.
pub(super) const SMALL_READ: u64 = 16 << 10;

/// The bytes of all reads at which large ones stop, and small ones.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadBudget {
    pub large: u64,
    pub small: u64,
}

impl ReadBudget {
    pub const UNLIMITED: Self = ReadBudget { large: u64::MAX, small: u64::MAX };

    fn of(self, read: &Operation) -> u64 {
        if bytes_read_by(read) <= SMALL_READ { self.small } else { self.large }
    }
}

fn bytes_read_by(operation: &Operation) -> u64 {
    if let Operation::Read { bytes, .. } = operation { u64::from(*bytes) } else { 0 }
}

/// A request to carry out.
#[derive(Clone, Debug)]
pub struct Job {
    /// Its position in the order.
    pub number: u64,
    /// The request.
    pub operation: Arc<Operation>,
    /// The entry that asked for it, if the output gate has to allow it. The gate may close again before the request
    /// begins.
    pub gated: Option<u64>,
}

/// The result of comparing a completion in the log with this host's image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The log completes a request that was not made.
    UnknownRequest,
    /// No difference.
    Same,
    /// The change failed on this image and succeeded on the primary's.
    Differs,
}

/// The state of a read that the backup makes on its own image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OwnRead {
    /// Not finished yet.
    Pending,
    /// It waits for a request whose completion is not in the log. It would never end.
    Stuck,
    /// It ended with this outcome.
    Done(Outcome),
}

/// All requests that are not finished.
#[derive(Debug)]
pub struct Queue {
    mode: Mode,
    backup_reads: bool,
    align: u64,
    /// Decides which changes of a shared image may be made.
    pub gate: OutputGate,
    live: bool,
    /// Shared: this host's metadata file is the newest.
    owns_image: bool,
    frozen: bool,
    /// How many clients hold the changes, to take snapshots of the image.
    pub(super) write_holds: usize,
    next: u64,
    items: BTreeMap<u64, Item>,
    numbers: BTreeMap<u64, u64>,
    /// Requests that wait for no other request.
    ready: BTreeSet<u64>,
    /// Executed requests whose completions the guest does not have yet.
    done: VecDeque<u64>,
    /// Reads whose completions the guest has, but which may have to be made again: (entry of the completion, number).
    unconfirmed_reads: BTreeSet<(u64, u64)>,
    /// Entries that the backup has executed.
    executed: u64,
    /// Reads between `take` and `completed`: id → number.
    taken: BTreeMap<u64, u64>,
    /// Whether the backup has to make the reads of the last batch by itself.
    batch_elsewhere: bool,
    running: usize,
    running_changes: usize,
    /// Running requests that were dropped or have to be made again. No other request begins until they have ended.
    orphans: usize,
    /// Changes that are not executed yet, and their bytes.
    unexecuted: usize,
    unexecuted_bytes: usize,
    /// Requests with lower ids may have been made before this host had the machine's state.
    unknown_below: u64,
    /// The bytes of the reads that have begun since [`Queue::pace_reads`], and at how many they stop.
    read_bytes: u64,
    read_budget: ReadBudget,
    early: Early,
}

impl Queue {
    /// An empty queue for an image with blocks of `align` bytes.
    pub fn new(mode: Mode, backup_reads: bool, align: u64) -> Self {
        Queue {
            mode,
            backup_reads,
            align,
            gate: OutputGate::default(),
            live: false,
            owns_image: false,
            frozen: false,
            write_holds: 0,
            next: 0,
            items: BTreeMap::new(),
            numbers: BTreeMap::new(),
            ready: BTreeSet::new(),
            done: VecDeque::new(),
            unconfirmed_reads: BTreeSet::new(),
            executed: 0,
            taken: BTreeMap::new(),
            batch_elsewhere: false,
            running: 0,
            running_changes: 0,
            orphans: 0,
            unexecuted: 0,
            unexecuted_bytes: 0,
            unknown_below: 0,
            read_bytes: 0,
            read_budget: ReadBudget::UNLIMITED,
            early: Early::default(),
        }
    }

    /// Drops all requests. Running ones finish, and their results are ignored.
    pub fn clear(&mut self) {
        let (running, running_changes) = (self.running, self.running_changes);
        let (next, frozen, write_holds) = (self.next, self.frozen, self.write_holds);
        let new = Queue::new(self.mode, self.backup_reads, self.align);
        *self = Queue { next, frozen, write_holds, running, running_changes, orphans: running, ..new };
    }

    /// Adds a request of entry `entry`, from the live guest or from the log.
    pub fn push(&mut self, entry: u64, request: Request, replayed: bool) {
        let Request { id, operation } = request;
        let extent =
            operation.extent().map(|(at, length)| (at & !(self.align - 1), (at + length).next_multiple_of(self.align)));
        let item = Item {
            entry,
            id,
            extent,
            // This includes reads whose result comes from the log: this host may have to make them, and then needs the
            // old data.
            blocks: true,
            awaited: false,
            operation: Arc::new(operation),
            state: State::Waiting,
            blockers: 0,
            replayed,
            logged: Logged::Nothing,
            timing: Timing::Late,
        };
        let conflicts = |(_, before): &(&u64, &Item)| before.blocks && self.conflicts(before.reach(), &item);
        // Reads only wait for changes. Without any, do not look at the thousands of reads that the backup has not
        // executed yet.
        let before: Vec<u64> = if item.is_read() && self.unexecuted == 0 {
            Vec::new()
        } else {
            self.items.iter().filter(conflicts).map(|(number, _)| *number).collect()
        };
        let blockers = before.len();
        for number in before {
            self.items.get_mut(&number).expect("just seen").awaited = true;
        }
        if !item.is_read() {
            self.unexecuted += 1;
            self.unexecuted_bytes += item.bytes();
        }
        let number = self.next;
        self.next += 1;
        if blockers == 0 {
            self.ready.insert(number);
        }
        self.numbers.insert(id, number);
        self.items.insert(number, Item { blockers, ..item });
        self.note_request(number);
    }

    /// Whether `item` has to wait for an earlier request with the reach `before`.
    fn conflicts(&self, before: Reach, item: &Item) -> bool {
        if before.is_read && item.is_read() {
            return false;
        }
        match (before.extent, item.extent) {
            (Some((from, to)), Some((begin, end))) => from < end && begin < to,
            // A live guest has seen the completion of every change that its flush covers. In a replay, the image may be
            // behind.
            (Some(_), None) => self.mode == Mode::Separate && item.replayed && !before.is_read,
            (None, _) => false,
        }
    }

    /// The machine was restored from a state. Requests with ids lower than the next one may have been in flight.
    pub(crate) fn set_restored(&mut self) {
        self.unknown_below = u64::MAX;
    }

    /// The next requests in the log have ids from `id` on.
    pub(crate) fn ids_from(&mut self, id: u64) {
        if self.unknown_below == u64::MAX {
            self.unknown_below = id;
        }
    }

    fn may_begin(&self, item: &Item, now_ns: u64) -> bool {
        match self.mode {
            _ if self.orphans > 0 => false,
            _ if item.is_read() && self.live => self.read_bytes < self.read_budget.of(&item.operation),
            // A change that overlaps this read is made here before the log has the read's result.
            _ if item.is_read() => item.replayed && (self.backup_reads || item.awaited && self.mode == Mode::Separate),
            _ if self.is_frozen() => false,
            Mode::Separate => self.live || item.replayed,
            Mode::Shared if item.is_flush() => self.live,
            Mode::Shared => self.entry_to_await(item).is_some_and(|entry| self.may_leave(entry, now_ns)),
        }
    }

    /// Whether a change of a shared image may be made at `now_ns`, if entry `entry` asked for it: this host's metadata
    /// file is the newest, the entry is released, and the lease holds.
    pub fn may_leave(&self, entry: u64, now_ns: u64) -> bool {
        self.live && self.owns_image && self.gate.may_leave(entry, now_ns)
    }

    /// Begins the next request that may begin at `now_ns`.
    pub fn begin(&mut self, now_ns: u64) -> Option<Job> {
        let number = *self.ready.iter().find(|number| self.may_begin(&self.items[number], now_ns))?;
        self.start(number)
    }

    /// Begins the read with this id, if it may begin. For a caller that can read without waiting.
    pub fn begin_read(&mut self, id: u64) -> Option<Job> {
        let number = *self.numbers.get(&id)?;
        let item = self.items.get(&number)?;
        (item.is_read() && self.ready.contains(&number) && self.may_begin(item, 0)).then(|| self.start(number))?
    }

    /// Begins the flush with this id, if it may begin. For a caller that knows it to have nothing to do.
    pub(super) fn begin_flush(&mut self, id: u64) -> Option<Job> {
        let number = *self.numbers.get(&id)?;
        let item = self.items.get(&number)?;
        (item.is_flush() && self.ready.contains(&number) && self.may_begin(item, 0)).then(|| self.start(number))?
    }

    fn start(&mut self, number: u64) -> Option<Job> {
        let entry = self.entry_to_await(self.items.get(&number)?);
        let item = self.items.get_mut(&number)?;
        self.ready.remove(&number);
        item.state = State::Running;
        if item.timing == Timing::Late {
            item.timing = Timing::Begun;
        }
        self.running += 1;
        self.read_bytes += bytes_read_by(&item.operation);
        self.running_changes += usize::from(!item.is_read());
        let gated = self.mode == Mode::Shared && !item.is_read() && !item.is_flush();
        Some(Job { number, operation: item.operation.clone(), gated: entry.filter(|_| gated) })
    }

    /// Whether a request could begin at `now_ns`.
    pub fn has_work(&self, now_ns: u64) -> bool {
        self.next_batch(now_ns).next().is_some()
            || self.ready.iter().any(|number| self.may_begin(&self.items[number], now_ns))
    }

    fn no_longer_running(&mut self, job: &Job) {
        self.running -= 1;
        self.running_changes -= usize::from(job.operation.changes());
        self.orphans -= usize::from(!self.items.contains_key(&job.number));
    }

    /// A request was not carried out and has to begin again.
    pub fn put_back(&mut self, job: &Job) {
        self.no_longer_running(job);
        self.read_bytes = self.read_bytes.saturating_sub(bytes_read_by(&job.operation));
        if let Some(item) = self.items.get_mut(&job.number) {
            item.state = State::Waiting;
            self.ready.insert(job.number);
        }
    }

    /// A request was executed. Reports [`Comparison::Differs`] if it failed here and succeeded on the primary.
    pub fn finish(&mut self, job: &Job, outcome: Outcome) -> Comparison {
        self.no_longer_running(job);
        let Some(item) = self.items.get_mut(&job.number) else { return Comparison::Same };
        let (logged, failed, is_read) = (item.logged, outcome == Outcome::Failed, item.is_read());
        item.state = State::Executed(outcome);
        let bytes = item.bytes();
        if !is_read {
            self.unexecuted -= 1;
            self.unexecuted_bytes -= bytes;
        }
        // The data must not change until nobody has to read it again. That may be the backup, with `reads=backup` or
        // after a failover, or a host that restores the machine from its log. Without any of them, a new backup may get
        // a state in which this read is still in flight.
        let blocks = self.mode == Mode::Shared && is_read && self.live;
        if !blocks {
            self.unblock(job.number);
        }
        match logged {
            Logged::Nothing if self.live => self.done.push_back(job.number),
            Logged::Nothing => {}
            Logged::Done | Logged::Failed => self.remove(job.number),
        }
        if logged == Logged::Done && failed && !is_read { Comparison::Differs } else { Comparison::Same }
    }

    /// Requests that waited for this one no longer do.
    fn unblock(&mut self, number: u64) {
        let Some(item) = self.items.get_mut(&number) else { return };
        if !std::mem::take(&mut item.blocks) || !item.awaited {
            return;
        }
        let reach = item.reach();
        let later = self.items.range(number + 1..);
        let freed: Vec<u64> =
            later.filter(|(_, other)| self.conflicts(reach, other)).map(|(later, _)| *later).collect();
        for later in freed {
            let other = self.items.get_mut(&later).expect("just seen");
            other.blockers -= 1;
            if other.blockers == 0 && other.state == State::Waiting && other.timing != Timing::Early {
                self.ready.insert(later);
            }
        }
    }

    fn remove(&mut self, number: u64) {
        self.unblock(number);
        self.ready.remove(&number);
        if let Some(item) = self.items.remove(&number) {
            self.note_removed(number, &item);
            if self.numbers.get(&item.id) == Some(&number) {
                self.numbers.remove(&item.id);
            }
            if !item.is_read() && !matches!(item.state, State::Executed(_)) {
                self.unexecuted -= 1;
                self.unexecuted_bytes -= item.bytes();
            }
        }
    }

    /// Shared: sets whether this host's metadata file is the newest. The caller resets it when the host goes live.
    pub(crate) fn set_owns_image(&mut self, owns_image: bool) {
        self.owns_image = owns_image;
    }

    /// Renews the budget of a live host's reads. `budget` gets the bytes that were spent, and returns the new budget.
    /// Returns whether the old one was used up.
    pub(super) fn pace_reads(&mut self, budget: impl FnOnce(u64) -> ReadBudget) -> bool {
        let was_spent = self.read_bytes >= self.read_budget.large;
        self.read_budget = budget(std::mem::take(&mut self.read_bytes));
        was_spent
    }

    /// Sets whether changes may not begin.
    pub(crate) fn set_frozen(&mut self, frozen: bool) {
        self.frozen = frozen;
    }

    fn is_frozen(&self) -> bool {
        self.frozen || self.write_holds > 0
    }

    /// Whether no host is changing a shared image: it is this one's, and no change is running.
    pub(super) fn is_quiescent(&self) -> bool {
        self.live && self.owns_image && self.running_changes == 0
    }

    /// The ranges of all changes in flight: (position, length).
    pub(super) fn changed_extents(&self) -> impl Iterator<Item = (u64, u64)> {
        self.items.values().filter(|item| !item.is_read()).filter_map(|item| item.operation.extent())
    }

    /// Whether there are completions for the guest.
    pub(crate) fn has_done(&self) -> bool {
        !self.done.is_empty() || self.next_early().is_some()
    }

    /// Whether changes from the log are not executed yet.
    pub fn is_behind(&self) -> bool {
        let behind = |item: &Item| item.replayed && !item.is_read() && !matches!(item.state, State::Executed(_));
        self.orphans > 0 || self.items.values().any(behind)
    }

    /// Requests that threads carry out now.
    pub fn running(&self) -> usize {
        self.running
    }

    /// Changes that threads carry out now.
    pub(crate) fn running_changes(&self) -> usize {
        self.running_changes
    }

    /// Changes that are not executed, running or not, and their bytes.
    pub(crate) fn unexecuted(&self) -> (usize, usize) {
        (self.unexecuted, self.unexecuted_bytes)
    }

    /// Requests whose completions the guest does not have, and early writes that are not stable.
    pub fn in_flight(&self) -> usize {
        self.numbers.len() - self.unconfirmed_reads.len() - self.taken.len()
    }

    /// Changes that wait only for the output gate.
    pub fn held(&self) -> usize {
        let held = |number: &&u64| !self.items[*number].is_read() && !self.may_begin(&self.items[*number], 0);
        self.ready.iter().filter(held).count()
    }

    /// Whether this host runs the machine.
    pub fn is_live(&self) -> bool {
        self.live
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_reads_wait_for_their_budget_and_small_ones_pass_them() {
        let mut queue = Queue::new(Mode::Shared, false, 512);
        queue.go_live();
        for (id, bytes) in [(0, 1 << 20), (1, 1 << 20), (2, 4096)] {
            queue.push(0, Request { id, operation: Operation::Read { sector: 0, bytes } }, false);
        }
        let mut begun = |spent, large| {
            queue.pace_reads(|bytes| {
                assert_eq!(bytes, spent);
                ReadBudget { large, small: 2 << 20 }
            });
            Vec::from_iter(std::iter::from_fn(|| queue.begin(0)).map(|job| job.number))
        };
        assert_eq!([begun(0, 1), begun((1 << 20) + 4096, 0), begun(0, 1)], [vec![0, 2], vec![], vec![1]]);
    }
}
