//! Decides when the next checkpoint is taken: when the backup has the last one, and an output waits or an interval has
//! passed. So the outputs that come while one checkpoint travels share the next.
#![allow(clippy::disallowed_methods, reason = "the host's time decides when checkpoints are taken")]

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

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
    /// Something waits for the next one.
    is_awaited: bool,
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
        let before = (state.is_acknowledged, state.is_awaited, state.is_cancelled);
        let result = change(&mut state);
        let has_changed = before != (state.is_acknowledged, state.is_awaited, state.is_cancelled);
        let wakes = has_changed && (state.is_acknowledged || state.is_cancelled);
        drop(state);
        if wakes {
            self.changed.notify_one();
        }
        result
    }

    /// Something waits for the next checkpoint. Returns how many there were before.
    pub(crate) fn demand(&self) -> u64 {
        self.change(|state| {
            state.is_awaited = true;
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
        self.change(|state| (state.is_awaited, state.then_switches) = (true, true));
    }

    /// Whether the caller has to make the switch now. It is true only once for each demand.
    pub(crate) fn take_switch(&self) -> bool {
        std::mem::take(&mut self.state().then_switches)
    }

    /// The guest stands still for a checkpoint, or for the first state.
    pub(crate) fn note_taken(&self) {
        let mut state = self.state();
        (state.taken, state.taken_at) = (state.taken + 1, Some(Instant::now()));
        (state.is_acknowledged, state.is_awaited) = (false, false);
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
    pub(crate) fn wait(&self, interval: Duration) -> Option<bool> {
        let mut state = self.state();
        while !state.is_cancelled {
            let left = state.taken_at.map_or(Duration::ZERO, |at| interval.saturating_sub(at.elapsed()));
            state = match (state.is_acknowledged, state.is_awaited || left.is_zero()) {
                (true, true) => return Some(state.is_awaited),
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

    const NEVER: Duration = Duration::from_secs(1 << 30);

    #[test]
    fn an_output_gets_a_checkpoint_as_soon_as_the_backup_has_the_last_one() {
        let schedule = Schedule::default();
        schedule.note_taken();
        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| (schedule.wait(NEVER), schedule.state().is_acknowledged));
            schedule.demand();
            schedule.note_acknowledged();
            assert_eq!(waiter.join().unwrap(), (Some(true), true));
        });
        schedule.note_taken();
        schedule.note_acknowledged();
        assert_eq!(schedule.wait(Duration::from_millis(1)), Some(false), "that output is in the last one");
        schedule.cancel();
        assert_eq!(schedule.wait(NEVER), None);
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
