//! Passes the received log from the channel thread to the vCPU thread, which replays it.
//!
//! While the vCPU runs towards a horizon, the channel thread raises the guest's limit as soon as a later horizon or
//! entry arrives. So a backup that is close behind never has to stop.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use lockstep_machine::log::entry::Entry;
use lockstep_machine::machine::divergence::Divergence;
use lockstep_machine::machine::execution_point::ExecutionPoint;
use lockstep_machine::machine::interface::Halt;
use lockstep_machine::machine::safepoint::{NO_LIMIT, Safepoints};
use tokio::sync::Notify;

use crate::execution::replayer::{Next, Source};

/// What happens at the end of the received log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    /// More will come.
    Open,
    /// The log has ended, and this host may go live.
    GoLive,
    /// The machine has to stop.
    Abandoned,
}

/// A received frame. When the vCPU has passed it, its `sent_at` counts as executed.
#[derive(Clone, Copy, Debug)]
struct Mark {
    entries: u64,
    horizon: Option<ExecutionPoint>,
    sent_at: u64,
}

struct State {
    entries: VecDeque<Entry>,
    /// Number of the next entry to be received.
    next: u64,
    horizon: Option<ExecutionPoint>,
    /// The vCPU is running towards the horizon, and this is its number of exits.
    running_at: Option<u64>,
    /// The vCPU thread waits for more.
    waits: bool,
    marks: VecDeque<Mark>,
    executed_sent_at: u64,
    ending: Ending,
    /// The pair is verified, so the machine may go live where it has diverged.
    is_verified: bool,
    /// It has diverged, and takes no more entries.
    has_diverged: bool,
    /// Where, until the channel thread has asked.
    divergence: Option<Box<Divergence>>,
    /// The entry that the guest should have reached long ago.
    overdue: Option<u64>,
}

/// The queue between the channel thread and the vCPU thread.
pub struct Incoming {
    state: Mutex<State>,
    more: Condvar,
    safepoints: Safepoints,
    /// Entries that the vCPU thread has taken.
    executed: AtomicU64,
    /// The channel thread waits until so many are taken.
    awaited: AtomicU64,
    news: Notify,
}

/// See [`Incoming::is_full`].
const MANY_ENTRIES: usize = 200_000;

/// The maximum number of separate marks. If there are more frames, the last mark is replaced by the newest.
const MAX_MARKS: usize = 4096;

impl Incoming {
    /// An empty log for the machine with these safepoints, from its first entry.
    pub fn new(safepoints: Safepoints) -> Arc<Self> {
        Self::from_entry(safepoints, 0)
    }

