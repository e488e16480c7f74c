//! Shows a debugger on the host what concerns its breakpoints and watchpoints.

use lockstep_abi::safepoint::PROGRAMS;
use lockstep_abi::thread::{READS_CODE, TOUCHES_PAGE};
use lockstep_runtime::safepoint::show_event;

use crate::memory::frames::PAGE;

/// The page at this virtual address has another mapping now, or the kernel is about to access it.
#[inline]
pub fn touches_page(address: u64) {
    show_event(PROGRAMS, 0, TOUCHES_PAGE, Some(address / PAGE));
}

/// The kernel is about to read a frame that may have a breakpoint.
#[inline]
pub fn reads_code() {
    show_event(PROGRAMS, 0, READS_CODE, None);
}
