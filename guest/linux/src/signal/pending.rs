//! Signals that were sent and not handled yet.

use alloc::collections::VecDeque;
use alloc::rc::Weak;

use lockstep_heap::TryGrow;

use crate::process::limits::Charge;
use crate::signal::timer::Timer;
use crate::signal::{FAULTS, Sent, bit};

/// What bounds the number of pending signals.
pub(super) enum Bound {
    /// The limit of the receiver's user.
    Charged(#[expect(dead_code, reason = "it acts when it is dropped")] Charge),
    /// A timer has one signal at a time.
    Timer(Weak<Timer>),
    /// It is the only one of its number.
    First,
}

/// The pending signals of a thread or process.
#[derive(Default)]
pub struct Pending {
    set: u64,
    sent: VecDeque<(Sent, Bound)>,
}

impl Pending {
    /// The set of pending signals, one bit each.
    pub fn set(&self) -> u64 {
        self.set
    }

    /// Makes room for one more. Returns false if there is no memory.
    pub(super) fn reserve(&mut self) -> bool {
        self.sent.try_grow(1).is_ok()
    }

    pub(super) fn add(&mut self, sent: Sent, bound: Bound) {
        self.set |= bit(sent.signal);
        self.sent.push_back((sent, bound));
    }

    /// The number of the signal that [`take`](Self::take) would return.
    pub(super) fn next(&self, wanted: u64) -> Option<u32> {
        let due = self.set & wanted;
        // Faults come first, so that the frame has the faulting instruction.
        let due = if due & FAULTS == 0 { due } else { due & FAULTS };
        (due != 0).then(|| due.trailing_zeros() + 1)
    }

    /// Takes the first of these signals.
    pub fn take(&mut self, wanted: u64) -> Option<Sent> {
        let signal = self.next(wanted)?;
        let (mut sent, bound) = self.sent.remove(self.sent.iter().position(|(sent, _)| sent.signal == signal)?)?;
        if !self.sent.iter().any(|(sent, _)| sent.signal == signal) {
            self.set &= !bit(signal);
        }
        if let Bound::Timer(timer) = bound {
            timer.upgrade().iter().for_each(|timer| timer.taken(&mut sent));
        }
        Some(sent)
    }

    /// Removes these signals.
    pub(super) fn discard(&mut self, signals: u64) {
        while self.take(signals).is_some() {}
    }
}
