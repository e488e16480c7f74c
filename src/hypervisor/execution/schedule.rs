//! Decides when the next checkpoint is taken: when the backup has the last one, and an interval has passed or, on demand,
//! an output waits. So the outputs that come while one checkpoint travels share the next.
#![allow(clippy::disallowed_methods, reason = "the host's time decides when checkpoints are taken")]

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// On demand, the time between the checkpoints of a guest without outputs lies in this range.
const SHORTEST: Duration = Duration::from_millis(50);
const LONGEST: Duration = Duration::from_secs(1);
/// Within it, that time is at least this multiple of what the last one took, so that a guest that changes much still runs.
const COST_FACTOR: u32 = 4;
/// A guest that has changed at most this many pages, and waits for no output, counts as idle.
const FEW_PAGES: usize = 64;

/// When checkpoints are due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cadence {
    /// At this interval, whether outputs wait or not.
    Fixed(Duration),
    /// As soon as an output waits, or else after this time, which keeps the next one short.
    OnDemand(Duration),
}

impl Cadence {
    /// `every`: the time between two checkpoints, or zero for checkpoints on demand.
    pub fn new(every: Duration) -> Self {
        if every.is_zero() { Cadence::OnDemand(SHORTEST) } else { Cadence::Fixed(every) }
    }

    /// The cadence after a checkpoint of so many pages, which `took` this long to copy and to pack.
    pub fn after(self, was_awaited: bool, pages: usize, took: Duration) -> Self {
        let Cadence::OnDemand(interval) = self else { return self };
        let interval = if !was_awaited && pages <= FEW_PAGES { 2 * interval } else { SHORTEST };
        Cadence::OnDemand(interval.max(COST_FACTOR * took).min(LONGEST))
    }
}

/// The schedule of one backup's checkpoints, for all threads.
#[derive(Default)]
pub struct Schedule {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// How many states were captured, the first one included.
    taken: u64,
    /// When the last one was. `None`: the backup depends on none yet.
    taken_at: Option<Instant>,
    is_acknowledged: bool,
    /// An output waits for the next one.
    has_output: bool,
    /// The next one is due at any cadence.
    is_demanded: bool,
    /// The guest is to move to the backup right after the next one.
    then_switches: bool,
    is_cancelled: bool,
}