    /// An empty log for the machine with these safepoints that has executed the first `entries` entries.
    pub(crate) fn from_entry(safepoints: Safepoints, entries: u64) -> Arc<Self> {
        let state = State {
            entries: VecDeque::new(),
            next: entries,
            horizon: None,
            running_at: None,
            waits: false,
            marks: VecDeque::new(),
            executed_sent_at: 0,
            ending: Ending::Open,
            is_verified: false,
            has_diverged: false,
            divergence: None,
            overdue: None,
        };
        Arc::new(Incoming {
            state: Mutex::new(state),
            more: Condvar::new(),
            safepoints,
            executed: AtomicU64::new(entries),
            awaited: AtomicU64::new(0),
            news: Notify::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread panics while it holds this lock")
    }

    /// Channel thread: adds entries that were sent at `sent_at`.
    pub fn push(&self, entries: impl IntoIterator<Item = Entry>, sent_at: u64) {
        let mut state = self.state();
        if state.has_diverged {
            return;
        }
        for entry in entries {
            self.extend_run(&state, entry.at);
            state.entries.push_back(entry);
            state.next += 1;
        }
        let entries = state.next;
        mark(&mut state.marks, Mark { entries, horizon: None, sent_at });
        self.wake(state);
    }

    /// Channel thread: the pair is verified, and its primary may wait for the entries below `awaited`.
    pub(super) fn verify(&self, awaited: Option<u64>) {
        self.state().is_verified = true;
        self.awaited.store(awaited.unwrap_or(0), SeqCst);
    }

    /// Channel thread: waits until awaited entries are executed, or the machine has diverged.
    pub(super) async fn news(&self) {
        self.news.notified().await;
    }

    pub(super) fn take_divergence(&self) -> Option<Box<Divergence>> {
        self.state().divergence.take()
    }

    pub(super) fn has_diverged(&self) -> bool {
        self.state().has_diverged
    }

    /// The entry that the guest is running towards, or the number after a log that has ended.
    pub(super) fn goal(&self) -> Option<u64> {
        let (state, executed) = (self.state(), self.executed.load(SeqCst));
        (!state.has_diverged && (executed < state.next || state.ending == Ending::GoLive)).then_some(executed)
    }

    /// Channel thread: a guest that is interrupted before it reaches this entry has diverged.
    pub(super) fn set_overdue(&self, entry: u64) {
        self.state().overdue = Some(entry);
    }

    /// Whether so many entries wait for the vCPU that those of a recovered log have to wait.
    pub fn is_full(&self) -> bool {
        self.state().entries.len() > MANY_ENTRIES
    }

    /// Channel thread: no more entries follow up to and including `at`. This was sent at `sent_at`.
    pub(crate) fn clear_up_to(&self, at: ExecutionPoint, sent_at: u64) {
        let mut state = self.state();
        if state.horizon.is_none_or(|known| known < at) {
            state.horizon = Some(at);
            self.extend_run(&state, at);
        }
        let entries = state.next;
        mark(&mut state.marks, Mark { entries, horizon: Some(at), sent_at });
        self.wake(state);
    }

    /// Wakes the vCPU thread if it waits. Otherwise saves the system call.
    fn wake(&self, state: MutexGuard<'_, State>) {
        let waits = state.waits;
        drop(state);
        if waits {
            self.more.notify_all();
        }
    }

    /// Raises the limit of a guest that is running towards an older horizon to `at`. The limit must not pass an entry
    /// that waits here, whatever follows that entry.
    fn extend_run(&self, state: &State, at: ExecutionPoint) {
        if let (Some(exits), true) = (state.running_at, state.entries.is_empty()) {
            self.safepoints.move_limit(if at.exits == exits { at.polls } else { NO_LIMIT });
        }
    }

    fn end(&self, ending: Ending) {
        let mut state = self.state();
        if state.ending != Ending::Abandoned {
            state.ending = ending;
        }
        self.wake(state);
    }

    /// Channel thread: the log has ended. The machine goes live when it has replayed everything received.
    pub fn go_live(&self) {
        self.end(Ending::GoLive);
        self.safepoints.ring();
    }

    /// Stops the machine at its current execution point.
    pub fn abandon(&self) {
        self.end(Ending::Abandoned);
        self.safepoints.ring();
    }

    /// The number of entries executed, and the `sent_at` of the newest frame that the vCPU has passed.
    pub fn executed(&self) -> (u64, u64) {
        let executed = self.executed.load(SeqCst);
        let at = ExecutionPoint::new(self.safepoints.exits(), self.safepoints.count());
        let mut state = self.state();
        while let Some(mark) = state.marks.front().copied() {
            if mark.entries > executed || mark.horizon.is_some_and(|horizon| horizon > at) {
                break;
            }
            state.executed_sent_at = mark.sent_at;
            state.marks.pop_front();
        }
        (executed, state.executed_sent_at)
    }

    /// The replayer's end of this log.
    pub fn source(self: &Arc<Self>) -> IncomingSource {
        IncomingSource { incoming: self.clone(), taken: VecDeque::new(), number: self.executed.load(SeqCst) }
    }
}

fn mark(marks: &mut VecDeque<Mark>, mark: Mark) {
    if marks.len() >= MAX_MARKS {
        marks.pop_back();
    }
    marks.push_back(mark);
}

/// The replayer's end of an [`Incoming`].
pub struct IncomingSource {
    incoming: Arc<Incoming>,
    /// Entries that were taken out of the shared queue together.
    taken: VecDeque<Entry>,
    /// Number of the first of them.
    number: u64,
}

impl IncomingSource {
    pub(super) fn has_diverged(&self) -> bool {
        self.incoming.has_diverged()
    }

    /// Waits for an entry, or, if `beyond` is given, for a horizon after it. Returns the horizon, or `None` for an
    /// entry.
    fn fill(&mut self, at: ExecutionPoint, beyond: Option<ExecutionPoint>) -> Result<Option<ExecutionPoint>, Halt> {
        if !self.taken.is_empty() {
            return Ok(None);
        }
        let mut state = self.incoming.state();
        loop {
            if state.ending == Ending::Abandoned {
                return Err(Halt::Requested(at));
            }
            if !state.entries.is_empty() {
                std::mem::swap(&mut state.entries, &mut self.taken);
                state.running_at = None;
                return Ok(None);
            }
            if state.ending == Ending::GoLive {
                return Err(Halt::EndOfLog(at));
            }
            if let (Some(horizon), Some(beyond)) = (state.horizon, beyond)
                && horizon > beyond
            {
                state.running_at = Some(at.exits);
                return Ok(Some(horizon));
            }
            (state.running_at, state.waits) = (None, true);
            state = self.incoming.more.wait(state).expect("no thread panics while it holds this lock");
            state.waits = false;
        }
    }
}

impl Source for IncomingSource {
    fn next(&mut self, at: ExecutionPoint) -> Result<Next<'_>, Halt> {
        Ok(match self.fill(at, Some(at))? {
            Some(horizon) => Next::ClearUpTo(horizon),
            None => Next::Entry(self.number, &self.taken[0]),
        })
    }

    fn next_entry(&mut self, at: ExecutionPoint) -> Result<(u64, &Entry), Halt> {
        self.fill(at, None)?;
        Ok((self.number, &self.taken[0]))
    }

    fn take(&mut self) -> Option<Entry> {
        let entry = self.taken.pop_front();
        if entry.is_some() {
            self.number += 1;
            self.incoming.executed.store(self.number, SeqCst);
            let awaited = self.incoming.awaited.load(SeqCst);
            if self.number == awaited || self.number < awaited && self.taken.is_empty() {
                self.incoming.news.notify_one();
            }
        }
        entry
    }

    fn upcoming(&self) -> &[Entry] {
        self.taken.as_slices().0
    }

    fn is_stuck(&self) -> bool {
        self.incoming.state().overdue == Some(self.number)
    }

    fn on_divergence(&mut self, divergence: Box<Divergence>) -> Halt {
        let (mut state, at) = (self.incoming.state(), divergence.at);
        if !state.is_verified {
            return Halt::Diverged(divergence);
        }
        (state.has_diverged, state.divergence, state.running_at) = (true, Some(divergence), None);
        (state.entries, self.taken) = Default::default();
        drop(state);
        self.incoming.news.notify_one();
        self.fill(at, None).expect_err("no entry comes any more")
    }

    fn abandoned(&self) -> bool {
        self.incoming.state().ending == Ending::Abandoned
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockstep_abi::safepoint::LIMIT;
    use lockstep_machine::log::entry::Body;
    use lockstep_machine::machine::memory;
    use vm_memory::{Bytes, GuestAddress};

    #[test]
    fn a_running_guest_is_not_sent_past_an_entry_that_it_has_not_met() {
        const PAGE: u64 = 4096;
        let memory = memory::map(memory::MIN).unwrap();
        let safepoints = Safepoints::new(memory.clone());
        assert!(safepoints.set_page(PAGE, 0));
        let limit = || memory.read_obj::<u64>(GuestAddress(PAGE + LIMIT)).unwrap();
        let tick = |polls| Entry { at: ExecutionPoint::new(7, polls), body: Body::Tick };

        let incoming = Incoming::new(safepoints);
        let mut source = incoming.source();
        incoming.clear_up_to(ExecutionPoint::new(7, 10), 1);
        let next = source.next(ExecutionPoint::new(7, 0));
        assert!(matches!(next, Ok(Next::ClearUpTo(at)) if at == ExecutionPoint::new(7, 10)));
        incoming.clear_up_to(ExecutionPoint::new(7, 15), 2);
        assert_eq!(limit(), 15, "nothing is in the way of a later horizon");
        incoming.push([tick(20)], 3);
        assert_eq!(limit(), 20, "it may run to the entry");
        incoming.clear_up_to(ExecutionPoint::new(7, 25), 4);
        incoming.clear_up_to(ExecutionPoint::new(9, 1), 5);
        incoming.push([tick(30), tick(40)], 6);
        assert_eq!(limit(), 20, "and not past it, whatever follows");
    }

    #[test]
    fn everything_received_is_replayed_before_the_machine_goes_live() {
        let memory = memory::map(memory::MIN).unwrap();
        let incoming = Incoming::new(Safepoints::new(memory));
        let mut source = incoming.source();
        incoming.push((1..=3).map(|polls| Entry { at: ExecutionPoint::new(0, polls), body: Body::Tick }), 1);
        assert!(matches!(source.next(ExecutionPoint::BOOT), Ok(Next::Entry(0, _))));
        assert!(source.take().is_some());
        incoming.push([Entry { at: ExecutionPoint::new(0, 9), body: Body::Tick }], 2);
        incoming.clear_up_to(ExecutionPoint::new(0, 50), 3);
        incoming.go_live();
        for number in 1..=3 {
            let met = source.next_entry(ExecutionPoint::new(0, number)).map(|(number, _)| number);
            assert!(matches!(met, Ok(found) if found == number));
            assert!(source.take().is_some());
        }
        assert!(
            matches!(source.next(ExecutionPoint::new(0, 9)), Err(Halt::EndOfLog(_))),
            "a horizon is no reason to wait"
        );
        assert_eq!(incoming.executed().0, 4);
    }
}
