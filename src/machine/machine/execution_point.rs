//! Execution points: positions in the guest's execution, the same on every replay.

use std::fmt;

/// A position in the guest's execution, counted by what the guest itself does.
///
/// Ordered by `exits`, then by `polls`. While `exits` stays the same, the safepoint count only grows, and a doorbell
/// stop at count `p` comes after any exit at a lower count. So every position where an event can be delivered has an
/// execution point of its own.
#[derive(bincode::Encode, bincode::Decode, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExecutionPoint {
    /// Exits caused by the guest so far (device accesses, `hlt`), and preemptions; doorbells do not count.
    pub exits: u64,
    /// Safepoints passed so far: the count in the safepoint page; 0 until the guest has one.
    pub polls: u64,
}

impl ExecutionPoint {
    /// Before the first instruction of the guest.
    pub const BOOT: ExecutionPoint = ExecutionPoint { exits: 0, polls: 0 };

    /// The execution point with these counts.
    pub const fn new(exits: u64, polls: u64) -> Self {
        ExecutionPoint { exits, polls }
    }

    /// Whether both counts are at least those of `goal`. The guest need not ever have both counts of `goal` at once.
    pub fn has_reached(self, goal: Self) -> bool {
        self.exits >= goal.exits && self.polls >= goal.polls
    }
}

/// `exits:polls`, as `lockstep log` prints it.
impl fmt::Display for ExecutionPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.exits, self.polls)
    }
}
