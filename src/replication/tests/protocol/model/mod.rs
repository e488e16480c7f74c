//! The model's two hosts: bounds and names.

pub mod actions;
pub mod arbiter;
pub mod machine;
pub mod state;

use actions::{InjectedBug, Start};

/// Much more than the number of frames that are ever sent at one time, because their `sent_at` values differ by one.
pub const TIMEOUT: u64 = 1000;
pub const ENTRIES: u64 = 2;
/// Time advances by half a timeout, so that one host may be silent while it still receives from the other.
pub const STEP: u64 = TIMEOUT / 2;
/// The number of each fault. It allows every case, but keeps the number of states small.
pub const ONCE: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Side {
    /// It starts as the primary.
    A,
    /// It starts as the backup.
    B,
}
pub use Side::{A, B};

impl std::ops::Not for Side {
    type Output = Side;

    fn not(self) -> Side {
        match self {
            A => B,
            B => A,
        }
    }
}

pub struct Pair {
    pub bug: InjectedBug,
    pub start: Start,
    pub is_verified: bool,
    pub steps: u64,
    /// How many requests to the arbiter may be given up.
    pub give_ups: u8,
}
