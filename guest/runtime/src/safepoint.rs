//! Safepoints: places where the host can deliver an event to code that makes no exits. Each increments a count and
//! compares it with a limit, which the host may change at any time. At or above the limit, the safepoint writes to the
//! doorbell. This causes an exit, and the host delivers its events.
//!
//! The limit differs between a recording and its replay, so nothing may depend on it after the comparison. Both paths
//! end with the same flags and registers, and the slow one pushes nothing.

use crate::pv;
use core::arch::asm;
use core::cell::UnsafeCell;
use lockstep_abi as abi;

/// The page that is shared with the host. It has the count and, in the next cache line, the limit.
#[repr(C, align(4096))]
pub struct Page(UnsafeCell<[u64; 512]>);

// SAFETY: accessed only by `safepoint`, `count` and the interrupt handlers (which read the count), all on one
// processor, and by the host, which writes the limit as one word.
unsafe impl Sync for Page {}

const LIMIT_INDEX: usize = (abi::safepoint::LIMIT / 8) as usize;
const _: () = assert!(
    abi::safepoint::COUNT == 0 && abi::safepoint::LIMIT == 64 && abi::safepoint::SHOWN == 128,
    "the assembly below says so"
);

/// The safepoint page. The interrupt handlers in `ring0.s` read the count by this name.
#[unsafe(no_mangle)]
pub static LOCKSTEP_SAFEPOINT: Page = Page(UnsafeCell::new({
    let mut words = [0; 512];
    words[LIMIT_INDEX] = u64::MAX;
    words
}));

/// A safepoint. Takes about 2 ns, unless the host has an event. Call it in every loop that may run for long, at least
/// every 50 µs.
#[inline(always)]
pub fn safepoint() {
    // SAFETY: accesses only the safepoint page and, if the machine has registered it and set the limit, the doorbell.
    // On both paths, `cmp x, x` puts the flags into the same state, and the scratch register ends as the count.
    unsafe {
        asm!(
            "mov {count}, [rip + {page}]",
            "inc {count}",
            "mov [rip + {page}], {count}",
            "cmp {count}, [rip + {page} + 64]",
            "jb 2f",
            "mov {count:e}, {doorbell}",
            "cmp {count}, {count}",
            "mov dword ptr [{count}], 1",
            "mov {count}, [rip + {page}]",
            "2: cmp {count}, {count}",
            count = out(reg) _,
            page = sym LOCKSTEP_SAFEPOINT,
            doorbell = const abi::pv::BASE + abi::pv::DOORBELL,
            options(nostack),
        );
    }
}

/// A safepoint before a read of the time record. It also rings the doorbell if the host has marked the record as
/// [old](abi::safepoint::TIME_IS_OLD).
#[inline(always)]
pub(crate) fn before_time() {
    // SAFETY: as in `safepoint`.
    unsafe {
        asm!(
            "mov {count}, [rip + {page}]",
            "inc {count}",
            "mov [rip + {page}], {count}",
            "mov [rip + {page} + {time_read}], {count}",
            "cmp qword ptr [rip + {page} + {is_old}], 0",
            "jne 3f",
            "cmp {count}, [rip + {page} + 64]",
            "jb 2f",
            "3: mov {count:e}, {doorbell}",
            "cmp {count}, {count}",
            "mov dword ptr [{count}], 1",
            "mov {count}, [rip + {page}]",
            "2: cmp {count}, {count}",
            count = out(reg) _,
            page = sym LOCKSTEP_SAFEPOINT,
            time_read = const abi::safepoint::TIME_READ,
            is_old = const abi::safepoint::TIME_IS_OLD,
            doorbell = const abi::pv::BASE + abi::pv::DOORBELL,
            options(nostack),
        );
    }
}

/// Stores a word of the page that only the guest writes.
pub(crate) fn store<const OFFSET: u64>(value: u64) {
    const { assert!(OFFSET == abi::safepoint::ALARM_NS || OFFSET == abi::safepoint::TICKLESS) };
    // SAFETY: both words lie in the page.
    unsafe { LOCKSTEP_SAFEPOINT.0.get().cast::<u64>().byte_add(OFFSET as usize).write_volatile(value) }
}

/// Shows the host a [thread](abi::thread) and what happens to it, if the host wants to see events of this `level`: see
/// [`SHOWN`](abi::safepoint::SHOWN). Like a safepoint, it leaves nothing behind that depends on that.
#[inline(always)]
pub fn show_thread(level: u64, address_and_event: u64) {
    // SAFETY: accesses only the safepoint page and, if the host has set the word there, the register for threads.
    unsafe {
        asm!(
            "mov {register:e}, {thread}",
            "cmp qword ptr [rip + {page} + 128], {level}",
            "jb 2f",
            "cmp {register}, {register}",
            "mov [{register}], {address}",
            "2: cmp {register}, {register}",
            register = out(reg) _,
            address = in(reg) address_and_event,
            level = in(reg) level,
            page = sym LOCKSTEP_SAFEPOINT,
            thread = const abi::pv::BASE + abi::pv::THREAD,
            options(nostack),
        );
    }
}

/// Like [`show_thread`], unless the host has [hidden](abi::safepoint::HIDDEN_EVENTS) this event or its subject.
#[inline(always)]
pub fn show_event(level: u64, address: u64, event: u64, subject: Option<u64>) {
    use abi::safepoint::{HIDDEN_EVENTS, HIDDEN_SUBJECTS, SUBJECTS};
    // Both bitmaps as bits of the page. Without a subject, the event's bit is tested twice.
    let event_bit = 8 * HIDDEN_EVENTS + event;
    let subject_bit = subject.map_or(event_bit, |subject| 8 * HIDDEN_SUBJECTS + subject % SUBJECTS);
    // SAFETY: as in `show_thread`; both bits lie in the page.
    unsafe {
        asm!(
            "mov {register:e}, {thread}",
            "cmp qword ptr [rip + {page} + 128], {level}",
            "jb 2f",
            "bt qword ptr [rip + {page}], {event_bit}",
            "jc 2f",
            "bt qword ptr [rip + {page}], {subject_bit}",
            "jc 2f",
            "cmp {register}, {register}",
            "mov [{register}], {address}",
            "2: cmp {register}, {register}",
            register = out(reg) _,
            address = in(reg) address + event,
            level = in(reg) level,
            event_bit = in(reg) event_bit,
            subject_bit = in(reg) subject_bit,
            page = sym LOCKSTEP_SAFEPOINT,
            thread = const abi::pv::BASE + abi::pv::THREAD,
            options(nostack),
        );
    }
}

/// The number of safepoints so far.
pub fn count() -> u64 {
    // SAFETY: only ring 3 of this processor writes the count.
    unsafe { LOCKSTEP_SAFEPOINT.0.get().cast::<u64>().read_volatile() }
}

/// Address of the safepoint page.
pub fn page_address() -> u64 {
    LOCKSTEP_SAFEPOINT.0.get() as u64
}

/// Registers the page with the machine, if it supports safepoints.
pub(crate) fn register() {
    if pv::present() {
        pv::write(abi::pv::SAFEPOINT_PAGE, crate::memory::physical(page_address()));
    }
}
