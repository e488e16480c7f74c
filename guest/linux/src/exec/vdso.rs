//! The vDSO: programs read the clock through it without a system call. See `vdso.s`.

use alloc::rc::Rc;

use lockstep_abi::pv::{BASE, DOORBELL};
use lockstep_abi::safepoint;
use lockstep_runtime::safepoint::LOCKSTEP_SAFEPOINT;
use lockstep_runtime::single::Single;
use lockstep_runtime::{pv, time};

use crate::clock;
use crate::errno::Answer;
use crate::memory::frames::PAGE;
use crate::memory::pages::{Pages, Source};
use crate::memory::{Area, Backing, Code, Memory, Protection};

/// How far each read advances the clock. Programs count on what a read takes on Linux: Erlang slows its own clock down
/// in steps of 20 ns, and aborts if two reads then give a time that goes back.
const READ_NS: u64 = 24;
/// The multiplications of three cycles that take [`READ_NS`] at 6 GHz.
const MULTIPLICATIONS: u64 = READ_NS * 6 / 3;

core::arch::global_asm!(
    include_str!("vdso.s"),
    told = sym clock::TOLD_NS,
    microsecond = sym clock::LAST_MICROSECOND,
    max_reads = const clock::MAX_READS,
    step = const READ_NS,
    delay = const MULTIPLICATIONS,
    page = sym LOCKSTEP_SAFEPOINT,
    limit = const safepoint::LIMIT,
    is_old = const safepoint::TIME_IS_OLD,
    time_read = const safepoint::TIME_READ,
    doorbell = const BASE + DOORBELL,
    record = sym time::RECORD,
);

unsafe extern "C" {
    static vdso_start: u8;
    static vdso_end: u8;
    static vdso_now: u8;
    static vdso_now_end: u8;
}

/// Where a thread continues that was interrupted at this address of the vDSO. Other threads may read the clock
/// meanwhile, and it must not set that back.
pub fn restart_address(address: u64) -> u64 {
    let place = |label: *const u8| (address & !(PAGE - 1)) + label as u64 - &raw const vdso_start as u64;
    let sequence = place(&raw const vdso_now)..place(&raw const vdso_now_end);
    if sequence.contains(&address) { sequence.start } else { address }
}

/// Maps the vDSO into a new address space. Returns its address, or 0 if the machine has no time record.
pub fn map(memory: &mut Memory) -> Answer {
    static IMAGE: Single<Option<Rc<Pages>>> = Single::new(None);
    if !pv::present() {
        return Ok(0);
    }
    let known = IMAGE.borrow_mut().clone();
    let image = match known {
        Some(image) => image,
        None => {
            let (start, end) = (&raw const vdso_start, &raw const vdso_end);
            // SAFETY: the bytes between two labels of `vdso.s`.
            let bytes = unsafe { core::slice::from_raw_parts(start, end as usize - start as usize) };
            let pages = Rc::new(Pages::new(Source::Zero));
            pages.fill(0, bytes)?;
            IMAGE.borrow_mut().insert(pages).clone()
        }
    };
    let protection = Protection { read: true, write: false, execute: true };
    let area = Area {
        backing: Backing::Pages(image, 0),
        code: Code::Vdso,
        name: Rc::from(*b"[vdso]"),
        ..memory.anonymous(protection)
    };
    memory.map(None, PAGE, area)
}
