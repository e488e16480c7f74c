//! The time-stamp counter: 1 GHz, from the same clock as all other time.
//!
//! That clock advances only at events, but programs such as Go's tracer need two reads to differ by [`STEP`]. So each
//! read adds that much, until the counter is as far ahead of the clock as the clock may be behind the host's.

use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_abi::pv::{BASE, DOORBELL};
use lockstep_abi::safepoint;
use lockstep_rewriter::stored::COUNTER_BYTES;
use lockstep_runtime::safepoint::LOCKSTEP_SAFEPOINT;
use lockstep_runtime::time;

use crate::{clock, sched};

const STEP: u64 = 64;
const MAX_LEAD: u64 = 1_000_000;

static LAST: AtomicU64 = AtomicU64::new(0);

core::arch::global_asm!(
    include_str!("counter.s"),
    last = sym LAST,
    bytes = const COUNTER_BYTES,
    step = const STEP,
    max_lead = const MAX_LEAD,
    told = sym clock::TOLD_NS,
    record = sym time::RECORD,
    page = sym LOCKSTEP_SAFEPOINT,
    limit = const safepoint::LIMIT,
    is_old = const safepoint::TIME_IS_OLD,
    time_read = const safepoint::TIME_READ,
    doorbell = const BASE + DOORBELL,
    seen_ticks = sym sched::SEEN_TICKS,
);

unsafe extern "C" {
    /// The code that a rewritten `rdtsc` jumps to.
    #[link_name = "counter_routine"]
    pub safe static ROUTINE: [u8; COUNTER_BYTES];
}

/// Reads it. Each call returns more than the one before.
pub fn read() -> u64 {
    let (now, last) = (clock::now_ns(), LAST.load(Relaxed));
    let next = if last + STEP < now + MAX_LEAD { now.max(last + STEP) } else { last + 1 };
    LAST.store(next, Relaxed);
    next
}
