//! The system calls that would set or steer the wall clock. It is the host's, and continues on another host after a
//! failover, so they only report its state.

use linux_raw_sys::general::{CAP_SYS_TIME, CLOCK_REALTIME, CLOCK_TAI};

use crate::arch::entry::Registers;
use crate::clock;
use crate::errno::{Answer, EINVAL, EOPNOTSUPP, EPERM};
use crate::memory::user;
use crate::process::credentials;

pub fn clock_settime(r: &mut Registers) -> Answer {
    if r.rdi as u32 != CLOCK_REALTIME {
        return Err(EINVAL);
    }
    user::get_timespec(r.rsi).and(Err(EPERM))
}

pub fn settimeofday(r: &mut Registers) -> Answer {
    match user::get_option::<[i64; 2]>(r.rdi)? {
        Some([s, us]) if s < 0 || !(0..1_000_000).contains(&us) => Err(EINVAL),
        _ => Err(EPERM),
    }
}

/// `struct timex`, as words. Fields of 32 bits are in the low halves.
type Timex = [u64; 26];

/// Indexes of its fields.
const MODES: usize = 0;
const PRECISION: usize = 7;
const TIME: usize = 9;
const TICK: usize = 11;

/// The bits of `modes` that set a field, with its index: offset, frequency, two errors, status, time constant, tick.
const SETTINGS: [(u32, usize); 7] = [(1, 1), (2, 2), (4, 3), (8, 4), (0x10, 5), (0x20, 6), (ADJ_TICK, TICK)];
const ADJ_TICK: u32 = 0x4000;
/// The modes of `adjtime`: it sets an offset, or only reads it.
const ADJ_ADJTIME: u32 = 0x8000;
const ADJ_OFFSET_SINGLESHOT: u32 = 0x8001;
const ADJ_OFFSET_SS_READ: u32 = 0xa001;

/// Reports a clock that needs no correction, and accepts only settings that change nothing.
fn adjust(at: u64) -> Answer {
    let given: Timex = user::get(at)?;
    let [s, ns] = clock::timespec(clock::wall_ns());
    let mut state: Timex = [0; _];
    (state[MODES], state[PRECISION], state[TICK]) = (given[MODES], 1, 10_000);
    (state[TIME], state[TIME + 1]) = (s, ns / 1000);
    let modes = match given[MODES] as u32 {
        ADJ_OFFSET_SS_READ => 0,
        ADJ_OFFSET_SINGLESHOT => 1,
        modes if modes & ADJ_ADJTIME != 0 => return Err(EINVAL),
        modes => modes,
    };
    if modes != 0 {
        credentials::require(CAP_SYS_TIME)?;
    }
    if modes & ADJ_TICK != 0 && !(9000..=11_000).contains(&given[TICK]) {
        return Err(EINVAL);
    }
    let unchanged = SETTINGS.iter().filter(|(_, field)| given[*field] == state[*field]).map(|(bit, _)| bit);
    if modes & !unchanged.sum::<u32>() != 0 {
        return Err(EPERM);
    }
    user::put(at, state).map(|()| 0)
}

pub fn adjtimex(r: &mut Registers) -> Answer {
    adjust(r.rdi)
}

pub fn clock_adjtime(r: &mut Registers) -> Answer {
    match r.rdi as u32 {
        CLOCK_REALTIME => adjust(r.rsi),
        1..=CLOCK_TAI => Err(EOPNOTSUPP),
        _ => Err(EINVAL),
    }
}
