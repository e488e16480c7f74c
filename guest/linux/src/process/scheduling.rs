//! The scheduling policy and the priorities that a program has set for a thread.

use linux_raw_sys::general::{SCHED_FIFO, SCHED_IDLE, SCHED_NORMAL, SCHED_RR};

/// How late a timer may be unless the thread has chosen otherwise.
pub const USUAL_SLACK_NS: u64 = 50_000;

/// A thread's settings.
#[derive(Clone, Copy, Debug)]
pub struct Scheduling {
    /// `SCHED_…`
    pub policy: u32,
    /// From 1 to 99 for real-time policies, otherwise 0.
    pub priority: u32,
    pub nice: i32,
    /// Whether its children start without its privileges.
    pub resets_on_fork: bool,
    /// `ioprio_set`
    pub io_priority: u16,
    /// How late its timers may be, and the value with which it started. The kernel makes no use of that freedom.
    pub slack_ns: [u64; 2],
}

impl Default for Scheduling {
    fn default() -> Self {
        let slack_ns = [USUAL_SLACK_NS; 2];
        Scheduling { policy: SCHED_NORMAL, priority: 0, nice: 0, resets_on_fork: false, io_priority: 0, slack_ns }
    }
}

impl Scheduling {
    /// Whether the policy is a real-time one.
    pub fn is_real_time(self) -> bool {
        matches!(self.policy, SCHED_FIFO | SCHED_RR)
    }

    /// Its share of the processor. As on Linux, each step of the nice value takes a fifth away. A real-time thread
    /// counts as the least nice one, so it cannot starve the others.
    pub fn weight(self) -> u32 {
        /// From the nice value -20 on.
        const WEIGHTS: [u32; 40] = {
            let (mut weights, mut index) = ([88_818; 40], 1);
            while index < weights.len() {
                weights[index] = (weights[index - 1] * 4 + 2) / 5;
                index += 1;
            }
            weights
        };
        match self.policy {
            SCHED_IDLE => 3,
            _ if self.is_real_time() => WEIGHTS[0],
            _ => WEIGHTS[(self.nice + 20) as usize],
        }
    }

    /// The settings of a new thread or process.
    pub fn inherited(self) -> Self {
        let new = Scheduling { resets_on_fork: false, slack_ns: [self.slack_ns[0]; 2], ..self };
        match self.resets_on_fork {
            true if self.is_real_time() => Scheduling { policy: SCHED_NORMAL, priority: 0, nice: 0, ..new },
            true => Scheduling { nice: self.nice.max(0), ..new },
            false => new,
        }
    }
}
