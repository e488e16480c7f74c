//! Decides whether a program is worth a long chain of tripwires.
//!
//! A chain can make a loop of 5 ms last 100 ms. The loop then passes no safepoint of its own for many ticks, which
//! looks like a need for the chain. So a long chain begins only after a preemption. A loop that ends now and then
//! later tries to do without it. If that costs another preemption, the next attempt waits twice as long.

/// The periods from a preemption to the first attempt.
const FIRST_ATTEMPT_PERIODS: u64 = 100;

/// What preemptions have shown since the program began to need tripwires.
#[derive(Debug, Default)]
pub(super) struct Proof {
    /// The period from which the loop may try to do without its chain. `None`: it has none.
    next_attempt: Option<u64>,
    attempts: u32,
}

impl Proof {
    pub fn holds(&self) -> bool {
        self.next_attempt.is_some()
    }

    pub fn note_preemption(&mut self, period: u64) {
        self.next_attempt = Some(period + (FIRST_ATTEMPT_PERIODS << self.attempts));
    }

    /// The thread that follows the chain has passed a safepoint without it.
    pub fn note_own_safepoint(&mut self, period: u64) {
        if self.next_attempt.take_if(|due| period >= *due).is_some() {
            self.attempts += 1;
        }
    }
}