impl Schedule {
    /// The schedule for the host that has handed the guest over. It has the state from which this one went on.
    pub(crate) fn after_switch() -> Self {
        let state = State { taken_at: Some(Instant::now()), is_acknowledged: true, ..State::default() };
        Schedule { state: Mutex::new(state), changed: Condvar::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the thread that [waits](Self::wait) only if it can go on.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let seen = |state: &State| (state.is_acknowledged, state.has_output, state.is_demanded, state.is_cancelled);
        let before = seen(&state);
        let result = change(&mut state);
        let has_changed = before != seen(&state);
        let wakes = has_changed && (state.is_acknowledged || state.is_cancelled);
        drop(state);
        if wakes {
            self.changed.notify_one();
        }
        result
    }

    /// An output waits for the next checkpoint.
    pub(crate) fn note_output(&self) {
        self.change(|state| state.has_output = true);
    }

    /// Makes the next checkpoint due. Returns how many there were before.
    pub(crate) fn demand(&self) -> u64 {
        self.change(|state| {
            state.is_demanded = true;
            state.taken
        })
    }

    /// Whether a backup depends on checkpoints, and there was none since [`demand`](Self::demand) returned `taken`.
    pub(crate) fn is_owed(&self, taken: u64) -> bool {
        let state = self.state();
        state.taken_at.is_some() && !state.is_cancelled && state.taken == taken
    }

    /// Demands the checkpoint from which the backup is to go on.
    pub(crate) fn demand_switch(&self) {
        self.change(|state| (state.is_demanded, state.then_switches) = (true, true));
    }

    /// Whether the caller has to make the switch now. It is true only once for each demand.
    pub(crate) fn take_switch(&self) -> bool {
        std::mem::take(&mut self.state().then_switches)
    }

    /// The guest stands still for a checkpoint, or for the first state.
    pub(crate) fn note_taken(&self) {
        let mut state = self.state();
        (state.taken, state.taken_at) = (state.taken + 1, Some(Instant::now()));
        (state.is_acknowledged, state.has_output, state.is_demanded) = (false, false, false);
    }

    /// How long ago the last one was captured.
    pub(crate) fn since_taken(&self) -> Duration {
        self.state().taken_at.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Whether more states were captured than `sent`, and the backup is to get them.
    pub(crate) fn has_more_than(&self, sent: u64) -> bool {
        let state = self.state();
        !state.is_cancelled && state.taken > sent
    }

    /// The backup has the last one.
    pub(crate) fn note_acknowledged(&self) {
        self.change(|state| state.is_acknowledged = true);
    }

    pub(crate) fn cancel(&self) {
        self.change(|state| state.is_cancelled = true);
    }

    /// Waits until the next checkpoint is due. Returns whether something waits for it; `None`: there is none any more.
    pub(crate) fn wait(&self, cadence: Cadence) -> Option<bool> {
        let (Cadence::Fixed(interval) | Cadence::OnDemand(interval)) = cadence;
        let mut state = self.state();
        while !state.is_cancelled {
            let left = state.taken_at.map_or(Duration::ZERO, |at| interval.saturating_sub(at.elapsed()));
            let is_awaited = state.is_demanded || (state.has_output && matches!(cadence, Cadence::OnDemand(_)));
            state = match (state.is_acknowledged, is_awaited || left.is_zero()) {
                (true, true) => return Some(is_awaited),
                (true, false) => self.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0,
                (false, _) => self.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
            };
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEVER: Cadence = Cadence::OnDemand(Duration::from_secs(1 << 30));
    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn an_output_gets_a_checkpoint_as_soon_as_the_backup_has_the_last_one() {
        let schedule = Schedule::default();
        schedule.note_taken();
        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| (schedule.wait(NEVER), schedule.state().is_acknowledged));
            schedule.note_output();
            schedule.note_acknowledged();
            assert_eq!(waiter.join().unwrap(), (Some(true), true));
        });
        schedule.note_taken();
        schedule.note_acknowledged();
        assert_eq!(schedule.wait(Cadence::OnDemand(MS)), Some(false), "that output is in the last one");
        schedule.cancel();
        assert_eq!(schedule.wait(NEVER), None);
    }

    #[test]
    fn at_a_fixed_cadence_an_output_waits_for_the_interval_but_a_switch_does_not() {
        let schedule = Schedule::after_switch();
        schedule.note_output();
        assert_eq!(schedule.wait(Cadence::new(5 * MS)), Some(false));
        schedule.demand_switch();
        assert_eq!(schedule.wait(Cadence::new(Duration::from_secs(1 << 30))), Some(true));
        assert_eq!(Cadence::new(5 * MS).after(false, 0, 9 * MS), Cadence::Fixed(5 * MS));
    }

    #[test]
    fn on_demand_an_idle_guest_and_one_that_changes_much_get_fewer() {
        let idle = |cadence: Cadence, _| cadence.after(false, FEW_PAGES, MS);
        let first = Cadence::new(Duration::ZERO);
        assert_eq!(idle(first, 0), Cadence::OnDemand(100 * MS));
        let slowest = (0..10).fold(first, idle);
        assert_eq!(slowest, Cadence::OnDemand(LONGEST));
        assert_eq!([slowest.after(true, 1, MS), slowest.after(false, FEW_PAGES + 1, MS)], [first; 2]);
        assert_eq!(first.after(false, 50_000, 100 * MS), Cadence::OnDemand(400 * MS));
    }

    #[test]
    fn a_guest_that_has_ended_waits_only_for_a_backup_that_depends_on_it() {
        let joining = Schedule::default();
        assert!(!joining.is_owed(joining.demand()));
        for settle in [Schedule::note_taken, Schedule::cancel] {
            let schedule = Schedule::after_switch();
            let taken = schedule.demand();
            assert!(schedule.is_owed(taken));
            settle(&schedule);
            assert!(!schedule.is_owed(taken));
        }
    }
}
