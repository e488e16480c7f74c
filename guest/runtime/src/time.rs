//! Time: the machine's clock, if it has one, and the ticks of the i8254.

use crate::{gate, pv, ring0, safepoint};
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};
use lockstep_abi::safepoint::{ALARM_NS, TICKLESS, TICKLESS_MAGIC};
use lockstep_abi::{PIT_HZ, port, pv as registers, time as record};

/// Ticks per second, unless the command line has `hz=N`.
pub const DEFAULT_HZ: u64 = 100;
/// The minimum, because the i8254's divisor has 16 bits.
const MIN_HZ: u64 = 19;
/// The maximum that the machine supports.
const MAX_HZ: u64 = 1000;

/// Length of a tick in nanoseconds; 0 if there are none.
static PERIOD_NS: AtomicU64 = AtomicU64::new(0);

/// Starts the ticks, unless `hz` is 0.
pub(crate) fn init(hz: u64) {
    if hz == 0 {
        if !pv::present() {
            // A PC's i8254 ticks from power-on at 18 Hz. Mode 0 (one-shot) stops that after one more tick.
            for (port, value) in [(port::PIT + 3, 0x30), (port::PIT, 1), (port::PIT, 0)] {
                gate::outb(port, value);
            }
        }
        return;
    }
    let hz = hz.clamp(MIN_HZ, MAX_HZ);
    let divisor = (PIT_HZ + hz / 2) / hz;
    gate::outb(port::PIT + 3, 0x34); // channel 0, low and high byte, mode 2 (rate generator)
    gate::outb(port::PIT, divisor as u8);
    gate::outb(port::PIT, (divisor >> 8) as u8);
    PERIOD_NS.store(divisor * 1_000_000_000 / PIT_HZ, Relaxed);
}

/// The [time record](lockstep_abi::time), in which the machine stores the time at every event.
#[repr(C)]
pub struct Record {
    clock_ns: AtomicU64,
    wall_offset_ns: AtomicU64,
    power_button: AtomicU64,
}

const _: () = assert!(record::CLOCK_NS == 0 && record::WALL_OFFSET_NS == 8 && record::POWER_BUTTON == 16);
const _: () = assert!(record::SIZE == size_of::<Record>() as u64);

/// The record, for code that cannot call [`coarse_clock_ns`].
pub static RECORD: Record = Record {
    clock_ns: AtomicU64::new(0),
    wall_offset_ns: AtomicU64::new(0),
    power_button: AtomicU64::new(record::IGNORED),
};

/// The record. The first call registers it with the machine, and from then on each event takes a few more bytes in the
/// log.
fn record() -> &'static Record {
    if RECORD.clock_ns.load(Relaxed) == 0 {
        pv::write(registers::TIME_RECORD, crate::memory::physical(&raw const RECORD as u64));
    }
    &RECORD
}

/// Nanoseconds since boot; never goes backwards. Costs an exit and an entry in the log, unlike [`coarse_clock_ns`].
pub fn clock_ns() -> u64 {
    if pv::present() { pv::read(registers::CLOCK_NS) } else { ticks() * tick_ns() }
}

/// The value of [`clock_ns`] at the newest event, such as a packet, a key or a tick. Never goes backwards, and is never
/// less than an earlier result of [`clock_ns`]. Costs only a load. Changes only at a safepoint, exit or sleep.
pub fn coarse_clock_ns() -> u64 {
    if pv::present() { record().clock_ns.load(Relaxed) } else { ticks() * tick_ns() }
}

/// A value of [`clock_ns`] that is at most [`RECENT_NS`](record::RECENT_NS) old. Passes a safepoint, and costs an exit
/// only if there was no event for that long.
#[inline]
pub fn recent_clock_ns() -> u64 {
    safepoint::before_time();
    coarse_clock_ns()
}

/// Asks for a tick when the clock reaches this time, or for none with `u64::MAX`. See [`ALARM_NS`].
pub fn set_alarm(clock_ns: u64) {
    safepoint::store::<ALARM_NS>(clock_ns);
}

/// The same for a guest that needs no other tick while it waits.
#[doc(hidden)]
pub fn set_tickless_alarm(clock_ns: u64) {
    safepoint::store::<TICKLESS>(TICKLESS_MAGIC);
    set_alarm(clock_ns);
}

/// The wall clock: nanoseconds since 1970 UTC, or `None` on a machine without one. Follows the host's wall clock, and
/// goes backwards if that is set back. Costs as much as [`clock_ns`].
pub fn wall_clock_ns() -> Option<u64> {
    pv::present().then(|| clock_ns() + record().wall_offset_ns.load(Relaxed))
}

/// The value of [`wall_clock_ns`] at the newest event, like [`coarse_clock_ns`].
pub fn coarse_wall_clock_ns() -> Option<u64> {
    pv::present().then(|| coarse_clock_ns() + record().wall_offset_ns.load(Relaxed))
}

/// Enables [`power_button_pressed`]. From now on, the guest must end by itself when the power button is pressed.
pub fn watch_power_button() {
    if pv::present() {
        record().power_button.store(record::WATCHED, Relaxed);
    }
}

/// Whether the power button was pressed since the last call. Costs only a load.
pub fn power_button_pressed() -> bool {
    let pressed = RECORD.power_button.load(Relaxed) == record::PRESSED;
    if pressed {
        RECORD.power_button.store(record::WATCHED, Relaxed);
    }
    pressed
}

/// Ticks since boot. Costs nothing. Not a clock, because a busy host loses ticks.
pub fn ticks() -> u64 {
    ring0::timer_interrupts()
}

/// Length of a tick in nanoseconds; 0 if there are none.
pub fn tick_ns() -> u64 {
    PERIOD_NS.load(Relaxed)
}
